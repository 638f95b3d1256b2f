//! A program without a lease is frozen, and goes on if nobody has replaced it.

use std::time::Duration;

use dos_cluster_tests::{TestCluster, eventually, phase, wait::check};
use rustix::process::Signal;

use super::{
    clients::{SHOP, answers, start, three_hosts},
    recipes::Kitchen,
    site::{self, Host, Running, SUBNET, WITHIN, two_hosts},
};

const TICKS: &str = "python3 $PROGRAMS/ticks.py";
pub(super) const FROZEN: &str = "the program is frozen";

/// The pid that a process of `ticks.py` has printed.
async fn pid_of(run: &mut Running, role: &str) -> String {
    run.says(&format!("{role} ")).await;
    let said = run.said();
    said.lines()
        .find_map(|it| it.strip_prefix(role))
        .unwrap()
        .trim()
        .into()
}

async fn until(host: &Host, condition: &str) {
    host.sh(&format!("until {condition}; do sleep 0.05; done"))
        .await;
}

#[tokio::test]
async fn postgresql_keeps_an_open_transaction_without_a_majority() {
    let Some(mut kitchen) = Kitchen::open("PostgreSQL", str::to_owned).await else {
        return;
    };
    kitchen.cluster.allow("quorum_loss");
    let (rounds, client) = (site::setting("DOS_TEST_ROUNDS", 1), &kitchen.hosts[2]);
    client.sh("mkfifo sql").await;
    let mut psql = client.start(&format!(
        "env PGPASSWORD=secret psql -h {SUBNET}.2 -U postgres -qAt -v ON_ERROR_STOP=1 <> sql"
    ));
    client.sh("echo 'CREATE TABLE t(pid int);' > sql").await;
    for round in 1..=rounds {
        client.sh(&format!("echo \"BEGIN; INSERT INTO t SELECT pg_backend_pid(); SELECT 'open {round}';\" > sql")).await;
        psql.says(&format!("open {round}")).await;
        let leader = kitchen.cluster.leader().await;
        let lost = [
            (leader + 1) % 3,
            (leader + if round % 4 < 2 { 0 } else { 2 }) % 3,
        ];
        for node in lost {
            match round % 2 {
                0 => kitchen.cluster.nodes[node].kill9(),
                _ => kitchen.cluster.nodes[node].pause(),
            }
        }
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert!(kitchen.runs[0].said().matches(FROZEN).count() as u64 >= round);
        kitchen.cluster.start_all();
        lost.iter()
            .for_each(|node| kitchen.cluster.nodes[*node].resume());
        let began = tokio::time::Instant::now();
        client.sh("echo \"COMMIT; SELECT 'kept', count(*) FROM t WHERE pid = pg_backend_pid();\" > sql").await;
        psql.says(&format!("kept|{round}")).await;
        phase(&format!(
            "round {round}: committed {:.1?} after the servers were back",
            began.elapsed()
        ));
        kitchen.cluster.ready().await;
    }
    kitchen.runs.clear();
    kitchen.cluster.finish().await;
}

#[tokio::test]
async fn no_thread_of_a_holder_that_is_cut_off_runs_beside_its_successor() {
    let Some((cluster, [a, b, _])) = three_hosts().await else {
        return;
    };
    let mut holder = a.start(&format!("$RUN --standby -- {TICKS}"));
    let child = pid_of(&mut holder, "child").await;
    let mut standby = b.start(&format!("$RUN --standby -- {TICKS}"));
    standby.says("has caught up").await;
    a.plug(false);
    standby.says("child ").await;
    holder.signal(Signal::CONT);
    until(&b, "test $(grep -c host2 ticks) -gt 300").await;
    a.sh(&format!("grep -q 'State:.D' /proc/{child}/status"))
        .await;
    a.plug(true);
    holder.says("taken over by host2").await;
    standby.says("fails over to this host, because host1").await;
    assert_eq!(
        a.sh(&format!("test ! -e /proc/{child}; uniq ticks")).await,
        "host1\nhost2\n"
    );
    drop((holder, standby));
    cluster.finish().await;
}

