//! A server that makes no progress says so, and does not lead.

use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster, cli, cli_with_stdin, cluster::SETTLE_WITHIN,
    eventually, http::samples, pattern, phase, wait::check,
};

use crate::{append, verify_everywhere};

const BEHIND: &str = "[-]has caught up failed";

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_state_hangs_gives_way_and_is_not_ready() {
    let (mut cluster, _links) = TestCluster::preloaded(3).await;
    cluster.allow("handing leadership over");
    cluster.init().await;
    let hung = cluster.leader().await;
    let node = &cluster.nodes[hung];
    let name = format!("n{}", cluster.status(hung).await.unwrap().node_id);

    node.hang_state(true);
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    let words = [
        "does not store what is committed",
        "handing leadership over",
    ];
    node.logs(&words, 3 * SETTLE_WITHIN).await;
    eventually("another member leads", SETTLE_WITHIN, async || {
        check(cluster.leader().await != hung, String::new)
    })
    .await;
    load.advance(1 << 20).await;

    phase("it says so");
    let (code, text) = node.get("/readyz").await.unwrap();
    assert!(code == 503 && text.contains(BEHIND), "{text}");
    let (_, metrics) = node.get("/metrics").await.unwrap();
    assert!(samples(&metrics)["dos_lag_seconds"] >= 10.0, "{metrics}");
    let status = cluster.cli(&["status"]).await.done().stdout;
    assert!(
        status.contains("has not stored what was committed"),
        "{status}"
    );
    let refused = cluster.cli(&["leader", "transfer", &name]).await;
    assert!(refused.stderr.contains("too far behind"), "{refused:?}");

    phase("a reader that asks it first is served by another member");
    let read = ["journal", "read", "job/w/log"];
    let endpoints = format!("{},{}", node.address(), cluster.endpoints());
    let _ = cli(&endpoints, &read).await.done();

    // The member refuses reads until it has caught up.
    node.hang_state(false);
    let (journal, seed) = (load.journal().clone(), load.seed());
    let total = load.stop().await;
    cluster.ready().await;
    assert_eq!(
        verify_everywhere(&cluster, &journal, seed, total).await,
        total
    );
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_member_is_ready_only_once_it_has_what_it_missed() {
    let mut cluster = TestCluster::start_with(ClusterOptions::new(2)).await;
    let (away, link) = cluster.add_node_behind_link(1 << 30).await;
    let _ = cluster
        .cli(&["join", cluster.nodes[away].address()])
        .await
        .done();
    cluster.ready().await;

    phase("the leader names a member that is down");
    cluster.nodes[away].terminate().await;
    append(&cluster, "job/w/log", &pattern(1, 0, 6 << 20)).await;
    let leader = cluster.leader().await;
    let missed = cluster.status(leader).await.unwrap().applied_index;
    let words = ["a member has not answered", link.address()];
    cluster.nodes[leader].logs(&words, SETTLE_WITHIN).await;

    link.limit(3 << 20);
    cluster.nodes[away].start();
    cluster.ready().await;
    let has = cluster.status(away).await.unwrap().applied_index;
    assert!(has >= missed, "ready with {has} of {missed} entries");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_entries_reach_nobody_gives_way() {
    let (mut cluster, links) = TestCluster::preloaded(3).await;
    cluster.allow("handing leadership over");
    cluster.init().await;
    append(&cluster, "job/w/log", b"small").await;
    cluster.converged().await;
    let stuck = cluster.leader().await;
    for other in (0..3).filter(|it| *it != stuck) {
        links[other].lose_pieces_over(4 << 10);
    }

    let words = ["--timeout", "90s", "journal", "append", "job/w/log"];
    let (endpoints, large) = (cluster.endpoints(), pattern(1, 0, 8 << 10));
    let gives_way = async {
        let said = ["entries do not reach them"];
        cluster.nodes[stuck].logs(&said, SETTLE_WITHIN).await;
        eventually("another member leads", SETTLE_WITHIN, async || {
            check(cluster.leader().await != stuck, String::new)
        })
        .await;
        // These links lose what the new leader sends, too.
        for link in &links {
            link.lose_pieces_over(u64::MAX);
        }
    };
    let (appended, ()) = tokio::join!(cli_with_stdin(&endpoints, &words, &large), gives_way);
    let _ = appended.done();
    cluster.converged().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_reads_hang_lets_another_bring_a_member_up_to_date() {
    let (mut cluster, _links) = TestCluster::preloaded(3).await;
    cluster.allow("handing leadership over");
    cluster.init().await;
    let (hung, away) = (cluster.leader().await, cluster.follower().await);
    let name = format!("n{}", cluster.status(hung).await.unwrap().node_id);
    cluster.nodes[away].terminate().await;
    append(&cluster, "job/w/log", &pattern(1, 0, 100_000)).await;

    // After a restart, the entries that the member lacks are only on the disk.
    cluster.nodes[hung].terminate().await;
    cluster.nodes[hung].start();
    eventually("it leads again", SETTLE_WITHIN, async || {
        let moved = cluster.cli(&["leader", "transfer", &name]).await;
        check(cluster.leader().await == hung, || format!("{moved:?}"))
    })
    .await;
    let segment = cluster.nodes[hung]
        .data_dir
        .join("log/0000000000000001.log");
    cluster.nodes[hung].hang_reads(Some(&segment));
    cluster.nodes[away].start();

    let node = &cluster.nodes[hung];
    let words = ["a read of the log or of a snapshot hangs"];
    node.logs(&words, 3 * SETTLE_WITHIN).await;
    let (code, text) = node.get("/readyz").await.unwrap();
    assert!(code == 503 && text.contains("a read has waited"), "{text}");
    eventually("the member is ready", SETTLE_WITHIN, async || {
        let (code, text) = cluster.nodes[away].get("/readyz").await?;
        check(code == 200, || text)
    })
    .await;
    node.hang_reads(None);
    cluster.ready().await;
    cluster.finish().await;
}
