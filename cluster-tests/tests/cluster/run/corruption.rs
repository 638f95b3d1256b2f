//! Corruption of a host's copy or of the archive never costs good data. Each kind of file meets one
//! fault, which `DOS_TEST_SEED` chooses. With `DOS_TEST_ROUNDS=5` it meets all of them.

use dos_cluster_tests::{
    ClusterOptions, eventually,
    load::scramble,
    phase,
    s3::{Fault, S3},
    wait::check,
};

use super::{
    archive::{caught_up, restore_cluster, start},
    site::{Host, WITHIN, is_possible, next_second, noise, setting, two_hosts},
    sizes::{SMALL_PIECES, SUM, change, uploads},
};

const FAULTS: [&str; 5] = ["flip", "zero", "stale", "truncate", "eio"];
pub(super) const BUILD_PRELOAD: &str =
    "mkdir /srv/faults; cc -shared -fPIC -o /srv/preload.so $PROGRAMS/../../src/preload.c -ldl";
pub(super) const PRELOAD: &str = "env LD_PRELOAD=/srv/preload.so DOS_TEST_FAULTS=/srv/faults";
const STORE: &str = "/srv/shop/.dos/store";
const METADATA: &str = "stat -c '%n %a %h %s' *; getfacl -ns *";
const FILL: &str = "head -c1M /dev/urandom | $BIN journal append other/w/filler";
const PRUNE: &str = "sh a prune --keep-last 1 --keep-within 0s";

/// Each pattern of files with a seed, and the command that corrupts one of them.
fn cases(patterns: &[&str]) -> Vec<(u64, String)> {
    let first = setting("DOS_TEST_SEED", 1);
    let mut cases = Vec::new();
    for round in first..first + setting("DOS_TEST_ROUNDS", 1) {
        for (nth, pattern) in (round..).zip(patterns) {
            let (fault, seed) = (
                FAULTS[usize::try_from(nth).unwrap() % FAULTS.len()],
                scramble(round << 8 | nth),
            );
            cases.push((
                seed,
                format!("python3 $PROGRAMS/corrupt.py {fault} {seed} /srv/old {pattern}"),
            ));
        }
    }
    cases
}

/// Writes a file of 4 MB in large appends, which stay in the log's segments. Each has the text
/// that `rot` looks for.
const WRITE_TABLE: &str = "for _ in $(seq 40); do head -c100K /dev/urandom; echo a-needle; done |
    dd of=table bs=1M iflag=fullblock conv=fsync status=none";

