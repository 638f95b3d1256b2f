//! That a program serves, has ended, or could be started is proven, and never assumed.

use dos_cluster_tests::phase;
use rustix::process::Signal;

use super::{
    clients::{SHOP, answers, start, three_hosts},
    copies::Frozen,
    site::{SUBNET, finds, shown, two_hosts},
};

const STRANGER: &str = "python3 -um http.server -b 127.0.0.1 3000";

#[tokio::test]
async fn no_client_reaches_another_process_at_the_programs_port() {
    let Some((cluster, [a, b, client])) = three_hosts().await else {
        return;
    };
    let mut stranger = a.start(STRANGER);
    stranger.says("Serving").await;
    let mut run = a.start(&format!("$RUN --http-listen 127.0.0.1:7423 --publish 80=3000 --check true -- sh -c 'echo begun; cat; exec {SHOP}'"));
    run.says(&format!(
        "python3 (pid {}) listens at 127.0.0.1:3000 already",
        stranger.pid()
    ))
    .await;
    assert!(!run.said().contains("begun"));
    drop(stranger);
    run.says("begun").await;

    phase("it comes before the program listens");
    let (stranger, order) = (
        a.start(STRANGER),
        client.start(&format!("curl -fsS -X POST {SUBNET}.1/tea")),
    );
    run.says("instead of the program").await;
    answers(&a, "/primary", "503").await;
    drop(stranger);
    run.go_on();
    order.exits_with(0, "host1").await;

    phase("a standby whose port is taken has not caught up");
    let mut stranger = b.start(STRANGER);
    stranger.says("Serving").await;
    let mut standby = b.start(&format!("$RUN --standby --publish 80=3000 -- {SHOP}"));
    standby.says("cannot take the program over").await;
    standby.says("standing by for").await;
    assert_ne!(shown(&cluster).await["standbys"][0]["caught_up"], true);
    drop(stranger);
    standby.says("has caught up").await;
    cluster.finish().await;
}

#[tokio::test]
async fn clients_wait_for_the_first_good_check_also_when_run_is_stopped() {
    let Some((cluster, [a, b, client])) = three_hosts().await else {
        return;
    };
    // The check goes through the published port, at which others wait for it.
    let flags = "--standby --check 'curl -fsS 127.0.0.1/up' --stop-signal INT";
    let program = format!("env --ignore-signal=TERM {SHOP}");
    let holder = start(&a, flags, &program).await;
    b.sh("touch /srv/broken").await;
    let mut standby = start(&b, flags, &program).await;
    holder.signal(Signal::TERM);
    holder.exits_with(143, "KeyboardInterrupt").await;
    let mut waiting = client.start(&format!("curl -fsS {SUBNET}.2/up"));
    standby
        .says("--check has not passed: exit status: 22")
        .await;
    waiting.assert_alive();
    b.sh("rm /srv/broken").await;
    waiting.exits_with(0, "host2").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_crash_loop_and_a_check_that_cannot_run_are_reported() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    for _ in 0..2 {
        a.fails("$RUN -- sh -c 'sleep 0.3; exit 42'", 42, &[]).await;
    }
    finds(&cluster, "program_failing", true).await;
    a.sh("$BIN status -o json | grep -q 'exited with code 42'")
        .await;
    let (_, metrics) = cluster.nodes[0].get("/metrics").await.unwrap();
    assert!(
        metrics.contains("dos_job_failing_programs{job_name=\"shop\"} 1"),
        "{metrics}"
    );
    a.sh("$RUN -- true").await;
    finds(&cluster, "program_failing", false).await;

    let mut run = a
        .hold(
            "--check no-such-command --stop-signal USR1 --stop-timeout 1s",
            "trap \"\" USR1",
            "",
        )
        .await;
    run.says("no-such-command: not found").await;
    run.signal(Signal::TERM);
    run.exits_with(137, "has not stopped").await;
    cluster.finish().await;
}

#[tokio::test]
async fn until_the_kill_command_has_succeeded_nobody_starts_the_program() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let flags = "--standby --lease 2s --kill-timeout 1s --kill-command 'echo >> /srv/tries; test -e /srv/engine'";
    let mut holder = a.hold(flags, "", "").await;
    let mut standby = b.stand_by("").await;
    holder.go_on();
    // So many attempts take longer than a standby waits.
    a.sh("until [ $(cat /srv/tries | wc -l) -gt 9 ]; do sleep 0.1; done")
        .await;
    assert!(!standby.said().contains("holding"));
    holder.signal(Signal::TERM);
    holder.exits_with(4, "may still run").await;
    standby.says("holding").await;
    standby.go_on();
    standby.exits().await;

    phase("the next run inherits that duty");
    let mut next = a.start(&format!("$RUN {flags} -- sh -c 'echo holding; cat'"));
    next.says("--kill-command has failed").await;
    assert!(!next.said().contains("holding"));
    a.sh("touch /srv/engine").await;
    next.says("holding").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_failing_kill_command_keeps_the_lease_after_a_rewind_and_with_a_hanging_disk() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.add_disk(100).await;
    let flags = "--standby --lease 2s --disk-timeout 3s --kill-timeout 1s --kill-command 'echo >> /srv/tries; test -e /srv/engine'";
    let mut holder = a.hold(flags, "sync .", "").await;
    let mut standby = b.stand_by("").await;
    // So many attempts take longer than a standby waits.
    let fails = "until [ $(cat /srv/tries | wc -l) -gt 8 ]; do sleep 0.1; done";
    a.sh("$BIN worker bookmark shop/db early").await;
    let rewind = a.start("$BIN worker rewind shop/db --at early --yes");
    a.sh(fails).await;
    assert!(!standby.said().contains("holding"));
    a.sh("touch /srv/engine").await;
    rewind.exits_with(0, "").await;
    holder.says_again("holding", 2).await;

    phase("the disk hangs in the middle of a write");
    a.sh("rm /srv/engine /srv/tries").await;
    let frozen = Frozen::new(&a).await;
    let writer = a.start("touch /srv/shop/new");
    a.sh(fails).await;
    assert!(!standby.said().contains("holding"));
    a.sh("touch /srv/engine").await;
    standby.says("holding").await;
    drop(frozen);
    drop((writer, holder, standby));
    cluster.finish().await;
}

#[tokio::test]
async fn an_importer_that_was_interrupted_can_be_promoted_after_another_host() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.fails("mkdir -p /srv/shop/.dos; cd /srv/shop; echo old > f; touch .dos/imported; $RUN --import -- true", 1, &["cannot move"]).await;
    a.sh("rm /srv/shop/.dos/imported").await;
    let mut holder = b.hold("--import --standby", "echo new > f", "").await;
    let mut importer = a.stand_by("--import").await;
    holder.go_on();
    importer.says("./f:new\nholding").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_holder_that_has_lived_through_a_recovery_comes_back_after_a_crash() {
    let Some((mut cluster, a, _)) = two_hosts().await else {
        return;
    };
    let holder = a.hold("--lease 2s", "echo before > f; sync f", "").await;
    cluster.allow("recover");
    cluster.kill9_all();
    a.sh("$BIN recover --data-dir node1 --yes").await;
    cluster.start_all();
    a.sh(&format!(
        "echo after > /srv/shop/f; sync /srv/shop; kill -9 {}; umount -l /srv/shop
        sed -i 's/^in-use .*/in-use earlier/' /srv/shop/.dos/store/.dos-worker",
        holder.pid()
    ))
    .await;
    assert_eq!(a.sh("$RUN -- cat /srv/shop/f").await, "after\n");
    cluster.finish().await;
}
