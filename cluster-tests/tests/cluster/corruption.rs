//! Corruption is repaired from the other members, whoever finds it.

use std::{
    fs::File,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use dos_cluster::client::Floor;
use dos_cluster_tests::{
    ClusterOptions, TestCluster, TestNode, cli, cluster::SETTLE_WITHIN, eventually, pattern, phase,
    wait::check,
};

use crate::{
    append,
    damage::{files, flip},
    journal, verify_and_finish,
};

const JOURNAL: &str = "job/w/log";
const SEED: u64 = 5;
const BYTES: usize = 600_000;
const REPAIRED: [&str; 1] = ["a corrupt journal has been repaired"];
/// Servers of all releases recognise this refusal by its text, so it keeps the older word.
const SNAPSHOT_REFUSAL: &str = "this snapshot is damaged";

/// A cluster whose states have a small journal, in the same segment as a large one. Their logs do
/// not have it any more. Also returns a follower, which is stopped.
async fn with_old_data() -> (TestCluster, usize) {
    let mut cluster = TestCluster::start_with(ClusterOptions::that_purges_soon(3)).await;
    cluster.allow("is corrupt");
    cluster.allow(SNAPSHOT_REFUSAL);
    append(&cluster, JOURNAL, &pattern(SEED, 0, BYTES)).await;
    append(&cluster, "job/other/log", &vec![1; 5 << 20]).await;
    let written = cluster
        .status(cluster.leader().await)
        .await
        .unwrap()
        .last_log_index;
    eventually("the logs are purged", SETTLE_WITHIN, async || {
        append(&cluster, "job/other/log", &vec![1; 2 << 20]).await;
        for place in 0..3 {
            let status = cluster.status(place).await?;
            check(status.purged_index >= written, || format!("{status:?}"))?;
        }
        Ok(())
    })
    .await;

    // A backup is read from this one.
    let leader = cluster.leader().await;
    let followers = (0..3).filter(|place| *place != leader);
    let victim = followers
        .min_by_key(|place| cluster.nodes[*place].address())
        .unwrap();
    cluster.nodes[victim].terminate().await;
    (cluster, victim)
}

/// The file that has the middle of the journal, and the offset there.
fn find(node: &TestNode, dir: &str, extension: &str) -> (PathBuf, u64) {
    let (needle, mut all) = (pattern(SEED, 300_000, 32), Vec::new());
    files(&node.data_dir.join(dir), extension, &mut all);
    let found = all.into_iter().find_map(|path| {
        let bytes = std::fs::read(&path).ok()?;
        Some((path, bytes.windows(32).position(|it| it == needle)? as u64))
    });
    found.expect("no file has the bytes")
}

/// Whether RocksDB's manifest names a table. The output of an interrupted compaction is not there.
fn is_in_manifest(table: &Path) -> bool {
    let current = std::fs::read_to_string(table.with_file_name("CURRENT")).unwrap();
    let manifest = std::fs::read(table.with_file_name(current.trim())).unwrap();
    let number = table.file_stem().unwrap().to_str().unwrap();

    // An entry has the table's number and then its length, both as varints.
    let mut entry = Vec::<u8>::new();
    prost::encoding::encode_varint(number.parse().unwrap(), &mut entry);
    prost::encoding::encode_varint(table.metadata().unwrap().len(), &mut entry);
    manifest.windows(entry.len()).any(|it| it == entry)
}

async fn is_removed(file: PathBuf) {
    eventually("the corrupt file is gone", 3 * SETTLE_WITHIN, async || {
        check(!file.exists(), || file.display().to_string())
    })
    .await;
}

/// Restarts servers meanwhile, because one ends if a compaction meets the corruption first.
async fn is_refilled(cluster: &mut TestCluster, place: usize) {
    eventually("the server is refilled", 3 * SETTLE_WITHIN, async || {
        cluster.nodes.iter_mut().for_each(TestNode::keep_running);
        let node = &cluster.nodes[place];
        check(
            node.log().contains("this node has everything again"),
            || node.name.clone(),
        )
    })
    .await;
}

async fn finish(cluster: TestCluster) {
    verify_and_finish(cluster, &journal(JOURNAL), SEED, BYTES as u64).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scrub_repairs_what_nobody_reads_and_its_time_survives_a_restart() {
    let (mut cluster, victim) = with_old_data().await;
    let node = &mut cluster.nodes[victim];
    let (file, _) = find(node, "state", "blob");
    assert!(flip(node, SEED, 300_000) > 0);
    node.variables
        .push(("DOS_CLUSTER_SCRUB_EVERY".into(), Some("1s".into())));
    node.start();
    node.logs(&REPAIRED, SETTLE_WITHIN).await;
    node.logs(&["finished a scrub"], SETTLE_WITHIN).await;
    is_removed(file).await;

    node.terminate().await;
    node.variables.pop();
    node.start();
    cluster.ready().await;
    eventually("the time is loaded", SETTLE_WITHIN, async || {
        let (_, metrics) = cluster.nodes[victim].get("/metrics").await?;
        let is_loaded = metrics.contains("\ndos_scrub_finished_timestamp_seconds ");
        check(is_loaded, || metrics)
    })
    .await;
    let status = cluster.cli(&["status", "-o", "json"]).await.done().json();
    for row in status["nodes"].as_array().unwrap() {
        let is_victim = row["address"] == cluster.nodes[victim].address();
        assert_eq!(row["scrubbed_unix_ms"].is_u64(), is_victim, "{row}");
    }
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_resumes_a_repair_and_does_not_call_a_repaired_journal_corrupt() {
    let (mut cluster, victim) = with_old_data().await;
    let client = cluster.client();
    let stat = client.stat(&journal(JOURNAL), Floor::Linearizable).await;
    let id = stat.unwrap().stat.unwrap().id;
    let awaits_repair = serde_json::json!({ "damaged": [id] }).to_string();
    let node = &mut cluster.nodes[victim];
    assert!(flip(node, SEED, 300_000) > 0);

    // The second start is that after a crash between the repair and the next save of the list.
    for is_corrupt in [true, false] {
        std::fs::write(node.data_dir.join("state/SCRUB"), &awaits_repair).unwrap();
        let from = node.log_end();
        node.start();
        let repaired = node.logs_since(from, &REPAIRED, SETTLE_WITHIN).await;
        assert_eq!(repaired.contains("refilled_parts=0"), !is_corrupt);
        if !is_corrupt {
            assert_eq!(node.line_since(from, &["is corrupt"]), None);
        }
        node.terminate().await;
    }

    node.start();
    cluster.ready().await;
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_notices_a_short_file() {
    let (mut cluster, victim) = with_old_data().await;
    let node = &mut cluster.nodes[victim];
    let (file, at) = find(node, "state", "blob");
    File::options()
        .write(true)
        .open(&file)
        .unwrap()
        .set_len(at)
        .unwrap();
    node.start();
    node.logs(&["ERROR", "is shorter than"], SETTLE_WITHIN)
        .await;
    is_removed(file).await;
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_sector_that_is_met_while_space_is_freed_stops_no_server() {
    let (mut cluster, victim) = with_old_data().await;
    let (file, at) = find(&cluster.nodes[victim], "state", "blob");
    let _sector = cluster.nodes[victim].fail_reads(&file, at);
    cluster.nodes[victim].start_preloaded();
    cluster.ready().await;

    let _ = cluster
        .cli(&["worker", "rm", "job/other", "--now", "--yes"])
        .await
        .done();
    let node = &cluster.nodes[victim];
    node.logs(&["ERROR", "Input/output error"], SETTLE_WITHIN)
        .await;
    is_removed(file).await;
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_sector_beside_the_data_keeps_no_member_from_joining() {
    let (mut cluster, victim) = with_old_data().await;
    cluster.allow("a snapshot was refused");
    let (file, _) = find(&cluster.nodes[victim], "state", "blob");
    let _sector = cluster.nodes[victim].fail_reads(&file, 0);
    cluster.nodes[victim].start_preloaded();
    cluster.ready().await;
    let name = format!("n{}", cluster.status(victim).await.unwrap().node_id);
    let _ = cluster.cli(&["leader", "transfer", &name]).await.done();

    let new = cluster.add_node();
    cluster.answers(new).await;
    let _ = cluster
        .cli(&["join", cluster.nodes[new].address()])
        .await
        .done();
    is_removed(file).await;
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_finds_corruption_has_it_repaired() {
    let (mut cluster, victim) = with_old_data().await;
    assert!(flip(&cluster.nodes[victim], SEED, 300_000) > 0);
    cluster.nodes[victim].start();
    cluster.ready().await;

    let (node, to) = (&cluster.nodes[victim], cluster.dir().join("backup"));
    let create = ["backup", "create", to.to_str().unwrap()];
    let failed = cli(node.address(), &create).await;
    assert!(
        failed.code != 0 && failed.stderr.contains("corrupt"),
        "{failed:?}"
    );
    node.logs(&REPAIRED, SETTLE_WITHIN).await;
    let _ = cli(node.address(), &create).await.done();
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_a_corrupt_table_gets_a_new_state_by_itself() {
    let (mut cluster, victim) = with_old_data().await;
    // A snapshot may meet the corruption before the server has stopped in order.
    crate::allow_a_node_to_stop(&mut cluster);
    cluster.allow("it was emptied to be refilled");
    let node = &mut cluster.nodes[victim];
    node.add_flags(&["--scrub-every", "4s"]);
    node.start();
    cluster.ready().await;

    let (node, mut tables) = (&cluster.nodes[victim], Vec::new());
    node.pause();
    files(&node.data_dir.join("state"), "sst", &mut tables);
    for table in tables {
        File::options()
            .write(true)
            .open(table)
            .unwrap()
            .write_all_at(b"rot", 10)
            .unwrap();
    }
    node.resume();
    is_refilled(&mut cluster, victim).await;
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_table_is_given_up_only_while_the_others_are_healthy() {
    let (mut cluster, victim) = with_old_data().await;
    cluster.allow("it was emptied to be refilled");
    cluster.kill9_all();
    let (node, mut tables) = (&cluster.nodes[victim], Vec::new());
    files(&node.data_dir.join("state"), "sst", &mut tables);
    tables.retain(|it| is_in_manifest(it));
    // Each start reads the column family of this name.
    tables.retain(|it| {
        std::fs::read(it)
            .unwrap()
            .windows(7)
            .any(|it| it == b"records")
    });
    let _sector = node.fail_reads(tables.iter().max().unwrap(), 10);
    let order = node.data_dir.join("REFILL");

    for others_run in [false, true] {
        if others_run {
            (0..3)
                .filter(|it| *it != victim)
                .for_each(|it| cluster.nodes[it].start());
            cluster.ready().await;
        }
        cluster.nodes[victim].start_preloaded();
        assert_ne!(cluster.nodes[victim].ended().await, 0);
        assert_eq!(order.exists(), others_run);
    }
    cluster.nodes[victim].start();
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_replaces_a_corrupt_log_that_a_member_needs() {
    // The log's cache has an eighth of the memory at most.
    let options = ClusterOptions::new(3).with(&["--memory-bytes", "128MiB"]);
    let mut cluster = TestCluster::start_with(options).await;
    cluster.allow("is corrupt");
    cluster.allow(SNAPSHOT_REFUSAL);
    cluster.allow("a snapshot was refused");
    let absent = cluster.follower().await;
    cluster.nodes[absent].terminate().await;
    append(&cluster, JOURNAL, &pattern(SEED, 0, BYTES)).await;
    append(&cluster, "job/other/log", &vec![1; 24 << 20]).await;

    let leader = cluster.leader().await;
    let (file, at) = find(&cluster.nodes[leader], "log", "log");
    File::options()
        .write(true)
        .open(&file)
        .unwrap()
        .write_all_at(b"rot", at)
        .unwrap();
    cluster.nodes[absent].start();
    cluster.nodes[leader]
        .logs(&["the log is corrupt"], SETTLE_WITHIN)
        .await;
    is_removed(file).await;
    // The first snapshots share the corrupt segment, and each refusal doubles the leader's pause.
    cluster.nodes[absent]
        .logs(&["installed a snapshot"], 3 * SETTLE_WITHIN)
        .await;
    cluster.converged().await;

    phase("the leader can start again");
    cluster.nodes[leader].terminate().await;
    cluster.nodes[leader].start();
    finish(cluster).await;
}

/// A cluster that keeps the journal's entries in its logs for an absent member, although a snapshot
/// has them. Also returns the follower that runs.
async fn with_a_kept_log() -> (TestCluster, usize) {
    let mut cluster =
        TestCluster::start_with(ClusterOptions::new(3).with(&["--scrub-rate", "1GiB"])).await;
    cluster.allow("is corrupt");
    cluster.allow(SNAPSHOT_REFUSAL);
    cluster.allow("a snapshot was refused");
    // At most a quarter of the state's size is kept.
    append(&cluster, "job/other/log", &vec![1; 12 << 20]).await;
    cluster.converged().await;
    let absent = cluster.follower().await;
    cluster.nodes[absent].terminate().await;
    append(&cluster, JOURNAL, &pattern(SEED, 0, BYTES)).await;
    cluster.converged().await;

    let keeper = 3 - absent - cluster.leader().await;
    let node = &mut cluster.nodes[keeper];
    node.terminate().await;
    node.variables
        .push(("DOS_CLUSTER_SCRUB_EVERY".into(), Some("2s".into())));
    node.start();
    cluster.ready().await;
    let written = cluster.status(keeper).await.unwrap().applied_index;
    eventually("a snapshot has the journal", SETTLE_WITHIN, async || {
        let status = cluster.status(keeper).await?;
        check(status.snapshot_index >= written, || format!("{status:?}"))
    })
    .await;
    (cluster, keeper)
}

/// Corrupts the journal's bytes in a node's log, and returns the segment.
fn corrupt_log(node: &TestNode) -> PathBuf {
    let (segment, at) = find(node, "log", "log");
    let file = File::options().write(true).open(&segment).unwrap();
    file.write_all_at(b"rot", at).unwrap();
    segment
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scrub_purges_a_corrupt_log_that_is_kept_for_an_absent_member() {
    let (mut cluster, keeper) = with_a_kept_log().await;
    is_removed(corrupt_log(&cluster.nodes[keeper])).await;
    cluster.nodes[keeper].logs(&REPAIRED, SETTLE_WITHIN).await;
    cluster.start_all();
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_purges_a_corrupt_log_whose_entries_the_state_has() {
    let (mut cluster, keeper) = with_a_kept_log().await;
    let node = &mut cluster.nodes[keeper];
    node.terminate().await;
    node.variables.pop();
    corrupt_log(node);
    node.start();
    node.logs(&REPAIRED, SETTLE_WITHIN).await;
    append(&cluster, "job/other/log", b"with two of three members").await;
    cluster.start_all();
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_at_the_leader_does_not_repeat_the_snapshot() {
    const OTHER_BYTES: usize = 32 << 20;
    let mut cluster = TestCluster::start_with(ClusterOptions::that_purges_soon(3)).await;
    cluster.allow("is corrupt");
    cluster.allow(SNAPSHOT_REFUSAL);
    cluster.allow("a snapshot was refused");
    append(&cluster, JOURNAL, &pattern(SEED, 0, BYTES)).await;
    let leader = cluster.leader().await;
    let written = cluster.status(leader).await.unwrap().last_log_index;
    append(&cluster, "job/other/log", &pattern(1, 0, OTHER_BYTES)).await;
    let mut bytes = (BYTES + OTHER_BYTES) as u64;
    eventually("the log is purged", SETTLE_WITHIN, async || {
        let status = cluster.status(leader).await?;
        if status.purged_index <= written {
            append(&cluster, "job/other/log", &pattern(1, 0, 2 << 20)).await;
            bytes += 2 << 20;
        }
        check(status.purged_index > written, || format!("{status:?}"))
    })
    .await;
    let (file, at) = find(&cluster.nodes[leader], "state", "blob");
    let file = File::options().write(true).open(file).unwrap();
    file.write_all_at(b"rot", at).unwrap();

    let (new, link) = cluster.add_node_behind_link(1 << 30).await;
    let join = ["--timeout", "90s", "join", cluster.nodes[new].address()];
    let _ = cluster.cli(&join).await.done();
    assert!(
        link.passed() < 7 * bytes / 4,
        "{} of {bytes}",
        link.passed()
    );
    // Another member may have led meanwhile, and then nobody has met the corruption.
    let _ = cli(
        cluster.nodes[leader].address(),
        &["journal", "read", JOURNAL],
    )
    .await
    .done();
    cluster.nodes[leader].logs(&REPAIRED, SETTLE_WITHIN).await;
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_corrupt_table_lets_a_healthy_member_refill_the_third() {
    let (mut cluster, emptied) = with_old_data().await;
    crate::allow_a_node_to_stop(&mut cluster);
    cluster.allow("it was emptied to be refilled");
    cluster.allow("a snapshot was refused");
    let leader = cluster.leader().await;

    // A compaction may have replaced the snapshot's tables. The next snapshot shares them again.
    eventually("the snapshot shares a table", SETTLE_WITHIN, async || {
        let (node, mut tables) = (&cluster.nodes[leader], Vec::new());
        node.pause();
        files(&node.data_dir.join("state"), "sst", &mut tables);
        tables.retain(|it| it.metadata().unwrap().nlink() > 1);
        for table in &tables {
            let table = File::options().write(true).open(table).unwrap();
            table.write_all_at(b"rot", 10).unwrap();
        }
        node.resume();

        if tables.is_empty() {
            append(&cluster, "job/other/log", &vec![1; 2 << 20]).await;
        }
        check(!tables.is_empty(), String::new)
    })
    .await;

    std::fs::remove_file(find(&cluster.nodes[emptied], "state", "blob").0).unwrap();
    is_refilled(&mut cluster, emptied).await;
    is_refilled(&mut cluster, leader).await;
    finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_state_is_lost_right_after_init_is_refilled() {
    let mut cluster = TestCluster::start_with(ClusterOptions::new(3)).await;
    cluster.allow("is corrupt");
    cluster.allow("it was emptied to be refilled");
    append(&cluster, JOURNAL, &pattern(SEED, 0, BYTES)).await;
    cluster.converged().await;

    let victim = cluster.leader().await;
    // Shorter than the period of the regular saves.
    eventually(
        "the members are saved",
        std::time::Duration::from_secs(1),
        async || {
            check(
                cluster.nodes[victim].data_dir.join("PROMISES").exists(),
                String::new,
            )
        },
    )
    .await;
    let node = &mut cluster.nodes[victim];
    node.kill9();
    std::fs::write(node.data_dir.join("state/CURRENT_STATE"), "rot").unwrap();
    node.start();
    assert_ne!(node.ended().await, 0);
    assert!(node.data_dir.join("REFILL").exists(), "{}", node.log());

    node.start();
    finish(cluster).await;
}
