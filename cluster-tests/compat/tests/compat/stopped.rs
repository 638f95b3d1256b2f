//! A cluster of a release before the last one. `make upgrade-from-COMMIT` runs this with that release's program.

use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster, assert_pattern, cli, cluster::SETTLE_WITHIN,
    eventually, phase, raw, wait::check,
};

use crate::upgrade::{is_raised, released};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of a release, which `make upgrade-from-COMMIT` builds"]
async fn an_older_cluster_is_upgraded_only_with_all_servers_stopped() {
    let options = ClusterOptions {
        program: Some(released()),
        ..ClusterOptions::new(3)
    };
    let mut cluster = TestCluster::start_with(options).await;
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(1 << 20).await;

    phase("beside running members, a new server refuses to start, and the others go on");
    let first = cluster.follower().await;
    cluster.nodes[first].terminate().await;
    cluster.nodes[first].program = cli::binary().into();
    let refused = cluster.nodes[first].fails_to_start().await;
    let _ = refused.exits_with(2, &["before 0.7.0", "stop all"]);
    load.advance(1 << 20).await;
    let (journal, seed) = (load.journal().clone(), load.seed());
    let total = load.stop().await;

    phase("with all of them stopped, even by a crash, they start");
    for node in cluster.nodes.iter_mut().filter(|it| it.is_running()) {
        node.kill9();
    }
    for node in &mut cluster.nodes {
        node.program = cli::binary().into();
    }
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    eventually(
        "status says why nothing is served",
        SETTLE_WITHIN,
        async || {
            let status = cluster.cli(&["status"]).await;
            let is_said = format!("{status:?}").contains("as soon as all its members");
            check(status.code != 0 && is_said, || format!("{status:?}"))
        },
    )
    .await;
    cluster.nodes[2].start();
    cluster.ready().await;
    eventually("the version is raised", SETTLE_WITHIN, async || {
        check(is_raised(&cluster), String::new)
    })
    .await;
    for node in &cluster.nodes {
        let bytes = raw::read(node.address(), &journal, raw::linearizable())
            .await
            .unwrap();
        assert_eq!(bytes.len() as u64, total);
        assert_pattern(seed, 0, &bytes);
    }
    cluster.converged().await;
    cluster.finish().await;
}
