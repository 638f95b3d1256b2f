//! Keeps the list short, so that a crash loop pushes nothing else out of it.
//!
//! A new event replaces an earlier one that it repeats, whatever lies between them. If there are still too many, one of the most
//! frequent kind is dropped, and another event records from when the list is complete.

use std::{cmp::Reverse, collections::BTreeMap};

use crate::{
    domain::{
        ClusterVersion,
        limits::{EVENTS_MAX, EVENTS_PER_JOB_MAX},
        runner::host_of,
    },
    pb::{Event, EventCause as Cause, EventKind as Kind, Repeats},
    rules::{State, StoreChange},
};

/// A longer pause ends a series of events.
const PAUSE_MAX_MS: u64 = 3_600_000;
/// A series keeps so many events that differ in their details. Further ones count as repeats of the last.
const VARIANTS_MAX: usize = 10;

impl Event {
    /// What tells it from others of its series. Process ids do not, nor does the checkpoint to which a restart returns.
    fn details(&self) -> (&str, &str, &str, &[u64]) {
        let detail = match self.cause() {
            Cause::Requested | Cause::TakenOver => host_of(&self.detail),
            _ => &self.detail,
        };
        let numbers = match self.kind() {
            Kind::Rollback | Kind::Takeover => &[],
            _ => &self.numbers[..],
        };
        (host_of(&self.from), host_of(&self.to), detail, numbers)
    }

    fn absorb(&mut self, earlier: &Self) {
        let before = earlier.repeats.unwrap_or_default();
        let outage_ms = earlier
            .outage
            .and_then(|it| it.to_unix_ms?.checked_sub(it.from_unix_ms));
        self.repeats = Some(Repeats {
            count: before.count + 1,
            first_unix_ms: earlier.first_unix_ms().min(self.unix_ms),
            outages_ms: before.outages_ms.saturating_add(outage_ms.unwrap_or(0)),
        });
        self.job_complete_since_unix_ms = earlier.job_complete_since_unix_ms;
        self.all_complete_since_unix_ms = earlier.all_complete_since_unix_ms;
    }
}

impl State {
    /// Removes the event that a new one repeats, and counts it in the new one.
    pub(super) fn absorb_repeated(&mut self, new: &mut Event, changes: &mut Vec<StoreChange>) {
        if self.version() >= ClusterVersion::PROGRESS
            && let Some(earlier) = self.repeated_by(new).cloned()
        {
            new.absorb(&earlier);
            self.remove_event(&earlier, changes);
        }
    }

    fn repeated_by(&self, new: &Event) -> Option<&Event> {
        let alike = self.events_of(&new.job).rev().filter(|it| {
            (it.kind, it.cause, &it.worker) == (new.kind, new.cause, &new.worker)
                && !it.is_ongoing()
        });
        let mut began = new.unix_ms;
        let series = Vec::from_iter(alike.take_while(|it| {
            let is_near = began.saturating_sub(it.unix_ms) <= PAUSE_MAX_MS;
            began = began.min(it.first_unix_ms());
            is_near
        }));
        let same = series.iter().find(|it| it.details() == new.details());
        same.or(series.first().filter(|_| series.len() >= VARIANTS_MAX))
            .copied()
    }

    /// Drops an event if `job` or the cluster has too many. The job with the most loses one, so a noisy job harms no other.
    pub(super) fn make_room(&mut self, job: &str, changes: &mut Vec<StoreChange>) {
        let Some(dropped) = self.least_needed_event(job).cloned() else {
            return;
        };
        self.remove_event(&dropped, changes);
        if self.version() < ClusterVersion::PROGRESS {
            return;
        }

        let since = (dropped.unix_ms.saturating_add(1)).max(dropped.job_complete_since_unix_ms);
        let of_job = self.events_of(&dropped.job).next_back();
        let Some(mut heir) = of_job.or(self.events().next_back()).cloned() else {
            return;
        };
        let own = match heir.job == dropped.job {
            true => &mut heir.job_complete_since_unix_ms,
            false => &mut heir.all_complete_since_unix_ms,
        };
        *own = since.max(*own);
        heir.all_complete_since_unix_ms =
            (heir.all_complete_since_unix_ms).max(dropped.all_complete_since_unix_ms);
        self.store_event(heir, changes);
    }

    fn least_needed_event(&self, job: &str) -> Option<&Event> {
        let job = match self.events.of_job.get(job) {
            Some(ids) if ids.len() > EVENTS_PER_JOB_MAX => job,
            _ if self.events.count > EVENTS_MAX => {
                let all = self.events.of_job.iter();
                all.max_by_key(|(_, ids)| (ids.len(), Reverse(ids.first())))?
                    .0
            }
            _ => return None,
        };
        if self.version() < ClusterVersion::PROGRESS {
            return self.events_of(job).next();
        }

        let mut counts = BTreeMap::<_, usize>::new();
        for event in self.events_of(job) {
            *counts.entry((event.kind, event.cause)).or_default() += 1;
        }
        // The newest event must stay, because the next id and revision follow from it.
        let older = self
            .events_of(job)
            .filter(|it| it.id != self.events.last_id);
        older.max_by_key(|it| {
            (
                !it.is_ongoing(),
                counts[&(it.kind, it.cause)],
                Reverse(it.id),
            )
        })
    }

    /// From when no event of a job is missing, or with `None` no event at all. `None` while the cluster has no events.
    pub(crate) fn events_complete_since(&self, job: Option<&str>) -> Option<u64> {
        let began = self.events().map(Event::first_unix_ms).min()?;
        let of_all = self.events().map(|it| it.all_complete_since_unix_ms);

        let jobs = self.events.of_job.iter();
        let most = jobs.clone().map(|(_, ids)| ids.len()).max()?;
        let wanted = jobs.filter(|(name, _)| job.is_none_or(|it| it == *name));
        let of_jobs = wanted.filter_map(|(name, ids)| {
            let recorded = self.events_of(name).map(|it| it.job_complete_since_unix_ms);
            // Before version 19 of the cluster, a full list has lost its oldest events without a record.
            let is_full = ids.len() >= EVENTS_PER_JOB_MAX
                || self.events.count >= EVENTS_MAX && ids.len() + 1 >= most;
            match recorded.max()? {
                0 if is_full => self.events_of(name).map(Event::first_unix_ms).min(),
                since => Some(since),
            }
        });
        of_jobs.chain(of_all).chain([began]).max()
    }
}
