//! Changes [the record of a worker's deploys](crate::rules::deploys), and makes their bookmarks.

use super::Outcome;
use crate::{
    domain::{
        JournalName, Rejected, WorkerId, WorkerRef,
        journal::VOLUME_JOURNAL,
        limits::{BOOKMARKS_MAX, DEPLOYS_MAX},
        wire::{CodecError, Field, required},
    },
    pb::{self, record_deploy::Step, report_copy::Report},
    rules::{
        State, StoreChange,
        history::{DEPLOY_BOOKMARK_ID, UNDO, is_bookmark_name},
        lease::Lease,
    },
};

/// Records a step of a deploy or a rollback. Without effect on other workers than those of `run`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordDeploy {
    pub(crate) worker: WorkerRef,
    pub(crate) at_unix_ms: u64,
    pub(crate) step: Step,
}

impl State {
    pub(in crate::rules) fn record_deploy(
        &mut self,
        it: &RecordDeploy,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let id = self.worker(&it.worker)?.id;
        let Some(lease) = self.leases.get_mut(&id) else {
            return Ok(Outcome::Recorded);
        };
        // Such a step comes late: another version has taken over since.
        if let Step::Start(pb::DeployStart {
            deploy: Some(own), ..
        })
        | Step::Serve(own) = &it.step
            && lease
                .held_deploy()
                .is_some_and(|it| it.digest != own.digest)
        {
            return Ok(Outcome::Recorded);
        }

        let before = lease.clone();
        let record = lease
            .deploys
            .get_or_insert_default()
            .record
            .get_or_insert_default();
        let bookmark = record.apply(&it.step, it.at_unix_ms);
        let needed: Vec<_> = record
            .entries
            .iter()
            .flat_map(|it| it.files.clone())
            .collect();
        changes.push(StoreChange::Worker(id));
        if let Some(name) = bookmark {
            self.add_deploy_bookmark(it, name, &needed, changes);
        }
        if !matches!(it.step, Step::Adopt(_)) {
            self.list_deploy(id, &before, it.at_unix_ms, changes);
        }
        Ok(Outcome::Recorded)
    }

    /// Deploys have a limit of their own. At that limit, the oldest one that is not `needed` goes.
    fn add_deploy_bookmark(
        &mut self,
        it: &RecordDeploy,
        name: String,
        needed: &[String],
        changes: &mut Vec<StoreChange>,
    ) {
        let volume = JournalName::new(VOLUME_JOURNAL).expect("a valid name");
        let Ok(journal) = self.journal(&it.worker.journal(volume)) else {
            return;
        };
        let (id, tail) = (journal.id, journal.tail);
        let Some(history) = self.history(id).filter(|_| self.is_volume(journal)) else {
            return;
        };
        let all = &history.timeline.bookmarks;
        if all.iter().any(|it| it.name == name) {
            return;
        }

        let is_own = |it: &pb::Bookmark| it.id == DEPLOY_BOOKMARK_ID;
        if all.iter().filter(|it| is_own(it)).count() >= BOOKMARKS_MAX
            && let Some(oldest) = all
                .iter()
                .position(|it| is_own(it) && !needed.contains(&it.name))
        {
            self.releasing(id, changes, |state, changes| {
                state
                    .history_mut(id, changes)
                    .timeline
                    .bookmarks
                    .remove(oldest);
            });
        }
        self.history_mut(id, changes)
            .timeline
            .bookmarks
            .push(pb::Bookmark {
                name,
                id: DEPLOY_BOOKMARK_ID,
                expires: true,
                position: tail.0,
                unix_ms: it.at_unix_ms,
                is_undo: false,
            });
    }

    /// Tells the record of a rewind that is done. `undo` is the bookmark of the replaced files.
    pub(super) fn record_rewind(
        &mut self,
        worker: WorkerId,
        (rewind, undo): (u64, &str),
        changes: &mut Vec<StoreChange>,
    ) {
        let record = self.leases.get_mut(&worker).and_then(Lease::record_mut);
        if record.is_some_and(|it| it.note_rewound(rewind, undo)) {
            changes.push(StoreChange::Worker(worker));
        }
    }
}

impl Lease {
    fn record_mut(&mut self) -> Option<&mut pb::DeployRecord> {
        let record = self.deploys.as_mut()?.record.as_mut();
        record.filter(|it| !it.entries.is_empty())
    }

    /// The target of a rollback that has not finished, while the worker is stopped.
    pub(crate) fn unfinished_rollback(&self) -> Option<u64> {
        let last = self.deploys.as_ref()?.record.as_ref()?.entries.last()?;
        let is_unfinished = !last.is_finished && self.is_stopped();
        is_unfinished.then_some(last.rollback.as_ref()?.to)
    }