#[tokio::test]
async fn without_standby_a_holder_that_is_cut_off_stops_before_its_successor_starts() {
    let Some((cluster, [a, b, _])) = three_hosts().await else {
        return;
    };
    let mut holder = a.start(&format!("$RUN --lease 2s -- {TICKS}"));
    let child = pid_of(&mut holder, "child").await;
    a.plug(false);
    let mut successor = b.start(&format!("$RUN -- {TICKS}"));
    successor.says("child ").await;
    until(&b, "test $(grep -c host2 ticks) -gt 100").await;
    a.plug(true);
    holder.exits_with(4, "taken over by host2").await;
    assert_eq!(
        a.sh(&format!("test ! -e /proc/{child}; uniq ticks")).await,
        "host1\nhost2\n"
    );
    drop(successor);
    cluster.finish().await;
}

#[tokio::test]
async fn without_standby_a_program_waits_for_the_cluster_unless_it_has_a_limit() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let start = |name: &str, flags: &str| {
        a.start(&format!(
            "$BIN run shop/{name} --dir /srv/{name} --lease 2s {flags} -- sh -c 'echo child $$; exec cat'"
        ))
    };
    let mut patient = start("patient", "");
    let mut impatient = start("impatient", "--sync-timeout 1s");
    let child = pid_of(&mut patient, "child").await;
    let mut service = start("service", "--check true --kill-command true");
    impatient.says("child ").await;
    service.says("child ").await;
    cluster.nodes[0].pause();
    let is_frozen = format!("grep -q 'State:.T' /proc/{child}/status");
    until(&a, &is_frozen).await;
    a.sh(&format!("kill -CONT {child}")).await;
    until(&a, &is_frozen).await;
    impatient.exits_with(4, "its lease ran out").await;
    service.says("its lease ran out").await;
    cluster.nodes[0].resume();
    service.says_again("child ", 2).await;
    drop(service);
    patient.go_on();
    patient.exits_with(0, FROZEN).await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_frozen_program_is_killed_when_waiting_is_unsafe_or_of_no_use() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let ended = "its lease ran out, and the program was ended";
    let cases = [
        ("--freeze-for 0", "", ended),
        ("--kill-command true", "", ended),
        ("--freeze-for 1s", "true", ended),
        ("", "kill -CONT $child", "another process has resumed"),
        ("", "kill -TERM $run", ended),
        ("", "kill -KILL $run", FROZEN),
        ("", "kill -STOP $(pgrep -P $run -f pipe=)", ended),
    ];
    let mut runs = Vec::new();
    for (number, (flags, ..)) in cases.iter().enumerate() {
        let mut run = a.start(&format!("$BIN run --job shop --worker w{number} --dir /srv/w{number} --standby {flags} -- sh -c 'sleep 1000 & echo child $!; wait'"));
        runs.push((pid_of(&mut run, "child").await, run));
    }
    cluster.nodes[0].pause();
    for ((flags, action, _), (child, run)) in cases.iter().zip(&mut runs) {
        phase(&format!("{flags} {action}"));
        if !action.is_empty() {
            run.says(FROZEN).await;
            if flags.is_empty() {
                until(&a, &format!("grep -q 'State:.T' /proc/{child}/status")).await;
            }
        }
        // A process that is continued while the guard is still freezing is only stopped again.
        until(
            &a,
            &format!(
                "child={child} run={}; {action}\n! test -e /proc/{child}",
                run.pid()
            ),
        )
        .await;
        assert_eq!(run.said().contains(FROZEN), !action.is_empty());
    }
    for ((.., words), (_, run)) in cases.iter().zip(&runs) {
        eventually(words, WITHIN, async || {
            check(run.said().contains(words), || run.said())
        })
        .await;
    }
    drop(runs);
    cluster.nodes[0].resume();
    cluster.finish().await;
}

