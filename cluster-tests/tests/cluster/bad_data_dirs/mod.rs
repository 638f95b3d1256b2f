//! Data directories that are not what they should be. One node has such a one; the other two go on.

pub(crate) mod mounted;

use std::{
    os::unix::fs::{FileExt, PermissionsExt},
    path::{Path, PathBuf},
};

use dos_cluster_tests::{
    Load, LoadOptions, TestCluster, TestNode, cluster::SETTLE_WITHIN, eventually, node::Addresses,
    phase, wait::check,
};

use crate::{allow_a_node_to_stop, stop_and_verify};

/// The node with this data directory does not start, and says all of `words`.
async fn refuses(node: &TestNode, words: &[&str]) {
    let output = node.fails_to_start().await;
    let said = output
        .stderr
        .lines()
        .find(|line| line.starts_with("error: "))
        .unwrap_or_default()
        .to_owned();
    let _ = output.exits_with(1, words);
    assert!(words.iter().all(|word| said.contains(word)), "{said}");
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// The newest segment of a stopped node's log.
pub(crate) fn newest_segment(node: &TestNode) -> PathBuf {
    let entries = std::fs::read_dir(node.data_dir.join("log")).unwrap();
    let segments = entries
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "log"))
        // One that had only just been created has nothing yet.
        .filter(|path| path.metadata().unwrap().len() > 0);
    segments.max().unwrap()
}

/// Where the records of a segment end, and where the last one begins. A record is its CRC-32C, its length, eight bytes
/// that do not matter here, its payload, and padding to eight bytes; the checksum covers all behind it, and then the segment's sequence
/// and secret, which are in the segment's header.
pub(crate) fn end_of_records(segment: &Path) -> (u64, u64) {
    let bytes = std::fs::read(segment).unwrap();
    let number = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap());
    let (mut last, mut at) = (4096, 4096);
    while at + 16 < bytes.len() {
        let next = at + (16 + number(at + 4) as usize).next_multiple_of(8);
        let Some(covered) = bytes.get(at + 4..next) else {
            break;
        };
        if crc32c::crc32c_append(crc32c::crc32c(covered), &bytes[16..32]) != number(at) {
            break;
        }
        (last, at) = (at, next);
    }
    (last as u64, at as u64)
}

