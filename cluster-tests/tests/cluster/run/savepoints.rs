//! What a savepoint of a job with checkpoints costs, and that its files outlast compactions.

use std::path::PathBuf;

use dos_cluster::{
    client::{Floor, FoldOptions, Job, JobWorker},
    domain::{Epoch, Offset},
};
use dos_cluster_tests::{ClusterOptions, TestCluster, eventually, pattern, phase, wait::check};

use super::{
    archive::{caught_up, restore_cluster, start},
    site::{Host, WITHIN, finds, is_possible},
};

const STATE_BYTES: usize = 256 << 10;

/// The job `j`, whose one worker replaces its whole state before each checkpoint.
struct Counter {
    job: Job,
    directory: PathBuf,
    worker: JobWorker,
}

impl Counter {
    async fn resume(cluster: &TestCluster, directory: &str) -> Self {
        let name = "w".parse().unwrap();
        let job = Job::new(
            &cluster.client(),
            "j".parse().unwrap(),
            ["w".parse().unwrap()],
        );
        let directory = cluster.dir().join(directory);
        let worker = Box::pin(job.resume(name, &directory)).await.unwrap();
        Self {
            job,
            directory,
            worker,
        }
    }

    fn state(&self) -> Vec<u8> {
        std::fs::read(self.directory.join("state")).unwrap()
    }

    /// Makes the next checkpoint. No two have the same state.
    async fn step(&self, bytes: usize) {
        let last = self.worker.last_checkpoint();
        let state = pattern(last.rollback_epoch ^ (last.number << 32), 0, bytes);
        self.worker.files().write_at("state", 0, &state).unwrap();
        self.worker.checkpoint().await.unwrap();
    }

    /// Makes a savepoint after some checkpoints, and copies its state to the file `NAME.state`.
    async fn save(&self, checkpoints: usize, name: &str, host: &Host) {
        for _ in 0..checkpoints {
            self.step(STATE_BYTES).await;
        }
        let directory = self.directory.display();
        host.sh(&format!(
            "$BIN job bookmark j {name}; cp {directory}/state {name}.state"
        ))
        .await;
    }

    /// Makes checkpoints until a compaction has passed all that were there before.
    async fn compact(&self) {
        let journal = crate::journal("j/w/w.journal");
        let stat = async || {
            let stat = self.job.client().stat(&journal, Floor::Linearizable).await;
            stat.unwrap().stat.unwrap()
        };
        let tail = stat().await.tail;
        let mut soon = FoldOptions::default();
        soon.bytes_min = 1 << 20;
        self.worker.files().fold_when(soon);

        eventually("the journal is compacted", WITHIN, async || {
            self.step(STATE_BYTES).await;
            let stat = stat().await;
            let is_past = stat.folded.is_some_and(|it| it.own_from > tail);
            check(is_past, || format!("{stat:?}"))
        })
        .await;
        self.worker.files().fold_when(FoldOptions::default());
    }

    /// The bytes that the servers keep of the worker, and those of them that its journal has.
    async fn kept_bytes(&self) -> (u64, u64) {
        let client = self.job.client();
        let listed = client.list_workers(None, Floor::Linearizable).await;
        let journal = crate::journal("j/w/w.journal");
        let stat = client.stat(&journal, Floor::Linearizable).await;
        let stat = stat.unwrap().stat.unwrap();
        let padding = stat.folded.map_or(0, |it| it.own_from - it.base_end);
        (listed.unwrap().workers[0].bytes, stat.tail - padding)
    }

    /// Waits until the servers keep so many states beside the journal. A compaction that waits for
    /// a checkpoint has one more.
    async fn keeps_states(&self, states: u64) {
        eventually("the savepoints cost their states", WITHIN, async || {
            let journal = crate::journal("j/w/w.journal");
            let stat = self.job.client().stat(&journal, Floor::Linearizable).await;
            let folding = stat.unwrap().stat.unwrap().folding.map_or(0, |it| it.bytes);
            let (all, own) = self.kept_bytes().await;
            let extra = all.saturating_sub(own + folding);
            check(extra / STATE_BYTES as u64 == states, || {
                format!("{extra} bytes")
            })
        })
        .await;
    }
}