#[tokio::test]
async fn a_freeze_is_shown_fails_no_check_and_keeps_no_client_waiting_for_ever() {
    let Some((mut cluster, [a, _, client])) = three_hosts().await else {
        return;
    };
    let flags = "--standby --publish-wait 2s --check 'curl -fsS 127.0.0.1:3000/up' --check-every 100ms --check-timeout 3s --check-failures 1";
    let mut holder = start(&a, flags, SHOP).await;
    let ask = format!(
        r#"bash -ec 'exec 3<>/dev/tcp/{SUBNET}.1/80; cat; printf "GET /up HTTP/1.0\r\n\r\n" >&3; cat <&3'"#
    );
    let (mut idle, mut asking) = (client.start(&ask), client.start(&ask));
    let metric = |line| format!("curl -s 127.0.0.1:7423/metrics | grep -q '^dos_run_{line}'");
    until(&a, &metric("connections{.*} 2")).await;
    cluster.nodes[0].kill9();
    cluster.nodes[1].kill9();
    holder.says(FROZEN).await;
    asking.go_on();
    asking.exits_with(1, "reset").await;
    client
        .fails(&format!("curl -sS {SUBNET}.1/up"), 56, &["reset"])
        .await;
    holder.says("a renewal has failed").await;
    until(
        &a,
        "curl -s 127.0.0.1:7423/primary | grep -q 'it is frozen.*cannot change the lease'",
    )
    .await;
    until(&a, &metric("renewal_failures_total{.*unavailable")).await;
    a.sh(&metric("frozen{.*} 1")).await;
    cluster.start_all();
    answers(&a, "/primary", "200").await;
    idle.go_on();
    idle.exits_with(0, "200").await;
    holder.says("the program goes on").await;
    a.sh(&metric("restarts_total{.*} 0")).await;
    drop(holder);
    cluster.finish().await;
}

#[tokio::test]
async fn wrappers_that_stop_with_their_child_go_on_after_a_freeze() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let mut run = a.start("$RUN --standby --lease 2s -- script -qec \"runuser -u root -- sh -c 'echo started; until test -e go; do sleep 0.1; done'\" /dev/null");
    run.says("started").await;
    cluster.nodes[0].pause();
    run.says("a renewal has failed").await;
    cluster.nodes[0].resume();
    run.says("the program goes on").await;
    a.sh("touch go").await;
    run.exits_with(0, "").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_whose_disks_hang_cost_no_holder_its_worker() {
    if !site::is_possible() {
        return;
    }
    let (mut cluster, _links) = TestCluster::preloaded(1).await;
    cluster.init().await;
    let (a, b) = (Host::new(&cluster, 1), Host::new(&cluster, 2));
    let mut holder = a.hold("--standby", "echo one > f", "sync f").await;
    let standby = b.stand_by("").await;
    cluster.nodes[0].slow_syncs(Duration::from_secs(8));
    holder.says(FROZEN).await;
    cluster.nodes[0].slow_syncs(Duration::ZERO);
    holder.says("the program goes on").await;
    assert!(!standby.said().contains("holding"));
    drop(standby);
    holder.go_on();
    holder.exits_with(0, "").await;
    cluster.kill9_all();
    cluster.finish().await;
}

#[tokio::test]
async fn a_look_at_a_file_whose_change_waits_leaves_no_wrong_length_or_links() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    a.sh(&format!(
        "$RUN --lease 10m --sync-timeout 4s --sync-writes log -- sh -c 'cd /srv/shop; python3 $PROGRAMS/onlooker.py {}'",
        cluster.nodes[0].pid()
    )).await;
    assert_eq!(
        a.sh("$BIN restore shop/db --copy --to /srv/out >&2; tr -s AC < /srv/out/log")
            .await,
        "AC"
    );
    cluster.finish().await;
}
