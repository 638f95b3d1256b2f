//! What stands still makes nobody grow.

use std::time::Duration;

use dos_cluster::pb::{self, journals_client::JournalsClient, read_response};
use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster, TestNode, assert_pattern, eventually, phase,
    raw, wait::check,
};

const MIB: u64 = 1 << 20;
/// Loaded while a follower, and then a reader, stand still.
const LOADED: u64 = 220 * MIB;
/// What the leader may grow by meanwhile, whatever it caches: far less than what it was given.
const GROWTH_MAX: u64 = 96 * MIB;
/// Loaded before, so that its caches are full.
const WARM: u64 = 120 * MIB;

/// What a node that was stopped is asked meanwhile, and what is given up, meets it all at once when it goes on.
pub(crate) const RESETS: &str = "remotely-reset pending-accept streams reached limit";

/// Waits until `bytes` more are durable; answers the most memory that the leader had meanwhile.
async fn peak(cluster: &TestCluster, leader: usize, load: &Load, bytes: u64) -> u64 {
    let (until, mut peak) = (load.durable() + bytes, 0);
    eventually("the writer goes on", Duration::from_secs(90), async || {
        peak = peak.max(cluster.nodes[leader].resident_bytes());
        let durable = load.durable();
        check(durable >= until, || format!("{durable} of {until}"))
    })
    .await;
    peak
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_and_a_reader_that_stand_still_do_not_grow_the_leader() {
    let options = ClusterOptions::that_purges_soon(3).with(&["--state-memory-bytes", "8MiB"]);
    let mut cluster = TestCluster::start_with(options).await;
    cluster.allow(RESETS);
    let fast = LoadOptions {
        piece: 256 << 10,
        ..LoadOptions::default()
    };
    let load = Load::start(&cluster.client(), "job/w/log", fast).await;
    let leader = cluster.leader().await;
    let paused = (leader + 1) % 3;
    let before = peak(&cluster, leader, &load, WARM).await;

    phase("a follower stands still");
    cluster.nodes[paused].pause();
    let with_follower = peak(&cluster, leader, &load, LOADED).await;
    let grown = with_follower.saturating_sub(before) / MIB;
    println!("{} MiB, then {} MiB", before / MIB, with_follower / MIB);
    assert!(
        grown < GROWTH_MAX / MIB,
        "{grown} MiB for a follower that stands still"
    );

    phase("and a reader that asks for all of it and takes nothing");
    let request = pb::ReadRequest {
        journal: Some(raw::journal_ref(load.journal())),
        from: 0,
        to: Some(100 * MIB),
        floor: Some(raw::linearizable()),
    };
    let mut client = JournalsClient::new(raw::channel(cluster.nodes[leader].address()));
    let mut parts = client.read(request).await.unwrap().into_inner();
    let with_reader = peak(&cluster, leader, &load, 10 * MIB).await;
    let grown = with_reader.saturating_sub(before) / MIB;
    println!("then {} MiB", with_reader / MIB);
    assert!(
        grown < GROWTH_MAX / MIB,
        "{grown} MiB for a reader that takes nothing"
    );

    phase("both go on where they were");
    cluster.nodes[paused].resume();
    let (journal, seed) = (load.journal().clone(), load.seed());
    let mut at = 0;
    while let Some(part) = parts.message().await.unwrap() {
        if let Some(read_response::Response::Data(data)) = part.response {
            assert_eq!(data.at, at);
            at += data.data.len() as u64;
            // Every byte of the last MiB, and a sample of the others: the comparison is slow.
            let checked = if at > 99 * MIB { data.data.len() } else { 64 };
            assert_pattern(seed, data.at, &data.data[..checked.min(data.data.len())]);
        }
    }
    assert_eq!(at, 100 * MIB);
    let total = load.stop().await;
    cluster.ready().await;
    cluster.converged().await;
    // Its last bytes, which it was sent once it went on.
    let tail = pb::ReadRequest {
        journal: Some(raw::journal_ref(&journal)),
        from: total - 8 * MIB,
        to: None,
        floor: Some(raw::linearizable()),
    };
    let mut client = JournalsClient::new(raw::channel(cluster.nodes[paused].address()));
    let mut parts = client.read(tail).await.unwrap().into_inner();
    let mut at = total - 8 * MIB;
    while let Some(part) = parts.message().await.unwrap() {
        if let Some(read_response::Response::Data(data)) = part.response {
            assert_eq!(data.at, at);
            assert_pattern(seed, at, &data.data);
            at += data.data.len() as u64;
        }
    }
    assert_eq!(at, total);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_fast_writers_fit_into_a_small_container() {
    const MEMORY: u64 = 256 * MIB;
    let options = ClusterOptions::new(3).with(&["--memory-bytes", "256MiB"]);
    let cluster = TestCluster::start_with(options).await;
    let mut loads = Vec::new();
    for writer in 0..16 {
        let fast = LoadOptions {
            piece: 1 << 20,
            ..LoadOptions::default()
        };
        let journal = format!("job/w{writer}/log");
        loads.push(Load::start(&cluster.client(), &journal, fast).await);
    }
    let mut peak = 0;
    eventually("each writes 30 MiB", Duration::from_secs(120), async || {
        let resident = cluster.nodes.iter().map(TestNode::resident_bytes);
        peak = resident.fold(peak, u64::max);
        let durable = loads.iter().map(Load::durable).min().unwrap();
        check(durable >= 30 * MIB, || format!("{durable} bytes"))
    })
    .await;
    println!("a node had {} MiB", peak / MIB);
    assert!(peak < MEMORY, "{} MiB", peak / MIB);
    let stops: tokio::task::JoinSet<_> = loads.into_iter().map(Load::stop).collect();
    stops.join_all().await;
    cluster.finish().await;
}
