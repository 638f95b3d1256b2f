//! Holds back the job that is filling the disks, so that the other jobs can go on.
//!
//! Once little space is available, the leader notes each job's size. A job is held back when it has
//! grown by more than is still available. So one runaway job leaves half of that space, a second
//! one a quarter, and a large job that does not grow is never held back.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use super::{Jobs, ROUND_EVERY, refresh, weigh};
use crate::{
    domain::{ClusterVersion, JobName},
    env::time::{self, Duration},
    node::{
        context::{ActiveNode, NodeContext},
        history::Space,
    },
    rules::{Command, HoldBackJob},
};

/// The disks may not show the writes of so many rounds yet.
const UNSEEN_ROUNDS: usize = 4;
/// A round may take this part of the watched space, and a quarter of the spare space above that.
const ALLOWED_PART: u64 = 16;
const ALLOWED_BYTES_MIN: u64 = 1 << 20;
const PROPOSE_WITHIN: Duration = Duration::from_secs(2);

/// The free space of the disk that decides whether the cluster is full.
#[derive(Debug, Clone, Copy)]
struct Margin {
    /// What can be written until the cluster is full.
    spare_bytes: u64,
    /// With less than this available, the jobs' growth is watched.
    watched_bytes: u64,
}

impl Margin {
    /// What may be appended until the next round has decided.
    fn allowed_bytes(self) -> u64 {
        let unwatched_bytes = self.spare_bytes.saturating_sub(self.watched_bytes);
        unwatched_bytes / 4 + (self.watched_bytes / ALLOWED_PART).max(ALLOWED_BYTES_MIN)
    }
}

/// The least size of each job since space became short, without old history.
#[derive(Debug, Default)]
struct Growth(Option<BTreeMap<JobName, u64>>);

impl Growth {
    /// The jobs to hold back or to resume, given those that are `held` back.
    fn judge(
        &mut self,
        jobs: &Jobs,
        held: &BTreeMap<String, u64>,
        margin: Margin,
    ) -> Vec<HoldBackJob> {
        // Old history is dropped before any job waits. But its space takes some seconds to return,
        // so it counts less and less as the disks fill up.
        let old_bytes: u64 = jobs.values().map(|it| it.old_bytes).sum();
        let available = margin.spare_bytes + old_bytes.min(2 * margin.spare_bytes);
        let grown = |job: &JobName, from: u64| {
            let bytes = jobs.get(job).map_or(0, |it| it.needed_bytes());
            bytes.saturating_sub(from)
        };
        let is_short = available < margin.watched_bytes;
        self.note(jobs, is_short);

        let mut changes = Vec::new();
        let has_room = available / 5 >= margin.watched_bytes / 4 || jobs.len() < 2;
        for (job, from) in held {
            if let Ok(job) = job.parse()
                && (has_room || grown(&job, *from) <= available / 4 * 3)
            {
                let from_bytes = None;
                changes.push(HoldBackJob { job, from_bytes });
            }
        }

        // Jobs that grow only a little may use the margin up.
        let allowed = available.max(margin.watched_bytes / 16);
        for (job, from) in self.0.iter().flatten() {
            if !has_room && !held.contains_key(job.as_str()) && grown(job, *from) > allowed {
                let (job, from_bytes) = (job.clone(), Some(*from));
                changes.push(HoldBackJob { job, from_bytes });
            }
        }
        changes
    }

    fn note(&mut self, jobs: &Jobs, is_short: bool) {
        let before = self.0.take();
        let least = jobs.iter().map(|(job, space)| {
            // A job that is new since the last round has grown from nothing.
            let known = before.as_ref().map(|it| it.get(job).copied().unwrap_or(0));
            let least = space.needed_bytes().min(known.unwrap_or(u64::MAX));
            (job.clone(), least)
        });
        self.0 = is_short.then(|| least.collect());
    }
}

