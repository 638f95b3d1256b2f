//! Jobs of Wallaroo that lose workers, move, shrink, grow and start afresh. Each case has gone
//! wrong with the real application.

mod stand_in;

use std::{ops::RangeInclusive, path::PathBuf};

use dos_cluster_tests::{
    CliOutput, ClusterOptions, TestCluster,
    cluster::SETTLE_WITHIN,
    eventually,
    legacy::{GatewayProcess, LegacyClient},
    phase,
    wait::check,
};
use stand_in::{Exited, LOG, StandIn};

const NAMES: [&str; 3] = ["initializer", "worker2", "worker3"];
const RESTORE_ALL: &str = "dos-cluster restore --job wallaroo --all --to DIR";
const REDIRECT: &str = "Redirect the old addresses";

/// One server, a gateway, and three workers that have not begun yet.
struct Job {
    cluster: TestCluster,
    gateway: GatewayProcess,
    workers: [StandIn; 3],
}

impl Job {
    async fn new() -> Self {
        Self::with(ClusterOptions::new(1)).await
    }

    async fn with(options: ClusterOptions) -> Self {
        let cluster = TestCluster::start_with(options).await;
        Self {
            gateway: GatewayProcess::start(&cluster.endpoints()).await,
            workers: NAMES.map(|name| StandIn::new(name, &cluster.dir().join("first"))),
            cluster,
        }
    }

    /// Begins a run of the first `count` workers.
    async fn begin(&self, count: usize) {
        for (worker, nth) in self.workers[..count].iter().zip(1..) {
            worker.begin(0, &format!("10.0.0.{nth}"), 3101 + 10 * nth);
            worker.save_workers(&NAMES[..count]);
            self.send(worker).await;
        }
    }

    async fn send(&self, worker: &StandIn) {
        worker.send(&self.gateway.address).await.unwrap();
    }

    /// Completes checkpoints, and sends them.
    async fn run(&self, workers: &[StandIn], numbers: RangeInclusive<u64>, state: &str) {
        for worker in workers {
            for number in numbers.clone() {
                worker.write_checkpoint(number, state);
                worker.call_complete(number);
            }
            self.send(worker).await;
        }
    }

