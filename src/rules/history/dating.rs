//! The times that a history cannot answer for: those that a restored cluster has missed, and those that its clocks have shown twice.

use super::changed;
use crate::{
    domain::WorkerId,
    pb::{Dating, Restoration, Setback},
    rules::{State, StoreChange},
};

/// Beyond so many of a kind, the oldest two become one.
const ENTRIES_MAX: usize = 32;

impl Dating {
    pub(in crate::rules) fn add_restoration(&mut self, new: Restoration) {
        let all = &mut self.restorations;
        all.push(new);
        if all.len() > ENTRIES_MAX {
            let oldest = all.remove(0);
            all[0].from_unix_ms = all[0].from_unix_ms.min(oldest.from_unix_ms);
        }
    }

    pub(in crate::rules) fn add_setback(&mut self, new: Setback) {
        let all = &mut self.setbacks;
        all.push(new);
        if all.len() > ENTRIES_MAX {
            let oldest = all.remove(0);
            all[0] = Setback {
                peak_unix_ms: all[0].peak_unix_ms.max(oldest.peak_unix_ms),
                dated_to: all[0].dated_to.min(oldest.dated_to),
                position: oldest.position,
            };
        }
    }
}

impl Dating {
    pub(crate) const MISSED: &str = "the cluster was restored or recovered after that time, and does not know which files the worker had then";
    pub(crate) const SET_BACK: &str =
        "the servers' clocks went back, so the times of later changes are not known";

    /// Whether the worker may have had changes at this time that a restore of the cluster has lost, or that were uploaded later.
    pub(crate) fn has_missed(&self, unix_ms: u64) -> bool {
        self.restorations
            .iter()
            .any(|it| it.from_unix_ms < unix_ms && unix_ms < it.to_unix_ms)
    }

    /// If a state may be later than `asked` although its date is not: the last position that is free of this doubt.
    ///
    /// A peak that is still in the future shows that the clocks were ahead, so the dates after it are believed.
    pub(crate) fn limit(&self, state: crate::pb::Moment, asked: u64, now: u64) -> Option<u64> {
        self.setbacks
            .iter()
            .filter(|it| (state.unix_ms..=now).contains(&it.peak_unix_ms))
            .map(|it| {
                if asked < it.peak_unix_ms {
                    it.dated_to
                } else {
                    it.position
                }
            })
            .filter(|limit| *limit < state.position)
            .min()
    }
}

impl State {
    /// Follows a worker's first takeover in a restored cluster. Until then a host may have had later files than the cluster.
    pub(in crate::rules) fn end_restoration(
        &mut self,
        worker: WorkerId,
        unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        for id in self.workers[&worker].journals.values() {
            if let Some(history) = self.histories.get_mut(id)
                && let Some(last) = history.dating.restorations.last_mut()
            {
                last.to_unix_ms = last.to_unix_ms.max(unix_ms);
                changes.push(changed(*id, 0));
            }
        }
    }
}
