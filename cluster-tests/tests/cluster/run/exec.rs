//! `exec`, and the files of those who do without it.

use dos_cluster_tests::phase;
use rustix::process::Signal;

use super::site::{self, Host, Running, two_hosts};

const EXEC: &str = "$BIN exec --dir /srv/shop";
const NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";

/// Starts a command with a daemon; returns that one's directory in /proc.
async fn linger(host: &Host) -> (Running, String) {
    let mut exec = host.start(&format!("{EXEC} -- sh -c 'setsid sleep 1000 & echo /proc/$! up; cat; echo late >late; kill $!; wait; echo over'"));
    exec.says(" up").await;
    let proc = exec.said().split(' ').next().unwrap().to_owned();
    (exec, proc)
}

#[tokio::test]
async fn a_command_runs_on_the_holder_as_the_programs_user() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.fails(
        "$BIN exec --dir /srv --if-holder -- true",
        4,
        &["not the --dir"],
    )
    .await;
    a.sh("$RUN -- chown nobody /srv/shop; touch /srv/binary; mount --bind $BIN /srv/binary")
        .await;
    a.sh(&format!("{EXEC} --if-holder -- false")).await;
    let mut holder = a.start("$RUN --standby -- runuser -u nobody -- sh -c 'echo up; cat'");
    holder.says("up\n").await;
    let _standby = b.stand_by("").await;
    assert_eq!(
        a.sh(&format!(
            "echo text | {EXEC}/ -- sh -c 'cat >f; echo $(id -un) $(id -G) $USER $PWD'"
        ))
        .await,
        "nobody 65534 nobody /srv/shop\n"
    );
    assert_eq!(
        a.sh(&format!(
            "cd /srv; {NOBODY} ./binary exec --dir shop -- cat f"
        ))
        .await,
        "text\n"
    );
    a.fails(
        "setpriv --reuid 1 /srv/binary exec --dir /srv/shop --if-holder -- true",
        4,
        &["only root and"],
    )
    .await;
    a.fails(
        &format!("{EXEC} -- sh -c 'echo sorry >&2; exit 9'"),
        9,
        &["sorry"],
    )
    .await;
    a.fails(
        &format!("{EXEC} -- /no-such-program"),
        127,
        &["no-such-program"],
    )
    .await;
    a.fails(
        &format!("{EXEC} -- sh -c 'sleep 1000 &'"),
        0,
        &["sending SIGTERM"],
    )
    .await;
    a.sh(&format!(
        "script -qec \"{EXEC} -- sh -c 'test -t 0 && : </dev/tty'\" /dev/null"
    ))
    .await;
    b.fails(&format!("{EXEC} -- tar c ."), 4, &["the primary is host1"])
        .await;
    assert_eq!(
        b.sh(&format!("{EXEC} --if-holder -- echo here 2>&1")).await,
        ""
    );

    phase("a command ends with `exec`");
    for signal in [Signal::TERM, Signal::KILL] {
        let (mut exec, proc) = linger(&a).await;
        exec.signal(signal);
        assert!(!exec.exits().await.success());
        a.sh(&format!("while [ -e {proc} ]; do sleep 0.05; done"))
            .await;
    }

    phase("and before the next holder starts, even if `exec` is stopped");
    let (exec, proc) = linger(&a).await;
    exec.signal(Signal::STOP);
    a.sh(&format!("$BIN worker switchover shop/db; test ! -e {proc}"))
        .await;
    exec.signal(Signal::CONT);
    exec.exits_with(4, "may not have finished").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_command_waits_for_the_cluster_and_is_frozen_and_killed_with_the_program() {
    if !site::is_possible() {
        return;
    }
    let cluster = site::cluster_on_network().await;
    let a = Host::on_network(&cluster, 1).await;
    let holder = a.hold("--standby", "", "").await;
    let ((mut short, _), (long, proc)) = (linger(&a).await, linger(&a).await);
    a.plug(false);
    short.go_on();
    short.says("over").await;
    a.sh(&format!(
        "until grep -q stopped {proc}/status; do sleep 0.05; done"
    ))
    .await;
    short.assert_alive();
    a.fails(&format!("{EXEC} -- true"), 4, &["frozen"]).await;
    a.plug(true);
    short.exits_with(0, "").await;
    a.sh(&format!(
        "while grep -q stopped {proc}/status; do sleep 0.05; done; test -e {proc}"
    ))
    .await;
    drop(holder);
    long.exits_with(4, "may not have finished").await;
    a.sh(&format!(
        "test ! -e {proc}; $BIN restore shop/db --to /srv/out --yes; grep late /srv/out/late"
    ))
    .await;
    cluster.finish().await;
}

#[tokio::test]
async fn files_beside_a_copy_are_moved_aside_and_block_no_start() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- sh -c 'echo own >/srv/shop/f'").await;
    for text in ["one", "two"] {
        a.sh(&format!("echo {text} >/srv/shop/f")).await;
        a.fails(
            "$BIN run shop/other --dir /srv/shop -- true",
            4,
            &["has other files"],
        )
        .await;
        a.fails(
            "$RUN -- grep own /srv/shop/f",
            0,
            &["\"f\"", "/srv/shop/.dos/stray-"],
        )
        .await;
    }
    assert_eq!(a.sh("cat /srv/shop/.dos/stray-*/f").await, "one\ntwo\n");
    cluster.finish().await;
}

#[tokio::test]
async fn a_stale_pid_file_is_removed_from_a_stopped_worker() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let program = "$RUN --standby -- sh -ec 'set -C; echo $$ >/srv/shop/pid; echo up; cat'";
    let mut first = a.start(program);
    first.says("up\n").await;
    let mut second = b.start(program);
    second.says("has caught up").await;
    a.sh("$BIN worker stop shop/db").await;
    a.fails(&format!("{EXEC} -- rm pid"), 4, &["exec --stopped"])
        .await;

    phase("the command has the lease, and cron jobs stay skipped");
    let mut command = a.start(&format!(
        "{EXEC} --stopped -- sh -c 'echo up; cat; mv pid old'"
    ));
    command.says("up\n").await;
    a.sh(&format!("{EXEC} --if-holder -- false")).await;
    b.fails(
        &format!("{EXEC} --stopped --timeout 2s -- true"),
        4,
        &["lease"],
    )
    .await;
    command.go_on();
    command.exits_with(0, "").await;

    assert_eq!(
        b.sh(&format!("{EXEC} --stopped --timeout 1m -- ls")).await,
        "old\n"
    );
    a.sh("$BIN worker start shop/db").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_missing_interpreter_and_another_uid_are_named() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh("echo '#!/home/ada/env/python' | install /dev/stdin /srv/serve")
        .await;
    a.fails(
        "$RUN -- /srv/serve",
        127,
        &["interpreter", "/home/ada/env/python"],
    )
    .await;

    a.sh("$RUN -- install -o 1234 -m 600 /dev/null /srv/shop/db")
        .await;
    b.sh("mount -t tmpfs -o mode=755,uid=65534 none /srv; mknod -m 666 /srv/fuse c 10 229; mount --bind /srv/fuse /dev/fuse
        touch /srv/binary; mount --bind $BIN /srv/binary")
        .await;
    let said = b
        .sh(&format!(
            "cd /srv; ! {NOBODY} ./binary run shop/db --dir shop -- cat shop/db 2>&1"
        ))
        .await;
    assert!(said.contains("usermod --uid 1234"), "{said}");
    cluster.finish().await;
}
