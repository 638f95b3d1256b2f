//! The list of what has happened, for `dos-cluster events` and the status page.
//!
//! Commands add events as they are applied, so the list costs no log entries. Only for what no command shows does the leader
//! [record one](super::commands::RecordEvent). No rule depends on the list.

mod jobs;
mod programs;
mod room;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::{State, StoreChange, commands::bounded, state::ClusterRecord};
use crate::{
    domain::{ClusterVersion, WorkerRef},
    pb::{Event, EventCause, EventKind, Outage},
};

/// What follows from the events' records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::rules) struct EventIndex {
    /// The ids of each job's events. Those of the cluster itself are under the empty name.
    of_job: BTreeMap<String, BTreeSet<u64>>,
    count: usize,
    last_id: u64,
    revision: u64,
}

impl EventIndex {
    pub(in crate::rules) fn include(&mut self, event: &Event) {
        let ids = self.of_job.entry(event.job.clone()).or_default();
        self.count += usize::from(ids.insert(event.id));
        self.last_id = self.last_id.max(event.id);
        self.revision = self.revision.max(event.revision);
    }

    fn exclude(&mut self, event: &Event) {
        if let Some(ids) = self.of_job.get_mut(&event.job) {
            self.count -= usize::from(ids.remove(&event.id));
            if ids.is_empty() {
                self.of_job.remove(&event.job);
            }
        }
    }
}

impl Event {
    /// An event of the cluster itself.
    pub(in crate::rules) fn new(kind: EventKind, cause: EventCause, unix_ms: u64) -> Self {
        Self {
            unix_ms,
            kind: kind.into(),
            cause: cause.into(),
            ..Self::default()
        }
    }

    /// An event that somebody has asked for.
    fn requested(kind: EventKind, by: &str, unix_ms: u64) -> Self {
        Self {
            detail: by.into(),
            ..Self::new(kind, EventCause::Requested, unix_ms)
        }
    }

    fn of(self, worker: &WorkerRef) -> Self {
        Self {
            job: worker.job.to_string(),
            worker: worker.worker.to_string(),
            ..self
        }
    }

    pub(in crate::rules) fn with_outage_from(self, from_unix_ms: u64) -> Self {
        let outage = Outage {
            from_unix_ms,
            to_unix_ms: None,
        };
        Self {
            outage: Some(outage),
            ..self
        }
    }

    pub(in crate::rules) fn until(mut self, unix_ms: u64) -> Self {
        if let Some(outage) = &mut self.outage {
            outage.to_unix_ms = Some(unix_ms.max(outage.from_unix_ms));
        }
        self
    }

    /// When it, or the first event that it repeats, has happened.
    pub(crate) fn first_unix_ms(&self) -> u64 {
        self.repeats.map_or(self.unix_ms, |it| it.first_unix_ms)
    }

    /// Whether it has an outage that goes on.
    pub(crate) fn is_ongoing(&self) -> bool {
        self.outage.is_some_and(|it| it.to_unix_ms.is_none())
    }
}

impl State {
    pub(crate) fn lists_events(&self) -> bool {
        self.version() >= ClusterVersion::EVENTS
    }

    /// All events, the oldest first.
    pub(crate) fn events(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.cluster_records_from(ClusterRecord::event(1))
            .filter_map(ClusterRecord::as_event)
    }

    /// The events of a job, or with an empty name those of the cluster itself. The oldest comes first.
    pub(crate) fn events_of(&self, job: &str) -> impl DoubleEndedIterator<Item = &Event> + use<'_> {
        let ids = self.events.of_job.get(job).into_iter().flatten();
        ids.filter_map(|id| self.cluster_record(ClusterRecord::event(*id))?.as_event())
    }

    /// Grows with each change of the events.
    pub(crate) fn events_revision(&self) -> u64 {
        self.events.revision
    }

    /// The newest event of a worker, or of a whole job, whose outage goes on.
    pub(crate) fn ongoing(
        &self,
        (job, worker): (&str, &str),
        is_wanted: impl Fn(EventKind) -> bool,
    ) -> Option<&Event> {
        self.events_of(job)
            .rfind(|it| it.is_ongoing() && it.worker == worker && is_wanted(it.kind()))
    }

    pub(in crate::rules) fn add_event(&mut self, event: Event, changes: &mut Vec<StoreChange>) {
        if !self.lists_events() {
            return;
        }
        let job = event.job.clone();
        let mut event = Event {
            id: self.events.last_id + 1,
            detail: bounded(&event.detail),
            ..event
        };
        self.absorb_repeated(&mut event, changes);
        self.put_event(event, changes);
        self.make_room(&job, changes);
    }

    fn remove_event(&mut self, event: &Event, changes: &mut Vec<StoreChange>) {
        self.events.exclude(event);
        self.remove_cluster_record(ClusterRecord::event(event.id));
        changes.push(StoreChange::Job(ClusterRecord::event(event.id)));
    }

    fn put_event(&mut self, mut event: Event, changes: &mut Vec<StoreChange>) {
        event.revision = self.events.revision + 1;
        self.store_event(event, changes);
    }

    /// Keeps its revision, so that nobody who follows the events gets it again.
    fn store_event(&mut self, event: Event, changes: &mut Vec<StoreChange>) {
        let id = ClusterRecord::event(event.id);
        self.put_cluster_record(id, ClusterRecord::Event(event));
        changes.push(StoreChange::Job(id));
    }

    /// Ends the outages of a worker, or of a whole job. Returns whether there was one.
    pub(in crate::rules) fn end_outages(
        &mut self,
        subject: (&str, &str),
        is_wanted: impl Fn(EventKind) -> bool,
        unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) -> bool {
        let mut has_ended = false;
        while let Some(event) = self.ongoing(subject, &is_wanted).cloned() {
            self.put_event(event.until(unix_ms), changes);
            has_ended = true;
        }
        has_ended
    }
}