pub(super) async fn run(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    let group = active.router.group();
    let (mut growth, mut logged) = (Growth::default(), VecDeque::new());
    while context.stays_active(&active, ROUND_EVERY).await {
        let logged_bytes = group.wal().stats().synced_bytes;
        logged.push_front(logged_bytes);
        logged.truncate(UNSEEN_ROUNDS + 1);
        let unseen_bytes = logged_bytes.saturating_sub(*logged.back().unwrap_or(&0));

        let is_possible = group.view().read().version() >= ClusterVersion::OLDEST_SERVED;
        let Some(space) = Space::of(&active).filter(|_| is_possible) else {
            active.budgets.allowance.renew(None);
            growth = Growth::default();
            continue;
        };
        let margin = Margin {
            spare_bytes: space.spare_bytes().saturating_sub(unseen_bytes),
            watched_bytes: space.full_below_bytes(),
        };
        let held = group.view().read().job_limits().held_back.clone();
        if held.is_empty() && margin.spare_bytes >= margin.watched_bytes {
            growth = Growth::default();
        } else {
            let jobs = weigh(group.view(), |_| true).await;
            for change in growth.judge(&jobs, &held, margin) {
                propose(&active, change).await;
            }
        }
        active.budgets.allowance.renew(Some(margin.allowed_bytes()));
    }
}

async fn propose(active: &ActiveNode, change: HoldBackJob) {
    let (job, is_held_back) = (change.job.clone(), change.from_bytes.is_some());
    let until = time::deadline(PROPOSE_WITHIN);
    let proposed = Box::pin(active.router.propose(Command::HoldBackJob(change), until)).await;
    match proposed.and_then(|it| Ok(it.answer?)) {
        Ok(_) if is_held_back => {
            tracing::warn!(%job, "the disk is nearly full: this job is filling it, and is held back");
        }
        Ok(_) => tracing::info!(%job, "the job is no longer held back"),
        Err(error) => {
            tracing::debug!(%job, %error, "holding a job back or resuming it is postponed")
        }
    }
    refresh(active).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::job::space::JobSpace;

    /// A leader that watches the last 100 bytes of spare space.
    #[derive(Default)]
    struct Leader {
        growth: Growth,
        held: BTreeMap<String, u64>,
        /// Each job has so much.
        old_bytes: u64,
    }

    impl Leader {
        /// Returns the jobs that are held back afterwards.
        fn round(&mut self, spare_bytes: u64, sizes: &[(&str, u64)]) -> String {
            let jobs = sizes.iter().map(|(job, bytes)| {
                let space = JobSpace {
                    bytes: bytes + self.old_bytes,
                    old_bytes: self.old_bytes,
                    ..JobSpace::default()
                };
                (job.parse().unwrap(), space)
            });
            let margin = Margin {
                spare_bytes,
                watched_bytes: 100,
            };
            for change in self.growth.judge(&jobs.collect(), &self.held, margin) {
                match change.from_bytes {
                    Some(bytes) => self.held.insert(change.job.to_string(), bytes),
                    None => self.held.remove(change.job.as_str()),
                };
            }
            Vec::from_iter(self.held.keys().cloned()).join(" ")
        }
    }

    #[test]
    fn the_job_that_grows_is_held_back_and_not_the_largest() {
        let mut leader = Leader::default();
        assert_eq!(leader.round(99, &[("db", 9000), ("log", 10)]), "");
        assert_eq!(leader.round(55, &[("db", 9001), ("log", 53)]), "");
        assert_eq!(leader.round(45, &[("db", 9002), ("log", 62)]), "log");
        let with_new = [("db", 9003), ("log", 62), ("new", 30)];
        assert_eq!(leader.round(14, &with_new), "log new");
        assert_eq!(leader.round(0, &with_new), "log new");

        // Another leader resumes each job once it has shrunk, or is gone.
        leader.growth = Growth::default();
        assert_eq!(leader.round(14, &with_new), "log new");
        assert_eq!(leader.round(44, &[("db", 9003), ("log", 62)]), "log");
        assert_eq!(leader.round(44, &[("db", 9003), ("log", 20)]), "");
    }

    #[test]
    fn no_job_waits_while_old_history_can_go_or_if_it_is_the_only_one() {
        let mut leader = Leader {
            old_bytes: 500,
            ..Leader::default()
        };
        leader.round(50, &[("db", 0), ("log", 0)]);
        assert_eq!(leader.round(50, &[("db", 0), ("log", 900)]), "");

        let mut leader = Leader::default();
        leader.round(99, &[("log", 0)]);
        assert_eq!(leader.round(1, &[("log", 98)]), "");
    }
}