/// Changes a text wherever the server has stored it, as soon as that is in a segment of its state.
fn rot(text: &str) -> String {
    format!("until grep -aboH {text} node1/state/db-*/*.blob > places; do {FILL}; done
        while IFS=: read file at _; do printf A | dd of=$file bs=1 seek=$at conv=notrunc; done < places")
}

/// The directory may be empty: if the first segment with data is corrupt, `--nearest` restores the
/// state before the first file.
async fn files(host: &Host, directory: &str) -> String {
    let list = format!(r#"cd {directory}; if [ -n "$(ls)" ]; then {METADATA}; cksum *; fi"#);
    host.sh(&list).await
}

async fn restored(host: &Host, restore: &str) -> String {
    host.sh(&format!("rm -rf /srv/out; {restore} shop/db --to /srv/out"))
        .await;
    files(host, "/srv/out").await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_corruption_of_a_standby_reaches_the_cluster() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    b.sh(BUILD_PRELOAD).await;
    change(
        &a,
        "for n in $(seq 30); do echo order > f$n; done; setfacl -m u:7:r f*",
    )
    .await;
    // After a rewind, each copy has a list of its files.
    a.sh("$BIN worker bookmark shop/db first; $BIN worker rewind shop/db --at first --yes")
        .await;
    let stand_by = || {
        b.start(&format!(
            "{PRELOAD} $RUN --standby --lease 4s -- sh -c 'echo holding; cat'"
        ))
    };
    let kinds = [
        "names",
        "inodes",
        "format",
        "$(find . -type f -path '*dos-run.store*')",
        ".dos-worker",
        "$(grep -rl posix_acl data)",
        "$(grep -rl order data)",
        ".dos-worker.folded",
        "file-system",
    ];

    for (seed, corrupt) in cases(&kinds) {
        let mut holder = a.hold("--standby", "", "").await;
        b.sh("rm -rf /srv/shop /srv/old /srv/faults/*").await;
        let mut standby = stand_by();
        standby.says("has caught up").await;
        b.sh(&format!("cp -a {STORE} /srv/old")).await;
        a.sh(&format!("cd /srv/shop; set -- *; mv $1 g{seed}; rm $2; chmod u+x $3; echo order {seed} > h{seed}; sync .
            $BIN worker bookmark shop/db b{seed}")).await;
        let good = files(&a, "/srv/shop").await;
        phase(
            &b.sh(&format!(
                "cd {STORE}; until grep -rq {seed} data; do sleep 0.05; done; {corrupt}"
            ))
            .await,
        );
        if seed % 2 == 0 {
            drop(standby);
            standby = stand_by();
            eventually("it has examined its copy", WITHIN, async || {
                let said = standby.said();
                check(
                    said.contains("has caught up") || said.contains("error: "),
                    || said,
                )
            })
            .await;
            // An identity may now name another worker or cluster, whose copy must not be replaced.
            if corrupt.ends_with(".dos-worker") && standby.said().contains("error: ") {
                standby.exits_with(4, "").await;
                b.sh("rm -r /srv/shop").await;
                standby = stand_by();
            }
            standby.says("has caught up").await;
        }

        holder.go_on();
        holder.exits_with(0, "").await;
        standby.says("holding").await;
        assert!(
            good.starts_with(
                &b.sh(&format!("cd /srv/shop; touch .new; sync .; {METADATA}"))
                    .await
            )
        );
        assert_eq!(restored(&a, "$BIN restore --copy").await, good);

        a.sh(&format!("$BIN worker rewind shop/db --at b{seed} --yes"))
            .await;
        standby.says_again("holding", 2).await;
        standby.go_on();
        standby.exits_with(0, "").await;
        assert_eq!(restored(&a, "$BIN restore --copy").await, good);
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_sends_no_corrupt_record_and_repairs_a_bad_sector() {
    let Some((mut cluster, a, _)) = two_hosts().await else {
        return;
    };
    let good = change(&a, "echo order > kept").await;
    let holder = a.hold("--lease 3s", "", "").await;
    cluster.kill9_all();
    a.sh("cd /srv/shop; echo a > unsent; echo b > last").await;
    drop(holder);
    cluster.start_all();
    a.sh(&format!("while mountpoint -q /srv/shop || ! ls /srv/shop; do umount -l /srv/shop || :; done
        at=$(grep -abo unsent {STORE}/dos-run.store); printf U | dd of={STORE}/dos-run.store bs=1 seek=${{at%:*}} conv=notrunc")).await;
    a.fails("$RUN -- true", 0, &["not match its file"]).await;
    assert_eq!(change(&a, "true").await, good);

    phase("a bad sector");
    // The fault does not reach small reads, which `run` takes from the page cache.
    let sum = a
        .sh("$RUN -- sh -c 'cd /srv/shop; seq 100000 | head -c128K > table; cksum < table'")
        .await;
    a.sh(&format!("{BUILD_PRELOAD}; python3 $PROGRAMS/corrupt.py eio 1 /srv/old $(find {STORE}/data -size +100k)")).await;
    let read =
        format!("{PRELOAD} $RUN -- env -i dd if=/srv/shop/table of=/srv/read bs=128K iflag=direct");
    a.fails(&read, 1, &["the local copy is corrupt"]).await;
    assert_eq!(a.sh(&format!("{read}; cksum < /srv/read")).await, sum);

    phase("a file that is too long, and attributes whose inode has its earlier content");
    for value in ["old", "middle", "new"] {
        change(&a, &format!("setfattr -n user.a -v {value} kept")).await;
        a.sh(&format!("cp $(grep -rl user.a {STORE}/data) /srv/{value}"))
            .await;
    }
    for (corrupt, found) in [
        ("echo more >> $(grep -rl order .)", "must have 6"),
        (
            "cp /srv/old $(grep -rl user.a .)",
            "differ from the cluster's",
        ),
    ] {
        a.fails(
            &format!("(cd {STORE}/data; {corrupt}); $RUN -- true"),
            0,
            &[found, "was resynced"],
        )
        .await;
    }

    phase("a copy that has lost names does not replace the files of a restored cluster");
    change(&a, "touch $(seq 30)").await;
    a.sh("$BIN worker bookmark shop/db b; $BIN worker rewind shop/db --at b --yes; $BIN backup create backup").await;
    change(&a, "echo later >> kept").await;
    let backup = cluster.dir().join("backup");
    cluster.allow("backup");
    crate::operator::servers::restore_backup(&mut cluster, &backup).await;
    a.fails(
        &format!(
            "dd if=/dev/zero of={STORE}/names bs=4k seek=1 count=1 conv=notrunc; $RUN -- true"
        ),
        4,
        &["slot 8", "If the exported files are right"],
    )
    .await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_corrupt_archive_restores_before_a_prune_it_restores_afterwards() {
    if !is_possible() {
        return;
    }
    let mut cluster = start(ClusterOptions::new(1).with(&SMALL_PIECES), None).await;
    let host = Host::new(&cluster, 1);
    host.sh(BUILD_PRELOAD).await;
    for round in 0..3 {
        change(
            &host,
            &format!("{}; echo {round} >> orders", noise("db", 1, 1)),
        )
        .await;
        caught_up(&cluster).await;
        host.sh("$BIN worker bookmark shop/db b; undo=$($BIN worker rewind shop/db --at b --yes -o json | jq -r .undo)
            for it in b ${undo##* }; do $BIN worker bookmark shop/db $it --rm --yes; done").await;
        caught_up(&cluster).await;
    }
    change(&host, "echo last >> orders").await;
    caught_up(&cluster).await;

    // Later uploads must not change the archive while it is being copied.
    cluster.nodes[0].terminate().await;
    let on_copy = |verb| format!("{PRELOAD} $BIN backup {verb} /srv/copy --key-file key");
    let restore = format!("{} --nearest", on_copy("restore"));
    let newest = |pattern| format!("$(ls -t {pattern} | head -n1)");
    let kinds = [
        newest("parts/piece-*[!p]"),
        newest("bases/*"),
        newest("segments/*"),
        newest("$(find segments -size +300k)"),
    ];
    let others = ["parts/*.map", "bases/*", "segments/*"];
    for (_, corrupt) in cases(&Vec::from_iter(
        kinds.iter().map(String::as_str).chain(others),
    )) {
        let fault = host.sh(&format!("rm -rf /srv/copy /srv/faults/*; cp -a archive /srv/copy; cd /srv/copy/*/*/bases/..; {corrupt}")).await;
        phase(&fault);

        // No state precedes the journal's first segment, so nothing may be left to restore.
        if fault.contains("-ffffffffffffffff-0-0-") {
            let attempt = format!("rm -rf /srv/out; {restore} shop/db --to /srv/out");
            if host.output(&attempt).await.code == 6 {
                continue;
            }
        }

        let before = restored(&host, &restore).await;
        for _ in 0..2 {
            let pruned = host
                .output(&format!(
                    "{} --keep-last 1 --keep-within 0s",
                    on_copy("prune")
                ))
                .await;
            assert!([0, 6].contains(&pruned.code), "{}", pruned.stderr);
        }
        assert_eq!(restored(&host, &restore).await, before);

        // A corrupt object may be part of all bases, so that few orders or none are restored.
        // Otherwise a later base has replaced the first.
        host.sh("count() { find $1 -type f ! -path '*/notes/*' | wc -l; }
            [ $(cat /srv/out/orders | wc -l) -lt 3 ] || [ $(count /srv/copy) -lt $(count archive) ]")
            .await;
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prune_reads_new_objects_once_and_a_restore_beside_it_reports_no_damage() {
    let (true, Some(s3)) = (is_possible(), S3::start().await) else {
        return;
    };
    let cluster = start(ClusterOptions::new(1).with(&SMALL_PIECES), Some(&s3)).await;
    let host = Host::new(&cluster, 1);

    // The state of the second round ends in a segment whose records are all overwritten later.
    let mut wanted = None;
    for round in 0..4 {
        change(&host, &noise("db", 2, 1)).await;
        caught_up(&cluster).await;
        if round == 1 {
            let uploads = s3.requests("PUT ");
            let (last, _) = uploads
                .iter()
                .rfind(|it| it.0.contains("/segments/"))
                .unwrap();
            wanted = Some(last.replace("PUT ", "GET "));
            host.sh("$BIN worker bookmark shop/db old; $BIN worker bookmark shop/db --list -o json >list").await;
        }
    }
    host.sh("$BIN worker bookmark shop/db new; $BIN worker rewind shop/db --at new --yes")
        .await;
    change(&host, "echo later > later").await;
    // The retention ends at the newest upload, which S3 dates in whole seconds.
    caught_up(&cluster).await;
    next_second().await;
    host.sh(
        "for it in $($BIN worker bookmark shop/db --list -o json | jq -r '.bookmarks[].name'); do
        $BIN worker bookmark shop/db $it --rm --yes; done",
    )
    .await;
    caught_up(&cluster).await;

    let wanted = wanted.unwrap();
    let held = wanted.clone();
    s3.set_rule(move |line| {
        if line == held {
            Fault::Hold
        } else {
            Fault::None
        }
    });
    let restore = host
        .start("sh a restore shop/db --to /srv/out --at $(jq -r '.bookmarks[0].position' list)");
    s3.sees(1, &wanted).await;
    restore.signal(rustix::process::Signal::STOP);
    host.sh(PRUNE).await;
    assert_ne!(s3.requests("/parts/piece"), []);
    s3.heal();
    restore.signal(rustix::process::Signal::CONT);
    restore.exits_with(4, "`backup prune` has removed it").await;

    s3.heal();
    host.sh(PRUNE).await;
    assert_eq!(s3.requests("/parts/piece"), []);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disaster_restore_compacts_what_does_not_fit_its_disk() {
    if !is_possible() {
        return;
    }
    let mut cluster = start(ClusterOptions::new(1), None).await;
    let host = Host::new(&cluster, 1);
    let good = change(&host, &format!("{}; {}", uploads(3), noise("db", 4, 14))).await;
    caught_up(&cluster).await;
    cluster.kill9_all();
    cluster.nodes[0].wipe();
    host.sh("mkdir /srv/small; mount -t tmpfs -o size=48m none /srv/small; sh a restore --data-dir /srv/small/n; cp -aT /srv/small/n node1").await;
    crate::operator::servers::grow_from(&mut cluster, 0).await;
    assert_eq!(
        host.sh(&format!(
            "$BIN restore shop/db --copy --to /srv/out >&2; cd /srv/out; {SUM}"
        ))
        .await,
        good
    );

    phase("the surviving host goes on, and so does the archive");
    let later = change(&host, "echo more >> db").await;
    caught_up(&cluster).await;
    restore_cluster(&mut cluster, &host).await;
    assert_eq!(change(&Host::new(&cluster, 2), "true").await, later);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_to_a_corrupt_state_stops_nothing() {
    if !is_possible() {
        return;
    }

    let mut cluster = start(ClusterOptions::new(1).with(&SMALL_PIECES), None).await;
    cluster.allow("corrupt");
    let host = Host::new(&cluster, 1);
    let holder = host.hold("--fold-from 1MiB", WRITE_TABLE, "").await;
    host.sh(&format!(
        "$BIN job bookmark shop old; rm /srv/shop/table; {}",
        noise("db", 1, 12)
    ))
    .await;
    host.sh("until $BIN worker bookmark shop/db --list -o json | jq -e '.bookmarks[0].frees_bytes | 3e6 < . and . < 5e6'; do sleep 0.2; done").await;
    caught_up(&cluster).await;

    host.sh(&rot("a-needle")).await;
    for rewind in ["job rewind shop", "worker rewind shop/db"] {
        host.fails(&format!("$BIN {rewind} --at old --yes"), 4, &["corrupt"])
            .await;
    }
    host.sh(&noise("db", 1, 1)).await;
    caught_up(&cluster).await;
    assert_eq!(holder.said().matches("holding").count(), 1);
    drop(holder);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_leaves_a_gap_where_no_server_can_read_and_goes_on() {
    if !is_possible() {
        return;
    }
    let mut cluster = start(ClusterOptions::new(1).with(&SMALL_PIECES), None).await;
    for words in ["corrupt", "has a gap"] {
        cluster.allow(words);
    }
    let host = Host::new(&cluster, 1);
    change(&host, "echo first > orders").await;
    caught_up(&cluster).await;

    host.sh("$BIN worker bookmark shop/db good; mv archive away")
        .await;
    change(&host, WRITE_TABLE).await;
    host.sh("$BIN worker rewind shop/db --at good --yes").await;
    let later = change(&host, "echo later >> orders").await;

    // The server would still have the table in its memory.
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].start();
    cluster.ready().await;
    host.sh(&format!("{}; mv -T away archive", rot("a-needle")))
        .await;

    assert_eq!(caught_up(&cluster).await.gap_workers, 1);
    assert_eq!(
        host.sh(&format!(
            "sh a restore shop/db --to /srv/out >&2; cd /srv/out; {SUM}"
        ))
        .await,
        later
    );
    cluster.finish().await;
}
