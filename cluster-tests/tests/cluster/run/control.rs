//! `worker stop`, `start` and `restart`, and the list of programs.

use dos_cluster_tests::phase;
use rustix::process::Signal;

use super::site::{has_standby, shown, two_hosts};

/// Notes each start and each orderly stop.
const PROGRAM: &str = "--workdir /srv/shop -- sh -c 'trap \"echo stop >>log; exit\" TERM; echo start >>log; sync log; echo up; sleep 1000 & wait'";
const LOG: &str = "rm -rf copy; $BIN restore shop/db --copy --to copy >&2; xargs <copy/log";

#[tokio::test]
async fn a_stopped_worker_stays_stopped_on_all_hosts_and_can_be_rewound() {
    let Some((mut cluster, a, b)) = two_hosts().await else {
        return;
    };
    let line = format!("$BIN run shop/db --dir /srv/shop --standby {PROGRAM}");
    let mut first = a.start(&line);
    first.says("up\n").await;
    let mut second = b.start(&line);
    second.says("has caught up").await;
    has_standby(&cluster).await;
    assert_eq!(
        a.sh("$BIN worker list | sed -n 2p | xargs | cut -d' ' -f1-4")
            .await,
        "shop/db serving host1 host2\n"
    );

    phase("a restart stays on its host, and a start changes nothing");
    a.sh("$BIN worker bookmark shop/db early; $BIN worker restart shop/db | grep host1")
        .await;
    assert_eq!(
        a.sh("$BIN worker start shop/db -o json | jq -r .state")
            .await,
        "serving\n"
    );
    assert_eq!(a.sh(LOG).await, "start stop start\n");

    phase("a stop outlasts the servers and the hosts");
    assert_eq!(
        a.sh("$BIN worker stop shop/db -o json | jq -r .state")
            .await,
        "stopped\n"
    );
    assert_eq!(a.sh(LOG).await, "start stop start stop\n");
    second.says("the worker is stopped").await;
    drop(first);
    cluster.kill9_all();
    cluster.start_all();
    let mut first = a.start(&line.replace("--standby", "--standby --take-over"));
    first.says("the worker is stopped").await;
    b.fails("$BIN exec --dir /srv/shop -- true", 4, &["is stopped"])
        .await;
    b.fails("$BIN worker switchover shop/db", 4, &["is stopped"])
        .await;
    a.sh("$BIN worker rewind shop/db --at early --yes").await;
    assert_eq!(shown(&cluster).await["program"]["state"], "stopped");
    assert_eq!(a.sh(LOG).await, "start\n");
    drop(first);
    a.sh("$BIN worker start shop/db | grep host2").await;
    assert_eq!(a.sh(LOG).await, "start start\n");

    phase("a holder that is lost delays a stop only by its lease, and is no finding");
    drop(second);
    a.sh("$BIN worker stop shop/db").await;
    assert!(shown(&cluster).await["holder"].is_null());
    assert!(!a.sh("$BIN status").await.contains("shop/db"));
    cluster.finish().await;
}

#[tokio::test]
async fn a_stopped_job_has_no_running_program_until_it_is_started() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let mut run = a.start(&format!("$RUN {PROGRAM}"));
    run.says("up\n").await;
    a.sh("$BIN job bookmark shop early; $BIN job stop shop; $BIN job stop shop")
        .await;
    assert_eq!(a.sh(LOG).await, "start stop\n");
    for start in [
        "worker start shop/db",
        "run shop/new --dir /srv/new -- true",
    ] {
        a.fails(&format!("$BIN {start}"), 4, &["job start shop"])
            .await;
    }
    a.sh("$BIN job rewind shop --at early --yes").await;
    assert_eq!(shown(&cluster).await["program"]["state"], "stopped");
    a.sh("$BIN job start shop; $BIN job start shop").await;
    assert_eq!(a.sh(LOG).await, "start start\n");
    drop(run);
    cluster.finish().await;
}