/// As after the loss of a disk that somebody filled with what another machine had.
#[tokio::test(flavor = "multi_thread")]
async fn of_a_node_and_its_copy_one_ends_and_names_both_cures() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(1 << 20).await;
    let victim = cluster.follower().await;
    cluster.nodes[victim].terminate().await;
    let mut copy = TestNode::new(cluster.dir(), "copy", &[]);
    copy_dir(&cluster.nodes[victim].data_dir, &copy.data_dir);

    phase("the copy starts first, and is taken for the node itself, at a new address");
    copy.start();
    let leader = cluster.leader().await;
    eventually("it is known there", SETTLE_WITHIN, async || {
        let status = cluster.status(leader).await?;
        let mut members = status.members.iter().filter_map(|row| row.member.as_ref());
        let is_known = members.any(|member| member.peer_address == copy.addresses.peer);
        check(is_known, || format!("{status:?}"))
    })
    .await;

    phase("then the node itself: the one that hears of the other ends, usually the second");
    allow_a_node_to_stop(&mut cluster);
    cluster.allow(crate::going_back::LOST); // while it was the other one
    cluster.nodes[victim].start();
    let words = [
        "error: ",
        "is running at",
        "is a copy",
        "start this node again",
    ];
    let says = |node: &TestNode| node.line_since(0, &words).is_some();
    let copy_ends = eventually("one ends", SETTLE_WITHIN, async || {
        let (copy, node) = (says(&copy), says(&cluster.nodes[victim]));
        check(copy || node, || "both run".to_owned()).map(|()| copy)
    })
    .await;

    phase("without the copy the node goes on");
    if copy_ends {
        assert_eq!(copy.ended().await, 1);
    }
    // Both end if each has heard of the other.
    drop(copy);
    let node_ends = eventually("it ends or is ready", SETTLE_WITHIN, async || {
        if says(&cluster.nodes[victim]) {
            return Ok(true);
        }
        let (code, text) = cluster.nodes[victim].get("/readyz").await?;
        check(code == 200, || text).map(|()| false)
    })
    .await;
    if node_ends {
        assert_eq!(cluster.nodes[victim].ended().await, 1);
        cluster.nodes[victim].start();
    }
    cluster.ready().await;
    load.advance(1 << 20).await;
    load.stop().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_that_is_in_use_newer_copied_or_without_its_log_is_refused() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(1 << 20).await;
    let victim = cluster.follower().await;
    let name = format!("n{}", victim + 1);
    let mode = std::fs::metadata(&cluster.nodes[victim].data_dir)
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o700);

    phase("a data directory that another process has");
    let mut twin = TestNode::new(cluster.dir(), "twin", &[]);
    twin.data_dir.clone_from(&cluster.nodes[victim].data_dir);
    let pid = cluster.nodes[victim].pid().to_string();
    refuses(
        &twin,
        &[
            "is in use by process",
            &pid,
            twin.data_dir.to_str().unwrap(),
        ],
    )
    .await;

    phase("a copy of a running node's data directory");
    let copy = cluster.dir().join("copy");
    cluster.nodes[victim].pause(); // so that the copy is one moment's
    copy_dir(&cluster.nodes[victim].data_dir, &copy);
    cluster.nodes[victim].resume();
    twin.data_dir = copy.clone();
    refuses(
        &twin,
        &[
            &name,
            "is running at",
            &cluster.nodes[victim].addresses.peer,
            "is a copy",
        ],
    )
    .await;

    phase("a data directory of a newer format");
    cluster.nodes[victim].terminate().await;
    let identity = cluster.nodes[victim].data_dir.join("IDENTITY");
    let original = std::fs::read_to_string(&identity).unwrap();
    let body = original.replace("format_version = 1\n", "format_version = 3\n");
    let body = body.split_once("crc32c = ").unwrap().0;
    std::fs::write(
        &identity,
        format!("{body}crc32c = {:08x}\n", crc32c::crc32c(body.as_bytes())),
    )
    .unwrap();
    refuses(
        &cluster.nodes[victim],
        &[
            "IDENTITY",
            "format version 3",
            "reads up to 2",
            "newer dos-cluster",
        ],
    )
    .await;

    phase("an IDENTITY with a changed byte");
    std::fs::write(&identity, original.replace("node_id = ", "node_id = 1")).unwrap();
    refuses(
        &cluster.nodes[victim],
        &["IDENTITY", "checksum does not match"],
    )
    .await;

    phase("an IDENTITY that is gone, with the data still there");
    std::fs::remove_file(&identity).unwrap();
    refuses(&cluster.nodes[victim], &["no IDENTITY file"]).await;
    std::fs::write(&identity, &original).unwrap();

    phase("a log that is gone under its IDENTITY");
    let log = cluster.nodes[victim].data_dir.join("log");
    let aside = cluster.dir().join("log-aside");
    std::fs::rename(&log, &aside).unwrap();
    refuses(
        &cluster.nodes[victim],
        &["the Raft log of node", &name, "is gone", "member remove"],
    )
    .await;
    std::fs::create_dir(&log).unwrap();
    refuses(
        &cluster.nodes[victim],
        &["the Raft log of node", &name, "is gone", "member remove"],
    )
    .await;
    std::fs::remove_dir(&log).unwrap();
    std::fs::rename(&aside, &log).unwrap();

    phase("once all is as it was, the node goes on");
    cluster.nodes[victim].start();
    cluster.ready().await;
    stop_and_verify(&cluster, load).await;
    cluster.finish().await;
}

