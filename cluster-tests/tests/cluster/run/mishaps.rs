//! The second half of the archive's seeded test. `moments.rs` draws events that must cost no state. These may cost some, but each restore
//! is exact or refused, unless `--nearest` allows an earlier one. The worker's file holds a number that grows, so a later state shows at once.
//!
//! `DOS_TEST_SEED` runs another seed, and `DOS_TEST_STEPS` another number of mishaps.

use dos_cluster_tests::{ClusterOptions, TestCluster, TestNode, load::scramble, phase};

use super::{
    archive::{self, caught_up},
    site::{Host, is_possible, next_second, setting, shown, shows},
};
use crate::operator::servers;

const ARCHIVE: &str = "sh a restore";
const HARMED: &str = "$BIN backup restore harmed --key-file key";
const SERVERS: &str = "$BIN restore --copy";
const MONTH_S: i64 = 30 * 86_400;

#[derive(Debug, Clone, Copy)]
enum Mishap {
    /// All servers boot with clocks that are so many seconds ahead.
    WrongClocks(i64),
    Clone,
    MadeAgain,
    ArchiveOff,
    LateUpload,
}

/// Each round has them all, in its own order.
const MISHAPS: [Mishap; 6] = [
    Mishap::WrongClocks(-MONTH_S),
    Mishap::WrongClocks(MONTH_S),
    Mishap::Clone,
    Mishap::MadeAgain,
    Mishap::ArchiveOff,
    Mishap::LateUpload,
];

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Exact,
    Earlier,
    Refused,
}

struct Play {
    cluster: TestCluster,
    host: Host,
    random: u64,
    /// For each number, a time at which the file had it.
    times: Vec<String>,
}

impl Play {
    fn below(&mut self, end: usize) -> usize {
        self.random += 1;
        usize::try_from(scramble(self.random) >> 32).unwrap() % end
    }

    async fn write(&mut self) -> usize {
        let number = self.times.len();
        self.host
            .sh(&format!("$RUN -- sh -c 'printf {number} >/srv/shop/f'"))
            .await;
        self.times.push(next_second().await);
        number
    }

    async fn boot(&mut self, change: impl Fn(&mut TestNode)) {
        self.cluster.kill9_all();
        self.cluster.nodes.iter_mut().for_each(change);
        self.cluster.start_all();
        self.cluster.ready().await;
    }

    /// Asks for a state that has this number, and fails on any answer that passes for it wrongly.
    async fn restore(&self, by: &str, at: &str, number: usize) -> Outcome {
        let script =
            format!("rm -rf /srv/c; {by} shop/db --at {at} --to /srv/c >&2; cat /srv/c/f || true");
        let output = self.host.output(&script).await;
        let found = output.stdout.parse().ok();
        let may_be_earlier = by.contains("--nearest") && output.stderr.contains("warning: ");
        match output.code {
            0 if found == Some(number) => Outcome::Exact,
            0 if found < Some(number) && may_be_earlier => Outcome::Earlier,
            4 | 6 => Outcome::Refused,
            _ => panic!("{by} at {at} should give {number}: {output:#?}"),
        }
    }

    async fn happens(&mut self, mishap: Mishap) {
        match mishap {
            Mishap::WrongClocks(shift_s) => {
                self.boot(|node| node.shift_clock(shift_s)).await;
                self.write().await;
                caught_up(&self.cluster).await;
                self.boot(|node| node.shift_clock(0)).await;
                // Until the leader has taken the dates back from the future, new changes get those too.
                if shift_s > 0 {
                    let last = self.times.len() - 1;
                    self.host.sh(&format!("until rm -rf /srv/c; {SERVERS} shop/db --at now --to /srv/c && grep -x {last} /srv/c/f; do sleep 0.1; done")).await;
                }
            }
            Mishap::Clone => self.run_clone().await,
            Mishap::MadeAgain => {
                self.host
                    .sh("$BIN worker rm shop/db --now --yes; rm -r /srv/shop")
                    .await;
            }
            Mishap::ArchiveOff => {
                let variables = self.cluster.nodes[0].variables.clone();
                self.boot(|node| node.variables.clear()).await;
                self.write().await;
                self.write().await;
                let reach = shown(&self.cluster).await["history"]["reach_unix_ms"].clone();
                self.host.sh("$BIN job set shop --keep-for 1ms --yes").await;
                // A new leader drops the expired times at once.
                self.boot(|_| {}).await;
                shows(&self.cluster, "the times expire", |it| {
                    it["history"]["reach_unix_ms"] != reach
                })
                .await;
                self.host.sh("$BIN job set shop --keep-for forever").await;
                self.boot(|node| node.variables.clone_from(&variables))
                    .await;
            }
            Mishap::LateUpload => {
                self.host
                    .sh("rm -rf backup; $BIN backup create backup; mv archive away")
                    .await;
                self.write().await;
                self.cluster.kill9_all();
                self.host.sh("mv -T away archive").await;
                let backup = self.cluster.dir().join("backup");
                servers::restore_backup(&mut self.cluster, &backup).await;
            }
        }
    }