    /// The holder's deploy, if it has noted one.
    fn held_deploy(&self) -> Option<pb::Deploy> {
        let deploy = self.deploys.as_ref()?.of(self.holder.as_ref()?.id);
        Some(deploy).filter(|it| it.serial > 0)
    }

    /// Tells the record what a host says about its program. `epoch` is the worker's.
    pub(super) fn record_report(&mut self, report: &Report, epoch: u64, unix_ms: u64) {
        let (holder, held) = (self.holder.as_ref().map(|it| it.id), self.held_deploy());
        match (report, held, self.record_mut()) {
            (Report::Program(program), Some(deploy), Some(record))
                if holder == Some(program.runner)
                    && program.stage() >= pb::ProgramStage::Serving =>
            {
                // A host of release 0.5.0 does not record its start.
                record.pass_to(deploy, "", unix_ms);
                record.note_serving(program.stage() == pb::ProgramStage::Stable);
            }
            (Report::Failed(failure), Some(deploy), Some(record))
                if failure.epoch == epoch && record.runs(deploy.digest) =>
            {
                record.note_failure();
            }
            _ => {}
        }
    }
}

impl From<RecordDeploy> for pb::RecordDeploy {
    fn from(it: RecordDeploy) -> Self {
        Self {
            worker: it.worker.to_pb(),
            at_unix_ms: it.at_unix_ms,
            step: Some(it.step),
        }
    }
}

fn is_valid(step: &Step) -> bool {
    let is_name = |it: &str| it.is_empty() || is_bookmark_name(it);
    let is_adoptable = |it: &pb::DeployEntry| {
        it.rollback.is_none() && is_name(&it.bookmark) && is_name(it.files())
    };
    match step {
        Step::Adopt(it) => {
            it.pending.is_none()
                && it.entries.len() <= DEPLOYS_MAX
                && it.entries.iter().all(is_adoptable)
        }
        Step::Begin(it) | Step::Start(it) => {
            it.deploy.is_some() && is_name(&it.bookmark) && !it.bookmark.starts_with(UNDO)
        }
        Step::RollBack(it) => is_name(&it.bookmark),
        Step::Attempt(_) | Step::Serve(_) | Step::Fail(_) | Step::Succeed(_) => true,
    }
}

impl TryFrom<pb::RecordDeploy> for RecordDeploy {
    type Error = CodecError;
    fn try_from(it: pb::RecordDeploy) -> Result<Self, CodecError> {
        let step = required("step", it.step)?;
        if !is_valid(&step) {
            return Err(CodecError::field(
                "step",
                "the request to record a deploy is incomplete, or has too many entries or an \
                 invalid bookmark name",
            ));
        }
        Ok(Self {
            worker: Field::from_pb(it.worker)?,
            at_unix_ms: it.at_unix_ms,
            step,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        pb::{change_lease::Action, change_timeline::Change},
        rules::{bench::*, commands::change_lease::tests::change},
    };

    fn bookmark(name: String, id: u64) -> Command {
        Command::ChangeTimeline(ChangeTimeline {
            worker: "j/w".parse().unwrap(),
            at_unix_ms: 0,
            change: Change::AddBookmark(pb::Bookmark {
                name,
                id,
                ..pb::Bookmark::default()
            }),
        })
    }

    fn deploy(bench: &mut Bench, serial: u64, digest: u64) {
        let start = pb::DeployStart {
            deploy: Some(pb::Deploy { serial, digest }),
            bookmark: format!("deploy-{serial}"),
        };
        for step in [Step::Begin(start.clone()), Step::Start(start)] {
            let worker = "j/w".parse().unwrap();
            bench.accept(&Command::RecordDeploy(RecordDeploy {
                worker,
                at_unix_ms: serial,
                step,
            }));
        }
    }

    #[test]
    fn the_bookmarks_of_deploys_and_of_people_do_not_block_each_other() {
        let bench = &mut Bench::default();
        bench.raise_to_newest();
        bench.accept(&change("j/w", 1, Action::Acquire(0), None));
        let journal = bench.open(&format!("j/w/{VOLUME_JOURNAL}"), 1);
        bench.append(&journal, 0, "files").unwrap();

        // Only the second deploy changes the version, so the first one's entry needs its bookmark.
        for serial in 1..=100 {
            deploy(bench, serial, serial.min(2));
        }
        for nth in 0..BOOKMARKS_MAX {
            bench.accept(&bookmark(format!("own-{nth}"), DEPLOY_BOOKMARK_ID));
        }
        bench.refuse(&bookmark("more".into(), 1));
        deploy(bench, 101, 3);

        let all = &bench
            .state
            .histories
            .values()
            .next()
            .unwrap()
            .timeline
            .bookmarks;
        let has = |name: &str| all.iter().any(|it| it.name == name);
        assert_eq!(all.len(), 2 * BOOKMARKS_MAX);
        assert!(has("deploy-2") && has("deploy-101") && has("own-0") && !has("deploy-3"));
    }
}
