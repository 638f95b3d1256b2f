//! A program counts as frozen or gone when that is proven, and a freeze harms nothing else.

use std::os::unix::process::ExitStatusExt;

use dos_cluster_tests::ports::free_address;
use rustix::process::Signal;

use super::{
    outages::FROZEN,
    site::{Running, two_hosts},
};

const FREEZES: &str = "python3 $PROGRAMS/freezes.py";

#[tokio::test]
async fn a_child_that_is_born_during_the_freeze_does_not_run() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let mut run = a.start(&format!("$RUN --standby --lease 2s -- {FREEZES} forks"));
    run.says("forking").await;
    cluster.nodes[0].pause();
    run.says("its lease").await;
    // A fork that outlasts the time for a freeze has the program killed.
    let states = format!(
        "ps -o state= -p $(pgrep --ns {} --nslist uts python3 | paste -sd,)",
        run.pid()
    );
    a.sh(&format!(
        "while {states} | grep -q '[RS]'; do sleep 0.1; done"
    ))
    .await;
    drop(run);
    cluster.nodes[0].resume();
    cluster.finish().await;
}

#[tokio::test]
async fn a_debugger_may_look_at_a_frozen_program() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let mut run = a
        .hold("--standby --lease 2s", "echo $$ > ../pid", "echo done")
        .await;
    cluster.nodes[0].pause();
    run.says(FROZEN).await;
    a.sh("pid=$(cat /srv/pid); until grep -q 'State:.T' /proc/$pid/status; do sleep 0.05; done
        for _ in $(seq 5); do
            rm -f trace; strace -p $pid -o trace & until grep -qs 'stopped by' trace; do sleep 0.2; done; kill $!; wait
        done").await;
    cluster.nodes[0].resume();
    run.says("the program goes on").await;
    run.go_on();
    run.exits_with(0, "done").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_program_that_proc_hides_is_killed_although_run_is_stopped() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    // A program that its user may not read is hidden, and so are its children.
    a.sh(
        "chmod 755 .; mkdir -m 777 /srv/open; touch /srv/program; mount --bind $BIN /srv/program
        install -m 111 /bin/dash /srv/hidden; mount -t proc -o hidepid=2 proc /proc",
    )
    .await;
    let rights = "--reuid 65534 --regid 65534 --clear-groups --inh-caps +sys_admin --ambient-caps +sys_admin";
    a.sh("mkdir /srv/dev; mount -t tmpfs none /srv/dev; mknod -m 666 /srv/dev/fuse c 10 229; mount --bind /srv/dev/fuse /dev/fuse").await;
    let mut run = a.start(&format!(
        "setpriv {rights} /srv/program run shop/db --dir /srv/open/db --standby --lease 2s -- \
         /srv/hidden -c '(while sleep 0.1; do :; done) & echo $$ $! > /srv/open/pids; echo up; wait'"
    ));
    run.says("up\n").await;
    run.signal(Signal::STOP);
    run.says("/proc hides pid").await;
    a.sh(
        "for pid in $(cat /srv/open/pids); do while test -e /proc/$pid; do sleep 0.05; done; done",
    )
    .await;
    run.signal(Signal::CONT);
    drop(run);
    cluster.finish().await;
}

#[tokio::test]
async fn a_slow_client_gets_the_end_of_an_answer_that_was_finished_before_the_freeze() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let [public, local] = [(); 2].map(|()| free_address());
    let port = |address: &str| address.rsplit(':').next().unwrap().to_owned();
    let mut run = a.start(&format!(
        "$RUN --standby --lease 2s --publish {public}={local},gate=off -- {FREEZES} answers {}",
        port(&local)
    ));
    run.says("listening").await;
    let mut client = a.start(&format!("{FREEZES} reads {}", port(&public)));
    client.says("pausing").await;
    cluster.nodes[0].pause();
    run.says(FROZEN).await;
    client.go_on();
    client.says("got 5000000").await;
    cluster.nodes[0].resume();
    client.exits_with(0, "").await;
    drop(run);
    cluster.finish().await;
}

/// A pod is a cgroup here, below the one of this test.
#[tokio::test]
async fn the_pods_that_have_the_mount_are_frozen_and_killed_with_the_program() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let run = a.hold("--lease 2s --pods-dir /srv/pods", "", "").await;
    let (uid, cgroup) = (format!("{}-a", run.pid()), format!("pod{}_a", run.pid()));
    a.sh(&format!(
        "cd /srv; mkdir -p cgroup pods/{uid}/volumes/data; mount --bind shop pods/{uid}/volumes/data
        unshare -C mount -t cgroup2 none cgroup; mkdir cgroup/{cgroup}"
    ))
    .await;
    let enter = format!("sh -c 'echo $$ >/srv/cgroup/{cgroup}/cgroup.procs; exec cat'");
    let is_in = async |state: &str, process: &Running| {
        let status = format!("/proc/{}/status", process.pid());
        let wait = format!("until grep -q 'State:.{state}' {status}; do sleep 0.05; done");
        a.sh(&wait).await;
    };
    let (first, mut stranger) = (a.start(&enter), a.start("cat"));
    cluster.nodes[0].pause();
    is_in("T", &first).await;
    let second = a.start(&enter);
    is_in("T", &second).await;
    is_in("S", &stranger).await;
    cluster.nodes[0].resume();
    is_in("S", &first).await;
    is_in("S", &second).await;

    drop(run);
    for mut process in [first, second] {
        assert_eq!(process.exits().await.signal(), Some(Signal::KILL.as_raw()));
    }
    stranger.assert_alive();
    a.sh(&format!("rmdir /srv/cgroup/{cgroup}")).await;
    cluster.finish().await;
}

#[tokio::test]
async fn the_kill_command_needs_neither_run_nor_the_mount() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let flags = "--standby --lease 2s --workdir /srv/shop --kill-command 'ls; touch /srv/killed'";
    let run = a.hold(flags, "touch new", "").await;
    run.signal(Signal::STOP);
    a.sh("until test -e /srv/killed; do sleep 0.05; done").await;
    drop(run);
    cluster.finish().await;
}
