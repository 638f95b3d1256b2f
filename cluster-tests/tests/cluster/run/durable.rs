//! What a program has synced and committed, or the gate has let out, is durable.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use dos_cluster_tests::{phase, ports::free_address};
use rustix::process::Signal;

use super::{
    copies::Frozen,
    site::{self, two_hosts},
};

const COMMITS: &str = "env -C /srv/shop python3 $PROGRAMS/commits.py";

#[tokio::test]
async fn a_change_of_names_waits_only_in_the_process_that_has_synced_the_file() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let holder = a.hold("--lease 2s", "", "").await;
    a.sh(&format!("{COMMITS} sqlite {}", holder.pid())).await;
    assert_eq!(
        b.sh("$RUN -- sqlite3 /srv/shop/db 'SELECT count(*) FROM t'")
            .await,
        "10\n"
    );

    phase("without a cluster, each commit fails like an fsync, and is taken back");
    let _holder = b
        .hold(
            "--lease 10m --sync-timeout 2s --sync-writes log",
            "echo one > log",
            "",
        )
        .await;
    let mut names = b.start(&format!("{COMMITS} names"));
    names.says("synced").await;
    cluster.nodes[0].pause();
    names.go_on();
    names.exits_with(0, "synced\nunlink removed 5, rename moved there 5, link linked twice 5, rename new replaced 5, rename directory folder 5, ").await;
    let kept = "cd /srv/shop; if env echo too long >> log; then exit 1; fi
        grep . removed moved linked replaced directory/f; ls new; stat -c %h linked
        for name in there twice folder; do test ! -e $name; done";
    assert_eq!(
        b.sh(kept).await,
        "removed:removed\nmoved:moved\nlinked:linked\nreplaced:replaced\ndirectory/f:directory/f\nnew\n1\n"
    );
    cluster.nodes[0].resume();
    let same = "until sync /srv/shop; do :; done; echo two >> /srv/shop/log
        $BIN restore shop/db --copy --to copy >&2; diff -r copy /srv/shop; cat copy/log";
    assert_eq!(b.sh(same).await, "one\ntwo\n");
    cluster.finish().await;
}

#[tokio::test]
async fn the_successor_of_a_committer_that_was_killed_gets_no_old_name() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let _holder = a.hold("", "", "").await;
    let publish = |names| a.start(&format!("{COMMITS} publish {names}"));
    let mut waiting = [publish("draft orders"), publish("other stock")];
    for committer in &mut waiting {
        committer.says("synced").await;
    }
    cluster.nodes[0].pause();
    // The second one waits for the directory's lock, and gets it as soon as the first is killed.
    for committer in &mut waiting {
        committer.go_on();
        let pid = committer.pid();
        a.sh(&format!(
            "until grep -q 'rename\\|request_wait' /proc/{pid}/stack; do sleep 0.05; done"
        ))
        .await;
    }
    waiting[0].signal(Signal::KILL);
    waiting[0].exits().await;
    let mut successor = publish("draft users");
    successor.go_on();
    let pid = successor.pid();
    a.sh(&format!(
        "until grep -q 'openat\\|fsync' /proc/{pid}/stack; do sleep 0.05; done"
    ))
    .await;
    cluster.nodes[0].resume();
    successor.exits_with(0, "").await;
    assert_eq!(
        a.sh("$BIN restore shop/db --copy --to copy >&2; cd copy; head -qn1 orders users")
            .await,
        "orders\nusers\n"
    );
    cluster.finish().await;
}

#[tokio::test]
async fn the_gate_waits_for_a_write_that_is_queued_or_being_journaled() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.add_disk(200).await;
    let [gated, local] = [(); 2].map(|()| free_address());
    let port = local.rsplit(':').next().unwrap();
    let mut run = a.start(&format!(
        "$RUN --publish {gated}={local} -- sh -c 'echo up; exec {COMMITS} page {port}'"
    ));
    run.says("up\n").await;
    let ask = |address, word: &str, seconds| {
        format!("sh -c 'echo {word} | curl -sm {seconds} telnet://{address}'")
    };
    for words in [&["first"][..], &["grow", "second"]] {
        // Nothing is left to journal, and the kernel knows the file's length.
        a.sh(&format!(
            "{}; sync /srv/shop /srv/shop/*",
            ask(&gated, "old", 60)
        ))
        .await;
        let (frozen, mut writes) = (Frozen::new(&a).await, Vec::new());
        for word in words {
            writes.push(a.start(&ask(&local, word, 60)));
            run.says(&format!("asked {word}")).await;
        }
        let word = words[words.len() - 1];
        a.sh(&format!(
            "until [ \"$({})\" = {word} ]; do :; done",
            ask(&local, "get", 60)
        ))
        .await;
        assert_eq!(
            a.sh(&format!("{} || true", ask(&gated, "get", 1))).await,
            ""
        );
        drop(frozen);
        assert_eq!(a.sh(&ask(&gated, "get", 60)).await, word);
    }
    cluster.finish().await;
}

