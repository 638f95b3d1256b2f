//! What a program has synced and committed, or the gate has let out, is durable.

use dos_cluster_tests::{phase, ports::free_address};

use super::{copies::Frozen, site::two_hosts};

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

    phase("without a cluster, each commit fails like an fsync");
    let _holder = b.hold("--sync-timeout 2s", "", "").await;
    let mut names = b.start(&format!("{COMMITS} names"));
    names.says("synced").await;
    cluster.nodes[0].pause();
    names.go_on();
    names.exits_with(0, "synced\nunlink removed 5, rename moved there 5, link linked twice 5, rename new replaced 5, rename directory folder 5, ").await;
    b.sh("cd /srv/shop; test ! -e removed; test ! -e moved; rm -r there twice folder")
        .await;
    cluster.nodes[0].resume();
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
