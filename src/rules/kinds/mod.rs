//! The kinds of workers: how the servers learn them, and what each command may do to each.
//!
//! ```text
//! table     what a command may do to a worker of each kind
//! upgrade   derives the kinds of the workers that were stored before version 19
//! ```
//!
//! A job's recovery line, rollbacks and rewinds concern only its [members](WorkerKind::is_member).
//! Below version 19 of the cluster every worker without a lease is a member, and no kind is stored.

mod table;
mod upgrade;

pub(crate) use table::{Action, advice_for_program_command};

use super::{Command, OpenJournal, State, StoreChange, Worker};
use crate::{
    domain::{
        ClusterVersion, JobName, JournalName, Rejected, RestorePoint, WorkerId, WorkerKind,
        journal::VOLUME_JOURNAL, legacy,
    },
    pb::KindSource,
};
use table::{Rule, Standing};

impl State {
    pub(crate) fn records_kinds(&self) -> bool {
        self.version() >= ClusterVersion::KINDS
    }

    /// Whether the job's recovery line waits for a worker.
    pub(crate) fn line_waits_for(&self, worker: &Worker) -> bool {
        worker.is_in_roster() && worker.kind.is_member()
    }

    /// Whether this is the number of a member. A deleted worker counts, because only members are in a job's lists.
    pub(in crate::rules) fn is_member(&self, id: WorkerId) -> bool {
        self.workers.get(&id).is_none_or(|it| it.kind.is_member())
    }

    pub(in crate::rules) fn has_bytes(&self, worker: &Worker) -> bool {
        let mut journals = worker.journals.values();
        journals.any(|id| self.journals[id].tail.0 > 0)
    }

    /// The kind of a new worker. The members of a library's job are fixed, so no other worker joins those.
    pub(in crate::rules) fn kind_of_new(
        &self,
        job: &JobName,
        asked: Option<WorkerKind>,
    ) -> WorkerKind {
        match asked.unwrap_or(WorkerKind::Member) {
            kind if kind.is_member() && self.recovery(job).resumes_itself => WorkerKind::Writer,
            kind => kind,
        }
    }

    fn rule_for(&self, worker: &Worker, action: Action) -> Rule {
        let job = &worker.name.job;
        let standing = Standing {
            is_in_library_job: self.recovery(job).resumes_itself,
            has_bytes: self.has_bytes(worker),
            has_checkpoints: !worker.checkpoints.is_empty(),
            has_peers: self.has_checkpoints(job) || self.jobs[job].checkpoints.members() > 1,
            is_in_doubt: worker.kind_source == KindSource::Upgrade && worker.checkpoints.is_empty(),
            may_be_mirrored: matches!(worker.kind_source, KindSource::Mirror | KindSource::Stored),
        };
        table::rule(action, worker.kind, standing)
    }

    /// Refuses an action that is for other kinds. Returns the kind that the worker has afterwards.
    pub(in crate::rules) fn check_kind(
        &self,
        worker: &Worker,
        action: Action,
    ) -> Result<WorkerKind, Rejected> {
        if !self.records_kinds() {
            return Ok(worker.kind);
        }
        match self.rule_for(worker, action) {
            Rule::Allow => Ok(worker.kind),
            Rule::Become(kind) => Ok(kind),
            Rule::Refuse(advice) => Err(Rejected::WrongWorkerKind {
                worker: worker.name.clone(),
                kind: worker.kind,
                advice: advice.into(),
            }),
        }
    }

    /// Why a call must not propose this command: it would destroy the files of a program of `run`.
    ///
    /// This is no [`Rejected`], because it holds at every version of the cluster, and old logs must replay as they did.
    pub(crate) fn harm_to_run(&self, command: &Command) -> Option<String> {
        let is_volume = |it: &JournalName| it.as_str() == VOLUME_JOURNAL;
        let (worker, action) = match command {
            Command::DeleteJournal(super::DeleteJournal { journal, .. })
            | Command::PruneJournal(super::PruneJournal { journal, .. })
                if is_volume(&journal.journal) =>
            {
                (&journal.owner, Action::RemoveJournal)
            }
            Command::Takeover(it) if it.point != RestorePoint::Latest => {
                (&it.worker, Action::GoBack)
            }
            Command::OpenJournal(it) if !is_volume(&it.journal.journal) => {
                (&it.journal.owner, Action::AddJournal)
            }
            Command::FoldJournal(it) if is_volume(&it.journal.journal) => {
                (&it.journal.owner, Action::Compact)
            }
            _ => return None,
        };
        let worker = self.worker(worker).ok().filter(|it| it.is_program())?;
        match self.rule_for(worker, action) {
            Rule::Refuse(advice) => Some(format!(
                "worker {} is {}: {advice}",
                worker.name, worker.kind
            )),
            _ => None,
        }
    }

