//! Unmodified programs lose their host again and again. `DOS_TEST_ROUNDS` says how often.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use dos_cluster::client::Floor;
use dos_cluster_tests::{TestCluster, eventually, phase, wait::check};
use rustix::process::{Pid, Signal, kill_process};

use super::site::{self, Host, Running, WITHIN};

/// Commits of each life, at least.
const COMMITS: usize = 50;

struct Rounds {
    hosts: [Host; 2],
    cluster: TestCluster,
    program: String,
    /// How many programs were started.
    lives: usize,
}

impl Rounds {
    fn start(&self, host: usize, flags: &str) -> Running {
        self.hosts[host % 2].start(&format!(
            "$RUN --fold-from 100KiB {flags} -- sh -c 'echo $$ started 0 >> log; exec {} /srv/shop $PWD/log'",
            self.program
        ))
    }

    /// Each program's process and its commits. No line of one may follow a line of its successor.
    fn log(&self) -> Vec<(Pid, usize)> {
        let log = std::fs::read_to_string(self.cluster.dir().join("log")).unwrap_or_default();
        let lines: Vec<_> = log
            .lines()
            .filter_map(|line| line.split_once(' '))
            .collect();
        let mut seen = BTreeSet::new();
        let lives = lines.chunk_by(|a, b| a.0 == b.0).map(|life| {
            let pid = life[0].0.parse().unwrap();
            assert!(seen.insert(pid), "program {pid} ran beside its successor");
            (
                Pid::from_raw(pid).unwrap(),
                life.iter().filter(|line| line.1.starts_with("ack")).count(),
            )
        });
        lives.collect()
    }

    /// Waits until the newest program has made so many commits, which it does only after checking its files.
    async fn commits(&self, run: &mut Running, count: usize) -> (Pid, usize) {
        eventually("the program commits", WITHIN, async || {
            run.assert_alive();
            let log = self.log();
            check(
                log.len() == self.lives && log[self.lives - 1].1 >= count,
                || format!("{log:?}"),
            )?;
            Ok(log[self.lives - 1])
        })
        .await
    }

    async fn folds(&self) -> u64 {
        let (client, journal) = (
            self.cluster.client(),
            crate::journal("shop/db/dos-run.store"),
        );
        let stat = client
            .stat(&journal, Floor::Linearizable)
            .await
            .unwrap()
            .stat
            .unwrap();
        stat.folded.unwrap_or_default().count
    }

    async fn wipe(&self, host: usize) {
        self.hosts[host % 2]
            .sh("umount -l /srv/shop; rm -r /srv/shop")
            .await;
    }

    async fn by_hand(&mut self, rounds: usize) {
        for round in 0..rounds {
            phase(&format!(
                "round {round}: program, run and leader are killed"
            ));
            let mut run = self.start(round, "--lease 2s");
            self.lives += 1;
            let (program, _) = self.commits(&mut run, COMMITS + round * 37 % 100).await;
            eventually("a fold", WITHIN, async || {
                check(self.folds().await > round as u64 / 5, String::new)
            })
            .await;
            let leader = self.cluster.leader().await;
            run.signal(Signal::KILL);
            kill_process(program, Signal::KILL).ok();
            self.cluster.nodes[leader].kill9();
            drop(run);
            self.wipe(round).await;
            self.cluster.leader().await;
            self.cluster.start_all();
        }
    }

    async fn with_standby(&mut self, faults: impl Iterator<Item = usize>) {
        let mut holder = self.start(0, "--standby");
        self.lives += 1;
        self.commits(&mut holder, COMMITS).await;
        let mut standby = self.start(1, "--standby");
        for (round, fault) in faults.enumerate() {
            self.await_standby(&mut standby, round + 1).await;
            let (leader, began) = (self.cluster.leader().await, Instant::now());
            let fault = ["kill", "stop", "partition", "kill, and the leader vanishes"][fault % 4];
            match fault {
                "kill" => holder.signal(Signal::KILL),
                "stop" => holder.signal(Signal::STOP),
                "partition" => self.hosts[round % 2].plug(false),
                _ => {
                    holder.signal(Signal::KILL);
                    self.cluster.nodes[leader].pause();
                }
            }
            self.lives += 1;
            self.commits(&mut standby, 0).await;
            phase(&format!(
                "round {round}: {fault}: the standby's program ran after {:.1?}",
                began.elapsed()
            ));
            // Far above the goal, for a busy machine; but less than any timeout of TCP.
            assert!(began.elapsed() < Duration::from_secs(15));
            self.commits(&mut standby, COMMITS).await;
            match fault {
                "stop" => holder.signal(Signal::CONT),
                "partition" => self.hosts[round % 2].plug(true),
                _ => {
                    self.cluster.nodes[leader].resume();
                    holder = self.start(round, "--standby");
                }
            }
            (holder, standby) = (standby, holder);
        }
        phase("an election restarts nothing");
        self.cluster.ready().await;
        let leader = self.cluster.leader().await;
        self.cluster.nodes[leader].kill9();
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(4) {
            let (_, commits) = self.commits(&mut holder, 0).await;
            self.commits(&mut holder, commits + 10).await;
        }
        standby.signal(Signal::TERM);
        standby.exits_with(0, "").await;
    }

    async fn await_standby(&self, run: &mut Running, host: usize) {
        let (client, name) = (self.cluster.client(), format!("host{}", host % 2 + 1));
        eventually("the standby has caught up", WITHIN, async || {
            run.assert_alive();
            let listed = client
                .list_workers(None, Floor::Linearizable)
                .await
                .map_err(|e| e.to_string())?;
            let standbys = &listed.workers[0].lease.as_ref().unwrap().standbys;
            check(
                standbys
                    .iter()
                    .any(|it| it.caught_up && it.host.starts_with(&name)),
                || format!("{standbys:?}"),
            )
        })
        .await;
    }
}

/// The programs begin with different faults, so that two rounds of each have all of them.
async fn play(python: Option<String>, program: &str, first_fault: usize) {
    let Some(python) = python.filter(|_| site::is_possible()) else {
        return;
    };
    let count = std::env::var("DOS_TEST_ROUNDS").map_or(2, |count| count.parse().unwrap());
    let cluster = site::cluster_on_network().await;
    let hosts = [
        Host::on_network(&cluster, 1).await,
        Host::on_network(&cluster, 2).await,
    ];
    let mut rounds = Rounds {
        hosts,
        cluster,
        program: format!("{python} $PROGRAMS/on_{program}.py"),
        lives: 0,
    };
    rounds.by_hand(count).await;
    rounds.with_standby((first_fault..).take(count)).await;
    let commits: usize = rounds.log().iter().map(|(_, commits)| commits).sum();
    phase(&format!(
        "{program}: twice {count} rounds, {commits} commits, {} folds",
        rounds.folds().await
    ));
    rounds.cluster.finish().await;
}

#[tokio::test]
async fn sqlite_loses_nothing() {
    play(Some("python3".into()), "sqlite", 1).await;
}

#[tokio::test]
async fn rocksdb_loses_nothing() {
    play(site::tool("DOS_TEST_PYTHON"), "rocksdb", 2).await;
}

#[tokio::test]
async fn bytewax_loses_nothing() {
    play(site::tool("DOS_TEST_PYTHON"), "bytewax", 3).await;
}

#[tokio::test]
async fn postgres_loses_nothing() {
    play(site::tool("DOS_TEST_PYTHON"), "postgres", 0).await;
}