    /// A clone writes into the same archive, after the original has gone on with another worker.
    async fn run_clone(&mut self) {
        let id = self.host.sh("rm -rf clone /srv/clone; sh a restore --data-dir clone -o json | jq -j .restored.new_cluster_id").await;
        self.host
            .sh("$BIN run shop/other --dir /srv/other -- touch /srv/other/f")
            .await;
        caught_up(&self.cluster).await;
        let mut clone = TestNode::new(self.cluster.dir(), "clone", &[]);
        clone.variables.clone_from(&self.cluster.nodes[0].variables);
        clone.start();
        self.host.sh(&format!(
            "export DOS_CLUSTER_ENDPOINTS={}; until $BIN worker list; do sleep 0.1; done
            $BIN run shop/db --dir /srv/clone -- sh -c 'printf 9999 >/srv/clone/f'
            until rm -rf /srv/c; {ARCHIVE} shop/db --cluster {id} --to /srv/c && grep 9999 /srv/c/f; do sleep 0.1; done", clone.address())).await;
        clone.kill9();
        for command in [
            "restore shop/db --to /srv/x",
            "restore --data-dir /srv/x",
            "verify",
        ] {
            self.host
                .fails(&format!("sh a {command}"), 4, &["--cluster", &id])
                .await;
        }
        self.host.sh(&format!("rm -r archive/*/*-{id}-*")).await;
    }

    /// Loses or empties one object in a copy of the archive.
    async fn harm(&mut self) {
        let objects = self
            .host
            .sh("rm -rf harmed; cp -a archive harmed; LC_ALL=C ls -d harmed/*/*/*/*")
            .await;
        let objects: Vec<_> = objects.lines().collect();
        let nth = self.below(objects.len());
        // The loss of a chain's newest segment looks like an earlier end.
        let (folder, _) = objects[nth].rsplit_once('/').unwrap();
        let is_newest = nth == 0 || !objects[nth - 1].starts_with(folder);
        let harm = if is_newest || self.below(2) == 0 {
            "truncate -s 0"
        } else {
            "rm"
        };
        phase(&format!("{harm} {}", objects[nth]));
        self.host.sh(&format!("{harm} {}", objects[nth])).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_restore_is_exact_or_warned_of_or_refused() {
    if !is_possible() {
        return;
    }
    let mut cluster = archive::start(ClusterOptions::new(3), None).await;
    for words in ["refused a peer's message", "the archive has a gap"] {
        cluster.allow(words);
    }
    let mut play = Play {
        host: Host::new(&cluster, 1),
        cluster,
        random: setting("DOS_TEST_SEED", 1) << 32,
        times: Vec::new(),
    };
    play.host
        .sh("$BIN job set --defaults --keep-for forever")
        .await;
    // The numbers that were written and archived while all was well.
    let mut sound = vec![play.write().await];
    caught_up(&play.cluster).await;
    let mut round = Vec::new();
    for step in 0..setting("DOS_TEST_STEPS", MISHAPS.len() as u64) {
        if round.is_empty() {
            round = MISHAPS.to_vec();
        }
        let mishap = round.swap_remove(play.below(round.len()));
        phase(&format!("step {step}: {mishap:?}"));
        let before = play.times.len() - 1;
        play.happens(mishap).await;
        let last = play.write().await;
        sound.push(last);
        caught_up(&play.cluster).await;
        assert_eq!(play.restore(ARCHIVE, "latest", last).await, Outcome::Exact);
        for number in before..last {
            play.restore(SERVERS, &play.times[number], number).await;
        }
        assert_eq!(
            play.restore(SERVERS, &play.times[last], last).await,
            Outcome::Exact
        );
    }
    play.cluster.kill9_all();
    for (number, at) in play.times.iter().enumerate() {
        let mut outcome = play.restore(ARCHIVE, at, number).await;
        // Even a sound number may be the last of its chain.
        if outcome == Outcome::Refused {
            outcome = play
                .restore(&format!("{ARCHIVE} --nearest"), at, number)
                .await;
        }
        assert!(
            outcome == Outcome::Exact || !sound.contains(&number),
            "{number} at {at}: {outcome:?}"
        );
    }
    for _ in 0..MISHAPS.len() {
        play.harm().await;
        let by = format!("{HARMED} {}", ["", "--nearest"][play.below(2)]);
        for (number, at) in play.times.iter().enumerate() {
            play.restore(&by, at, number).await;
        }
        play.restore(&by, "latest", play.times.len() - 1).await;
    }
    play.boot(|_| {}).await;
    play.cluster.finish().await;
}