/// Compares the state that a command restores into `out` with that of a savepoint.
async fn restores(host: &Host, command: &str, name: &str) {
    host.sh(&format!(
        "rm -rf out; {command} --at {name} --to out; cmp {name}.state $(find out -name state)"
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_savepoint_costs_its_state_and_is_restored_after_compactions() {
    if !is_possible() {
        return;
    }
    let mut cluster = start(ClusterOptions::new(1), None).await;
    let host = Host::new(&cluster, 1);
    let it = Counter::resume(&cluster, "first").await;
    host.sh("$BIN job set j --keep-checkpoints 1 --yes").await;

    phase("one compaction passes three savepoints, and the next one a fourth");
    for (checkpoints, name) in [(1, "start"), (20, "early"), (20, "unwanted")] {
        it.save(checkpoints, name, &host).await;
    }
    caught_up(&cluster).await;
    it.compact().await;
    it.save(3, "late", &host).await;
    it.compact().await;
    it.keeps_states(4).await;
    host.sh("$BIN job bookmark j --rm unwanted --yes").await;
    it.keeps_states(3).await;

    phase("a restarted server, a full backup and the archive have them");
    drop(it);
    cluster.kill9_all();
    cluster.nodes[0].start();
    caught_up(&cluster).await;
    host.sh("$BIN backup create full; sh a prune --keep-within 0s; sh a verify")
        .await;
    for name in ["start", "early", "late"] {
        restores(&host, "$BIN restore j/w --copy", name).await;
        restores(&host, "sh a restore j/w", name).await;
    }
    restores(&host, "TMPDIR=. $BIN backup restore full j/w", "early").await;

    phase("the job goes on at a savepoint, and passes it again");
    host.sh("$BIN job rewind j --at late --yes").await;
    let it = Counter::resume(&cluster, "first").await;
    assert!(it.state() == std::fs::read(cluster.dir().join("late.state")).unwrap());
    it.compact().await;
    it.keeps_states(3).await;
    restores(&host, "$BIN restore j/w --copy", "late").await;
    drop(it);

    phase("a cluster from the archive goes back to each of them");
    caught_up(&cluster).await;
    restore_cluster(&mut cluster, &host).await;
    for name in ["late", "early", "start"] {
        restores(&host, "$BIN restore --job j --all --yes", name).await;
        host.sh(&format!("$BIN job bookmark j --rm {name} --yes"))
            .await;
    }
    let it = Counter::resume(&cluster, "second").await;
    it.compact().await;
    it.keeps_states(0).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_a_savepoint_that_keeps_a_large_raw_journal() {
    if !is_possible() {
        return;
    }
    let cluster = TestCluster::start(1).await;
    let host = Host::new(&cluster, 1);
    host.sh(
        "$BIN worker open j/w; head -c 65M /dev/zero | $BIN journal append j/w/old --epoch 1
        $BIN checkpoint commit j/w 1 --epoch 1
        $BIN job bookmark j kept",
    )
    .await;
    finds(&cluster, "savepoint_large", false).await;

    phase("the worker goes on in another journal");
    host.sh("echo 2 | $BIN journal append j/w/new --epoch 1")
        .await;
    let offsets = [("new".parse().unwrap(), Offset(2))];
    let (client, worker) = (cluster.client(), "j/w".parse().unwrap());
    let committed =
        client.commit_checkpoint(&worker, Epoch(1), "2".parse().unwrap(), offsets.into());
    committed.await.unwrap();
    finds(&cluster, "savepoint_large", true).await;

    let step = "$BIN status -o json | jq -r '.findings[] | select(.check == \"savepoint_large\") | .steps[0].command'";
    let command = host.sh(step).await;
    assert_eq!(command, "dos-cluster job bookmark --rm j kept\n");
    host.sh(&command.replace("dos-cluster", "$BIN")).await;
    finds(&cluster, "savepoint_large", false).await;
    cluster.finish().await;
}
