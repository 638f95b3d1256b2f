//! The program behaves as it does without `run`: signals, the terminal, its processes, its mappings; and `run` logs what fails.

use dos_cluster_tests::phase;
use rustix::process::Signal;

use super::site::{WITHIN, two_hosts};

#[tokio::test]
async fn signals_and_exit_codes_pass_and_no_process_is_left() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.fails("$RUN -- sh -c 'exit 42'", 42, &[]).await;
    a.fails("$RUN -- /srv/shop/missing", 127, &["missing"])
        .await;
    a.fails(
        "unshare -pf --mount-proc $RUN -- sh -c 'trap \"exit 9\" TERM; kill 1; sleep 100 & wait'",
        9,
        &[],
    )
    .await;

    let path = cluster.dir().join("notify");
    let manager = tokio::net::UnixDatagram::bind(&path).unwrap();
    let program =
        "trap \"echo reload\" HUP; trap \"exit 3\" INT; echo up; while :; do sleep 0.1; done";
    let mut run = a.start(&format!(
        "env --default-signal NOTIFY_SOCKET={} $RUN -- sh -c '{program}'",
        path.display()
    ));
    let mut told = [0; 7];
    tokio::time::timeout(WITHIN, manager.recv(&mut told))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(&told, b"READY=1");
    run.says("up").await;
    run.signal(Signal::HUP);
    run.says("reload").await;
    run.signal(Signal::INT);
    run.exits_with(3, "").await;

    phase("a stopped process of a script without a terminal is not hung up");
    a.sh("setsid --wait sh -c 'sleep 1000 & kill -STOP $!; $RUN -- sleep 0.3 && grep stopped /proc/$!/status; code=$?; kill -9 $!; exit $code'")
        .await;

    phase("a daemon ends with the program, with the guard, and with run");
    let daemon = "exec 9> /srv/lock; flock 9; setsid -f sleep 1000";
    for (end, code) in [("true", 0), ("kill -9 $PPID; sleep 1000", 137)] {
        a.fails(&format!("$RUN -- sh -c '{daemon}; {end}'"), code, &[])
            .await;
        a.sh("flock -n /srv/lock true").await;
    }
    let run = a.hold("", daemon, "").await;
    run.signal(Signal::KILL);
    a.sh("flock /srv/lock true").await;
    cluster.finish().await;
}

#[tokio::test]
async fn all_processes_get_time_to_finish_and_those_that_are_killed_are_named() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let server = "python3 $PROGRAMS/child.py server";
    for script in [
        format!("{server}; echo never"),
        format!("trap : TERM; {server}; exit 143"),
        // A launcher that catches the signal, and exits later without passing it on.
        format!(
            "python3 -c \"import signal, subprocess, sys, time; signal.signal(15, lambda *_: (time.sleep(0.3), sys.exit())); subprocess.Popen(sys.argv[1:]).wait()\" {server}; echo never"
        ),
    ] {
        let mut run = a.start(&format!("$RUN -- sh -c '{script}'"));
        run.says("serving").await;
        run.signal(Signal::TERM);
        run.exits_with(143, "").await;
        assert_eq!(
            a.sh("$RUN -- sh -c 'cat /srv/shop/state; rm /srv/shop/state'")
                .await,
            "saved"
        );
    }
    // A server that handles the signal stops its own children, as PostgreSQL does.
    let parent = "import signal as s, subprocess as p; c = p.Popen([\"sleep\", \"1000\"]); s.pthread_sigmask(s.SIG_BLOCK, [15]); print(\"serving\", flush=True); s.sigwait([15]); c.send_signal(s.SIGRTMIN); print(\"child\", c.wait())";
    let mut run = a.start(&format!(
        "$RUN -- sh -c 'python3 -c \"$0\"; echo never' '{parent}'"
    ));
    run.says("serving").await;
    run.signal(Signal::TERM);
    run.exits_with(143, "child -34").await;
    // So does one that no longer handles it when its script exits.
    let mut run = a.start("$RUN -- sh -c 'trap : TERM; python3 $PROGRAMS/child.py leader & until [ -e /srv/stopping ]; do sleep 0.05; done; exit 0'");
    run.says("serving").await;
    run.signal(Signal::TERM);
    run.exits_with(0, "child -34").await;
    let daemon = "$RUN --stop-timeout 1s -- sh -c 'trap \"\" TERM; setsid -f sleep 1000; until pgrep -P $PPID -x sleep; do :; done'";
    a.fails(
        daemon,
        0,
        &["left sleep (pid", "killing sleep (pid", "--stop-timeout"],
    )
    .await;
    cluster.finish().await;
}

#[tokio::test]
async fn every_signal_arrives_and_a_terminal_stops_and_continues_the_job() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    for part in ["signals", "terminal"] {
        a.sh(&format!(
            "env --default-signal python3 $PROGRAMS/child.py {part} $RUN --"
        ))
        .await;
    }
    cluster.finish().await;
}

#[tokio::test]
async fn in_containers_a_lock_file_names_no_process_of_run() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    // As PostgreSQL does it. The ids are used up as by other work of the hosts.
    let program = "old=$(cat /srv/shop/pid || echo $$); test $old = $$ || ! kill -0 $old || exit 9; echo $$ > /srv/shop/pid";
    for (host, used) in [(&a, 0), (&b, 5), (&a, 9), (&b, 1)] {
        host.sh(&format!("echo '{program}' > program; unshare -pf --mount-proc sh -c 'for _ in $(seq {used}); do /bin/true; done; exec $RUN -- sh program'")).await;
    }
    cluster.finish().await;
}

#[tokio::test]
async fn what_a_mapping_has_changed_is_no_hole() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh("$RUN -- env -C /srv/shop python3 $PROGRAMS/child.py mapped")
        .await;
    cluster.finish().await;
}

#[tokio::test]
async fn the_cause_of_an_eio_is_logged_once() {
    let Some((mut cluster, a, _)) = two_hosts().await else {
        return;
    };
    let syncs = "for _ in 1 2 3; do echo more >> f; sync f 2>/dev/null && exit 9; done; setsid -f sleep 100";
    let mut holder = a
        .hold(
            "--lease 10m --sync-timeout 200ms --log-format json",
            "",
            syncs,
        )
        .await;
    cluster.kill9_all();
    holder.go_on();
    assert_eq!(holder.exits().await.code(), Some(8));
    let said = holder.said();
    let lines = said.lines().filter(|line| *line != "holding");
    let lines: Vec<serde_json::Value> = lines
        .map(|line| serde_json::from_str(line).expect(line))
        .collect();
    let count = |words| {
        lines
            .iter()
            .filter(|line| line["fields"]["message"].as_str().unwrap().contains(words))
            .count()
    };
    assert_eq!(
        [count("within --sync-timeout"), count("sending SIGTERM")],
        [1, 1],
        "{said}"
    );
    cluster.finish().await;
}