    /// Gives a worker another kind, and has the recovery line follow. A member that leaves must have no checkpoint.
    pub(in crate::rules) fn change_kind(
        &mut self,
        id: WorkerId,
        kind: WorkerKind,
        changes: &mut Vec<StoreChange>,
    ) {
        let worker = &self.workers[&id];
        if worker.kind == kind {
            return;
        }
        let (job, was_member) = (worker.name.job.clone(), worker.kind.is_member());
        let source = match (was_member == kind.is_member(), self.has_bytes(worker)) {
            (true, _) => worker.kind_source,
            (false, _) if worker.kind == WorkerKind::Mirror => KindSource::Mirror,
            (false, true) => KindSource::Change,
            (false, false) => KindSource::FirstOpen,
        };
        if kind.is_member() && !was_member {
            self.record_roster(&job, changes);
            self.note_new_worker(&job, changes);
        }

        let line = self.line_id(&job);
        let (worker, of_job) = self.checkpoints_mut(id);
        (worker.kind, worker.kind_source) = (kind, source);
        match kind.is_member() {
            true => of_job.include(worker),
            false => of_job.exempt(worker),
        }
        changes.push(StoreChange::Worker(id));
        if was_member && self.line_id(&job) != line {
            self.note_line_moved(&job, line, changes);
        }
    }

    /// Makes a plain writer or a mirror a member, because it commits a checkpoint. If the upgrade could not tell what it
    /// was, the same holds for its peers, and the job must not complete that checkpoint without them.
    pub(in crate::rules) fn join_by_checkpoint(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        let is_open =
            |it: &Worker| (it.kind, it.kind_source) == (WorkerKind::Writer, KindSource::Upgrade);
        let worker = &self.workers[&id];
        let peers = self.job(&worker.name.job).into_iter().flatten();
        let peers = peers.filter(|it| is_open(worker) && is_open(it) && it.is_in_roster());
        for id in Vec::from_iter(peers.map(|it| it.id).chain([id])) {
            self.change_kind(id, WorkerKind::Member, changes);
        }
    }

    /// Follows a checkpoint that was found in a worker's journals. A mirror may carry the journals of Wallaroo, too.
    pub(in crate::rules) fn note_found_checkpoint(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        let worker = &self.workers[&id];
        let Ok(kind) = self.check_kind(worker, Action::FindCheckpoint) else {
            return;
        };
        // The ids of Wallaroo would hold up a job whose members commit their own.
        let commits = |it: &Worker| it.newest_checkpoint().is_some_and(|it| !it.found);
        if kind != worker.kind && !self.roster_of(&worker.name.job).any(commits) {
            self.change_kind(id, kind, changes);
        }
    }

    /// Has the line wait for a mirror that carries an event log of Wallaroo. Its peers would otherwise
    /// complete their first checkpoint without it.
    pub(in crate::rules) fn note_event_log(
        &mut self,
        id: WorkerId,
        open: &OpenJournal,
        changes: &mut Vec<StoreChange>,
    ) {
        let families = legacy::families([(open.journal.journal.as_str(), open.kind, ())]);
        let is_event_log = families.values().any(|it| !it.logs.is_empty());
        if is_event_log && self.workers[&id].kind == WorkerKind::Mirror {
            self.note_found_checkpoint(id, changes);
        }
    }

    /// Notes that a mirror has opened a worker. If that is a member, a mirror may open it again.
    pub(in crate::rules) fn note_mirror(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        if self.records_kinds() && self.workers[&id].kind == WorkerKind::Member {
            self.worker_mut(id).kind_source = KindSource::Mirror;
            changes.push(StoreChange::Worker(id));
        }
    }
}
