//! What the standing rehearsal has found: which workers could be restored, when, and how long it took.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::disk::Disk;
use crate::{
    codec::wire::worker_to_pb,
    domain::WorkerRef,
    env::{sync::Mutex, task, time},
    pb,
};

/// Most workers that are named because they could not be restored, or were skipped.
const FAILED_NAMED_MAX: usize = 16;

/// The last rehearsal of a worker.
#[derive(Debug, Clone, Default)]
struct Last {
    /// When it was tried, in milliseconds since 1970.
    tried_unix_ms: u64,
    /// When it last worked, and how long it took.
    verified: Option<(u64, Duration)>,
    /// Why it did not work this time.
    failed: Option<String>,
    failed_unix_ms: u64,
    /// Why it was skipped when it was last due.
    skipped: Option<String>,
}

#[derive(Debug, Default)]
struct Results {
    /// How many workers there are to try.
    workers: usize,
    last: BTreeMap<WorkerRef, Last>,
}

/// The results of this node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Rehearsals {
    results: Arc<Mutex<Results>>,
    disk: Option<Arc<Disk>>,
}

impl Rehearsals {
    /// Notes that a worker could be restored within this time, or why it could not.
    pub fn note(&self, worker: &WorkerRef, result: Result<Duration, String>) {
        let now = time::unix_millis();
        let mut results = self.results.lock();
        let last = results.last.entry(worker.clone()).or_default();
        (last.tried_unix_ms, last.skipped) = (now, None);
        match result {
            Ok(took) => (last.verified, last.failed) = (Some((now, took)), None),
            Err(why) => (last.failed, last.failed_unix_ms) = (Some(why), now),
        }
    }

    /// The same results, for rehearsals on this disk.
    pub(super) fn on(&self, disk: Arc<Disk>) -> Self {
        Self {
            results: self.results.clone(),
            disk: Some(disk),
        }
    }

    /// Checks that a rehearsal may write so many more bytes.
    ///
    /// # Errors
    /// The reason, when appends need that room.
    pub async fn check_room(&self, bytes: u64) -> Result<(), String> {
        match self.disk.clone() {
            Some(disk) => task::blocking(move || disk.check_spare(bytes)).await,
            None => Ok(()),
        }
    }

    /// Whether a rehearsal may write the tables of a volume. They are small, so the disk may be low.
    #[cfg(feature = "cli")]
    pub(crate) async fn has_room_for_tables(&self) -> bool {
        let disk = self.disk.clone();
        task::blocking(move || disk.is_none_or(|it| it.has_margin())).await
    }

    /// Notes that a worker was skipped, and logs it the first time. It stays due, unless the attempt has `used_room`.
    pub fn skip(&self, worker: &WorkerRef, why: String, used_room: bool) {
        let mut results = self.results.lock();
        let last = results.last.entry(worker.clone()).or_default();
        if last.skipped.is_none() {
            tracing::warn!(%worker, "the restore test is skipped: {why}");
        }
        last.skipped = Some(why);
        if used_room {
            last.tried_unix_ms = time::unix_millis();
        }
    }

    /// Forgets what was skipped or has failed, because another node rehearses now: this one would never learn of a fix. If its turn
    /// comes again, all workers are due.
    pub fn hand_over(&self) {
        self.results.lock().last.retain(|_, last| {
            last.tried_unix_ms = 0;
            last.skipped.is_none() && last.failed.is_none()
        });
    }

    /// Leaves the rehearsals to the node with these results. A failure is kept until that has tried the worker too.
    #[cfg(feature = "cli")]
    pub(crate) fn step_aside(&self, other: &pb::Rehearsals) {
        let has_all = other.workers > 0
            && other.verified_workers + other.failed_workers + other.skipped_workers
                >= other.workers;
        self.results.lock().last.retain(|worker, last| {
            let was_skipped = last.skipped.take().is_some();
            last.tried_unix_ms = 0;
            if last.failed.is_none() {
                return !was_skipped;
            }
            let is_in = |lines: &[String]| {
                lines
                    .iter()
                    .any(|line| line.starts_with(&format!("{worker}: ")))
            };
            let has_passed =
                has_all && other.oldest_unix_ms > last.failed_unix_ms && !is_in(&other.skipped);
            !has_passed && !is_in(&other.failed)
        });
    }

    /// A line for each worker that could not be restored, for [`Self::recall`].
    #[cfg(feature = "cli")]
    pub(crate) fn failures(&self) -> String {
        let results = self.results.lock();
        let lines = results.last.iter().filter_map(|(worker, last)| {
            Some(format!(
                "{}\t{worker}\t{}\n",
                last.failed_unix_ms,
                last.failed.as_ref()?.replace('\n', " ")
            ))
        });
        lines.collect()
    }