    async fn cli(&self, line: &str) -> CliOutput {
        self.cluster.cli(&Vec::from_iter(line.split(' '))).await
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    async fn restore(&self, to: &str, flags: &str) -> CliOutput {
        let to = self.dir(to);
        let line = format!("restore --job wallaroo --to {} {flags}", to.display());
        self.cli(&line).await
    }

    /// The restore is refused with these words and without effect, and succeeds with `--nearest`.
    async fn restores_only_the_nearest(&self, to: &str, flags: &str, said: &str) {
        let before = self.listed().await;
        let refused = self.restore(to, flags).await;
        let _ = refused.exits_with(4, &[said, "--nearest"]);
        assert_eq!(self.listed().await, before);
        let nearest = self.restore(to, &format!("{flags} --nearest")).await;
        let _ = nearest.exits_with(0, &[said]);
    }

    fn restored(&self, to: &str, name: &'static str, number: u64) -> String {
        let state = StandIn::new(name, &self.dir(to)).state_at(number);
        state.unwrap_or_default()
    }

    async fn line(&self) -> serde_json::Value {
        let told = self.cli("checkpoint line wallaroo -o json").await;
        told.done().json()["line"].clone()
    }

    /// The workers with their epochs, sizes and checkpoints, and whether they are retired.
    async fn listed(&self) -> serde_json::Value {
        let listed = self.cli("worker list wallaroo -o json").await;
        listed.done().json()["workers"].clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_initializer_that_is_behind_its_job_is_restored_only_with_all_workers() {
    let job = Job::new().await;
    job.begin(2).await;
    job.run(&job.workers[..2], 1..=5, "count").await;
    let alone = "--worker initializer";
    let _ = job.restore("a", &format!("{alone} --dry-run")).await.done();

    phase("checkpoint 6 is written, but the cluster does not know that the initializer began it");
    job.workers[1].write_checkpoint(6, "lost");
    job.send(&job.workers[1]).await;
    let said = ["worker2 already has checkpoint 6", RESTORE_ALL];
    let _ = job.restore("a", alone).await.exits_with(4, &said);

    phase("the job completes more checkpoints, and those of the initializer miss the cluster");
    job.run(&job.workers[1..2], 7..=8, "lost").await;
    let before = job.listed().await;
    let said = ["worker2 already has checkpoint 8", RESTORE_ALL];
    for flags in [alone, "--worker initializer --at line", "--all --at latest"] {
        let _ = job.restore("a", flags).await.exits_with(4, &said);
    }
    assert_eq!(job.listed().await, before);
    let copy = job.restore("copy", &format!("{alone} --copy")).await.done();
    assert!(copy.stderr.contains("do not start it"), "{copy:?}");

    phase("after the advice, a number that is used again has its new state");
    let _ = job.restore("all", "--all").await.done();
    let _ = job.restore("a", alone).await.done();
    let moved = [("initializer", "a"), ("worker2", "all")];
    let moved = moved.map(|(name, dir)| StandIn::new(name, &job.dir(dir)));
    job.run(&moved, 6..=7, "again").await;
    let _ = job.restore("b", "--worker worker2").await.done();
    assert_eq!(job.restored("b", "worker2", 7), "again 7");
    job.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_would_load_a_discarded_checkpoint_is_restored_only_with_all_workers() {
    let job = Job::new().await;
    job.begin(3).await;
    job.run(&job.workers, 1..=5, "first").await;
    let [initializer, worker2, worker3] = &job.workers;
    job.run(&job.workers[1..2], 6..=7, "discarded").await;
    worker3.write_checkpoint(6, "discarded");
    job.send(worker3).await;
    let again = async |worker: &StandIn, number| {
        worker.write_checkpoint(number, "second");
        worker.call_complete_after(1, number);
        job.send(worker).await;
    };
    let is_refused = async |flags: &str| {
        let before = job.listed().await;
        let said = ["the discarded one", RESTORE_ALL];
        let _ = job.restore("a", flags).await.exits_with(4, &said);
        assert_eq!(job.listed().await, before);
    };

    phase("the job uses 6 again, and the cluster has only the others' first one");
    job.workers.iter().for_each(StandIn::roll_back);
    again(initializer, 6).await;
    is_refused("--worker worker2").await;
    is_refused("--worker worker3").await;

    phase("it has both, also of the number at which the discarded ones end");
    for number in [6, 7] {
        again(worker2, number).await;
        is_refused("--worker worker2").await;
    }
    again(initializer, 7).await;
    is_refused("--worker worker2 --copy").await;
    is_refused("--worker worker2 --nearest").await;

    let _ = job.restore("all", "--all").await.done();
    assert_eq!(job.restored("all", "worker2", 5), "first 5");
    assert_eq!(job.restored("all", "worker2", 6), "");
    job.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_has_left_does_not_take_the_job_back() {
    for is_shutdown_sent in [true, false] {
        let job = Job::new().await;
        job.begin(3).await;
        job.run(&job.workers, 1..=3, "count").await;
        job.workers[2].shut_down();
        if is_shutdown_sent {
            job.send(&job.workers[2]).await;
        }
        job.workers[0].save_workers(&NAMES[..2]);
        job.run(&job.workers[..2], 4..=9, "count").await;

        if !is_shutdown_sent {
            let said = ["`dos-cluster worker rm wallaroo/worker3`", "`--at 0:3`"];
            let _ = job.restore("all", "--all").await.exits_with(4, &said);
            let _ = job.cli("job rollback wallaroo").await.exits_with(4, &said);
            let _ = job.cli("worker rm wallaroo/worker3 --yes").await.done();
        }
        assert_eq!(job.line().await, "0:9");
        let _ = job.restore("all", "--all").await.done();
        assert_eq!(job.restored("all", "worker2", 9), "count 9");
        assert!(!job.dir("all").join("App-worker3.evlog").exists());
        job.cluster.finish().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_joins_a_second_run_in_its_old_directory_is_restored() {
    let job = Job::new().await;
    for (state, last) in [("old", 7), ("new", 5)] {
        job.begin(2).await;
        job.run(&job.workers[..2], 1..=2, state).await;
        assert_eq!(job.line().await, "0:2", "{state}");
        job.workers[2].begin(2, "10.0.0.3", 3131);
        for worker in &job.workers {
            worker.save_workers(&NAMES);
            job.send(worker).await;
        }
        job.run(&job.workers, 3..=last, state).await;
        assert_eq!(job.line().await, format!("0:{last}"));
        if state == "new" {
            break;
        }

        phase("after a clean shutdown the restore fails, and changes nothing");
        for worker in &job.workers {
            worker.shut_down();
            job.send(worker).await;
        }
        let before = job.listed().await;
        let failed = job.restore("c", "--worker worker3").await;
        let _ = failed.exits_with(6, &["shut down cleanly"]);
        assert_eq!(job.listed().await, before);
    }

    let restored = job.restore("c", "--worker worker3").await.done();
    assert!(!restored.stderr.contains("warning"), "{restored:?}");
    assert_eq!(job.restored("c", "worker3", 5), "new 5");
    job.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_with_two_addresses_survives_the_loss_of_the_one_in_use() {
    let job = Job::new().await;
    job.begin(1).await;
    let (worker, other) = (&job.workers[0], &job.gateway.address);
    let used = GatewayProcess::start(&job.cluster.endpoints()).await;
    let stream = worker.connect(&used.address, LOG).await.append().await;
    let mut stream = stream.unwrap().unwrap();
    let mut waiting = worker.connect(other, LOG).await;
    assert_eq!(waiting.free_size().await, None);

    worker.write_checkpoint(1, "count");
    worker.catch_up(&mut stream, LOG).await;
    drop(used);
    let outcome = waiting.append().await;
    assert!(outcome.is_none(), "it must measure again: {outcome:?}");
    job.run(&job.workers[..1], 2..=2, "count").await;
    assert_eq!(job.line().await, "0:2");
    job.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_run_beside_old_journals_is_told_what_to_do_and_leaves_them_restorable() {
    let job = Job::new().await;
    job.begin(2).await;
    job.run(&job.workers[..2], 1..=3, "old").await;
    let fresh = StandIn::new("worker2", &job.dir("empty"));
    fresh.begin(0, "10.0.0.2", 3121);
    let exits = async |times: usize| {
        assert_eq!(fresh.send(&job.gateway.address).await, Err(Exited));
        eventually("the gateway says what to do", SETTLE_WITHIN, async || {
            let log = job.gateway.log();
            let said = log.matches("`dos-cluster job rm wallaroo --now`").count();
            check(said == times, || log.clone())
        })
        .await;
    };
    exits(1).await;

    phase("the same after `job rm`, which stays in force");
    let _ = job.cli("job rm wallaroo --yes").await.done();
    let removed = job.listed().await;
    exits(2).await;
    assert_eq!(job.listed().await, removed);

    phase("the new run starts under another name, and the old one is restored");
    let flags = ["--listen", "127.0.0.1:0", "--job", "second"];
    let second = GatewayProcess::start_with(&job.cluster.endpoints(), &flags).await;
    fresh.send(&second.address).await.unwrap();
    let _ = job.restore("all", "--all").await.done();
    assert_eq!(job.restored("all", "worker2", 3), "old 3");

    phase("it also starts once the old data is deleted");
    let _ = job.cli("job rm wallaroo --now --yes").await.done();
    job.send(&fresh).await;
    job.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_after_a_move_names_the_redirect_whose_rules_lead_to_the_new_address() {
    let job = Job::new().await;
    job.begin(3).await;
    job.run(&job.workers, 1..=2, "count").await;
    let in_place = job.restore("a", "--worker initializer").await.done();
    assert!(!in_place.stderr.contains("warning"), "{in_place:?}");

    phase("one worker is moved by a restore, and another by hand");
    let flags = "--worker worker2 --control 10.0.0.7:3121 --data 10.0.0.7:3122";
    let moved = job.restore("b", flags).await.done();
    let by_restore = "wallaroo/worker2 has moved from 10.0.0.2:3121 to 10.0.0.7:3121";
    assert!(moved.stderr.contains(by_restore), "{moved:?}");
    job.workers[2].listen("10.0.0.18", 4000);
    job.run(&job.workers, 3..=3, "count").await;
    let by_hand = "from 10.0.0.3:3131 to 10.0.0.18:4000, but must keep its ports";
    for (to, flags) in [("c", "--worker initializer"), ("d", "--all")] {
        let warned = job.restore(to, flags).await.done().stderr;
        for said in [by_restore, by_hand, REDIRECT] {
            assert_eq!(warned.matches(said).count(), 1, "{said:?} in {warned}");
        }
    }

    phase("the manual's template makes the rules");
    let page = include_str!("../../../../src/docs/wallaroo.md");
    let (_, section) = page.split_once(&format!("## {REDIRECT}\n")).unwrap();
    let mut blocks = section.split("```");
    let template = blocks.find(|it| it.contains("dnat to")).unwrap();
    let path = job.dir("template");
    std::fs::write(&path, template).unwrap();
    let render = "endpoint render --job wallaroo --format";
    let rules = job
        .cli(&format!("{render} template={}", path.display()))
        .await;
    let rules = rules.done().stdout;
    for port in [3121, 3122] {
        let rule = format!("tcp dport {port} dnat to 10.0.0.7:{port}\n");
        assert!(rules.contains(&rule), "{rules}");
    }
    job.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_savepoint_outlasts_a_worker_that_leaves_and_joins_again() {
    let job = Job::new().await;
    job.begin(3).await;
    job.run(&job.workers, 1..=3, "saved").await;
    let _ = job.cli("job bookmark wallaroo before").await.done();
    job.workers[2].shut_down();
    job.send(&job.workers[2]).await;
    job.run(&job.workers[..2], 4..=6, "later").await;
    job.workers[2].begin(6, "10.0.0.3", 3131);
    job.run(&job.workers, 7..=8, "later").await;
    assert_eq!(job.line().await, "0:8");

    let _ = job
        .cli("job rewind wallaroo --at before --yes")
        .await
        .done();
    let _ = job.restore("c", "--worker worker3").await.done();
    assert_eq!(job.restored("c", "worker3", 3), "saved 3");
    let restored = StandIn::new("worker3", &job.dir("c"));
    assert_eq!(restored.state_at(7), None);
    job.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_whose_gateway_was_down_since_the_last_run_is_not_silently_restored() {
    for (ahead, behind) in [(0, 1), (1, 0)] {
        let job = Job::new().await;
        job.begin(2).await;
        job.run(&job.workers[..2], 1..=5, "old").await;
        let worker = &job.workers[ahead];
        worker.shut_down();
        worker.begin(0, "10.0.0.1", 3111);
        worker.save_workers(&NAMES[..2]);
        job.run(std::slice::from_ref(worker), 1..=3, "new").await;

        let flags = if NAMES[ahead] == "initializer" {
            assert!(job.line().await.is_null());
            "--worker worker2"
        } else {
            "--all"
        };
        let said = format!("only an earlier run of wallaroo/{}", NAMES[behind]);
        job.restores_only_the_nearest("a", flags, &said).await;
        job.cluster.finish().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_has_left_does_not_take_a_removed_job_back() {
    let job = Job::new().await;
    job.begin(3).await;
    job.run(&job.workers, 1..=3, "count").await;
    job.workers[0].save_workers(&NAMES[..2]);
    job.run(&job.workers[..2], 4..=9, "count").await;
    let _ = job.cli("job rm wallaroo --yes").await.done();

    let said = [
        "`dos-cluster worker rm wallaroo/worker3 --now`",
        "`--at 0:9`",
    ];
    let _ = job.restore("all", "--all").await.exits_with(4, &said);
    let _ = job
        .cli("worker rm wallaroo/worker3 --now --yes")
        .await
        .done();
    let _ = job.restore("all", "--all --at 0:9").await.done();
    assert_eq!(job.restored("all", "worker2", 9), "count 9");
    job.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_is_not_restored_without_a_worker_whose_new_run_has_missed_the_cluster() {
    let job = Job::new().await;
    job.begin(2).await;
    job.run(&job.workers[..2], 1..=2, "old").await;
    for worker in &job.workers[..2] {
        worker.shut_down();
        job.send(worker).await;
    }
    job.workers[0].begin(0, "10.0.0.1", 3111);
    job.workers[0].save_workers(&NAMES[..2]);
    job.run(&job.workers[..1], 1..=3, "new").await;

    let said = "wallaroo/worker2 is a worker of the job at the restored checkpoint";
    job.restores_only_the_nearest("all", "--all", said).await;
    job.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_servers_restore_test_covers_the_workers() {
    let job = Job::with(ClusterOptions::new(1).with(&["--rehearse-every", "1s"])).await;
    job.begin(2).await;
    job.run(&job.workers[..2], 1..=3, "count").await;
    eventually("both workers are verified", SETTLE_WITHIN, async || {
        let restores = job.cli("status -o json").await.json()["restores"].clone();
        check(restores["verified_workers"] == 2, || restores.to_string())
    })
    .await;
    job.cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn survivors_do_not_undo_the_restore_of_an_older_backup() {
    let mut job = Job::new().await;
    let [older, newer] = ["older", "newer"].map(|it| job.dir(it).display().to_string());
    job.begin(2).await;
    job.run(&job.workers[..2], 1..=3, "good").await;
    let _ = job.cli(&format!("backup create {older}")).await.done();
    let line = job.line().await;
    job.run(&job.workers[..2], 4..=5, "bad").await;
    let _ = job.cli(&format!("backup create {newer}")).await.done();

    let node = &mut job.cluster.nodes[0];
    node.kill9();
    node.wipe();
    let restore = format!(
        "backup restore {older} --data-dir {}",
        node.data_dir.display()
    );
    let _ = job
        .cli(&restore)
        .await
        .exits_with(0, &[&newer, "--survivors upload"]);
    job.cluster.nodes[0].start();
    job.cluster.ready().await;

    phase("the gateway refuses the survivors, also one that the backup lacks");
    job.workers[2].begin(0, "10.0.0.3", 3131);
    let address = &job.gateway.address;
    for worker in &job.workers {
        let attempt = worker.connect(address, LOG).await;
        assert!(attempt.append().await.is_none(), "{}", worker.name);
    }
    let mut client = LegacyClient::in_dir(address, "worker2").await;
    let deleted = client.ask(format!("dApp-worker2.{LOG}").as_bytes()).await;
    assert!(deleted.unwrap().starts_with(b"ERROR"));
    assert_eq!(job.line().await, line);

    phase("after its restore the job goes on, and may grow");
    let _ = job.restore("second", "--all").await.done();
    let restored = [NAMES[0], NAMES[1]].map(|it| StandIn::new(it, &job.dir("second")));
    job.run(&restored, 4..=4, "good").await;
    assert_ne!(job.line().await, line);
    job.send(&job.workers[2]).await;
    job.cluster.finish().await;
}
