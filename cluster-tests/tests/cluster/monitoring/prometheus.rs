//! A real Prometheus scrapes a secured cluster, configured as the manual shows it.

use std::{fs, process::Stdio, time::Duration};

use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster, cli, eventually, phase, ports::free_address,
    wait::check,
};
use serde_json::Value;

use super::{WITHIN, checkpoint, is_installed};

const MANUAL: &str = include_str!("../../../../src/docs/monitoring.md");
const ALERTS: &str = include_str!("../../../../deploy/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../deploy/monitoring/dashboard.json");
const ALERT_TESTS: &str = include_str!("../../../monitoring/alerts-test.yml");

/// The values of a key in the alert rules.
fn of_alerts(key: &str) -> impl Iterator<Item = &'static str> {
    ALERTS
        .lines()
        .filter_map(move |line| Some(line.split_once(key)?.1))
}

/// Waits until a query returns a number.
async fn has_data(address: &str, query: &str) {
    eventually(query, WITHIN, async || {
        let mut ask = std::process::Command::new("promtool");
        ask.args([
            "query",
            "instant",
            "-o",
            "json",
            &format!("http://{address}"),
            query,
        ]);
        let answer = cli::run(ask, &[]).await;
        let is_number = answer.code == 0
            && answer.json()[0]["value"][1]
                .as_str()
                .is_some_and(|value| value != "NaN");
        check(is_number, || format!("{answer:?}"))
    })
    .await;
}

/// Starts two hosts of a program that syncs; returns each with the address of its metrics.
fn start_hosts(cluster: &TestCluster) -> [(String, tokio::process::Child); 2] {
    ["a", "b"].map(|name| {
        let (address, dir) = (free_address(), cluster.dir().join(name));
        let mut command = tokio::process::Command::from(cli::command());
        command.args([
            "run",
            "--standby",
            "--lease=1m",
            "--job=shop",
            "--worker=db",
            "--http-listen",
            &address,
        ]);
        command
            .args(["--endpoints", &cluster.endpoints(), "--identity"])
            .arg(cluster.certs().issue(name, "admin"));
        command
            .arg("--dir")
            .arg(&dir)
            .args([
                "--",
                "sh",
                "-c",
                "while sleep 0.2; do date > $0/f; sync $0/f; done",
            ])
            .arg(dir);
        (address, command.kill_on_drop(true).spawn().unwrap())
    })
}

#[test]
fn every_alert_has_a_test_and_a_section_in_the_manual() {
    for alert in of_alerts("- alert: ") {
        assert!(
            ALERT_TESTS.contains(&format!("alertname: {alert}\n")),
            "{alert}"
        );
    }
    assert_eq!(
        of_alerts("monitoring.md#").count(),
        of_alerts("- alert: ").count()
    );
    for anchor in of_alerts("monitoring.md#") {
        let heading = format!("# {}\n", anchor.replace('-', " "));
        assert!(MANUAL.to_lowercase().contains(&heading), "{anchor}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_scrapes_a_secured_cluster_and_every_query_has_data() {
    if !is_installed("prometheus") {
        return;
    }
    let archive = tempfile::tempdir().unwrap();
    let to_archive = format!("--archive={}", archive.path().display());
    let mut cluster = TestCluster::start_with(ClusterOptions::new(3).secured().with(&[
        "--scrub-every",
        "10s",
        "--rehearse-every",
        "2s",
        &to_archive,
    ]))
    .await;
    let dir = cluster.dir().to_owned();
    let config = MANUAL
        .split("```yaml")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    let mut config = format!(
        "global: {{ evaluation_interval: 1s }}{}",
        config.replace("15s", "1s")
    );
    for (node, number) in cluster.nodes.iter().zip(1..) {
        config = config.replace(&format!("n{number}.example:7422"), &node.addresses.http);
    }
    let hosts = crate::run::site::is_possible().then(|| start_hosts(&cluster));
    for (address, _) in hosts.iter().flatten() {
        config += &format!(
            "  - {{ job_name: '{address}', scrape_interval: 1s, static_configs: [{{ targets: ['{address}'] }}] }}\n"
        );
    }
    fs::write(dir.join("prometheus.yml"), config).unwrap();
    fs::write(dir.join("alerts.yml"), ALERTS).unwrap();
    fs::copy(
        cluster.certs().issue("viewer", "viewer"),
        dir.join("viewer.pem"),
    )
    .unwrap();
    let address = free_address();
    let mut prometheus = tokio::process::Command::new("prometheus");
    prometheus.args([
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=tsdb",
        "--log.level=error",
        "--web.listen-address",
        &address,
    ]);
    let mut prometheus = prometheus
        .current_dir(&dir)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();

    phase("a takeover, a backup that was restored, and appends");
    let client = cluster.client();
    let worker = r#"a "job\/w"#;
    checkpoint(&client, worker, 1).await;
    let _ = cluster.cli(&["worker", "takeover", worker]).await.done();
    let limit = ["job", "set", "--defaults", "--max-bytes", "100GiB"];
    let _ = cluster.cli(&limit).await.done();
    let backup = dir.join("backup").display().to_string();
    let _ = cluster.cli(&["backup", "create", &backup]).await.done();
    let _ = cluster
        .cli(&["backup", "verify", "--restore", &backup])
        .await
        .done();
    let slowly = LoadOptions {
        every: Duration::from_millis(50),
        ..LoadOptions::default()
    };
    let load = Load::start(&client, "orders/w1/log", slowly).await;
    has_data(&address, "sum(up{job='dos-cluster'}) == 3").await;

    phase("every query of the dashboard, and every metric of the alerts and the manual");
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().unwrap() {
            let query = target["expr"]
                .as_str()
                .unwrap()
                .replace("$job", "dos-cluster");
            if hosts.is_some() || !query.contains("dos_run_") {
                has_data(&address, &query.replace("$__rate_interval", "1m")).await;
            }
        }
    }
    let words = [ALERTS, MANUAL]
        .into_iter()
        .flat_map(|text| text.split(|c: char| !c.is_alphabetic() && c != '_'));
    let metrics: std::collections::BTreeSet<_> =
        words.filter(|word| word.starts_with("dos_")).collect();
    for metric in metrics {
        has_data(&address, &format!("{metric} or {metric}_count")).await;
    }

    phase("the values are right, and a member that is killed raises an alert");
    let follower = cluster.follower().await;
    has_data(
        &address,
        &format!(
            "sum(dos_takeovers_total) == {}",
            1 + u8::from(hosts.is_some())
        ),
    )
    .await;
    for (_, mut host) in hosts.into_iter().flatten().rev() {
        rustix::process::kill_process(
            rustix::process::Pid::from_raw(host.id().unwrap().cast_signed()).unwrap(),
            rustix::process::Signal::TERM,
        )
        .unwrap();
        host.wait().await.unwrap();
    }
    cluster.nodes[follower].kill9();
    load.advance(100_000).await;
    let bytes = load.stop().await;
    for query in [
        &format!("dos_job_size_bytes{{job_name='orders'}} == {bytes}"),
        &format!("dos_member_lag_entries{{member='n{}'}} > 0", follower + 1),
        r#"dos_recovery_line_age_seconds{job_name=`a "job\`} > 0 < 600"#,
        "dos_append_durable_seconds_sum / dos_append_durable_seconds_count > 0.0001 < 10",
        "ALERTS{alertname='DosMemberDown'}",
    ] {
        has_data(&address, query).await;
    }
    prometheus.kill().await.unwrap();
    cluster.finish().await;
}
