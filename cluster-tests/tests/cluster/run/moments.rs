//! A tree is changed at random and hashed at known times, through folds, takeovers, rewinds, a replaced member and a restored backup.
//! Every one of those times is restored, from the cluster or from its archive.
//!
//! `DOS_TEST_SEED` runs another seed, and `DOS_TEST_STEPS` another number of events.

use dos_cluster_tests::{
    ClusterOptions, TestCluster, eventually,
    load::scramble,
    phase,
    s3::{Fault, S3},
    wait::check,
};
use rustix::process::Signal;

use super::archive;
use super::site::{Host, Running, WITHIN, folds, is_possible, next_second, setting};
use crate::operator::servers;

/// The program only says where it was started. The hosts ask for folds early, so that little need be written.
const RUN: &str =
    "$RUN --standby --lease 3s --fold-from 300KiB -- sh -c 'hostname >> starts; exec sleep 1000'";
const HASH: &str = "{ find . -mindepth 1 -printf '%p %y %m %n %l\\n' | sort; find . -type f -exec md5sum {} + | sort; } | md5sum";

#[derive(Debug, Clone, Copy)]
enum Event {
    Fold,
    Handover,
    HostLost,
    Rewind,
    MemberReplaced,
    BackupRestored,
    Election,
    ArchiveRestored,
}

/// Each round has them all, in its own order.
const EVENTS: [Event; 9] = {
    use Event::{BackupRestored, Fold, Handover, HostLost, MemberReplaced, Rewind};
    [
        Fold,
        Fold,
        Fold,
        Rewind,
        Rewind,
        Handover,
        HostLost,
        MemberReplaced,
        BackupRestored,
    ]
};

struct Play {
    cluster: TestCluster,
    hosts: [Host; 2],
    runs: [Option<Running>; 2],
    holder: usize,
    random: u64,
    /// Times, and the hashes of the tree then.
    moments: Vec<(String, String)>,
}

impl Play {
    async fn start(mut cluster: TestCluster) -> Self {
        // A new cluster looks for the members of the lost one, at addresses that are its own by then.
        cluster.allow("refused a peer's message");
        let mut play = Self {
            hosts: [1, 2].map(|number| Host::new(&cluster, number)),
            cluster,
            runs: [None, None],
            holder: 0,
            random: setting("DOS_TEST_SEED", 1) << 32,
            moments: Vec::new(),
        };
        play.start_both().await;
        play
    }

    fn below(&mut self, end: usize) -> usize {
        self.random += 1;
        usize::try_from(scramble(self.random) >> 32).unwrap() % end
    }

    fn starts(&self) -> Vec<String> {
        let starts = std::fs::read_to_string(self.cluster.dir().join("starts"));
        starts
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect()
    }

    async fn in_mount(&self, script: &str) -> String {
        self.hosts[self.holder]
            .sh(&format!("cd /srv/shop\n{script}"))
            .await
    }

    /// Waits until the program was started more often than `before`.
    async fn is_started(&mut self, before: usize) {
        let host = eventually("the program is started", WITHIN, async || {
            let last = self.starts().into_iter().skip(before).next_back();
            last.ok_or("it is not".to_owned())
        })
        .await;
        self.holder = usize::from(host == "host2");
    }

    async fn start_standby(&mut self) {
        let other = 1 - self.holder;
        let standby = self.runs[other].insert(self.hosts[other].start(RUN));
        standby.says("has caught up").await;
    }

    async fn start_both(&mut self) {
        let before = self.starts().len();
        self.runs[self.holder] = Some(self.hosts[self.holder].start(RUN));
        self.is_started(before).await;
        self.start_standby().await;
    }

    /// Ends `run` on a host in order.
    async fn stop(&mut self, host: usize) {
        let mut run = self.runs[host].take().unwrap();
        run.signal(Signal::TERM);
        run.exits().await;
    }

    async fn change(&mut self) {
        let mut script = String::from("mkdir -p d0 d1\n");
        for _ in 0..8 {
            let [one, other] = [(); 2].map(|()| format!("d{}/f{}", self.below(2), self.below(4)));
            let (at, blocks) = (self.below(50), 1 + self.below(30));
            script += &match self.below(12) {
                0 => format!("rm -f {one}\n"),
                1 => format!("truncate -s {at}000 {one}\n"),
                2 => format!("touch {one}; [ {one} -ef {other} ] || mv {one} {other}\n"),
                3 => format!("touch {one}; [ -e {other} ] || ln {one} {other}\n"),
                4 => format!(
                    "touch {one}; chmod 7{}0 {one}; ln -sfn {one} link\n",
                    at % 8
                ),
                5 if at < 15 => "rm -r d1; mkdir d1\n".to_owned(),
                _ => format!(
                    "seq {} 99999999 | dd of={one} bs=1000 seek={at} count={blocks} conv=notrunc iflag=fullblock status=none\n",
                    self.below(1_000_000)
                ),
            };
        }
        self.in_mount(&(script + "sync .")).await;
    }

    async fn note_moment(&mut self) {
        let hash = self.in_mount(HASH).await;
        self.moments.push((next_second().await, hash));
    }

    async fn is_restored(&self, by: &str, moment: usize) {
        let (at, hash) = &self.moments[moment];
        let copy = format!(
            "rm -rf /srv/copy; {by} --job shop --worker db --at {at} --to /srv/copy >&2; cd /srv/copy; {HASH}"
        );
        assert_eq!(
            self.hosts[0].sh(&copy).await,
            *hash,
            "moment {moment} at {at}"
        );
    }