#[tokio::test]
async fn a_failed_write_back_below_overlayfs_ends_the_trust_in_a_copy() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh("cd /srv; mkdir thin disk shop; mount -t tmpfs -o size=130M none thin; truncate -s 120M thin/image
        mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0 thin/image; fallocate -l 120M thin/image; mount -o loop thin/image disk
        mkdir disk/l disk/u disk/w; mount -t overlay -o lowerdir=disk/l,upperdir=disk/u,workdir=disk/w none shop
        $RUN -- sh -c 'yes old | head -c 1M > /srv/shop/f'").await;
    let content = "/srv/disk/u/.dos/store/data/2";
    a.sh(&format!("block=$(filefrag -v -b4096 {content} | awk '$1 == \"0:\" {{ print $4 + 0 }}')
        fallocate -p -o $((block * 4096)) -l 1M /srv/thin/image; cat /dev/zero > /srv/thin/fill || true
        $RUN -- sh -c 'yes new | head -c 1M | dd of=/srv/shop/f conv=notrunc,fsync'
        rm /srv/thin/fill; dd if={content} iflag=nocache count=0; cmp -n 3 {content} /dev/zero")).await;
    assert_eq!(a.sh("$RUN -- head -c 3 /srv/shop/f").await, "new");
    cluster.finish().await;
}

#[tokio::test]
async fn the_size_is_the_same_on_every_host_and_file_system() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh(
        "cd /srv; truncate -s 400M image; mkfs.xfs -q image; mkdir shop; mount -o loop image shop",
    )
    .await;
    let run = |script| {
        format!("$RUN --max-size 40MiB -- sh -ec 'cd /srv/shop; {script}; df --output=used .'")
    };
    let used = a.sh(&run("dd if=/dev/zero of=log bs=8K count=512; truncate -s 1M mapped; head -c 34M /dev/urandom > data
        truncate -s 1T sparse; echo x | dd of=sparse bs=1M seek=9 conv=notrunc")).await;
    assert_eq!(b.sh(&run("true")).await, used);
    b.sh(&run("head -c 2M /dev/urandom 2>&1 > rest | grep -q \"No space\"; truncate -s 2M mapped 2>&1 | grep -q \"No space\"
        for file in log mapped; do dd if=/dev/urandom of=$file bs=8K seek=100 count=8 conv=notrunc,fsync; done")).await;
    cluster.finish().await;
}

#[tokio::test]
async fn with_fsync_at_the_gate_only_answers_commands_and_the_exit_wait() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let [public, local] = [(); 2].map(|()| free_address());
    let flags = format!("--lease 10m --fsync at-gate --publish {public}={local}");
    a.fails(
        "$RUN --fsync at-gate -- true",
        2,
        &["needs a published port"],
    )
    .await;
    a.fails(
        &format!("$RUN {flags} --publish 1=2,gate=off -- true"),
        2,
        &["gate at 0.0.0.0:1"],
    )
    .await;
    let port = local.rsplit(':').next().unwrap();
    let mut run = a.start(&format!(
        "$RUN {flags} -- python3 $PROGRAMS/sqlite_server.py /srv/shop/db delete {port}"
    ));
    run.says("listening").await;
    let order = |at: &str| {
        let mut stream = TcpStream::connect(at).unwrap();
        stream.write_all(b".").unwrap();
        stream
    };
    let is_answered = |mut stream: &TcpStream, within| {
        stream.set_read_timeout(Some(within)).unwrap();
        stream.read_exact(&mut [0]).is_ok()
    };
    assert!(is_answered(&order(&public), site::WITHIN));

    phase("without a cluster SQLite commits, but only a client that goes around the gate is told");
    cluster.nodes[0].pause();
    let gated = order(&public);
    assert!(is_answered(&order(&local), site::WITHIN));
    let mut command =
        a.start("$BIN exec --dir /srv/shop -- sh -ec 'echo kept >f; sync f; echo synced'");
    command.says("synced").await;
    assert!(!is_answered(&gated, Duration::from_secs(1)));
    command.assert_alive();
    cluster.nodes[0].resume();
    command.exits_with(0, "").await;
    assert!(is_answered(&gated, site::WITHIN) && is_answered(&order(&public), site::WITHIN));
    drop(run);
    site::free_lease(&cluster).await;

    let mut run = b
        .hold(
            &flags,
            "sqlite3 db \"SELECT count(*) FROM t\"; cat f",
            "echo last >f; sync f; echo synced",
        )
        .await;
    run.says("4\nkept\n").await;
    cluster.nodes[0].pause();
    run.go_on();
    run.says("synced").await;
    run.says("waiting").await;
    cluster.nodes[0].resume();
    run.exits_with(0, "").await;
    assert_eq!(a.sh("$RUN -- cat /srv/shop/f").await, "last\n");
    cluster.finish().await;
}

/// These are the reasons for which PostgreSQL's recipe keeps `full_page_writes`.
#[tokio::test]
async fn a_restored_state_can_have_a_part_of_an_aligned_write() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let _run = a
        .hold(
            "--max-size 1MiB",
            "yes | head -c 8192 >page; sync page .",
            "",
        )
        .await;
    let new_bytes = async |at: &str, file: &str| {
        let script = format!(
            "rm -rf /srv/c; $BIN restore shop/db --copy {at} --to /srv/c >&2; tr -cd n </srv/c/{file} | wc -c"
        );
        b.sh(&script).await.trim().parse::<u64>().unwrap()
    };
    let before = site::store(&cluster).await.tail;
    a.sh(&format!("{COMMITS} evicted")).await;
    let found = new_bytes(&format!("--at pos:{}", before + 8000), "page").await;
    // Earlier kernels map a page in before they copy it, and split the write only if it is evicted in between.
    let always_splits = a.sh("{ uname -r; echo 6.16; } | sort -V | head -1").await == "6.16\n";
    assert!(found == 6144 || found == 0 && !always_splits, "{found}");

    phase("a full directory takes a part of a write");
    a.sh("cd /srv/shop; ! cat /dev/urandom >full; truncate -s -4096 full; yes n | tr -d '\\n' | head -c 16K >/srv/new
        ! dd if=/srv/new of=page bs=16K conv=notrunc; sync .").await;
    assert_eq!(new_bytes("", "page").await, 12 << 10);
    cluster.finish().await;
}
