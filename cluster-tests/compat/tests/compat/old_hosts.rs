//! Hosts of `run` before 0.7.0 get no lease, because their program may outlive it.

use dos_cluster::pb::{self, change_lease::Action, workers_client::WorkersClient};
use dos_cluster_tests::{TestCluster, raw};

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_does_not_promise_to_halt_gets_no_lease_and_loses_its_own() {
    let cluster = TestCluster::start(1).await;
    let mut workers = WorkersClient::new(raw::channel(cluster.nodes[0].address()));
    let mut holds = async |halts, action| {
        let change = pb::ChangeLease {
            worker: Some(pb::WorkerRef {
                job: "shop".into(),
                worker: "db".into(),
            }),
            runner: Some(pb::Runner {
                id: 1,
                lease_ms: 60_000,
                halts,
                ..Default::default()
            }),
            action: Some(action),
            epoch: None,
        };
        let answer = workers.change_lease(change).await;
        answer.map(|answer| answer.into_inner().holds)
    };

    let seize = Action::Seize(pb::Seize::default());
    for action in [Action::Acquire(0), Action::StandBy(true), seize] {
        let refusal = holds(None, action).await.unwrap_err();
        assert!(refusal.message().contains("before 0.7.0"), "{refusal}");
    }

    assert!(holds(Some(true), Action::Acquire(0)).await.unwrap());
    assert!(!holds(None, Action::Renew(true)).await.unwrap());
    assert!(holds(Some(true), Action::Renew(true)).await.unwrap());
    assert!(!holds(None, Action::Release(true)).await.unwrap());
    assert!(!holds(Some(true), Action::Renew(true)).await.unwrap());
    cluster.finish().await;
}
