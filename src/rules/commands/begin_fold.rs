//! Has the servers make a base of a journal. [`TendHistory`](super::TendHistory) does the rest.

use super::{Outcome, set_endpoint::bounded};
use crate::{
    domain::{
        Epoch, FencingToken, JournalId, JournalKind, JournalRef, Offset, Rejected,
        journal::fold_copy, wire::message,
    },
    pb,
    rules::{Journal, State, StoreChange, history::Pending},
};

/// Has the servers fold a journal, or rewind a worker of `run`. The answer is [`Outcome::JournalFolded`], at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeginFold {
    pub(crate) journal: JournalRef,
    /// Refuse unless this is the current epoch.
    pub(crate) epoch: Option<Epoch>,
    /// Refuse unless the journal's end was cut off this often.
    pub(crate) cuts: Option<u64>,
    /// The base makes the files at this offset.
    pub(crate) at: Offset,
    /// `None`: the records after `at` stay in force.
    pub(crate) rewind: Option<pb::Rewind>,
}

impl State {
    pub(in crate::rules) fn begin_fold(
        &mut self,
        begin: &BeginFold,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let done = Outcome::JournalFolded { needed_by: None };
        let worker = self.worker(&begin.journal.owner)?;
        worker.fence(begin.epoch.unwrap_or(worker.epoch))?;
        let journal = self.journal(&begin.journal)?;
        if journal.kind != JournalKind::Ops {
            return Err(Rejected::WrongKind {
                journal: begin.journal.clone(),
                has: journal.kind,
                wanted: JournalKind::Ops,
            });
        }
        if self.is_begun(journal, begin) {
            return Ok(done);
        }
        let view = self.view(journal, begin.at).journal;
        let is_possible = match begin.rewind {
            Some(_) => self.is_volume(journal),
            None => begin.at > journal.own_from(),
        };
        if !is_possible
            || begin.at > view.tail
            || view.fold.is_some_and(|fold| begin.at < fold.cut_min)
            || begin.cuts.is_some_and(|cuts| cuts != journal.end_cuts())
        {
            return Err(journal.wrong_offset(begin.at));
        }
        if begin.rewind.is_some() {
            self.check_bookmarks(journal.id, true)?;
        }
        self.begin_base(journal.id, begin.at, begin.rewind.as_ref(), changes);
        Ok(done)
    }

    /// Begins a base with the files at an offset, in place of any other that is being made.
    pub(in crate::rules) fn begin_base(
        &mut self,
        id: JournalId,
        at: Offset,
        rewind: Option<&pb::Rewind>,
        changes: &mut Vec<StoreChange>,
    ) {
        self.abandon_fold(id, changes);
        self.drop_fold_copy(id, changes);
        let base = self.add_nameless(id, changes);
        let history = self.history_mut(id, changes);
        history.pending = Some(Pending {
            files_bytes: history.size.bytes,
            base,
            at,
            crc32c: 0,
            rewind: rewind.map(|rewind| pb::Rewind {
                by: bounded(&rewind.by),
                ..*rewind
            }),
            own_from: None,
        });
    }

    /// Adds an empty journal that belongs to the history of another one.
    pub(in crate::rules) fn add_nameless(
        &mut self,
        of: JournalId,
        changes: &mut Vec<StoreChange>,
    ) -> JournalId {
        let id = JournalId(self.counters.next_journal);
        self.counters.next_journal += 1;
        let journal = &self.journals[&of];
        let name = (journal.name.clone(), JournalKind::Ops);
        self.put_journal(Journal {
            scan: None,
            base_of: Some(of),
            ..Journal::empty(id, journal.owner, name, FencingToken::default())
        });
        changes.push(StoreChange::Journal(id));
        id
    }

    /// Nobody has asked a restored or recovered cluster for the rewinds that were under way in the old one.
    pub(super) fn abandon_rewinds(&mut self, changes: &mut Vec<StoreChange>) {
        let rewinding = self
            .histories
            .iter()
            .filter(|(_, it)| it.pending.as_ref().is_some_and(|it| it.rewind.is_some()));
        for id in rewinding.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.abandon_fold(id, changes);
        }
    }

    /// Whether the command is a repetition, or asks for a fold while one is under way. A rewind replaces whatever is.
    fn is_begun(&self, journal: &Journal, begin: &BeginFold) -> bool {
        let Some(history) = self.history(journal.id) else {
            return false;
        };
        let Some(rewind) = &begin.rewind else {
            return history.pending.is_some();
        };
        let pending = history.pending.as_ref().and_then(|it| it.rewind.as_ref());
        pending.is_some_and(|it| it.id == rewind.id)
            || history.rewound.is_some_and(|it| it.id == rewind.id)
            || !history.timeline.refusal.is_empty() && history.timeline.refused_rewind == rewind.id
    }

    /// Removes what a worker of an earlier release has copied for a fold of its own.
    fn drop_fold_copy(&mut self, id: JournalId, changes: &mut Vec<StoreChange>) {
        let journal = &self.journals[&id];
        let (owner, name) = (journal.owner, fold_copy(&journal.name));
        let copy = name.and_then(|name| self.workers[&owner].journals.get(&name).copied());
        if let Some(copy) = copy {
            self.forget(owner, &[copy], changes);
            self.drop_journal(copy, changes);
        }
    }

    /// Gives the workers of `run` their histories, when the cluster reaches the version that has them.
    pub(super) fn adopt_stores(&mut self, changes: &mut Vec<StoreChange>) {
        let volumes = self.journals().filter(|journal| self.is_volume(journal));
        for id in volumes.map(|journal| journal.id).collect::<Vec<_>>() {
            self.drop_fold_copy(id, changes);
            self.history_mut(id, changes);
        }
    }
}

message! { BeginFold = pb::BeginFold { journal, epoch, cuts, at, rewind } }
