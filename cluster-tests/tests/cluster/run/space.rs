//! Space for the workers of `run`: the limit of one, and disks that run short.

use std::time::{Duration, Instant};

use dos_cluster_tests::{ClusterOptions, TestCluster, eventually, phase, wait::check};

use super::site::{
    Host, WITHIN, folds, is_folded, is_possible, noise, setting, shown, shows, store, two_hosts,
};
use super::sizes::{SMALL_PIECES, change, uploads};
use crate::disk_full::{allow_full_disks, fill_up_to, leave_free, on_disks};

const MIB: u64 = 1 << 20;

#[tokio::test]
async fn max_size_gives_enospc_and_a_true_df_and_removing_always_works() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let script = "cd /srv/shop; mib() { df -m --output=size,avail . | tail -n 1 | xargs; }
        head -c 6M /dev/urandom > a; mib
        head -c 6M /dev/urandom 2>&1 > b | grep -c \"No space\"; mib
        dd if=/dev/urandom of=a bs=1M count=6 conv=notrunc,fsync status=none";
    let said = a
        .sh(&format!("$RUN --max-size 10MiB -- sh -ec '{script}'"))
        .await;
    assert_eq!(said, "10 4\n1\n10 0\n");

    phase("on another host, with a limit below what there is");
    let script =
        "cd /srv/shop; echo x 2>/dev/null > c || echo refused; rm a; : > b; echo x > c; cat c";
    let said = b
        .sh(&format!("$RUN --max-size 1MiB -- sh -ec '{script}'"))
        .await;
    assert_eq!(said, "refused\nx\n");

    phase("the limit follows a file, and outlasts a bad one");
    let script = "cd /srv/shop; mib() { df -m --output=size . | tail -n 1 | xargs; }
        head -c 2M /dev/urandom 2>&1 > d | grep -c \"No space\"
        echo 4MiB > /srv/size; until [ $(mib) = 4 ]; do sleep 0.1; done; head -c 2M /dev/urandom > d
        echo much > /srv/size; until grep -q \"last limit stays\" /srv/said; do sleep 0.1; done; mib";
    let run = "$RUN --max-size-file /srv/size --";
    let said = b
        .sh(&format!(
            "echo 1MiB > /srv/size; {run} sh -ec '{script}' 2> /srv/said"
        ))
        .await;
    assert_eq!(said, "1\n4\n");
    b.fails(&format!("{run} true"), 2, &["/srv/size"]).await;

    phase("an import that does not fit keeps its files");
    let import = "$BIN run --job shop --worker new --dir /srv/new --import";
    b.sh("mkdir /srv/new; head -c 3M /dev/urandom > large; cp large /srv/new")
        .await;
    b.fails(
        &format!("{import} --max-size 1MiB -- true"),
        1,
        &["large", "space"],
    )
    .await;
    b.sh(&format!("{import} -- cmp large /srv/new/large")).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_history_goes_first_and_a_full_cluster_is_freed_by_removing_files() {
    if !is_possible() {
        return;
    }
    // Full with less than 200 MiB.
    let disks = [Some(1000 * MIB); 3];
    let options = ClusterOptions::that_purges_soon(3).with(&["--disk-full-bytes", "200MiB"]);
    let mut cluster = on_disks(options, disks).await;
    allow_full_disks(&mut cluster);
    cluster.allow("the history cannot be shortened");
    let (a, b) = (Host::new(&cluster, 1), Host::new(&cluster, 2));
    let files = format!("echo tea > /srv/shop/orders; {}", noise("db", 40, 2));
    a.sh(&format!("$RUN -- sh -ec '{files}; {}'", noise("db", 1, 1)))
        .await;
    is_folded(&cluster, 0).await;
    assert!(shown(&cluster).await["history"]["old_bytes"].as_u64() > Some(32 * MIB));

    phase("disks run short");
    leave_free(&cluster, 260 * MIB);
    shows(&cluster, "old history is dropped", |it| {
        it["history"]["old_bytes"] == 0
    })
    .await;
    assert_eq!(
        shown(&cluster).await["history"]["shortened_by"],
        "disk_space"
    );
    eventually("status says so", WITHIN, async || {
        let status = cluster.cli(&["status"]).await.stdout;
        check(
            status.contains("old history of worker shop/db was dropped"),
            || status,
        )
    })
    .await;
    assert_eq!(cluster.status(0).await.unwrap().no_new_data, "");

    phase("they are full: run starts on any host, and reads work");
    fill_up_to(&cluster, 150 * MIB).await;
    for host in [&a, &b] {
        assert_eq!(host.sh("$RUN -- cat /srv/shop/orders").await, "tea\n");
    }

    phase("a removal frees space");
    b.sh("$RUN -- sh -ec 'rm /srv/shop/db; sync /srv/shop'")
        .await;
    shows(&cluster, "little is kept", |it| {
        it["bytes"].as_u64() < Some(MIB)
    })
    .await;
    assert_eq!(a.sh("$RUN -- ls /srv/shop").await, "orders\n");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_at_its_limit_loses_history_then_waits_and_is_freed_by_removing_files() {
    if !is_possible() {
        return;
    }
    let cluster = TestCluster::start_with(ClusterOptions::new(1).with(&SMALL_PIECES)).await;
    let (a, b) = (Host::new(&cluster, 1), Host::new(&cluster, 2));
    a.sh("$BIN job set shop --max-bytes 16MiB").await;

    phase("a program overwrites more than the limit");
    let mut run = a.hold("", "echo tea > orders", "").await;
    a.sh("sync /srv/shop/orders; $BIN worker bookmark shop/db early")
        .await;
    a.sh(&noise("db", 4, 10)).await;
    shows(&cluster, "old history is dropped", |it| {
        it["bytes"].as_u64() < Some(16 * MIB) && it["history"]["shortened_by"].is_string()
    })
    .await;

    phase("its files outgrow the limit");
    let mut waiting = a.start("dd if=/dev/urandom of=/srv/shop/log bs=1M count=24 conv=fsync");
    shows(&cluster, "no history is left to drop", |it| {
        it["bytes"].as_u64() > Some(16 * MIB) && it["history"]["old_bytes"].as_u64() < Some(4096)
    })
    .await;
    run.says("writes have stopped").await;
    run.says("job shop takes no new data").await;
    waiting.assert_alive();
    let refusal = ["has reached its limit"];
    a.fails("$BIN worker bookmark shop/db late", 4, &refusal)
        .await;
    let restore = "$BIN restore shop/db --copy --at early --to /srv/copy >&2; cat /srv/copy/orders";
    assert_eq!(b.sh(restore).await, "tea\n");

    phase("a removal makes room");
    waiting.signal(rustix::process::Signal::KILL);
    assert_eq!(a.sh("cd /srv/shop; rm log; ls").await, "db\norders\n");
    a.sh(&noise("db", 4, 2)).await;
    run.go_on();
    run.exits_with(0, "").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overwritten_data_before_a_bookmark_does_not_keep_a_job_at_its_limit() {
    if !is_possible() {
        return;
    }
    let cluster = TestCluster::start(1).await;
    let (a, b) = (Host::new(&cluster, 1), Host::new(&cluster, 2));
    a.sh("$BIN job set shop --max-bytes 48MiB").await;
    let mut run = a.hold("", "echo tea > orders", "").await;

    // The journal is too short for a fold until the job is near its limit.
    a.sh(&noise("db", 4, 8)).await;
    a.sh("$BIN worker bookmark shop/db early").await;
    a.sh(&noise("new", 20, 1)).await;
    shows(&cluster, "the job is below its limit", |it| {
        it["bytes"].as_u64() < Some(48 * MIB)
    })
    .await;

    let restore = "$BIN restore shop/db --copy --at early --to /srv/copy >&2; cat /srv/copy/orders";
    assert_eq!(b.sh(restore).await, "tea\n");
    run.go_on();
    run.exits_with(0, "").await;
    cluster.finish().await;
}

/// One server whose disk is short below 300 MiB, and full below 200 MiB, which fails the test.
async fn server_that_never_fills() -> TestCluster {
    let options = ClusterOptions::that_purges_soon(1)
        .with(&SMALL_PIECES)
        .with(&["--disk-full-bytes", "200MiB"]);
    let mut cluster = on_disks(options, [Some(800 * MIB), None, None]).await;
    cluster.allow("the disk is nearly full");
    cluster.allow("the history cannot be shortened");
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_volume_is_folded_in_steps_that_leave_room_for_commits() {
    if !is_possible() {
        return;
    }
    let cluster = server_that_never_fills().await;
    let a = Host::new(&cluster, 1);
    change(&a, &uploads(64)).await;
    // The fold and the rewrite of its segments together copy the 32 MiB that stay.
    leave_free(&cluster, 240 * MIB);

    let sum = change(&a, "rm upload*[02468]").await;
    shows(&cluster, "the removed half is freed", |it| {
        it["bytes"].as_u64() < Some(36 * MIB)
    })
    .await;
    assert!(folds(&cluster).await > 1);
    assert_eq!(change(&Host::new(&cluster, 2), "true").await, sum);
    cluster.finish().await;
}

/// Overwrites every second block of a table of 40 MiB, up to its middle.
const SCATTER: &str = "python3 -c 'import os
file = os.open(\"/srv/shop/table\", os.O_WRONLY)
for at in range(0, 20 << 20, 32768): os.pwrite(file, os.urandom(16384), at)
os.fsync(file)'";

#[tokio::test(flavor = "multi_thread")]
async fn on_a_short_disk_folds_copy_nothing_that_a_bookmark_or_an_undo_keeps() {
    if !is_possible() {
        return;
    }
    let cluster = server_that_never_fills().await;
    let a = Host::new(&cluster, 1);
    let mut run = a.hold("", &noise("table", 40, 1), "").await;
    let sum = a
        .sh(&format!(
            "{SCATTER}; $BIN worker bookmark shop/db release >&2; md5sum < /srv/shop/table"
        ))
        .await;
    a.sh("touch /srv/shop/scratch").await;
    run.go_on();
    run.exits_with(0, "").await;
    leave_free(&cluster, 240 * MIB);

    let folds_only_the_scratch_file = async || {
        let before = folds(&cluster).await;
        let scratch = noise("scratch", 3, 1);
        a.sh(&format!(
            "$RUN -- sh -ec '{scratch}; : > /srv/shop/scratch'"
        ))
        .await;
        is_folded(&cluster, before).await;
        let shown = shown(&cluster).await;
        assert!(
            shown["history"]["bookmarked_bytes"].as_u64() < Some(3 * MIB),
            "{shown}"
        );
        shows(&cluster, "the scratch file is freed", |it| {
            it["bytes"].as_u64() < Some(53 * MIB)
        })
        .await;
    };
    folds_only_the_scratch_file().await;

    phase("an undo takes the bookmark's place");
    a.sh(
        "$BIN worker rewind shop/db --at release --yes; $BIN worker bookmark shop/db release --rm --yes",
    )
    .await;
    folds_only_the_scratch_file().await;

    phase("without the undo, the waste is freed");
    a.sh("$BIN job set shop --keep-for 1s --yes").await;
    let mut run = a.hold("", "", "").await;
    eventually("the table is folded", WITHIN, async || {
        a.sh("date >> /srv/shop/log; sync /srv/shop/log").await;
        let shown = shown(&cluster).await;
        check(shown["bytes"].as_u64() < Some(45 * MIB), || {
            shown.to_string()
        })
    })
    .await;
    assert_eq!(a.sh("md5sum < /srv/shop/table").await, sum);
    run.go_on();
    run.exits_with(0, "").await;
    cluster.finish().await;
}

/// Makes a file of so many MiB, and so many small files between its blocks. Then it overwrites the large one at random places, as fast
/// as it can and without `fsync`.
const OVERWRITER: &str = "python3 -c 'import os, random, sys
file, block, blocks = os.open(\"/srv/shop/db\", os.O_WRONLY | os.O_CREAT), os.urandom(65536), int(sys.argv[1]) * 16
print(\"writing\", flush=True)
for at in range(blocks):
    os.pwrite(file, block, at * 65536)
    for number in range(at, int(sys.argv[2]), blocks):
        small = os.open(f\"/srv/shop/{number}\", os.O_WRONLY | os.O_CREAT); os.write(small, block[:100]); os.close(small)
while True: os.pwrite(file, block, random.randrange(blocks) * 65536)'";

/// The formula of history.md, at its peak. `make disk-bench` runs it with larger files.
#[tokio::test(flavor = "multi_thread")]
async fn a_servers_disk_keeps_to_the_formula() {
    if !is_possible() {
        return;
    }
    // A rehearsal takes only space that is left over, and its memory is not that of a fold.
    let options = ClusterOptions::new(1).with(&["--rehearse-every", "off"]);
    let cluster = TestCluster::start_with(options).await;
    let a = Host::new(&cluster, 1);
    let files = setting("DOS_TEST_FILES_MIB", 32);
    let keep = setting("DOS_TEST_KEEP_MIB", 64);
    let small = setting("DOS_TEST_SMALL_FILES", 1000);
    a.sh(&format!(
        "$BIN job set --defaults --keep-bytes {keep}MiB --yes"
    ))
    .await;
    let mut writer = a.start(&format!("$RUN --lease 30s -- {OVERWRITER} {files} {small}"));
    writer.says("writing").await;
    let (began, mut peak, mut dropped_at) = (Instant::now(), 0, None);
    let folds_more = setting("DOS_TEST_FOLDS", 3);
    loop {
        writer.assert_alive();
        peak = peak.max(super::sizes::disk_mib(&cluster.nodes[0], ""));
        let shown = shown(&cluster).await;
        if !shown["history"]["shortened_by"].is_null()
            || shown["history"]["reach_unix_ms"] != shown["history"]["exact_from_unix_ms"]
        {
            let folds = folds(&cluster).await;
            if folds >= *dropped_at.get_or_insert(folds) + folds_more {
                break;
            }
        }
        assert!(
            began.elapsed() < WITHIN * u32::try_from(2 + files / 500 + small / 50_000).unwrap(),
            "{shown}"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    // Half of the formula's 3 GiB is free space. The other half would hide waste in a small volume, so that has a tighter bound.
    let bound = (files * 18 / 10 + keep * 11 / 10 + 1536).min(5 * files + keep + 1024);
    let stat = store(&cluster).await;
    let memory = cluster.nodes[0].peak_resident_bytes() / MIB;
    println!(
        "{files} MiB and {small} small files, {keep} MiB of old history: at most {peak} of {bound} MiB; {} MiB written in {:.0?}, {} folds, {memory} MiB of memory",
        stat.tail / MIB,
        began.elapsed(),
        folds(&cluster).await
    );
    assert!(peak <= bound);
    assert!(memory <= 512);
    drop(writer);
    cluster.finish().await;
}
