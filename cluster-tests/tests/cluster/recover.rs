//! A majority of the machines is lost for good: the way back from the data directory of one that is left.

use std::{os::unix::fs::FileExt, path::Path};

use dos_cluster::internals::node::Position;
use dos_cluster_tests::{
    CliOutput, Load, LoadOptions, TestCluster, cli, cli_with_stdin, cluster::SETTLE_WITHIN,
    eventually, pattern, phase, raw, wait,
};

use crate::{
    bad_data_dirs::{end_of_records, newest_segment},
    verify_at, verify_everywhere, worker,
};

async fn recover(dir: &Path, more: &[&str], typed: &str) -> CliOutput {
    let mut arguments = vec!["recover", "--data-dir", dir.to_str().unwrap()];
    arguments.extend(more);
    cli_with_stdin("127.0.0.1:1", &arguments, typed.as_bytes()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_machines_are_lost_and_the_third_ones_data_become_a_new_cluster() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    let home = cluster.dir().join("home");
    let mut lively = worker::spawn(&cluster.endpoints(), "job/lively", &home);
    lively.acked_at_least(5).await;
    load.advance(2 << 20).await;
    let (journal, seed) = (load.journal().clone(), load.seed());
    let total = load.stop().await;
    assert_eq!(
        verify_everywhere(&cluster, &journal, seed, total).await,
        total
    );

    phase("two machines are gone, in the middle of the worker's writes");
    let survivor = cluster.follower().await;
    let lost: Vec<_> = (0..3).filter(|place| *place != survivor).collect();
    let old_id = cluster.status(survivor).await.unwrap().cluster_id;
    let name = format!("n{}", survivor + 1);
    for place in &lost {
        cluster.nodes[*place].kill9();
    }
    let acked = lively.acked();
    lively.kill9();

    phase("whatever is tried says what the way back is");
    let dead = format!("n{}", lost[0] + 1);
    let waiting = cluster.add_node();
    cluster.answers(waiting).await;
    for command in [
        &["status"][..],
        &["--timeout", "3s", "member", "remove", &dead],
        &["join", cluster.nodes[waiting].address()],
    ] {
        let output = cli(cluster.nodes[survivor].address(), command).await;
        let _ = output.exits_with(5, &["lost for good", "dos-cluster recover"]);
    }
    cluster.nodes.pop();
    cluster.allow("no majority of the members");
    let words = ["WARN", "no majority", &dead, "dos-cluster recover"];
    cluster.nodes[survivor]
        .logs(&words, 2 * SETTLE_WITHIN)
        .await;

    phase("not while the server runs");
    let dir = cluster.nodes[survivor].data_dir.clone();
    let pid = cluster.nodes[survivor].pid().to_string();
    let _ = recover(&dir, &["--yes"], "")
        .await
        .exits_with(4, &["in use", &pid]);
    cluster.nodes[survivor].terminate().await;

    phase("the plan, and all answers but the right one, change nothing");
    let identity = std::fs::read(dir.join("IDENTITY")).unwrap();
    let plan = recover(&dir, &["--dry-run", "-o", "json"], "")
        .await
        .done()
        .json();
    assert_eq!(plan["cluster_id"], old_id);
    assert_eq!(plan["node"], name);
    assert_eq!(plan["members"], serde_json::json!(["n1", "n2", "n3"]));
    assert!(plan["bytes"].as_u64().unwrap() >= total, "{plan}");
    assert!(plan["written_at_unix_ms"].as_u64().unwrap() > 0, "{plan}");
    // Only a terminal can answer.
    for typed in ["", "yes\n", &format!("{}\n", &old_id[..8])] {
        let refused = recover(&dir, &[], typed).await;
        let refused = refused.exits_with(4, &["nothing was changed", &old_id[..8]]);
        assert!(refused.stdout.contains("NEWEST ENTRY"), "{refused:#?}");
    }
    let unasked = recover(&dir, &["-o", "json"], "").await;
    let _ = unasked.exits_with(4, &["nothing was changed", "--yes"]);
    assert_eq!(std::fs::read(dir.join("IDENTITY")).unwrap(), identity);

    phase("a survivor that has more is the one to take");
    let other = cluster.nodes[lost[0]].data_dir.clone();
    let compared = recover(
        &other,
        &["--dry-run", "--compare", dir.to_str().unwrap()],
        "",
    )
    .await;
    let back = recover(
        &dir,
        &["--dry-run", "--compare", other.to_str().unwrap()],
        "",
    )
    .await;
    let (ahead, behind) = if back.code == 0 {
        (back, compared)
    } else {
        (compared, back)
    };
    assert!(ahead.done().stdout.contains("None of these has more"));
    assert!(
        behind.code == 0 || behind.stderr.contains("has more"),
        "{behind:#?}"
    );

    phase(
        "killed after its first step, it has left a directory that starts no node, and is finished by a second one",
    );
    let new_id = "0123456789abcdef0123456789abcdef";
    let begun = String::from_utf8(identity)
        .unwrap()
        .replace(&old_id, new_id);
    let begun = begun.split_once("crc32c = ").unwrap().0;
    let begun = format!("{begun}recovered_from = {old_id}\nrecovery_finished = false\n");
    let checksum = crc32c::crc32c(begun.as_bytes());
    std::fs::write(
        dir.join("IDENTITY"),
        format!("{begun}crc32c = {checksum:08x}\n"),
    )
    .unwrap();
    let refused = cluster.nodes[survivor].fails_to_start().await;
    let _ = refused.exits_with(1, &["was interrupted", "dos-cluster recover --data-dir"]);

    phase("--yes makes a cluster of one");
    let done = recover(&dir, &["--yes"], "").await.done();
    assert!(done.stderr.contains("dos-cluster join"), "{done:#?}");
    assert!(done.stderr.contains(new_id), "{done:#?}");
    cluster.nodes[survivor].start();
    cluster.ready().await;
    let status = cluster.status(survivor).await.unwrap();
    assert_eq!(status.cluster_id, new_id);
    assert_eq!(status.members.len(), 1, "{status:?}");
    assert_eq!(
        verify_at(&cluster, survivor, &journal, seed, total).await,
        total
    );

    phase(
        "lost machines that come back with their data are refused, and told why, though they are a majority",
    );
    cluster.allow("refused a peer's message");
    cluster.allow("must not come back");
    for place in &lost {
        cluster.nodes[*place].start();
    }
    let words = ["WARN", &old_id, &status.cluster_id, "must not come back"];
    cluster.nodes[survivor].logs(&words, SETTLE_WITHIN).await;
    for place in &lost {
        let address = cluster.nodes[*place].address();
        eventually("it says why it does not serve", SETTLE_WITHIN, async || {
            let read = raw::read(address, &journal, raw::linearizable()).await;
            let said = format!("{read:?}");
            wait::check(said.contains("must not come back"), || said)
        })
        .await;
        let words = ["ERROR", "must not come back"];
        cluster.nodes[*place].logs(&words, SETTLE_WITHIN).await;
    }
    for place in &lost {
        assert_eq!(cluster.status(*place).await.unwrap().leader_id, 0);
        cluster.nodes[*place].kill9();
    }

    phase("the others join with empty directories");
    for place in &lost {
        cluster.nodes[*place].wipe();
        cluster.nodes[*place].start();
        cluster.answers(*place).await;
        let join = ["join", cluster.nodes[*place].address()];
        let _ = cli(cluster.nodes[survivor].address(), &join).await.done();
    }
    cluster.ready().await;
    assert_eq!(
        verify_everywhere(&cluster, &journal, seed, total).await,
        total
    );

    phase(
        "the worker goes on from its own files, and is restored with everything that it was told is durable",
    );
    let mut lively = worker::spawn(&cluster.endpoints(), "job/lively", &home);
    lively.acked_at_least(acked.number + 5).await;
    lively.kill9();
    let acked = lively.acked();
    let restored = cluster.dir().join("restored");
    let restore = ["restore", "--job", "job", "--worker", "lively", "--to"];
    let _ = cluster
        .cli(&[&restore[..], &[restored.to_str().unwrap()]].concat())
        .await
        .done();
    worker::assert_files(&restored, acked.files_bytes);
    cluster.converged().await;
    cluster.finish().await;
}

/// Waits until `MARKER` covers so many bytes of a node's only segment.
async fn is_marked(node: &dos_cluster_tests::TestNode, bytes: u32) {
    eventually("the log is marked", SETTLE_WITHIN, async || {
        let marker = std::fs::read(node.data_dir.join("log/MARKER")).unwrap();
        let offset = |slot: &[u8]| u32::from_le_bytes(slot[32..36].try_into().unwrap());
        let marked = marker.chunks(512).map(offset).max();
        wait::check(marked >= Some(bytes), || format!("{marked:?}"))
    })
    .await;
}

/// As after a power cut, with disks that had not written what they said was synced.
#[tokio::test(flavor = "multi_thread")]
async fn where_no_log_is_whole_a_new_cluster_begins_with_what_can_be_read() {
    let mut cluster = TestCluster::start(3).await;
    // A fixed amount in several entries: all are in one segment, and some follow the damage.
    let (journal, seed, total) = (crate::journal("job/w/log"), 1, 2_u64 << 20);
    for part in pattern(seed, 0, 2 << 20).chunks(256 << 10) {
        crate::append(&cluster, "job/w/log", part).await;
    }
    cluster.converged().await;
    for node in &cluster.nodes {
        is_marked(node, 2 << 20).await;
    }
    cluster.kill9_all();
    for words in ["the log is corrupt", "to be refilled"] {
        cluster.allow(words);
    }
    let mut newest = Vec::new();
    for node in &mut cluster.nodes {
        let segment = newest_segment(node);
        let (_, end) = end_of_records(&segment);
        // Later records vouch for what was there.
        let at = 4096 + (end - 4096) / 4 * 3;
        let file = std::fs::OpenOptions::new().write(true).open(&segment);
        file.unwrap().write_all_at(&[0; 4096], at).unwrap();
        let before = std::fs::read(&segment).unwrap();

        // The node sets its log aside, and waits for a leader that cannot come.
        node.start();
        node.logs(&["has acknowledged the log"], SETTLE_WITHIN)
            .await;
        node.kill9();
        let aside = node.data_dir.join("damaged/log");
        let segment = aside.join(segment.file_name().unwrap());
        let plan = recover(&node.data_dir, &["--dry-run", "-o", "json"], "").await;
        let plan = plan.done().json();
        assert!(
            plan["damage"].as_str().unwrap().contains("at byte"),
            "{plan}"
        );
        assert_eq!(std::fs::read(&segment).unwrap(), before);
        assert!(!node.data_dir.join("log.readable").exists());
        let entry = plan["newest_entry"].as_str().unwrap().to_owned();
        newest.push(entry.parse::<Position>().unwrap());
    }

    phase("the one with the most begins anew, and the others join it");
    let most = (0..3).max_by_key(|place| newest[*place]).unwrap();
    let dir = cluster.nodes[most].data_dir.clone();
    let done = recover(&dir, &["--yes"], "").await.done();
    assert!(done.stdout.contains("Its log is corrupt"), "{done:#?}");
    assert!(dir.join("log.damaged").exists());
    cluster.nodes[most].start();
    cluster.ready().await;
    let left = verify_at(&cluster, most, &journal, seed, total / 4).await;
    for place in (0..3).filter(|place| *place != most) {
        cluster.nodes[place].wipe();
        cluster.nodes[place].start();
        cluster.answers(place).await;
        let join = ["join", cluster.nodes[place].address()];
        let _ = cli(cluster.nodes[most].address(), &join).await.done();
    }
    cluster.ready().await;
    verify_everywhere(&cluster, &journal, seed, left).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_log_that_was_set_aside_is_reported_and_kept_although_the_state_has_more() {
    let mut cluster = TestCluster::start(2).await;
    for words in ["the log is corrupt", "to be refilled"] {
        cluster.allow(words);
    }

    phase("the state on disk has one append, and only the log has the next");
    let data = pattern(1, 0, 20_000);
    crate::append(&cluster, "job/w/log", &data[..10_000]).await;
    cluster.converged().await;
    cluster.nodes[0].terminate().await;
    let segment = newest_segment(&cluster.nodes[0]);
    cluster.nodes[0].start();
    cluster.ready().await;
    crate::append(&cluster, "job/w/log", &data[10_000..]).await;
    cluster.kill9_all();

    phase("an early record is corrupt, and the node replaces its log");
    let file = std::fs::OpenOptions::new().write(true).open(&segment);
    file.unwrap().write_all_at(b"rotten", 4300).unwrap();
    let node = &mut cluster.nodes[0];
    node.start();
    node.logs(&["has acknowledged the log"], SETTLE_WITHIN)
        .await;
    node.terminate().await;

    let done = recover(&node.data_dir, &["--yes"], "").await.done();
    assert!(done.stdout.contains("Its log is corrupt"), "{done:#?}");
    assert!(node.data_dir.join("log.damaged").exists());
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_no_survivors_directory_is_refused_and_left_as_it_is() {
    let dir = tempfile::tempdir().unwrap();

    phase("no directory, and one of something else");
    let nowhere = dir.path().join("nowhere");
    let _ = recover(&nowhere, &["--yes"], "")
        .await
        .exits_with(4, &["not a data directory"]);
    assert!(!nowhere.exists(), "it was not made");
    let other = dir.path().join("other");
    std::fs::create_dir(&other).unwrap();
    std::fs::write(other.join("notes"), "mine").unwrap();
    let _ = recover(&other, &["--yes"], "")
        .await
        .exits_with(4, &["not a data directory"]);
    let names = std::fs::read_dir(&other).unwrap().count();
    assert_eq!(names, 1, "nothing was put there");
    let _ = recover(Path::new(""), &["--yes"], "")
        .await
        .exits_with(2, &["--data-dir"]);

    phase("a newer format");
    let newer = dir.path().join("newer");
    std::fs::create_dir(&newer).unwrap();
    std::fs::write(newer.join("IDENTITY"), "format_version = 99\n").unwrap();
    let words = ["format version 99", "newer dos-cluster"];
    let _ = recover(&newer, &["--yes"], "").await.exits_with(1, &words);

    phase("two clusters cannot be compared");
    let mut one = TestCluster::start(1).await;
    let mut two = TestCluster::start(1).await;
    let other_id = two.status(0).await.unwrap().cluster_id;
    one.nodes[0].terminate().await;
    two.nodes[0].terminate().await;
    let other = two.nodes[0].data_dir.to_str().unwrap();
    let refused = recover(&one.nodes[0].data_dir, &["--yes", "--compare", other], "").await;
    let _ = refused.exits_with(4, &["another cluster", &other_id]);
    one.finish().await;
    two.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refilled_node_is_recovered_from_its_new_data_while_the_old_ones_are_still_there() {
    let mut cluster = TestCluster::start(1).await;
    let dir = cluster.nodes[0].data_dir.clone();
    cluster.nodes[0].terminate().await;
    let old = cluster.dir().join("old");
    std::fs::create_dir(&old).unwrap();
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([&dir.join("log"), &dir.join("state"), &old])
        .status();
    assert!(copied.unwrap().success());

    cluster.nodes[0].start();
    cluster.ready().await;
    crate::append(&cluster, "job/w/log", &pattern(1, 0, 1000)).await;
    cluster.nodes[0].kill9();
    std::fs::rename(old, dir.join("damaged")).unwrap();

    let _ = recover(&dir, &["--yes"], "").await.done();
    assert!(!dir.join("damaged").exists());
    let plan = recover(&dir, &["--dry-run", "-o", "json"], "").await;
    assert_eq!(plan.done().json()["bytes"], 1000);
    cluster.finish().await;
}
