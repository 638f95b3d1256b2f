//! Two workers have 100 coins between them, except while `job rewind` has reached only one of them.

use dos_cluster::pb::{self, change_job::Step, jobs_client::JobsClient};
use dos_cluster_tests::{ClusterOptions, TestCluster, phase, raw};

use super::{
    archive::{caught_up, start},
    site::{Host, is_possible, next_second},
};

const DOUBT: &str = "rewound only some of the workers";
const SOURCES: [&str; 2] = ["$BIN restore --copy --nearest", "sh a restore --nearest"];

async fn give(host: &Host, coins: [u32; 2]) {
    for (worker, coins) in ["a", "b"].into_iter().zip(coins) {
        host.sh(&format!(
            "$BIN run bank/{worker} --dir /srv/{worker} -- sh -c 'echo {coins} >/srv/{worker}/coins'"
        ))
        .await;
    }
}

/// Does what `job rewind` does before it rewinds the first worker.
async fn stop_programs(cluster: &TestCluster) {
    let change = pb::ChangeJob {
        job: "bank".into(),
        id: 1,
        step: Some(Step::Rewind(pb::RewindStep::Stop.into())),
        ..Default::default()
    };

    let mut jobs = JobsClient::new(raw::channel(cluster.nodes[0].address()));
    jobs.change(change).await.unwrap();
}

/// The coins of both workers at a time, and how many of the two restores warn of the rewind.
async fn restored(host: &Host, source: &str, at: &str) -> (String, usize) {
    let script = format!(
        "rm -rf out; mkdir out; for w in a b; do {source} bank/$w --at {at} --to out/$w >/dev/null; done; echo $(cat out/*/coins)"
    );
    let output = host.output(&script).await.done();
    (
        output.stdout.trim().into(),
        output.stderr.matches(DOUBT).count(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_within_a_rewind_of_a_job_gets_a_warning_or_a_refusal() {
    if !is_possible() {
        return;
    }
    let cluster = start(ClusterOptions::new(1), None).await;
    let host = Host::new(&cluster, 1);
    give(&host, [50, 50]).await;
    host.sh("$BIN job bookmark bank saved").await;
    give(&host, [20, 80]).await;
    let before = next_second().await;
    caught_up(&cluster).await;
    host.sh("mkdir early; cd archive; cp -a --parents */job-*/manifests/*[0-9a-f] ../early")
        .await;

    phase("a rewind that is interrupted after its first worker");
    stop_programs(&cluster).await;
    host.sh("$BIN worker rewind bank/a --at saved --yes").await;
    let within = next_second().await;
    caught_up(&cluster).await;
    host.sh("$BIN backup create full").await;
    let one = format!("bank/b --at {within} --to new");
    for (script, flag) in [
        ("sh a restore --data-dir new", "--nearest"),
        ("sh a restore --data-dir new", "--independent"),
        ("$BIN backup restore full --data-dir new", "--independent"),
        (&format!("$BIN restore --copy {one}"), "--nearest"),
        (&format!("$BIN backup restore full {one}"), "--nearest"),
        (&format!("sh a restore {one}"), "--nearest"),
    ] {
        let script = format!("rm -rf new; {script}");
        host.fails(&script, 4, &[flag]).await;
        host.sh(&format!("{script} {flag}")).await;
    }

    phase("the rewind is repeated");
    host.sh("$BIN job rewind bank --at saved --yes").await;
    let after = next_second().await;
    caught_up(&cluster).await;
    for source in SOURCES {
        assert_eq!(restored(&host, source, &before).await, ("20 80".into(), 0));
        assert_eq!(restored(&host, source, &within).await, ("50 80".into(), 2));
        assert_eq!(restored(&host, source, &after).await, ("50 50".into(), 0));
    }
    let said = host.sh("sh a restore --data-dir latest 2>&1").await;
    assert!(!said.contains("warning"), "{said}");
    let whole = format!("sh a restore --data-dir then --at {within}");
    host.fails(&whole, 4, &[DOUBT]).await;
    let times = format!("{whole} --nearest -o json | jq -r '.workers[].at_unix_ms'");
    let before_ms = host.sh(&format!("date -d {before} +%s000")).await;
    for unix_ms in host.sh(&times).await.lines() {
        assert!(unix_ms <= before_ms.trim(), "{unix_ms} is after {before}");
    }

    phase("a disaster before the job's manifest has the rewind");
    let stale =
        "mkdir lost; tar -C archive --exclude='*.tmp' --exclude='job-*' -c . | tar -C lost -x
        cp -a early/* lost; $BIN backup restore lost --key-file key --data-dir stale --consistent";
    host.fails(stale, 4, &[DOUBT]).await;

    phase("rewinds to that time");
    let rewind = |what| format!("$BIN {what} --at {within} --yes");
    for what in ["job rewind bank", "worker rewind bank/b"] {
        host.fails(&rewind(what), 4, &[DOUBT, "--nearest"]).await;
        host.fails(&(rewind(what) + " --nearest"), 0, &[DOUBT])
            .await;
    }
    cluster.finish().await;
}
