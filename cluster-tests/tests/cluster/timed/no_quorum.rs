//! Without a majority, every call ends within its timeout.

use std::time::Duration;

use dos_cluster_tests::{
    Load, LoadOptions, TestCluster, cli, cli_with_stdin, cluster::SETTLE_WITHIN, eventually, phase,
    wait::check,
};
use tokio::task::JoinSet;

use crate::{bounded::RESETS, stop_and_verify};

const MIB: u64 = 1 << 20;
/// A call of two seconds.
const ANSWERED_WITHIN: Duration = Duration::from_millis(2_900);

#[tokio::test(flavor = "multi_thread")]
async fn with_a_majority_that_stands_still_every_call_answers_in_time() {
    let mut cluster = TestCluster::start(3).await;
    cluster.allow(RESETS);
    let load = Load::start(&cluster.client(), "job/w/log", LoadOptions::default()).await;
    load.advance(MIB).await;
    // Its takeover may be carried out later: it must not be the load's worker.
    let idle = ["journal", "append", "job/idle/log"];
    let _ = cli_with_stdin(&cluster.endpoints(), &idle, b"x")
        .await
        .done();
    let leader = cluster.leader().await;
    let up = cluster.nodes[leader].address().to_owned();

    phase("two of three stand still: their sockets still take what is sent");
    for place in (0..3).filter(|place| *place != leader) {
        cluster.nodes[place].pause();
    }
    let mut calls = JoinSet::new();
    for endpoints in [up.clone(), cluster.endpoints()] {
        for arguments in [
            "journal append job/other/log",
            "journal stat job/w/log",
            "journal read job/w/log",
            "worker takeover job/idle",
            "checkpoint line --job job",
        ] {
            let endpoints = endpoints.clone();
            calls.spawn(async move {
                let words: Vec<_> = arguments.split(' ').collect();
                let words = [&words[..], &["--timeout", "2s", "-o", "json"]].concat();
                (arguments, cli_with_stdin(&endpoints, &words, b"x").await)
            });
        }
    }
    for (arguments, output) in calls.join_all().await {
        assert!(output.took < ANSWERED_WITHIN, "{arguments}: {output:?}");
        assert!([5, 8].contains(&output.code), "{arguments}: {output:?}");
        let said: serde_json::Value = serde_json::from_str(&output.stderr)
            .unwrap_or_else(|error| panic!("{arguments}: {error}: {output:?}"));
        let said = &said["error"];
        assert_eq!(said["exit_code"], output.code, "{output:?}");
        if arguments.starts_with("worker") {
            assert_eq!(said["effect"], "unknown", "{output:?}");
        }
    }
    let output = cli_with_stdin(&up, &["status", "--timeout", "2s"], &[]).await;
    assert!(output.took < ANSWERED_WITHIN, "{output:?}");
    let _ = output.exits_with(5, &["no quorum"]);

    phase("awake again, what waited goes on");
    for place in (0..3).filter(|place| *place != leader) {
        cluster.nodes[place].resume();
    }
    load.advance(MIB).await;
    load.stop().await;
    cluster.ready().await;
    cluster.converged().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_every_call_answers_in_time_and_names_who_is_missing() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let load = Load::start(&client, "job/w/log", LoadOptions::default()).await;
    load.advance(1 << 20).await;
    let leader = cluster.leader().await;
    let up = cluster.nodes[leader].address().to_owned();
    let missing: Vec<usize> = (0..3).filter(|place| *place != leader).collect();

    phase("two of three are killed");
    for place in &missing {
        cluster.nodes[*place].kill9();
    }
    let names: Vec<String> = missing
        .iter()
        .map(|place| format!("n{}", place + 1))
        .collect();
    let words = [names[0].as_str(), names[1].as_str(), "not answering"];
    for endpoints in [up.clone(), cluster.endpoints()] {
        for arguments in [
            &["journal", "append", "job/other/log"][..],
            &["journal", "stat", "job/w/log"],
            &["journal", "read", "job/w/log"],
            &["worker", "takeover", "job/w"],
        ] {
            let output = cli_with_stdin(
                &endpoints,
                &[arguments, &["--timeout", "4s"]].concat(),
                b"x",
            )
            .await;
            assert!(output.took < Duration::from_millis(4_900), "{output:?}");
            let _ = output.exits_with(5, &words);
        }
    }
    let output = cli(&up, &["status"]).await;
    let _ = output.exits_with(5, &["no quorum", &names[0], &names[1]]);

    phase("a node that is alone is not ready, but alive");
    eventually("it is not ready", SETTLE_WITHIN, async || {
        let (code, text) = cluster.nodes[leader].get("/readyz?verbose").await?;
        check(
            code == 503 && text.contains("[-]a majority answers failed: no majority has answered"),
            || format!("{code} {text}"),
        )
    })
    .await;
    assert_eq!(cluster.nodes[leader].get("/livez").await.unwrap().0, 200);

    phase("with a quorum back, what waited goes on");
    cluster.start_all();
    cluster.ready().await;
    load.advance(1 << 20).await;
    stop_and_verify(&cluster, load).await;

    phase("another port of a node than the clients'");
    let addresses = &cluster.nodes[0].addresses;
    for port in [&addresses.peer, &addresses.http] {
        let output = cli(port, &["journal", "list"]).await;
        let _ = output.exits_with(1, &["client port", "7420 by default"]);
    }

    phase("nobody listens at all");
    let nobody = dos_cluster_tests::ports::free_address();
    let output = cli(
        &nobody,
        &["journal", "stat", "job/w/log", "--timeout", "2s"],
    )
    .await;
    let _ = output.exits_with(3, &["cannot connect", &nobody]);
    cluster.finish().await;
}