    async fn happens(&mut self, event: Event) {
        let (starts, mut moment) = (self.starts().len(), self.moments.len() - 1);
        match event {
            Event::Fold => {
                let before = folds(&self.cluster).await;
                return eventually("a fold", WITHIN, async || {
                    self.change().await;
                    check(folds(&self.cluster).await > before, String::new)
                })
                .await;
            }
            Event::Handover | Event::HostLost => {
                match event {
                    Event::Handover => self.stop(self.holder).await,
                    _ => self.runs[self.holder] = None,
                }
                self.is_started(starts).await;
                self.start_standby().await;
            }
            Event::Rewind => {
                moment = self.below(self.moments.len());
                let (at, _) = &self.moments[moment];
                self.hosts[0]
                    .sh(&format!("$BIN worker rewind shop/db --at {at} --yes"))
                    .await;
                self.is_started(starts).await;
            }
            Event::Election => {
                let leader = self.cluster.leader().await;
                self.cluster.nodes[leader].kill9();
                self.cluster.leader().await;
                self.cluster.nodes[leader].start();
                self.cluster.ready().await;
            }
            Event::MemberReplaced | Event::BackupRestored | Event::ArchiveRestored => {
                // Without a majority the program would be killed at any time.
                self.stop(1 - self.holder).await;
                self.stop(self.holder).await;
                if let Event::MemberReplaced = event {
                    let place = self.below(3);
                    servers::replace_member(&mut self.cluster, place).await;
                } else if let Event::ArchiveRestored = event {
                    archive::caught_up(&self.cluster).await;
                    archive::restore_cluster(&mut self.cluster, &self.hosts[0]).await;
                    self.hosts[1 - self.holder].sh("rm -r /srv/shop").await;
                } else {
                    self.hosts[0]
                        .sh("rm -rf backup; $BIN backup create backup")
                        .await;
                    let backup = self.cluster.dir().join("backup");
                    servers::restore_backup(&mut self.cluster, &backup).await;
                    self.hosts[1 - self.holder].sh("rm -r /srv/shop").await;
                }
                self.start_both().await;
            }
        }
        assert_eq!(self.in_mount(HASH).await, self.moments[moment].1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_moment_is_restored() {
    if !is_possible() {
        return;
    }
    let mut play = Play::start(TestCluster::start(3).await).await;
    let mut round = Vec::new();
    for step in 0..setting("DOS_TEST_STEPS", EVENTS.len() as u64) {
        if round.is_empty() {
            round = EVENTS.to_vec();
        }
        let event = round.swap_remove(play.below(round.len()));
        phase(&format!("step {step}: {event:?}"));
        play.change().await;
        play.note_moment().await;
        play.happens(event).await;
        play.note_moment().await;
        let moment = play.below(play.moments.len());
        play.is_restored("$BIN restore --copy", moment).await;
    }
    for moment in 0..play.moments.len() {
        play.is_restored("$BIN restore --copy", moment).await;
    }
    play.runs = [None, None];
    play.cluster.finish().await;
}

/// The ways in which a bucket fails.
const FAULTS: [Fault; 9] = [
    Fault::None,
    Fault::Hold,
    Fault::LoseRequest,
    Fault::CutAnswer,
    Fault::Slow(std::time::Duration::from_millis(500)),
    Fault::Status(503),
    Fault::Error(507, "XMinioStorageFull"),
    Fault::Error(404, "NoSuchBucket"),
    Fault::Error(403, "AccessDenied"),
];

#[tokio::test(flavor = "multi_thread")]
async fn every_moment_is_restored_from_the_archive_after_all_machines_are_lost() {
    use Event::{ArchiveRestored, BackupRestored, Election, Fold, HostLost, Rewind};
    let (true, Some(s3)) = (is_possible(), S3::start().await) else {
        return;
    };
    let mut play = Play::start(archive::start(ClusterOptions::new(3), Some(&s3)).await).await;
    play.in_mount("echo a-secret-order >a-secret-name").await;
    let (mut events, mut faults, mut earlier) = (Vec::new(), Vec::new(), Vec::new());
    for step in 0..setting("DOS_TEST_STEPS", FAULTS.len() as u64) {
        if events.is_empty() {
            (events, faults) = (
                vec![
                    Fold,
                    Fold,
                    Rewind,
                    Rewind,
                    Election,
                    Election,
                    HostLost,
                    BackupRestored,
                    ArchiveRestored,
                ],
                FAULTS.to_vec(),
            );
        }
        let (event, fault) = (
            events.swap_remove(play.below(events.len())),
            faults.swap_remove(play.below(faults.len())),
        );
        phase(&format!("step {step}: {event:?}, {fault:?}"));
        archive::caught_up(&play.cluster).await;
        s3.fail("", fault);
        play.change().await;
        play.note_moment().await;
        if let BackupRestored | ArchiveRestored = event {
            s3.heal();
            archive::caught_up(&play.cluster).await;
        }
        play.happens(event).await;
        if let ArchiveRestored = event {
            // The new servers cannot rewind to those.
            earlier.append(&mut play.moments);
        }
        play.change().await;
        play.note_moment().await;
        assert!(s3.requests("delete").is_empty() && s3.requests("DELETE").is_empty());
        s3.heal();
    }
    assert_eq!(archive::caught_up(&play.cluster).await.gap_workers, 0);
    play.runs = [None, None];
    play.cluster.kill9_all();
    play.hosts[0].sh("rm -r node?/*").await;
    play.hosts = [3, 4].map(|number| Host::new(&play.cluster, number));
    play.moments.append(&mut earlier);
    for moment in 0..play.moments.len() {
        // The archive cannot show that the worker was idle after a cluster's last upload.
        play.is_restored("sh a restore --nearest", moment).await;
    }
    s3.assert_encrypted(&["a-secret", "shop/db"]).await;
    archive::restore_cluster(&mut play.cluster, &play.hosts[0]).await;
    play.cluster.finish().await;
}
