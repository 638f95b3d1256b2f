//! An operator sees what has happened, and `status` tells when a program is out of room.

use dos_cluster_tests::{
    ClusterOptions, TestCluster, eventually, phase, ports::free_address, wait::check,
};
use rustix::process::Signal;
use serde_json::Value;

use super::{
    outages::FROZEN,
    site::{Host, WITHIN, finds, has_standby, is_possible, noise, shows, two_hosts},
};

async fn events(cluster: &TestCluster, of: &[&str]) -> Vec<Value> {
    let words = [&["events", "-o", "json", "--timeout", "60s"], of].concat();
    let listed = cluster.cli(&words).await.done().json();
    listed["events"].as_array().unwrap().clone()
}

/// The events that a test has found so far.
#[derive(Default)]
struct Found(Vec<Value>);

impl Found {
    /// Waits for a new event whose outage, if it has one, is over. Returns the length of that.
    async fn next(&mut self, cluster: &TestCluster, kind: &str, words: &str) -> Option<u64> {
        let event = eventually(kind, WITHIN, async || {
            let all = events(cluster, &[]).await;
            let found = all.iter().find(|it| {
                it["kind"] == kind
                    && it["message"].as_str().unwrap().contains(words)
                    && it["is_ongoing"] == false
                    && self.0.iter().all(|known| known["id"] != it["id"])
            });
            found.cloned().ok_or_else(|| format!("{all:#?}"))
        })
        .await;
        self.0.push(event.clone());
        event["outage_ms"].as_u64()
    }
}

async fn serves_on(cluster: &TestCluster, host: &str) {
    shows(cluster, "it serves", |it| {
        let program = &it["program"];
        let primary = program["holder"].as_str().unwrap_or_default();
        program["state"] == "serving" && primary.starts_with(host)
    })
    .await;
}

