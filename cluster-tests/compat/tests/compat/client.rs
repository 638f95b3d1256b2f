//! The client library does what it did.

use dos_cluster_tests::TestCluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_program_written_against_55a07e0_still_runs() {
    let cluster = TestCluster::start(3).await;
    let addresses: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| node.address().to_owned())
        .collect();
    let ran = Box::pin(dos_cluster_compat::program::run(&addresses, cluster.dir())).await;
    ran.unwrap_or_else(|fault| panic!("{fault}: {fault:?}"));
    cluster.finish().await;
}
