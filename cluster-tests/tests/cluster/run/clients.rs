//! Clients find the program through any host; `--check`, `worker switchover` and `--http-listen`.

use dos_cluster_tests::{TestCluster, eventually, phase, wait::check};
use rustix::process::Signal;

use super::site::{self, Host, Running, SUBNET, WITHIN, finds};

const STREAMS: &str = "python3 $PROGRAMS/streams.py";
pub(super) const SHOP: &str = "python3 $PROGRAMS/shop.py /srv/shop/db";

/// A cluster on a network, with two hosts for the program and one for its clients.
pub(super) async fn three_hosts() -> Option<(TestCluster, [Host; 3])> {
    if !site::is_possible() {
        return None;
    }
    let cluster = site::cluster_on_network().await;
    let hosts = [
        Host::on_network(&cluster, 1).await,
        Host::on_network(&cluster, 2).await,
        Host::on_network(&cluster, 3).await,
    ];
    Some((cluster, hosts))
}

/// Waits until a path of `--http-listen` has a status.
pub(super) async fn answers(host: &Host, path: &str, status: &str) {
    let ask = format!("curl -so /dev/null -w %{{http_code}} 127.0.0.1:7423{path} || true");
    eventually(path, WITHIN, async || {
        let said = host.sh(&ask).await;
        check(said == status, || said)
    })
    .await;
}

/// Starts a line on a host, and waits until that is the primary or a standby that is ready.
pub(super) async fn start(host: &Host, flags: &str, program: &str) -> Running {
    let running = host.start(&format!(
        "$RUN --http-listen 0.0.0.0:7423 --publish 80=3000 {flags} -- {program}"
    ));
    answers(host, "/readyz", "200").await;
    running
}