/// Flips a bit in the last record of a stopped node's log.
fn corrupt_the_last_record(node: &TestNode) {
    let segment = newest_segment(node);
    let (_, end) = end_of_records(&segment);
    let byte = std::fs::read(&segment).unwrap()[usize::try_from(end - 9).unwrap()];
    let file = std::fs::OpenOptions::new().write(true).open(&segment);
    file.unwrap().write_all_at(&[byte ^ 4], end - 9).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_replaces_a_corrupt_log_and_keeps_its_state() {
    let mut cluster = TestCluster::start(3).await;
    for words in ["is corrupt", "to be refilled"] {
        cluster.allow(words);
    }
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    let victim = cluster.follower().await;
    let absent = 3 - victim - cluster.leader().await;
    let aside = cluster.nodes[victim].data_dir.join("damaged");

    phase("a bit flips in the newest segment, while another member is away");
    cluster.nodes[absent].terminate().await;
    load.advance(1 << 20).await;
    cluster.nodes[victim].terminate().await;
    corrupt_the_last_record(&cluster.nodes[victim]);
    cluster.nodes[victim].start();
    load.advance(1 << 20).await;
    let node = &cluster.nodes[victim];
    node.logs(&["this node has everything again"], SETTLE_WITHIN)
        .await;
    assert!(!aside.exists() && !node.log().contains("installed a snapshot"));

    phase("without the end of its newest segment, the node waits for a majority of the others");
    cluster.nodes[victim].kill9();
    let segment = newest_segment(&cluster.nodes[victim]);
    let file = std::fs::OpenOptions::new().write(true).open(&segment);
    file.unwrap().set_len(4200).unwrap();
    let words = [segment.to_str().unwrap(), "start the other members"];
    refuses(&cluster.nodes[victim], &words).await;
    assert!(!aside.exists());

    cluster.nodes[absent].start();
    load.advance(1 << 20).await;
    cluster.ready().await;
    cluster.nodes[victim].start();
    cluster.ready().await;
    stop_and_verify(&cluster, load).await;
    cluster.converged().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_replaced_its_log_elects_no_member_that_lacks_its_entries() {
    let mut cluster = TestCluster::start(3).await;
    for words in ["the log is corrupt", "to be refilled"] {
        cluster.allow(words);
    }
    let (leader, victim) = (cluster.leader().await, cluster.follower().await);
    let behind = 3 - victim - leader;
    cluster.nodes[behind].terminate().await;
    crate::append(
        &cluster,
        "job/w/log",
        &dos_cluster_tests::pattern(1, 0, 999),
    )
    .await;
    let written = cluster.status(leader).await.unwrap().last_log_index;
    cluster.nodes[leader].kill9();
    cluster.nodes[victim].kill9();

    phase("the only other member with the entry is away, and the first record is corrupt");
    let segment = newest_segment(&cluster.nodes[victim]);
    let file = std::fs::OpenOptions::new().write(true).open(&segment);
    file.unwrap().write_all_at(b"rot", 4100).unwrap();
    for place in [victim, behind] {
        cluster.nodes[place].start();
    }
    let promised = format!("has acknowledged the log up to entry {written}");
    cluster.nodes[victim]
        .logs(&[&promised], SETTLE_WITHIN)
        .await;
    let read = ["--timeout", "4s", "journal", "read", "job/w/log"];
    let _ = cluster.cli(&read).await.exits_with(5, &["no leader"]);

    cluster.nodes[leader].start();
    cluster.ready().await;
    crate::verify_and_finish(cluster, &crate::journal("job/w/log"), 1, 999).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_replaced_its_log_does_not_lead_by_the_members_of_its_old_state() {
    let mut cluster = TestCluster::start(1).await;
    for words in ["the log is corrupt", "to be refilled"] {
        cluster.allow(words);
    }

    phase("the state on disk has one member, and only the log has the others");
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].start();
    cluster.ready().await;
    for _ in 0..2 {
        let place = cluster.add_node();
        cluster.answers(place).await;
        let join = ["join", cluster.nodes[place].address()];
        let joined = dos_cluster_tests::cli(cluster.nodes[0].address(), &join).await;
        let _ = joined.done();
    }
    let data = dos_cluster_tests::pattern(1, 0, 999);
    crate::append(&cluster, "job/w/log", &data).await;
    cluster.converged().await;
    cluster.kill9_all();

    phase("the node replaces its log while the others are away");
    let segment = newest_segment(&cluster.nodes[0]);
    let file = std::fs::OpenOptions::new().write(true).open(&segment);
    file.unwrap().write_all_at(b"rot", 4100).unwrap();
    cluster.nodes[0].start();
    cluster.nodes[0]
        .logs(&["has acknowledged the log"], SETTLE_WITHIN)
        .await;
    let read = ["--timeout", "2s", "journal", "read", "job/w/log"];
    let _ = cluster.cli(&read).await.exits_with(5, &[]);

    cluster.start_all();
    crate::verify_and_finish(cluster, &crate::journal("job/w/log"), 1, 999).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_other_members_keeps_its_corrupt_log() {
    let mut cluster = TestCluster::start(1).await;
    cluster.nodes[0].terminate().await;
    corrupt_the_last_record(&cluster.nodes[0]);

    let words = ["is corrupt at byte", "dos-cluster recover"];
    refuses(&cluster.nodes[0], &words).await;
    assert!(!cluster.nodes[0].data_dir.join("damaged").exists());
    cluster.finish().await;
}

/// The tables of a stopped node's state.
fn tables(node: &TestNode) -> Vec<PathBuf> {
    let databases = std::fs::read_dir(node.data_dir.join("state")).unwrap();
    let databases = databases.map(|entry| entry.unwrap().path());
    let files = databases
        .filter(|path| path.is_dir())
        .flat_map(|path| std::fs::read_dir(path).unwrap());
    files
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "sst"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_state_is_damaged_gets_it_anew_from_the_others() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(1 << 20).await;
    let victim = cluster.follower().await;
    let aside = cluster.nodes[victim].data_dir.join("damaged");
    cluster.allow("it was emptied to be refilled");

    phase("every table of the state gets a wrong byte while the node is stopped");
    cluster.nodes[victim].terminate().await;
    let tables = tables(&cluster.nodes[victim]);
    assert!(!tables.is_empty());
    for table in &tables {
        let mut bytes = std::fs::read(table).unwrap();
        bytes[10] ^= 4;
        std::fs::write(table, bytes).unwrap();
    }
    let words = ["the state store", "is corrupt", "start this node again"];
    refuses(&cluster.nodes[victim], &words).await;
    load.advance(1 << 20).await;

    phase(
        "the next start keeps the damage until the others have sent everything, also at another address",
    );
    cluster.nodes[victim].addresses = Addresses::free();
    cluster.nodes[victim].start();
    cluster.ready().await;
    let removed = async {
        while aside.exists() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(SETTLE_WITHIN, removed)
        .await
        .expect("the damaged data goes once it is not needed");
    stop_and_verify(&cluster, load).await;
    cluster.converged().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_table_that_fails_a_write_is_repaired_without_an_operator() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    let small = LoadOptions {
        piece: 500,
        ..LoadOptions::default()
    };
    let retired = Load::start(&cluster.client(), "old/w/log", small).await;
    retired.advance(100_000).await;
    stop_and_verify(&cluster, retired).await;
    let victim = cluster.follower().await;
    for words in [
        "it was emptied to be refilled",
        "is corrupt",
        "a corrupt part of a journal is removed",
    ] {
        cluster.allow(words);
    }
    allow_a_node_to_stop(&mut cluster);

    phase("tables get a wrong byte where no start looks");
    cluster.nodes[victim].terminate().await;
    let mut damaged = 0;
    for table in tables(&cluster.nodes[victim]) {
        let mut bytes = std::fs::read(&table).unwrap();
        // The name of the column family that has small appends.
        if bytes.windows(6).any(|part| part == b"chunks") {
            bytes[10] ^= 4;
            std::fs::write(table, bytes).unwrap();
            damaged += 1;
        }
    }
    assert!(damaged > 0);
    cluster.nodes[victim].start();
    cluster.ready().await;

    phase("a removal meets it, and the node gets everything from the others");
    let removal = ["journal", "rm", "old/w/log", "--yes"];
    let _ = cluster.cli(&removal).await.done();
    cluster.nodes[victim]
        .logs(&["this node has everything again"], SETTLE_WITHIN)
        .await;
    cluster.ready().await;
    stop_and_verify(&cluster, load).await;
    cluster.converged().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_state_that_nobody_else_has_stays_where_it_is() {
    let mut cluster = TestCluster::start(1).await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(1 << 20).await;
    stop_and_verify(&cluster, load).await;
    cluster.nodes[0].terminate().await;
    let pointer = cluster.nodes[0].data_dir.join("state/CURRENT_STATE");
    let whole = std::fs::read(&pointer).unwrap();
    std::fs::write(&pointer, b"nonsense").unwrap();
    for _ in 0..2 {
        refuses(&cluster.nodes[0], &["the state store", "is corrupt"]).await;
    }
    std::fs::write(&pointer, whole).unwrap();
    cluster.nodes[0].start();
    cluster.ready().await;
    cluster.finish().await;
}

/// What a power cut leaves behind a log, given the log's last record.
type Tail = fn(&[u8]) -> Vec<u8>;

#[tokio::test(flavor = "multi_thread")]
async fn a_torn_tail_is_cut_and_the_node_goes_on() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    // What begins no record looks like what a recycled segment held before: it is passed over, and no news.
    let tails: [(&str, Tail, bool); 4] = [
        (
            "the first half of a record",
            |record| record[..record.len() / 2].to_vec(),
            true,
        ),
        (
            "a record with a wrong byte",
            |record| {
                let mut record = record.to_vec();
                record[20] ^= 4;
                record
            },
            true,
        ),
        ("bytes of nothing", |_| vec![0xa5; 3000], false),
        ("zeros", |_| vec![0; 3000], false),
    ];
    for (what, tail, is_torn) in tails {
        phase(&format!("a power cut leaves {what} behind the log's end"));
        load.advance(1 << 20).await;
        let victim = cluster.follower().await;
        cluster.nodes[victim].kill9();
        let segment = newest_segment(&cluster.nodes[victim]);
        let (last, end) = end_of_records(&segment);
        let bytes = std::fs::read(&segment).unwrap();
        let (from, to) = (
            usize::try_from(last).unwrap(),
            usize::try_from(end).unwrap(),
        );
        let record = &bytes[from..to];
        let file = std::fs::OpenOptions::new()
            .write(true)
            .open(&segment)
            .unwrap();
        // What the kill itself left there goes with the power, too.
        file.write_all_at(&vec![0; bytes.len() - to], end).unwrap();
        file.write_all_at(&tail(record), end).unwrap();

        phase("the node cuts it and follows again");
        let node = &mut cluster.nodes[victim];
        let before = node.log_end();
        node.start();
        cluster.ready().await;
        let node = &cluster.nodes[victim];
        node.logs_since(before, &["INFO", "opened the log"], SETTLE_WITHIN)
            .await;
        let cut = node.line_since(before, &["INFO", "a torn tail of the log was cut"]);
        assert_eq!(cut.is_some(), is_torn, "{what}: {cut:?}");
        if let Some(cut) = cut {
            assert!(cut.contains(&format!("offset={end}")), "{end}: {cut}");
        }
    }
    stop_and_verify(&cluster, load).await;
    cluster.converged().await;
    cluster.finish().await;
}

/// A cluster that was formed on loopback did not start again once it advertised a name: the node took itself for the one that its
/// directory was copied from.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_gets_another_address_knows_itself_at_the_old_one() {
    let mut cluster = TestCluster::start(1).await;
    cluster.nodes[0].terminate().await;
    let addresses = cluster.nodes[0].addresses.clone();
    let name = addresses.peer.replace("127.0.0.1", "localhost");
    assert_ne!(name, addresses.peer);
    let flags = ["--advertise-peer".to_owned(), name];
    let node = &mut cluster.nodes[0];
    *node = TestNode::new(node.data_dir.parent().unwrap(), &node.name, &flags);
    node.addresses = addresses;
    node.start();
    cluster.ready().await;
    cluster.finish().await;
}