#[tokio::test]
async fn a_host_without_standby_waits_for_the_start_and_failures_are_reported() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.fails("$BIN worker stop shop/db", 4, &["shop"]).await;
    a.fails(
        "$BIN worker open shop/other; $BIN worker stop shop/other",
        4,
        &["is for the programs of `run`", "`job stop`"],
    )
    .await;
    let line = format!(
        "$RUN {}",
        PROGRAM.replace("trap", "[ ! -e /srv/broken ] || exit 7; trap")
    );
    let mut run = a.start(&line);
    run.says("up\n").await;
    a.sh("$BIN worker stop shop/db; $BIN worker stop shop/db; $BIN worker restart shop/db")
        .await;
    assert_eq!(a.sh(LOG).await, "start stop start\n");
    a.fails(
        "touch /srv/broken; $BIN worker restart shop/db",
        1,
        &["host1", "code 7"],
    )
    .await;
    run.exits_with(7, "").await;
    a.sh("$BIN worker stop shop/db").await;
    let mut run = a.start(&line);
    run.says("the worker is stopped").await;
    run.signal(Signal::TERM);
    run.exits_with(143, "").await;
    a.fails("$BIN worker start shop/db", 1, &["no host"]).await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_removed_worker_stays_removed_until_it_is_revived_and_is_then_still_stopped() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- touch /srv/shop/kept; $BIN worker stop shop/db; $BIN worker rm shop/db --yes")
        .await;
    for host in [&a, &b] {
        host.fails(
            "$RUN --standby -- true",
            4,
            &["worker open shop/db --revive"],
        )
        .await;
    }
    a.sh("$BIN worker open shop/db --revive").await;
    let mut run = b.start("$RUN -- ls /srv/shop");
    run.says("the worker is stopped").await;
    let retired = "$BIN worker list shop -o json | jq '.workers[0] | with_entries(select(.key | test(\"retired\")))[]'";
    assert_eq!(a.sh(retired).await, "null\n");
    assert!(!run.said().contains("kept"));
    a.sh("$BIN worker start shop/db || true").await;
    run.exits_with(0, "kept").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_run_that_has_held_the_lease_waits_through_an_outage_between_two_starts() {
    let Some((mut cluster, a, _)) = two_hosts().await else {
        return;
    };
    let program = "sh -c 'trap \"echo stopping; until [ -e go ]; do sleep 0.05; done; exit\" TERM; echo up; sleep 1000 & wait'";
    let mut runs = ["", "--sync-timeout 1s"].map(|flags| {
        let name = format!("w{}", flags.len());
        let line = format!("$BIN run shop/{name} --dir /srv/{name} --timeout 3s {flags}");
        (a.start(&format!("{line} -- {program}")), name)
    });
    let mut commands = Vec::new();
    for (run, name) in &mut runs {
        run.says("up\n").await;
        commands.push(a.start(&format!("$BIN worker restart shop/{name}")));
        run.says("stopping\n").await;
    }
    cluster.kill9_all();
    a.sh("touch go").await;
    let [(mut patient, _), (mut impatient, _)] = runs;
    assert!(!impatient.exits().await.success());
    patient.says("note: waiting for the cluster").await;
    cluster.start_all();
    patient.says_again("up\n", 2).await;
    drop((patient, commands));
    cluster.finish().await;
}

#[tokio::test]
async fn every_command_takes_job_and_worker_as_one_word() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh("$BIN run shop/db --dir /srv/shop -- touch /srv/shop/f
        $BIN backup create saved; $BIN backup restore saved shop/db --to out; test -e out/f
        mkdir logs; echo x >logs/a; $BIN mirror shop/logs logs --journal a --once; $BIN journal read shop/logs/a | grep x
        $BIN certs create --dir ca n1; $BIN certs issue --dir ca --role writer shop/db --out db.pem -o json | grep writer/shop/db").await;
    for wrong in [
        "$RUN shop/db -- true",
        "$BIN restore shop/db --all --to x",
        "$BIN mirror shop/logs",
    ] {
        a.fails(wrong, 2, &[]).await;
    }
    cluster.finish().await;
}
