//! The first command of every restored or recovered cluster: it fences the cluster that was lost.

use super::Outcome;
use crate::{
    domain::{Epoch, TakeoverInfo, token::EPOCHS_SKIPPED, wire::message},
    pb,
    rules::{State, StoreChange},
};

/// The first epoch of an era lies in this part of it. The rest is for the era's takeovers.
const FIRST_IN_ERA: std::ops::Range<u64> = 100_000..500_000;
/// The clock moves the first epoch on by one in so many milliseconds.
const EPOCH_MS: u64 = 10;

/// Makes a new cluster continue with epochs that no lost cluster has issued, and fences the workers
/// that have outlived the lost cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FencePast {
    pub(crate) at_unix_ms: u64,
    /// Whether the operator has chosen an earlier state than the latest, so that no survivor may upload its later changes.
    pub(crate) abandons_later: bool,
}

#[cfg(test)]
impl FencePast {
    /// That of a cluster with the latest state.
    pub(crate) fn at(at_unix_ms: u64) -> Self {
        Self {
            at_unix_ms,
            abandons_later: false,
        }
    }
}

/// The first epoch of a new cluster, in the era after `known`.
///
/// The data cannot know of other clusters that were made of them, as when one backup is restored
/// twice. Such clusters get the same era, so the clock spreads them within it. A wrong clock does
/// that just as well. The clock cannot choose the era itself, because the records of `run` have
/// only 32 bits for an epoch.
fn first_epoch_after(known: Epoch, unix_ms: u64) -> Epoch {
    let spread = unix_ms / EPOCH_MS % (FIRST_IN_ERA.end - FIRST_IN_ERA.start);
    let era_start = (known.era() + 1).saturating_mul(EPOCHS_SKIPPED);
    Epoch(era_start.saturating_add(FIRST_IN_ERA.start + spread))
}

impl State {
    pub(in crate::rules) fn fence_past(
        &mut self,
        log_index: u64,
        fence: &FencePast,
        changes: &mut Vec<StoreChange>,
    ) -> Outcome {
        let issued = self.workers.values().map(|it| it.epoch);
        let known = issued.fold(self.counters.first_epoch, Epoch::max);
        self.counters.first_epoch = first_epoch_after(known, fence.at_unix_ms);

        // The workers of `run` need no more: a host takes its worker over before it writes.
        self.abandon_rewinds(changes);

        let restored = TakeoverInfo {
            by: "a restore of the cluster".into(),
            at_unix_ms: fence.at_unix_ms,
            log_index,
        };
        for job in Vec::from_iter(self.jobs.keys().cloned()) {
            self.fence_job_past(&job, &restored, changes);
            // The lost cluster may have confirmed more.
            self.note_unconfirmed(&job, changes);
        }
        if fence.abandons_later {
            self.abandon_later_changes(&restored, changes);
        }
        let (kind, cause) = (pb::EventKind::ClusterRestore, pb::EventCause::Requested);
        self.add_event(pb::Event::new(kind, cause, fence.at_unix_ms), changes);
        Outcome::Recorded
    }

    /// Keeps the survivors from uploading what they have beyond this cluster's state.
    ///
    /// The workers of `run` go on from their restored files, as if a host without a copy had taken
    /// them over. So hosts of every release keep a newer copy to themselves. Any other worker may
    /// send its bytes without naming its old epoch, so it cannot write until it is taken over.
    fn abandon_later_changes(&mut self, by: &TakeoverInfo, changes: &mut Vec<StoreChange>) {
        self.counters.abandoned_below = self.counters.first_epoch;
        for (id, mut lease) in self.leases.clone() {
            let epoch = self.workers[&id].epoch.0;
            let journals = self.fence_worker(id, by.clone(), changes);
            let ends = journals.values().map(|(_, _, tail)| tail.0);
            lease.copies.get_or_insert_default().continued = Some(pb::CopyPosition {
                epoch,
                end: ends.max().unwrap_or(0),
                is_complete: false,
            });
            self.put_lease(id, lease);
        }

        if !self.records_choices() {
            return;
        }
        for id in Vec::from_iter(self.workers.keys().copied()) {
            if !self.workers[&id].is_program() {
                self.worker_mut(id).is_abandoned = true;
                changes.push(StoreChange::Worker(id));
            }
        }
    }

    /// A lost cluster may have issued rollback epochs up to this one.
    pub(in crate::rules) fn skipped_rollback_epochs(&self) -> u64 {
        let first = self.counters.first_epoch;
        match first.era() > 0 && self.records_rollbacks() {
            true => first.0,
            false => first.era() * EPOCHS_SKIPPED,
        }
    }
}

message! { FencePast = pb::FencePast { at_unix_ms, abandons_later } }

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_begins_the_next_era_whatever_its_clock_says() {
        for known in [1, 999_999, 1_000_002, 7_499_999].map(Epoch) {
            for unix_ms in [0, 3_999_999, 1_800_000_000_000, u64::MAX] {
                let first = first_epoch_after(known, unix_ms);
                assert_eq!(first.era(), known.era() + 1);
                assert_eq!(Epoch(first.0 + 500_000).era(), first.era());
                assert!(first.0 > known.0 + 100_000, "{first} after {known}");
            }
        }
    }

    #[test]
    fn two_clusters_of_the_same_data_begin_far_apart() {
        for unix_ms in [0, 3_999_500, 1_800_000_000_000] {
            let [first, second] = [0, 1000].map(|it| first_epoch_after(Epoch(1), unix_ms + it));
            assert!(first.0.abs_diff(second.0) >= 100, "{first} and {second}");
        }
    }
}
