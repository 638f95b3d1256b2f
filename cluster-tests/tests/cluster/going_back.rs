//! Members whose disks go back in time: synced bytes that are gone, and earlier copies of a data directory. What was acknowledged
//! stays, whoever leads next, and they follow again by themselves.

use std::{
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use dos_cluster::internals::{
    rules::{Command, OpenWorker},
    storage::{
        DataDir, OldData, Vote,
        state::{self, StateBatch},
    },
};

use crate::{stop_and_verify, verify_and_finish, verify_everywhere};
use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster, TestNode, cluster::SETTLE_WITHIN, eventually,
    phase, wait::check,
};

const BLOCK: usize = 4096;
/// What a node logs that finds less on its disk than it promised. Whether it names entries or a vote depends on who greets it first.
pub(super) const LOST: &str = "started on an earlier copy of its data directory";
/// The words for entries alone.
const LOST_ENTRIES: &str = "has acknowledged the log up to entry";

/// The only segment of a young log, and how many blocks of it are written.
fn segment(node: &TestNode) -> (PathBuf, usize) {
    let entries = std::fs::read_dir(node.data_dir.join("log")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let mut segments = paths.filter(|path| path.extension().is_some_and(|known| known == "log"));
    let segment = segments.next().unwrap();
    assert_eq!(segments.next(), None, "the log has several segments by now");
    let bytes = std::fs::read(&segment).unwrap();
    let mut blocks = bytes.chunks(BLOCK).enumerate().rev();
    let last = blocks.find(|(_, block)| block.iter().any(|byte| *byte != 0));
    (segment, last.unwrap().0 + 1)
}

/// Kills a node under load, and undoes what its disk has written in the last moments, as one does that answers a sync too early.
async fn lose_the_last_writes(cluster: &mut TestCluster, load: &Load, place: usize) {
    let leader = cluster.leader().await;
    load.advance(100_000).await;
    cluster.nodes[place].pause();
    let marker_path = cluster.nodes[place].data_dir.join("log/MARKER");
    let marker = std::fs::read(&marker_path).unwrap();
    let (_, kept) = segment(&cluster.nodes[place]);
    let had = cluster.status(leader).await.unwrap().last_log_index;
    cluster.nodes[place].resume();
    eventually("it has acknowledged more", SETTLE_WITHIN, async || {
        let members = cluster.status(leader).await?.members;
        let peer = &cluster.nodes[place].addresses.peer;
        let it = members
            .iter()
            .find(|it| it.member.as_ref().unwrap().peer_address == *peer);
        let matched = it.unwrap().matched_index;
        check(matched > Some(had + 10), || format!("{matched:?} of {had}"))
    })
    .await;
    cluster.nodes[place].kill9();
    let (segment, written) = segment(&cluster.nodes[place]);
    let file = std::fs::OpenOptions::new()
        .write(true)
        .open(segment)
        .unwrap();
    let zeros = vec![0; (written - kept) * BLOCK];
    file.write_all_at(&zeros, (kept * BLOCK) as u64).unwrap();
    std::fs::write(&marker_path, marker).unwrap();
}

pub(super) fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

pub(super) fn copy_of(cluster: &TestCluster, place: usize) -> PathBuf {
    cluster
        .dir()
        .join(format!("copy-of-{}", cluster.nodes[place].name))
}

/// Stops a node, copies its directory and starts it again.
pub(super) async fn take_a_copy(cluster: &mut TestCluster, place: usize) {
    cluster.nodes[place].terminate().await;
    copy_dir(&cluster.nodes[place].data_dir, &copy_of(cluster, place));
    cluster.nodes[place].start();
    cluster.ready().await;
}

/// Puts the copy in the place of a stopped node's directory.
pub(super) fn put_back(cluster: &TestCluster, place: usize) {
    cluster.nodes[place].wipe();
    copy_dir(&copy_of(cluster, place), &cluster.nodes[place].data_dir);
}

/// Waits until a node has on its disk what the others have acknowledged by now: that is written every two seconds, if it has changed.
async fn await_promises(cluster: &TestCluster, place: usize) {
    let (now, client) = (SystemTime::now(), cluster.client());
    let path = cluster.nodes[place].data_dir.join("PROMISES");
    let worker = "job/w".parse().unwrap();
    eventually("promises are written", SETTLE_WITHIN, async || {
        client.open_worker(&worker, None).await.unwrap();
        let written = path.metadata().and_then(|file| file.modified()).ok();
        check(written > Some(now), || format!("{written:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_disk_lost_synced_writes_follows_again() {
    let mut cluster = TestCluster::start_with(crate::steady_leader()).await;
    let leader = cluster.leader().await;
    let victim = cluster.follower().await;
    cluster.allow(LOST_ENTRIES);
    let term = cluster.status(leader).await.unwrap().term;
    // Slow enough to stay in the first segment.
    let gentle = LoadOptions {
        piece: 2 << 10,
        ..LoadOptions::default()
    };
    let load = Load::start(&cluster.client(), "job/w/log", gentle).await;

    phase("a follower loses the end of its log");
    lose_the_last_writes(&mut cluster, &load, victim).await;
    cluster.nodes[victim].start();
    cluster.nodes[victim]
        .logs(&[LOST_ENTRIES], SETTLE_WITHIN)
        .await;

    phase("the same leader brings it up to date, while the writer goes on");
    eventually("it has caught up", SETTLE_WITHIN, async || {
        let leader = cluster.status(leader).await?;
        let behind = cluster.status(victim).await?;
        check(behind.applied_index + 1_000 > leader.last_log_index, || {
            format!("{} of {}", behind.applied_index, leader.last_log_index)
        })
    })
    .await;
    load.advance(1 << 20).await;
    assert_eq!(
        cluster.status(leader).await.unwrap().term,
        term,
        "the leader changed"
    );
    cluster.ready().await;
    let _ = stop_and_verify(&cluster, load).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_on_an_earlier_copy_of_its_directory_elects_nobody_who_lacks_what_it_acknowledged() {
    let mut cluster = TestCluster::start(3).await;
    let old = cluster.follower().await;
    cluster.allow(LOST);
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    take_a_copy(&mut cluster, old).await;

    phase("one node is away, while the other two acknowledge more");
    let leader = cluster.leader().await;
    let away = (0..3).find(|place| ![old, leader].contains(place)).unwrap();
    cluster.nodes[away].terminate().await;
    load.advance(2 << 20).await;

    phase(
        "one of the two goes back to its copy: it and the one that was away have a majority, and lack those bytes",
    );
    cluster.nodes[old].kill9();
    put_back(&cluster, old);
    cluster.nodes[old].start();
    cluster.nodes[old]
        .logs(&[LOST_ENTRIES], SETTLE_WITHIN)
        .await;
    cluster.nodes[away].start();
    cluster.ready().await;
    load.advance(1 << 20).await;
    let (journal, seed, total) = stop_and_verify(&cluster, load).await;

    phase("and with another leader everything is there");
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill9();
    cluster.ready().await;
    assert_eq!(
        verify_everywhere(&cluster, &journal, seed, total).await,
        total
    );
    cluster.start_all();
    cluster.converged().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_on_copies_of_different_moments_follow_the_third() {
    let mut cluster = TestCluster::start(3).await;
    cluster.allow(LOST);
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(1 << 20).await;
    take_a_copy(&mut cluster, 0).await;
    load.advance(1 << 20).await;
    take_a_copy(&mut cluster, 1).await;
    load.advance(1 << 20).await;
    let (journal, seed, total) = stop_and_verify(&cluster, load).await;
    await_promises(&cluster, 2).await;

    phase("all stop; two go back; all start at once");
    cluster.kill9_all();
    put_back(&cluster, 0);
    put_back(&cluster, 1);
    cluster.start_all();
    verify_and_finish(cluster, &journal, seed, total).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_throws_its_state_away_gets_it_from_the_others_and_votes_as_before() {
    let mut cluster = TestCluster::start_with(ClusterOptions::that_purges_soon(3)).await;
    cluster.allow(LOST_ENTRIES);
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(10 << 20).await;
    let victim = cluster.follower().await;
    let term = cluster.status(victim).await.unwrap().term;
    cluster.nodes[victim].terminate().await;

    phase("it is ordered to begin anew, and killed as soon as it has begun");
    // As it orders itself when its state differs from that of a majority.
    let data_dir = cluster.nodes[victim].data_dir.clone();
    let vote = Vote {
        term,
        node_id: 1,
        committed: false,
    };
    let ordered = DataDir::open(&data_dir).unwrap();
    ordered.order_refill(Some(vote), OldData::Removed).unwrap();
    drop(ordered);
    let has_version = |version: u32| {
        let identity = std::fs::read_to_string(data_dir.join("IDENTITY")).unwrap();
        let has_it = identity.contains(&format!("format_version = {version}\n"));
        check(has_it, || identity)
    };
    cluster.nodes[victim].start();
    cluster.nodes[victim]
        .logs(&["begins with an empty log"], SETTLE_WITHIN)
        .await;
    assert!(!data_dir.join("REFILL").exists());
    has_version(2).expect("older programs would vote without what it lacks");
    cluster.nodes[victim].kill9();
    cluster.nodes[victim].start();
    cluster.ready().await;
    eventually("it has everything", SETTLE_WITHIN, async || has_version(1)).await;
    let (journal, seed, total) = stop_and_verify(&cluster, load).await;

    phase("it is one of the majority that elects the next leader");
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill9();
    cluster.ready().await;
    let held = verify_everywhere(&cluster, &journal, seed, total).await;
    assert_eq!(held, total);
    cluster.start_all();
    cluster.converged().await;
    cluster.finish().await;
}

/// Adds a worker to a stopped node's state that no other member has, as a bug would.
fn make_its_state_differ(node: &TestNode) {
    let store = state::open(&node.data_dir.join("state"), 8 << 20).unwrap();
    let (mut state, mut changes) = (store.load().unwrap(), Vec::new());
    let command = Command::OpenWorker(OpenWorker::new("job/ghost".parse().unwrap(), None, 1));
    state.execute(1, 7, &command, &mut changes).unwrap();
    let applied = store.applied().unwrap().unwrap();
    let batch = StateBatch::of(&state, changes, applied);
    store.write(batch).unwrap();
    store.flush().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_state_differs_from_that_of_the_others_gets_theirs() {
    const DIFFERS: &str = "differs from that of a majority";
    let mut cluster = TestCluster::start(3).await;
    for allowed in [
        DIFFERS,
        "members differ from the majority's state",
        LOST_ENTRIES,
    ] {
        cluster.allow(allowed);
    }
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(1 << 20).await;
    let (journal, seed, total) = stop_and_verify(&cluster, load).await;
    let victim = cluster.follower().await;
    cluster.nodes[victim].terminate().await;
    make_its_state_differ(&cluster.nodes[victim]);

    phase("the others notice though nothing is written, and the node begins anew with their state");
    cluster.nodes[victim].start();
    for words in [DIFFERS, "begins with an empty log"] {
        cluster.nodes[victim].logs(&[words], SETTLE_WITHIN).await;
    }
    cluster.ready().await;
    verify_everywhere(&cluster, &journal, seed, total).await;
    cluster.converged().await;
    cluster.finish().await;
}