async fn faults_of_a_program(cluster: &TestCluster, found: &mut Found) {
    let (a, b) = (Host::new(cluster, 1), Host::new(cluster, 2));
    let first = a.hold("--standby", "echo 1 >f", "exit 3").await;
    let mut second = b.stand_by("").await;
    found.next(cluster, "start", "started on host1").await;

    phase("a switchover, a restart, a stop and a rewind");
    has_standby(cluster).await;
    a.sh("$BIN worker switchover shop/db").await;
    assert!(
        found
            .next(cluster, "switchover", "from host1")
            .await
            .is_some()
    );
    a.sh("$BIN worker bookmark shop/db good; $BIN worker restart shop/db")
        .await;
    assert!(
        found
            .next(cluster, "restart", "by dos-cluster worker restart")
            .await
            .is_some()
    );
    a.sh("$BIN worker rewind shop/db --at good --yes").await;
    assert!(
        found
            .next(cluster, "rewind", "by dos-cluster worker rewind")
            .await
            .is_some()
    );

    phase("a freeze");
    drop(first);
    cluster.nodes.iter().for_each(|it| it.pause());
    second.says(FROZEN).await;
    cluster.nodes.iter().for_each(|it| it.resume());
    assert!(
        found
            .next(cluster, "freeze", "its lease ran out")
            .await
            .is_some()
    );

    phase("a lost host, and a program that fails");
    let mut first = a.start("$RUN --standby -- sh -c 'cat; exit 3'");
    first.says("has caught up").await;
    second.signal(Signal::KILL);
    let outage_ms = found
        .next(cluster, "failover", "stopped renewing its lease")
        .await;
    assert!(outage_ms >= Some(3000), "{outage_ms:?}");
    first.go_on();
    first.exits().await;
    let _again = a.hold("", "", "").await;
    found.next(cluster, "failure", "exited with code 3").await;
    assert!(
        found
            .next(cluster, "restart", "the program had failed")
            .await
            .is_some()
    );

    a.sh("$BIN worker stop shop/db; $BIN worker start shop/db")
        .await;
    serves_on(cluster, "host1").await;
    assert!(
        found
            .next(cluster, "stop", "by dos-cluster worker stop")
            .await
            .is_some()
    );

    phase("a limit, a rollback and a takeover");
    a.sh("head -c 2M /dev/urandom | $BIN journal append pay/w/out; $BIN job set pay --max-bytes 1MiB --yes
        until $BIN events pay | grep -q 'so far'; do sleep 0.1; done; $BIN job set pay --max-bytes 1GiB
        $BIN checkpoint commit pay/w 0:1 --epoch 1; $BIN job rollback pay
        echo 1 | $BIN journal append other/w/out; $BIN worker takeover other/w").await;
    assert!(
        found
            .next(cluster, "limit", "--max-bytes of 1.00 MiB")
            .await
            .is_some()
    );
    found
        .next(
            cluster,
            "rollback",
            "checkpoint 0:1, by dos-cluster job rollback",
        )
        .await;
    found
        .next(cluster, "takeover", "by dos-cluster worker takeover")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_fault_is_listed_with_its_cause_and_outlives_the_servers() {
    if !is_possible() {
        return;
    }
    let mut cluster = TestCluster::start_with(ClusterOptions::new(3)).await;
    let (mut found, operator) = (Found::default(), Host::new(&cluster, 3));
    let mut follower = operator.start("$BIN events --follow -o json");
    Box::pin(faults_of_a_program(&cluster, &mut found)).await;

    phase("leaders and members");
    operator.sh("$BIN leader transfer").await;
    found
        .next(&cluster, "leader", "an operator has asked")
        .await;
    let lost = cluster.leader().await;
    cluster.nodes[lost].kill9();
    let name = format!("n{}", lost + 1);
    assert!(
        found
            .next(&cluster, "leader", &format!("{name} stopped answering"))
            .await
            .is_some()
    );
    cluster.nodes[lost].start();
    cluster.ready().await;
    let new = cluster.add_node();
    cluster.answers(new).await;
    operator
        .sh(&format!("$BIN join {}", cluster.nodes[new].address()))
        .await;
    found.next(&cluster, "member", "n4 was added").await;

    phase("all servers restart");
    let before = events(&cluster, &[]).await;
    let is_new = |it: &&Value| before.iter().all(|old| old["id"] != it["id"]);
    cluster.kill9_all();
    cluster.start_all();
    let leader = eventually("the new leader is listed", WITHIN, async || {
        let all = events(&cluster, &[]).await;
        assert!(found.0.iter().all(|it| all.contains(it)), "{all:#?}");
        let leader = all.iter().filter(is_new).find(|it| it["kind"] == "leader");
        leader.cloned().ok_or_else(String::new)
    })
    .await;
    for event in found.0.iter().chain([&leader]) {
        follower.says(&format!("\"id\":{},", event["id"])).await;
    }

    let of_job = events(&cluster, &["pay"]).await;
    assert!(
        of_job.len() == 2 && of_job.iter().all(|it| it["job"] == "pay"),
        "{of_job:#?}"
    );
    assert_eq!(
        events(&cluster, &["pay", "--since", "0s"]).await,
        [] as [Value; 0]
    );
    operator.fails("$BIN events shop/bd", 4, &["shop/bd"]).await;
    drop(follower);
    cluster.finish().await;
}

async fn metric(cluster: &TestCluster, name: &str) -> bool {
    let (_, metrics) = cluster.nodes[0].get("/metrics").await.unwrap();
    metrics.contains(&format!("{name}{{job_name=\"shop\"}} 1"))
}

#[tokio::test]
async fn a_program_at_its_max_size_and_hosts_with_other_limits_are_findings() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let run = a.hold("--standby --max-size 2MiB", "", "").await;
    let standby = b.stand_by("").await;
    finds(&cluster, "max_size_differs", true).await;
    assert!(metric(&cluster, "dos_job_differing_max_sizes").await);

    a.fails(&noise("f", 3, 1), 1, &["No space"]).await;
    // The renewal that reports the refusal may come before the end of the sync.
    shows(&cluster, "it is full, and has a commit", |it| {
        it["program"]["state"] == "full" && !it["commits"].is_null()
    })
    .await;
    finds(&cluster, "max_size", true).await;
    assert!(metric(&cluster, "dos_job_programs_near_max_size").await);
    let shown = a.sh("$BIN worker show shop/db; $BIN events shop").await;
    for words in [
        "2.00 MiB on host1",
        "none on host2",
        "p99",
        "--max-size of 2.00 MiB",
    ] {
        assert!(shown.contains(words), "{shown}");
    }
    drop((run, standby));
    cluster.finish().await;
}

#[tokio::test]
async fn a_program_whose_gate_holds_everything_back_does_not_count_as_serving() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let [public, own, probe] = [(); 3].map(|()| free_address());
    let port = own.rsplit(':').next().unwrap();
    let run = a.start(&format!(
        "$RUN --publish {public}={own} --http-listen {probe} -- python3 -m http.server --bind 127.0.0.1 {port}"
    ));
    a.sh("until $BIN worker show shop/db; do sleep 0.1; done")
        .await;
    serves_on(&cluster, "host1").await;
    a.sh("$BIN job set shop --max-bytes 8MiB").await;
    let writer = a.start(&format!("sh -c '{}'", noise("f", 30, 1)));
    finds(&cluster, "program_blocked", true).await;
    shows(&cluster, "it is blocked", |it| {
        it["program"]["state"] == "blocked"
    })
    .await;
    assert!(metric(&cluster, "dos_job_blocked_programs").await);
    assert!(
        a.sh(&format!("curl -s --noproxy '*' {probe}/primary"))
            .await
            .contains("no room")
    );

    a.sh("$BIN job set shop --max-bytes 1GiB").await;
    serves_on(&cluster, "host1").await;
    a.sh(&format!("curl -fs --noproxy '*' {public}/ {probe}/primary"))
        .await;
    drop((writer, run));
    cluster.finish().await;
}

