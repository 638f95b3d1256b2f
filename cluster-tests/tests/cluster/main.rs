//! The cluster tests: one program, so that it is linked once. Each test is a story in named phases, on real processes.

#![expect(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::too_many_lines,
    reason = "tests: a failure is a panic, nothing is simulated, and a story is told in one piece"
)]

mod any_node;
mod backup;
mod bad_data_dirs;
mod bad_requests;
mod bad_starts;
mod bench;
mod bounded;
mod catching_up;
mod cli;
mod corruption;
mod damage;
mod demo;
mod demo_legacy;
mod disk_full;
mod durability;
mod endpoint;
mod fencing;
mod folding;
mod foreign;
mod forks;
mod freeing_space;
mod gateway;
mod going_back;
mod health;
mod joining;
mod kinds;
mod legacy_advice;
mod legacy_edges;
mod legacy_jobs;
mod legacy_line;
mod legacy_metrics;
mod legacy_protocol;
mod legacy_restore;
mod line;
mod many;
mod membership;
mod mirror;
mod monitoring;
mod operator;
mod output;
mod pages;
mod placement;
mod recover;
mod rehearsal;
mod restore;
mod restore_places;
mod retention;
mod rollbacks;
mod run;
mod security;
mod shell;
mod slow;
mod slow_dns;
mod stalls;
mod surroundings;
mod tidy;
mod timed;
mod worker;

use dos_cluster::domain::JournalRef;
use dos_cluster_tests::{ClusterOptions, Load, TestCluster, assert_pattern, cli_with_stdin, raw};

fn journal(name: &str) -> JournalRef {
    name.parse().unwrap()
}

/// Three nodes whose leader outlasts a stall of a busy machine, for tests that rely on who leads.
fn steady_leader() -> ClusterOptions {
    let mut options = ClusterOptions::new(3);
    let flag = options
        .flags
        .iter()
        .position(|flag| flag == "--election-timeout");
    options.flags[flag.unwrap() + 1] = "3s".into();
    options
}

/// Reads a journal at one node, everything acknowledged before now included, and checks every byte; answers its length.
async fn verify_at(
    cluster: &TestCluster,
    place: usize,
    journal: &JournalRef,
    seed: u64,
    at_least: u64,
) -> u64 {
    let address = cluster.nodes[place].address();
    let length = raw::read_each(address, journal, raw::linearizable(), |at, data| {
        assert_pattern(seed, at, data);
    });
    let length = length.await.unwrap();
    assert!(
        length >= at_least,
        "{} lost bytes: {at_least} were durable, {length} are there",
        cluster.nodes[place].name
    );
    length
}

/// The same at every running node, which must all have the same length.
async fn verify_everywhere(
    cluster: &TestCluster,
    journal: &JournalRef,
    seed: u64,
    at_least: u64,
) -> u64 {
    let mut lengths = Vec::new();
    for place in (0..cluster.nodes.len()).filter(|place| cluster.nodes[*place].is_running()) {
        lengths.push(verify_at(cluster, place, journal, seed, at_least).await);
    }
    assert!(
        lengths.windows(2).all(|pair| pair[0] == pair[1]),
        "nobody writes, but lengths differ: {lengths:?}"
    );
    lengths[0]
}

/// Ends a test once all nodes are back, agree, and hold exactly what was written.
async fn verify_and_finish(cluster: TestCluster, journal: &JournalRef, seed: u64, total: u64) {
    cluster.ready().await;
    assert_eq!(
        verify_everywhere(&cluster, journal, seed, total).await,
        total
    );
    cluster.converged().await;
    cluster.finish().await;
}

/// Appends bytes through the command line.
async fn append(cluster: &TestCluster, journal: &str, bytes: &[u8]) {
    let words = ["journal", "append", journal];
    let _ = cli_with_stdin(&cluster.endpoints(), &words, bytes)
        .await
        .done();
}

/// Allows what a node logs that ends because its disk fails, or is damaged.
fn allow_a_node_to_stop(cluster: &mut TestCluster) {
    for words in [
        "this node stops writing",
        "this node stops itself",
        "Notification::StorageError",
        "this node has stopped writing", // openraft, when an apply comes before the end
        "error: ",
    ] {
        cluster.allow(words);
    }
}

/// Ends a writer in order, and checks that every node holds exactly what it wrote; answers the journal, the seed and the length.
async fn stop_and_verify(cluster: &TestCluster, load: Load) -> (JournalRef, u64, u64) {
    let (journal, seed) = (load.journal().clone(), load.seed());
    let total = load.stop().await;
    assert_eq!(
        verify_everywhere(cluster, &journal, seed, total).await,
        total
    );
    (journal, seed, total)
}
