//! The events of whole jobs, and of workers that are taken over or removed.

use crate::{
    domain::{CheckpointId, JobName, TakeoverInfo, WorkerRef},
    pb::{self, Event, EventCause, EventKind},
    rules::{State, StoreChange, Takeover, job::Rollback},
};

fn of_job(job: &JobName, kind: EventKind, by: &TakeoverInfo) -> Event {
    Event {
        job: job.to_string(),
        ..Event::requested(kind, &by.by, by.at_unix_ms)
    }
}

fn numbers(checkpoint: Option<CheckpointId>) -> Vec<u64> {
    checkpoint.map_or_else(Vec::new, |it| vec![it.rollback_epoch, it.number])
}

impl State {
    /// Comes before the rollback itself, which may be a repetition.
    pub(in crate::rules) fn list_rollback(
        &mut self,
        job: &JobName,
        (plan, target): (&Rollback, &pb::RollbackTarget),
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        if self.recovery(job).rollback.as_ref() == Some(plan) {
            return;
        }
        let kind = match plan.discarded_line.is_some() || target.savepoint.is_some() {
            true => EventKind::Rewind,
            false => EventKind::Rollback,
        };
        let mut event = Event {
            numbers: numbers(plan.checkpoint),
            ..of_job(job, kind, by)
        };
        if let Some(worker) = &target.worker {
            event.set_cause(EventCause::WorkerRestarted);
            event.detail.clone_from(worker);
        }
        self.add_event(event, changes);
    }

    pub(in crate::rules) fn list_job_stop(
        &mut self,
        job: &JobName,
        stopped: bool,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        let is_stop = |kind| kind == EventKind::Stop;
        self.end_outages((job.as_str(), ""), is_stop, by.at_unix_ms, changes);
        let event = match stopped {
            true => of_job(job, EventKind::Stop, by).with_outage_from(by.at_unix_ms),
            false => of_job(job, EventKind::Start, by),
        };
        self.add_event(event, changes);
    }

    /// Whether a takeover, which is not applied yet, is worth an event. A start of a program or of a job's worker includes one.
    pub(in crate::rules) fn is_takeover_news(&self, takeover: &Takeover) -> bool {
        let Ok(worker) = self.worker(&takeover.worker) else {
            return false;
        };
        let Some(lease) = self.lease(worker.id) else {
            let rollback = self.recovery(&worker.name.job).rollback.as_ref();
            let is_awaited = rollback.is_some_and(|it| it.waiting.contains(&worker.id));
            return !is_awaited && !worker.journals.is_empty();
        };
        let has_primary = lease.holder.as_ref().is_some_and(|it| it.lease_ms > 0);
        !has_primary || lease.serves() && lease.interruption.is_none()
    }

    pub(in crate::rules) fn list_takeover(
        &mut self,
        takeover: &Takeover,
        checkpoint: Option<CheckpointId>,
        changes: &mut Vec<StoreChange>,
    ) {
        let Takeover { by, at_unix_ms, .. } = takeover;
        let event = Event {
            numbers: numbers(checkpoint),
            ..Event::requested(EventKind::Takeover, by, *at_unix_ms).of(&takeover.worker)
        };
        self.add_event(event, changes);
        if let Ok(worker) = self.worker(&takeover.worker)
            && self.lease(worker.id).is_some_and(|it| it.holder.is_some())
        {
            self.interrupt(worker.id, (EventCause::TakenOver, by), *at_unix_ms, changes);
        }
    }

    /// Lists the removal of a worker, or with `None` of the whole job. That ends their outages.
    pub(in crate::rules) fn list_removal(
        &mut self,
        job: &JobName,
        worker: Option<&WorkerRef>,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        let name = worker.map(|it| it.worker.to_string());
        let ended = self.events_of(job.as_str()).filter(|it| it.is_ongoing());
        let ended = ended.filter(|it| name.as_ref().is_none_or(|name| it.worker == *name));
        for event in Vec::from_iter(ended.cloned()) {
            self.put_event(event.until(by.at_unix_ms), changes);
        }
        let event = Event {
            worker: name.unwrap_or_default(),
            ..of_job(job, EventKind::Removal, by)
        };
        self.add_event(event, changes);
    }
}
