//! Records whether a program that serves uses its worker's files.

use super::Outcome;
use crate::{
    domain::{
        Rejected, WorkerRef,
        wire::{CodecError, Field, required},
    },
    pb,
    rules::{State, StoreChange},
};

/// Without effect on other workers than those of `run`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReportUsage {
    pub(crate) worker: WorkerRef,
    pub(crate) usage: pb::FileUsage,
}

impl State {
    pub(in crate::rules) fn report_usage(
        &mut self,
        it: &ReportUsage,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&it.worker)?;
        let id = worker.id;
        // A late report must not bring the finding back.
        let used = pb::FileUsage {
            is_used: true,
            ..it.usage
        };
        if it.usage.epoch == worker.epoch.0
            && let Some(lease) = self.leases.get_mut(&id).filter(|it| it.usage != Some(used))
        {
            lease.usage = Some(it.usage);
            changes.push(StoreChange::Worker(id));
        }
        Ok(Outcome::Recorded)
    }
}

impl From<ReportUsage> for pb::ReportUsage {
    fn from(it: ReportUsage) -> Self {
        Self {
            worker: it.worker.to_pb(),
            usage: Some(it.usage),
        }
    }
}

impl TryFrom<pb::ReportUsage> for ReportUsage {
    type Error = CodecError;
    fn try_from(it: pb::ReportUsage) -> Result<Self, CodecError> {
        Ok(Self {
            worker: Field::from_pb(it.worker)?,
            usage: required("usage", it.usage)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{ReportUsage, pb};
    use crate::{
        domain::Epoch,
        rules::{bench::*, commands::change_lease::tests::change},
    };

    #[test]
    fn only_the_present_program_counts_and_its_first_use_is_final() {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.accept(&change(
            "j/a",
            1,
            pb::change_lease::Action::Acquire(0),
            None,
        ));
        for (epoch, is_used, is_found) in [
            (0, false, false),
            (1, false, true),
            (0, true, true),
            (1, true, false),
            (1, false, false),
        ] {
            bench.accept(&Command::ReportUsage(ReportUsage {
                worker: "j/a".parse().unwrap(),
                usage: pb::FileUsage { epoch, is_used },
            }));
            let lease = &bench.state.leases[&WorkerId(1)];
            assert_eq!(lease.has_unused_files(Epoch(1)), is_found);
            assert!(!lease.has_unused_files(Epoch(2)));
        }
    }
}