#[tokio::test]
async fn each_version_of_a_file_comes_back_and_the_disk_is_accounted_for() {
    let Some((cluster, a, _)) = two_hosts().await else {
        return;
    };
    let writes = "mkdir d; echo 1 >d/f; echo x >g; echo 2 >d/f; echo 2 >>d/f; sync d/f; sleep 3
        printf 3 | dd of=d/f conv=notrunc status=none; echo 4 >new; mv new d/f; echo 5 >d/f; rm d/f";
    a.sh(&format!("$RUN -- sh -ec 'cd /srv/shop; {writes}'"))
        .await;
    for path in ["d/f", "d", ""] {
        let versions = format!(
            r#"for at in $($BIN worker changes shop/db {path} -o json | jq -r '.changes[] | select(.version and (.new_path // .path) == "d/f").version'); do
                rm -rf /srv/c; $BIN restore shop/db --copy --at $at --path d/f --to /srv/c >&2; echo $(cat /srv/c/d/f)
            done"#
        );
        assert_eq!(a.sh(&versions).await, "1\n2 2\n3 2\n4\n5\n", "{path}");
    }

    a.sh("head -c 9M /dev/urandom | $BIN journal append shop/w/out")
        .await;
    let sum = format!(
        "$BIN status -o json | jq --argjson du $(du -sB1 {} | cut -f1) '.nodes[0].disk.parts | .jobs_bytes >= 9437184 and (add - $du | fabs) < 1e6'",
        cluster.nodes[0].data_dir.display()
    );
    eventually("the parts add up", WITHIN, async || {
        check(a.sh(&sum).await == "true\n", String::new)
    })
    .await;

    let said = a.sh("for it in 'job list' 'job show shop' 'job set shop --keep-for 2d' 'worker list' 'worker show shop/db' 'worker show shop/w' 'status --disk'; do $BIN $it 2>&1; done").await;
    for word in ["checkpoint", "line", "holder", "fold", "reaches", "bytes"] {
        assert!(!said.to_lowercase().contains(word), "{word}: {said}");
    }
    cluster.finish().await;
}