    /// Takes over the failures of an earlier process. Those workers are due.
    #[cfg(feature = "cli")]
    pub(crate) fn recall(&self, failures: &str) {
        self.results
            .lock()
            .last
            .extend(failures.lines().filter_map(|line| {
                let mut parts = line.splitn(3, '\t');
                let (failed_unix_ms, worker) =
                    (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
                Some((
                    worker,
                    Last {
                        failed: Some(parts.next()?.to_owned()),
                        failed_unix_ms,
                        ..Last::default()
                    },
                ))
            }));
    }

    /// Forgets workers that are there no more, and returns those that are due, the one tried longest ago first.
    #[must_use]
    pub fn due(&self, workers: &[WorkerRef], every: Duration) -> Vec<WorkerRef> {
        let every = u64::try_from(every.as_millis()).unwrap_or(u64::MAX);
        let tried_before = time::unix_millis().saturating_sub(every);
        let mut results = self.results.lock();
        results.workers = workers.len();
        results.last.retain(|worker, _| workers.contains(worker));
        let last = &results.last;
        let tried = |worker: &WorkerRef| last.get(worker).map_or(0, |last| last.tried_unix_ms);
        let due = workers
            .iter()
            .filter(|worker| tried(worker) <= tried_before);
        let mut due: Vec<_> = due.cloned().collect();
        due.sort_by_key(tried);
        due
    }

    /// All of them together; `None` before the first.
    pub(super) fn summary(&self) -> Option<pb::Rehearsals> {
        let results = self.results.lock();
        if results.last.is_empty() {
            return None;
        }
        let works = results.last.values().filter(|last| last.failed.is_none());
        let verified = works.filter_map(|last| last.verified);
        let failed = results.last.iter().filter_map(|(worker, last)| {
            let why = last.failed.as_ref()?;
            Some(format!("{worker}: {why}"))
        });
        let skipped = results.last.iter().filter_map(|(worker, last)| {
            let why = last.skipped.as_ref()?;
            Some(format!("{worker}: {why}"))
        });
        let first_failed = results.last.iter().find(|(_, last)| last.failed.is_some());
        let longest = verified.clone().map(|(_, took)| took).max();
        Some(pb::Rehearsals {
            workers: results.workers as u64,
            verified_workers: verified.clone().count() as u64,
            oldest_unix_ms: verified.clone().map(|(at, _)| at).min().unwrap_or(0),
            newest_unix_ms: verified.map(|(at, _)| at).max().unwrap_or(0),
            longest_ms: longest.map_or(0, |took| {
                u64::try_from(took.as_millis()).unwrap_or(u64::MAX)
            }),
            skipped_workers: skipped.clone().count() as u64,
            skipped: skipped.take(FAILED_NAMED_MAX).collect(),
            first_failed: first_failed.map(|(worker, _)| worker_to_pb(worker)),
            failed_workers: failed.clone().count() as u64,
            failed: failed.take(FAILED_NAMED_MAX).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "cli")]
    #[test]
    fn a_failure_is_kept_until_another_node_knows_better() {
        let recalled = Rehearsals::default();
        for (verified_workers, oldest_unix_ms, failed, skipped, is_kept) in [
            (1, 9, "", "", true),
            (2, 4, "", "", true),
            (2, 9, "", "", false),
            (0, 0, "j/b: no", "", false),
            (0, 0, "j/a: no", "", true),
            (1, 9, "", "j/a: full", false),
            (1, 9, "", "j/b: full", true),
        ] {
            let [failed, skipped] =
                [failed, skipped].map(|it| it.lines().map(str::to_owned).collect::<Vec<_>>());
            recalled.recall("5\tj/b\tit is\tdamaged\nno line\n");
            recalled.step_aside(&pb::Rehearsals {
                workers: 2,
                verified_workers,
                oldest_unix_ms,
                failed_workers: failed.len() as u64,
                skipped_workers: skipped.len() as u64,
                failed,
                skipped,
                ..Default::default()
            });
            assert_eq!(
                recalled.failures(),
                if is_kept {
                    "5\tj/b\tit is\tdamaged\n"
                } else {
                    ""
                }
            );
        }
    }

    #[test]
    fn every_worker_has_its_turn_and_a_failure_is_told_until_it_works() {
        let workers: Vec<WorkerRef> = ["j/a", "j/b"].map(|name| name.parse().unwrap()).to_vec();
        let rehearsals = Rehearsals::default();
        assert!(rehearsals.summary().is_none());
        let day = Duration::from_hours(24);
        assert_eq!(rehearsals.due(&workers, day), workers);
        rehearsals.note(&workers[0], Ok(Duration::from_millis(250)));
        rehearsals.note(&workers[1], Err("it is damaged".to_owned()));
        assert!(rehearsals.due(&workers, day).is_empty());
        assert_eq!(rehearsals.due(&workers, Duration::ZERO).len(), 2);
        let found = rehearsals.summary().unwrap();
        assert_eq!((found.verified_workers, found.workers), (1, 2));
        assert_eq!(found.longest_ms, 250);
        assert_eq!(found.failed, ["j/b: it is damaged"]);
        rehearsals.note(&workers[1], Ok(Duration::from_millis(1)));
        let found = rehearsals.summary().unwrap();
        assert_eq!((found.verified_workers, found.failed_workers), (2, 0));
        rehearsals.note(&workers[1], Err("it is damaged now".to_owned()));
        assert_eq!(rehearsals.summary().unwrap().verified_workers, 1);
        assert!(rehearsals.due(&workers[..1], day).is_empty());
        let found = rehearsals.summary().unwrap();
        assert_eq!((found.workers, found.failed_workers), (1, 0), "one is gone");
        rehearsals.note(&workers[1], Err("it is damaged".to_owned()));
        rehearsals.hand_over();
        assert_eq!(rehearsals.summary().unwrap().failed_workers, 0);
        assert_eq!(rehearsals.due(&workers, day), workers);
    }
}
