//! When the recovery line has gone back, so that commands can name the confirmed checkpoints that
//! they have discarded.

use crate::{
    domain::{CheckpointId, JobName, wire::message},
    pb,
    rules::{State, StoreChange},
};

const SETBACKS_MAX: usize = 16;

/// The loss of the confirmed checkpoints after `to`, up to `from`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LineSetback {
    /// Counts the job's setbacks, from 1.
    number: u64,
    from: CheckpointId,
    /// `None`: the job has no recovery line any more.
    to: Option<CheckpointId>,
}

impl State {
    pub(super) fn note_setback(
        &mut self,
        job: &JobName,
        (from, to): (Option<CheckpointId>, Option<CheckpointId>),
        changes: &mut Vec<StoreChange>,
    ) {
        let Some(from) = from.filter(|_| to < from && self.records_rollbacks()) else {
            return;
        };
        self.change_recovery(job, changes, |it| {
            let number = it.setbacks.last().map_or(0, |it| it.number) + 1;
            it.setbacks.push(LineSetback { number, from, to });
            if it.setbacks.len() > SETBACKS_MAX {
                it.setbacks.remove(0);
            }
        });
    }
}

message! { LineSetback = pb::LineSetback { number, from, to } }
