//! What a job does not need any more goes: earlier checkpoints, and workers that were taken out of it.

use std::time::Duration;

use dos_cluster_tests::{TestCluster, cli, eventually, phase, wait::check};

/// The leader looks every few seconds.
const GOES_WITHIN: Duration = Duration::from_secs(30);

async fn done(cluster: &TestCluster, arguments: &[&str]) -> serde_json::Value {
    let words = [arguments, &["-o", "json"]].concat();
    cluster.cli(&words).await.done().json()
}

async fn append(cluster: &TestCluster, journal: &str) {
    crate::append(cluster, journal, b"0123456789").await;
}

async fn commit(cluster: &TestCluster, worker: &str, checkpoints: std::ops::RangeInclusive<u64>) {
    for id in checkpoints {
        let id = id.to_string();
        let words = ["checkpoint", "commit", worker, &id, "--epoch", "1", "log=5"];
        done(cluster, &words).await;
    }
}

async fn checkpoints(cluster: &TestCluster, worker: &str) -> Vec<String> {
    let listed = done(cluster, &["checkpoint", "list", worker]).await;
    let rows = listed["checkpoints"].as_array().unwrap().iter();
    rows.map(|row| row["checkpoint"].as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_keeps_as_many_checkpoints_for_as_long_as_it_was_told() {
    let cluster = TestCluster::start(3).await;
    append(&cluster, "job/w/log").await;
    commit(&cluster, "job/w", 1..=15).await;
    let listed = checkpoints(&cluster, "job/w").await;
    assert_eq!(listed.len(), 11, "ten and the line: {listed:?}");

    phase("a setting that deletes some of them needs consent");
    let fewer = ["job", "set", "--defaults", "--keep-checkpoints", "8"];
    let unasked = cluster.cli(&fewer).await;
    let _ = unasked.exits_with(4, &["2 checkpoints of job job, from 0:5 to 0:6", "--yes"]);
    let shown = done(&cluster, &["job", "show", "job"]).await;
    assert_eq!(shown["keep_checkpoints"], 10, "{shown}");

    phase("fewer from the next one on");
    let set = done(
        &cluster,
        &["job", "set", "job", "--keep-checkpoints", "2", "--yes"],
    )
    .await;
    assert_eq!(set["keep_checkpoints"], 2, "{set}");
    commit(&cluster, "job/w", 16..=16).await;
    assert_eq!(
        checkpoints(&cluster, "job/w").await,
        ["0:14", "0:15", "0:16"]
    );
    let shown = done(&cluster, &["job", "show", "job"]).await;
    assert_eq!(
        (&shown["keep_checkpoints"], &shown["line"]),
        (&2.into(), &"0:16".into()),
        "{shown}"
    );

    phase("the defaults hold for the other jobs");
    append(&cluster, "other/w/log").await;
    done(
        &cluster,
        &["job", "set", "--defaults", "--keep-checkpoints", "1"],
    )
    .await;
    let kept = async |job| {
        let shown = done(&cluster, &["job", "show", job]).await;
        (
            shown["keep_checkpoints"].clone(),
            shown["keeps_defaults"].clone(),
        )
    };
    assert_eq!(kept("other").await, (1.into(), true.into()));
    assert_eq!(kept("job").await, (2.into(), false.into()));

    phase("one that is gone is refused with what is there, and nobody is fenced");
    let to = cluster.dir().join("restored");
    let restore = ["restore", "--job", "job", "--worker", "w", "--to"];
    let restore = [&restore[..], &[to.to_str().unwrap(), "--at", "3"]].concat();
    let refused = cluster.cli(&restore).await;
    let _ = refused.exits_with(4, &["0:3", "it has 3 checkpoints, from 0:14 to 0:16"]);
    commit(&cluster, "job/w", 17..=17).await;

    phase("older ones go by themselves, also when no new one is made; the line stays");
    done(
        &cluster,
        &["job", "set", "job", "--keep-for", "1s", "--yes"],
    )
    .await;
    eventually("only the line is left", GOES_WITHIN, async || {
        let left = checkpoints(&cluster, "job/w").await;
        check(left == ["0:17"], || format!("{left:?}"))
    })
    .await;

    phase("the job goes back to the defaults, and follows them");
    done(&cluster, &["job", "set", "job", "--use-defaults"]).await;
    assert_eq!(kept("job").await, (1.into(), true.into()));
    done(
        &cluster,
        &["job", "set", "--defaults", "--keep-checkpoints", "4"],
    )
    .await;
    assert_eq!(kept("job").await, (4.into(), true.into()));
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_savepoint_or_a_removed_worker_is_deleted_only_with_consent() {
    let cluster = TestCluster::start(1).await;
    let run = async |line: &str| cluster.cli(&Vec::from_iter(line.split(' '))).await;
    append(&cluster, "job/w/log").await;
    commit(&cluster, "job/w", 1..=1).await;
    for name in ["first", "twin"] {
        let _ = run(&format!("job bookmark job {name}")).await.done();
    }
    commit(&cluster, "job/w", 2..=2).await;

    phase("nobody is asked while a savepoint keeps the checkpoint");
    let _ = run("job set job --keep-checkpoints 0").await.done();
    let _ = run("job bookmark job --rm twin").await.done();
    let last = run("job bookmark job --rm first").await;
    let _ = last.exits_with(4, &["checkpoint 0:1 of job job", "--yes"]);
    let _ = run("job bookmark job --rm first --yes").await.done();

    phase("the defaults may keep less than the job does");
    let _ = run("job set --defaults --keep-for 0s").await.done();
    let _ = run("job rm job --yes").await.done();
    let reset = run("job set job --use-defaults").await;
    let _ = reset.exits_with(4, &["all data of the removed worker job/w", "--yes"]);
    cluster.finish().await;
}

/// Waits until the leader has looked for what has expired: that drops a checkpoint too many of a new job.
async fn await_expiry(cluster: &TestCluster, job: &str) {
    let worker = format!("{job}/w");
    append(cluster, &format!("{worker}/log")).await;
    commit(cluster, &worker, 1..=2).await;
    done(
        cluster,
        &["job", "set", job, "--keep-checkpoints", "0", "--yes"],
    )
    .await;
    eventually("it has looked", GOES_WITHIN, async || {
        let left = checkpoints(cluster, &worker).await;
        check(left.len() == 1, || format!("{left:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_wrong_clock_expires_nothing_and_is_reported() {
    const MONTH: i64 = 30 * 24 * 60 * 60;
    let (mut cluster, _links) = TestCluster::preloaded(3).await;
    cluster.init().await;
    append(&cluster, "job/w/log").await;
    append(&cluster, "job/retired/log").await;
    let leader = cluster.leader().await;

    phase("the leader's clock is behind during a removal and two checkpoints");
    cluster.nodes[leader].shift_clock(-MONTH);
    done(&cluster, &["worker", "rm", "job/retired", "--yes"]).await;
    commit(&cluster, "job/w", 1..=2).await;
    let status = cluster.cli(&["status"]).await.done().stdout;
    let warning = format!("the clock of n{} is ", leader + 1);
    assert!(
        status.contains(&warning) && status.contains("behind"),
        "{status}"
    );

    phase("it is ahead; then only one other clock is left to say so");
    cluster.nodes[leader].shift_clock(MONTH);
    commit(&cluster, "job/w", 3..=3).await;
    await_expiry(&cluster, "later").await;
    cluster.nodes[(leader + 1) % 3].kill9();
    await_expiry(&cluster, "latest").await;
    assert_eq!(checkpoints(&cluster, "job/w").await, ["0:1", "0:2", "0:3"]);
    let job = done(&cluster, &["job", "show", "job"]).await;
    assert_eq!(job["retired_workers"], 1, "{job}");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_is_restored_without_its_retired_workers_and_as_a_whole_after_its_removal() {
    let cluster = TestCluster::start(3).await;
    for worker in ["a", "b"] {
        done(&cluster, &["worker", "open", &format!("job/{worker}")]).await;
        append(&cluster, &format!("job/{worker}/log")).await;
    }
    commit(&cluster, "job/a", 1..=3).await;
    commit(&cluster, "job/b", 1..=2).await;
    let restored = async |to: &str| {
        let to = cluster.dir().join(to);
        let restore = ["restore", "--job", "job", "--all", "--to"];
        let restored = done(&cluster, &[&restore[..], &[to.to_str().unwrap()]].concat()).await;
        let workers = restored["workers"].as_array().unwrap().iter();
        let worker = |row: &serde_json::Value| format!("{} {}", row["worker"], row["checkpoint"]);
        workers.map(worker).collect::<Vec<_>>().join(", ")
    };

    phase("one that was opened by mistake is retired; each time it comes, the line waits for it");
    let both = r#""job/a" "0:2", "job/b" "0:2""#;
    for (to, flags) in [("first", &[][..]), ("second", &["--revive"])] {
        let opened = done(&cluster, &[&["worker", "open", "job/typo"], flags].concat()).await;
        assert_eq!(opened["created"], true, "{opened}");
        done(&cluster, &["worker", "rm", "job/typo", "--yes"]).await;
        assert_eq!(restored(to).await, both);
    }

    phase("a checkpoint that one of them lacks is refused with what is there");
    let restore = ["restore", "--job", "job", "--all", "--to", "x", "--at", "7"];
    let refused = cluster.cli(&restore).await;
    let _ = refused.exits_with(4, &["0:7", "it has 2 checkpoints, from 0:1 to 0:2"]);

    phase("a job that was removed comes back");
    done(&cluster, &["job", "rm", "job", "--yes"]).await;
    assert_eq!(restored("third").await, both);
    let line = done(&cluster, &["checkpoint", "line", "--job", "job"]).await;
    assert_eq!(line["line"], "0:2", "{line}");

    phase("a removed journal takes checkpoints along, and they are named");
    let removed = done(&cluster, &["journal", "rm", "job/a/log", "--yes"]).await;
    assert_eq!(removed["checkpoints"], serde_json::json!(["0:1", "0:2"]));
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_is_removed_no_longer_holds_the_line_back_and_can_return() {
    let mut cluster = TestCluster::start(3).await;
    for worker in ["a", "b"] {
        done(&cluster, &["worker", "open", &format!("job/{worker}")]).await;
        append(&cluster, &format!("job/{worker}/log")).await;
    }
    commit(&cluster, "job/a", 1..=3).await;
    commit(&cluster, "job/b", 1..=1).await;
    let line =
        async || done(&cluster, &["checkpoint", "line", "--job", "job"]).await["line"].clone();
    assert_eq!(line().await, "0:1");

    phase("a script must say --yes; what would be lost is told first");
    let asked = cluster.cli(&["worker", "rm", "job/b"]).await;
    let asked = asked.exits_with(4, &["job/b", "1 journal with 10 B", "0:1", "--yes"]);
    assert_eq!(asked.stdout, "");
    assert_eq!(line().await, "0:1");

    phase("without it the line moves on, and its bytes stay for a while");
    let removed = done(&cluster, &["worker", "rm", "job/b", "--yes"]).await;
    assert_eq!(removed["kept"], true, "{removed}");
    assert_eq!(line().await, "0:3");
    let fenced = ["checkpoint", "commit", "job/b", "2", "--epoch", "1"];
    let _ = cluster.cli(&fenced).await.exits_with(4, &["job/b"]);

    phase("a restore brings it back");
    let to = cluster.dir().join("b");
    let restore = ["restore", "--job", "job", "--worker", "b", "--to"];
    done(&cluster, &[&restore[..], &[to.to_str().unwrap()]].concat()).await;
    assert_eq!(std::fs::read(to.join("log")).unwrap(), b"0123456789");
    commit(&cluster, "job/a", 4..=4).await;
    assert_eq!(line().await, "0:3", "3 was confirmed, and 4 needs both");

    phase("removed at once, it is gone on every node, and stays so over a restart");
    let removed = done(&cluster, &["worker", "rm", "job/b", "--now", "--yes"]).await;
    assert_eq!(removed["kept"], false, "{removed}");
    cluster.kill9_all();
    cluster.start_all();
    cluster.ready().await;
    for node in &cluster.nodes {
        let words = ["worker", "list", "job", "-o", "json"];
        let listed = cli(node.address(), &words).await.done().json();
        let workers = listed["workers"].as_array().unwrap();
        assert_eq!(workers.len(), 1, "{listed}");
        assert_eq!(workers[0]["worker"], "job/a", "{listed}");
    }

    phase("an old incarnation of the name stays fenced");
    let opened = done(&cluster, &["worker", "open", "job/b"]).await;
    assert_eq!(opened["created"], true, "{opened}");
    assert!(opened["epoch"].as_u64().unwrap() > 3, "{opened}");

    phase("a retired worker goes when the job's time is over, and a job as a whole");
    done(
        &cluster,
        &["job", "set", "job", "--keep-for", "1s", "--yes"],
    )
    .await;
    done(&cluster, &["worker", "rm", "job/b", "--yes"]).await;
    eventually("its record goes", GOES_WITHIN, async || {
        let listed = done(&cluster, &["worker", "list", "job"]).await;
        let left = listed["workers"].as_array().unwrap().len();
        check(left == 1, || listed.to_string())
    })
    .await;
    done(&cluster, &["job", "rm", "job", "--now", "--yes"]).await;
    let jobs = done(&cluster, &["job", "list"]).await;
    assert_eq!(jobs["jobs"], serde_json::json!([]), "{jobs}");
    cluster.finish().await;
}