#[tokio::test]
async fn ports_carry_any_stream_and_follow_the_holder() {
    let Some((cluster, [a, b, client])) = three_hosts().await else {
        return;
    };
    a.fails(
        "$RUN --publish 80=80 -- true",
        2,
        &["would have to listen there"],
    )
    .await;
    client.sh("openssl req -x509 -newkey ed25519 -noenc -subj /CN=shop -addext subjectAltName=DNS:shop -keyout tls.pem -out tls.crt; cat tls.crt >> tls.pem").await;
    let flags = "--standby --lease 10s --publish 81=3000,gate=off";
    let holder = start(&a, flags, &format!("{STREAMS} serve")).await;
    let _standby = start(&b, flags, &format!("{STREAMS} serve")).await;

    phase("half-close, TLS and many connections, beside clients that do not read");
    client.sh(&format!("{STREAMS} carries {SUBNET}.2")).await;
    let peak = holder.peak_kib();
    assert!(peak < 200_000, "{peak} KiB");

    phase("without a majority, only an answer after a write waits");
    eventually("nothing is pending", WITHIN, async || {
        let metrics = a.sh("curl -s 127.0.0.1:7423/metrics").await;
        check(
            metrics.contains("dos_run_backlog_bytes{job_name=\"shop\",worker=\"db\"} 0\n"),
            || metrics,
        )
    })
    .await;
    cluster.nodes.iter().for_each(|node| node.pause());
    let mut gated = client.start(&format!("{STREAMS} gated {SUBNET}.2"));
    gated.says("held back").await;
    cluster.nodes.iter().for_each(|node| node.resume());
    gated.exits_with(0, "").await;

    phase("the holder vanishes");
    let mut moves = client.start(&format!("{STREAMS} moves {SUBNET}.2"));
    moves.says("connected").await;
    a.plug(false);
    moves.exits_with(0, "").await;
    answers(&a, "/primary", "503").await;
    a.plug(true);
    answers(&a, "/readyz", "200").await;
    client
        .sh(&format!(
            "printf w | curl -s telnet://{SUBNET}.1:80 | grep -q w"
        ))
        .await;
    phase("a standby that is killed resets its connections");
    let mut resets = client.start(&format!("{STREAMS} resets {SUBNET}.1"));
    resets.says("connected").await;
    drop(holder);
    resets.exits_with(0, "").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_connection_waits_for_the_program_but_not_for_ever() {
    let Some((cluster, a, _)) = site::two_hosts().await else {
        return;
    };
    let [public, local] = [(); 2].map(|()| dos_cluster_tests::ports::free_address());
    let port = local.rsplit(':').next().unwrap();
    let program =
        format!("sh -c 'ulimit -n; cat; exec python3 -m http.server -b 127.0.0.1 {port}'");
    let mut run = a.start(&format!(
        "prlimit --nofile=999: $RUN --publish {public}={local} --publish-wait 3s -- {program}"
    ));
    run.says("999\n").await;
    a.fails(&format!("curl -sS {public}"), 56, &["reset"]).await;
    run.says("unanswered: the program does not listen").await;
    let mut waiting = a.start(&format!("curl -v {public}"));
    waiting.says("GET /").await;
    run.go_on();
    waiting.exits_with(0, "200 OK").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_switchover_loses_no_new_connection_and_needs_a_live_standby() {
    let Some((cluster, [a, b, client])) = three_hosts().await else {
        return;
    };
    let switchover = "$BIN worker switchover shop/db";
    let program = format!("{STREAMS} serve slowly");
    let mut first = start(&a, "--standby", &program).await;
    client.fails(switchover, 4, &["has no standby"]).await;
    let second = start(&b, "--standby", &program).await;
    site::has_standby(&cluster).await;
    client
        .fails(&format!("{switchover} --to host1"), 4, &["already"])
        .await;
    client
        .fails(&format!("{switchover} --to host9"), 4, &["no standby on"])
        .await;

    phase("there and back, while clients connect to both hosts");
    let mut hammers =
        [1, 2].map(|host| client.start(&format!("{STREAMS} hammers {SUBNET}.{host}")));
    for hammer in &mut hammers {
        hammer.says("hammering").await;
    }
    for (name, new, old) in [("host2", &b, &a), ("host1", &a, &b)] {
        let said = client
            .sh(&format!("{switchover} --to {name} -o json"))
            .await;
        assert!(said.contains(&format!("\"to\": \"{name} ")), "{said}");
        new.sh("curl -fs 127.0.0.1:7423/primary").await;
        old.fails("curl -fs 127.0.0.1:7423/primary", 22, &[]).await;
        site::has_standby(&cluster).await;
    }
    for mut hammer in hammers {
        hammer.go_on();
        hammer.exits_with(0, "").await;
    }

    phase("a standby that is still listed, but does not answer");
    second.signal(Signal::STOP);
    client
        .fails(switchover, 4, &["host2", "nothing was stopped"])
        .await;
    second.signal(Signal::CONT);
    answers(&b, "/readyz", "200").await;
    a.sh("curl -fs 127.0.0.1:7423/primary").await;
    assert_eq!(first.said().matches("stopping the program").count(), 1);
    first.assert_alive();
    cluster.finish().await;
}

#[tokio::test]
async fn a_program_that_fails_its_check_is_replaced_unless_the_cluster_is_the_cause() {
    let Some((cluster, [a, b, client])) = three_hosts().await else {
        return;
    };
    let checked =
        "--check 'timeout 99 curl -fsS 127.0.0.1:3000/up' --check-every 200ms --check-timeout 1s";

    phase("without a standby: not before the first success, and then in place");
    a.sh("touch /srv/broken").await;
    let mut alone = a.start(&format!(
        "$RUN --lease 10m --http-listen 127.0.0.1:7423 {checked} -- {SHOP}"
    ));
    eventually("it listens", WITHIN, async || {
        check(
            a.sh("curl -s 127.0.0.1:3000/up || true").await == "host1",
            String::new,
        )
    })
    .await;
    a.sh("for _ in 1 2 3 4 5 6 7 8 9 10; do ! curl -fs 127.0.0.1:7423/primary; sleep 0.2; done; rm /srv/broken; touch /srv/writes").await;
    answers(&a, "/primary", "200").await;
    cluster.nodes.iter().for_each(|node| node.pause());
    alone
        .says_again("has failed while changes waited for the cluster", 4)
        .await;
    cluster.nodes.iter().for_each(|node| node.resume());
    assert!(!alone.said().contains("ending the program"));
    a.sh(&format!(
        "rm /srv/writes; pkill -STOP -P $(pgrep -P {} dos-guard)",
        alone.pid()
    ))
    .await;
    alone.says("no result within 1s").await;
    alone.says("starting the program again").await;
    answers(&a, "/primary", "200").await;
    a.sh("curl -s 127.0.0.1:7423/metrics | grep -q 'dos_run_restarts_total.* 1$'")
        .await;
    alone.signal(Signal::TERM);
    alone.exits().await;

    phase("a standby takes over");
    let flags = format!("--standby {checked} --check-start 3s");
    let mut holder = start(&a, &flags, SHOP).await;
    answers(&a, "/primary", "200").await;
    let _standby = start(&b, &flags, SHOP).await;
    a.sh("touch /srv/broken").await;
    holder
        .says("its check has failed 3 times (exit status: 22")
        .await;
    assert_eq!(
        client
            .sh(&format!("curl -fsS -X POST {SUBNET}.1/order"))
            .await,
        "host2"
    );

    phase("it fails everywhere, and then no more");
    b.sh("touch /srv/broken").await;
    finds(&cluster, "program_failing", true).await;
    holder.says("its check has not passed within 3s").await;
    for host in [&a, &b] {
        host.sh("rm /srv/broken").await;
    }
    finds(&cluster, "program_failing", false).await;
    cluster.finish().await;
}

#[tokio::test]
async fn bench_measures_the_ports() {
    let Some((cluster, a, _)) = site::two_hosts().await else {
        return;
    };
    let lines = a
        .sh("TMPDIR=/srv $BIN bench P1 --measure 300ms; ls -A /srv")
        .await;
    let ratio = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["ratio"].as_f64();
    assert_eq!(
        lines.lines().filter(|line| ratio(line) > Some(0.0)).count(),
        6,
        "{lines}"
    );
    cluster.finish().await;
}

#[tokio::test]
async fn the_renewals_of_many_idle_workers_share_log_entries() {
    let Some((cluster, a, _)) = site::two_hosts().await else {
        return;
    };
    let bench =
        "TMPDIR=/srv $BIN bench L1 --start-nodes 3 --writers 40 --measure 1s --warm-up 200ms";
    let lines = a.sh(bench).await;
    let figure =
        |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["mounted"].as_f64();
    let figures: Vec<_> = lines.lines().filter_map(figure).collect();
    // Each in an entry of its own, they would make 88 a second.
    assert!(
        matches!(figures[..], [_, _, 1.0..60.0, _, _, 0.0]),
        "{lines}"
    );
    cluster.finish().await;
}

#[tokio::test]
async fn haproxy_as_the_manual_configures_it_finds_the_holder() {
    let Some((cluster, [a, b, client])) = three_hosts().await else {
        return;
    };
    let page = include_str!("../../../../src/docs/clients.md");
    let config = page
        .split("```haproxy\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    let config = config
        .replace("host1.example", &format!("{SUBNET}.1"))
        .replace("host2.example", &format!("{SUBNET}.2"));
    std::fs::write(cluster.dir().join("haproxy.cfg"), config).unwrap();
    let holder = start(&a, "--standby --lease 2s", SHOP).await;
    let _standby = start(&b, "--standby --lease 2s", SHOP).await;
    let mut haproxy = client.start("haproxy -db -f haproxy.cfg");
    haproxy.says("shop/host2 is DOWN").await;
    assert_eq!(client.sh("curl -fsS -X POST 127.0.0.1/tea").await, "host1");
    drop(holder);
    haproxy.says("shop/host2 is UP").await;
    assert_eq!(client.sh("curl -fsS 127.0.0.1").await, "ok\ntea");
    cluster.finish().await;
}

#[tokio::test]
async fn a_standby_forwards_with_few_source_ports_and_beside_a_port_that_fails() {
    let Some((cluster, [a, b, client])) = three_hosts().await else {
        return;
    };
    for host in [&a, &b] {
        host.sh("cd /proc/sys/net; echo 40000 40499 > ipv4/ip_local_port_range; echo 1 | tee ipv4/ip_nonlocal_bind ipv6/bindv6only").await;
    }
    let flags =
        "--standby --lease 10s --publish [::]:81=3000,from=host --publish 82=3001,from=loopback";
    let mut holder = start(&a, flags, &format!("{STREAMS} serve")).await;
    let _standby = start(&b, flags, &format!("{STREAMS} serve")).await;
    holder.says("does not listen at 127.0.0.1:3001").await;
    for port in [80, 81] {
        assert_eq!(
            client
                .sh(&format!("printf p | curl -s telnet://{SUBNET}.2:{port}"))
                .await,
            format!("{SUBNET}.1")
        );
    }
    client.sh(&format!("{STREAMS} churns {SUBNET}.2")).await;
    cluster.finish().await;
}
