//! What a takeover or a rollback may do only if its request says so.
//!
//! The servers decide this when they apply the command. A checkpoint that is completed after the
//! caller's last look is therefore protected too.

use super::Rollback;
use crate::{
    domain::{CheckpointId, Consent, JobName, Rejected, WorkerId},
    rules::{Checkpoint, State, Takeover, Worker},
};

impl State {
    /// Refuses a takeover that lacks the consent it needs. `point` is the checkpoint it goes to.
    pub(in crate::rules) fn check_takeover(
        &self,
        worker: &Worker,
        takeover: &Takeover,
        point: Option<&Checkpoint>,
    ) -> Result<(), Rejected> {
        if !self.needs_consent() {
            return Ok(());
        }
        let consent = takeover.consent.unwrap_or_default();
        if !consent.alone {
            self.check_return(worker)?;
        }
        self.check_primary(worker, takeover)?;
        let Some(point) = point else {
            return Ok(());
        };

        // Wallaroo's workers agree on a checkpoint among themselves when one of them restarts.
        if !consent.alone && !point.found && self.goes_back_alone(worker, point.id) {
            return Err(Rejected::RolledBackAlone {
                worker: worker.name.clone(),
                id: point.id,
            });
        }

        let job = &worker.name.job;
        let line = self.line_with(worker).max(self.recovery(job).reopened_line);
        match worker.newest_checkpoint().map(|it| it.id) {
            Some(newest) if newest > point.id && Some(point.id) != line && !consent.discard => {
                Err(Rejected::DiscardsCheckpoints {
                    job: job.clone(),
                    after: Some(point.id),
                    newest,
                })
            }
            _ => Ok(()),
        }
    }

    fn check_primary(&self, worker: &Worker, takeover: &Takeover) -> Result<(), Rejected> {
        let lease = self.leases.get(&worker.id);
        let Some((lease, holder)) = lease.and_then(|it| Some((it, it.holder.as_ref()?))) else {
            return Ok(());
        };
        let silent_ms = takeover.at_unix_ms.saturating_sub(holder.seen_unix_ms);
        let is_allowed = match takeover.consent {
            // After an outage even a live primary is overdue, so the client watches the lease.
            Some(consent) => consent.fence_primary || holder.lease_ms == 0,
            // Clients of 0.6.0 do not watch it, and its primaries send no consent for themselves.
            None => !holder.sends_consent || !lease.is_renewed(takeover.at_unix_ms),
        };
        match is_allowed {
            true => Ok(()),
            false => Err(Rejected::ProgramRuns {
                worker: worker.name.clone(),
                host: holder.host.clone(),
                revision: lease.revision,
                remaining_ms: holder.lease_ms.saturating_sub(silent_ms),
            }),
        }
    }

    /// Whether other workers of the job would keep what a worker has done after checkpoint `id`.
    fn goes_back_alone(&self, worker: &Worker, id: CheckpointId) -> bool {
        let job = &worker.name.job;
        let recovery = self.recovery(job);
        let joins = |it: &Rollback| {
            it.checkpoint == Some(id) && self.check_join(worker, it.rollback_epoch).is_ok()
        };
        if recovery.is_independent || recovery.rollback.as_ref().is_some_and(joins) {
            return false;
        }

        let removed = recovery
            .removal_of(worker.id)
            .filter(|_| !worker.is_in_roster())
            .map(|place| &*recovery.removals[place].workers);
        let recorded = removed.or(recovery.recorded_workers(id));
        let is_other = |it: &WorkerId| *it != worker.id && self.workers.contains_key(it);
        self.roster_of(job).any(|it| it.id != worker.id)
            || recorded.unwrap_or_default().iter().any(is_other)
    }

    /// Refuses a planned rollback that lacks the consent it needs, unless it is done already.
    pub(in crate::rules) fn check_rollback(
        &self,
        job: &JobName,
        plan: &Rollback,
        consent: Consent,
    ) -> Result<(), Rejected> {
        if !self.needs_consent() || self.recovery(job).rollback.as_ref() == Some(plan) {
            return Ok(());
        }
        if let Some(newest) = plan.discarded_line.filter(|_| !consent.discard) {
            return Err(Rejected::DiscardsCheckpoints {
                job: job.clone(),
                after: plan.checkpoint,
                newest,
            });
        }
        match plan.checkpoint {
            Some(id)
                if plan.deleted > 0 && !consent.alone && !self.recovery(job).is_independent =>
            {
                Err(Rejected::LacksDeletedWorkers {
                    job: job.clone(),
                    id,
                    deleted: plan.deleted,
                })
            }
            _ => Ok(()),
        }
    }
}
