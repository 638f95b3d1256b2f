//! Changes the bookmarks and whole states of a worker of `run`. Each change is safe to repeat.

use super::{Outcome, set_endpoint::bounded};
use crate::{
    domain::{
        ClusterVersion, JournalId, JournalName, Offset, Rejected, WorkerRef,
        journal::VOLUME_JOURNAL,
        limits::{BOOKMARKS_MAX, UNDOS_MAX},
        rejected::what,
        wire::{CodecError, Field, required},
    },
    pb::{self, change_timeline::Change as Step},
    rules::{
        State, StoreChange,
        history::{DEPLOY_BOOKMARK_ID, UNDO, changed, is_bookmark_name},
    },
};

/// Most hosts whose free space is known.
const HOSTS_MAX: usize = 32;

/// Changes the bookmarks and whole states of a worker of `run`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeTimeline {
    pub(crate) worker: WorkerRef,
    pub(crate) at_unix_ms: u64,
    pub(crate) change: Step,
}

impl State {
    pub(in crate::rules) fn change_timeline(
        &mut self,
        it: &ChangeTimeline,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let name = it
            .worker
            .journal(JournalName::new(VOLUME_JOURNAL).expect("a valid name"));
        let journal = self.journal(&name)?;
        let (id, tail) = (journal.id, journal.tail);
        let history = self.history(id).filter(|_| self.is_volume(journal));
        let history = history.ok_or(Rejected::UnknownJournal { journal: name })?;
        match &it.change {
            Step::AddBookmark(new)
                if history
                    .timeline
                    .bookmarks
                    .iter()
                    .any(|it| it.name == new.name) => {}
            Step::AddBookmark(new) => {
                self.check_bookmarks(id, false)?;
                let new = pb::Bookmark {
                    // Otherwise it would count against no limit.
                    id: new.id - u64::from(self.is_of_deploy(new)),
                    position: tail.0,
                    unix_ms: it.at_unix_ms,
                    is_undo: false,
                    expires: new.expires && self.version() >= ClusterVersion::CONTROL,
                    ..new.clone()
                };
                self.history_mut(id, changes).timeline.bookmarks.push(new);
            }
            Step::RemoveBookmark(old) => {
                self.releasing(id, changes, |state, changes| {
                    let bookmarks = &mut state.history_mut(id, changes).timeline.bookmarks;
                    bookmarks.retain(|it| (&it.name, it.id) != (&old.name, old.id));
                });
            }
            Step::HostSpace(space) => {
                let (hosts, host) = (
                    &mut self.history_mut(id, changes).timeline.hosts,
                    bounded(&space.host),
                );
                hosts.retain(|it| it.host != host);
                hosts.insert(0, pb::HostSpace { host, ..*space });
                hosts.truncate(HOSTS_MAX);
            }
            Step::MakeState(moment) => {
                let at = Offset(moment.position);
                let has_records = history
                    .earlier
                    .iter()
                    .any(|it| (it.own_from()..=it.end).contains(&at));
                if has_records && history.pending.is_none() && history.state_at(at.0).is_none() {
                    self.begin_base(id, at, None, changes);
                    self.history_mut(id, changes).timeline.making = Some(*moment);
                }
            }
            Step::DropState(base) => self.drop_state(id, *base, changes),
            Step::DoubtFrom(from) => self.history_mut(id, changes).doubt(*from, tail.0),
            // IMPORTANT: appends that are dated rightly may have overtaken this command.
            Step::Redate(now) => self.redate(id, it.at_unix_ms.max(*now), changes),
        }
        Ok(Outcome::Recorded)
    }

    /// Drops a whole state, unless a bookmark or a rewind needs it.
    fn drop_state(&mut self, id: JournalId, base: u64, changes: &mut Vec<StoreChange>) {
        let history = &self.histories[&id];
        let read = history.pending.as_ref().map(|it| it.at.0);
        if history
            .loose_states()
            .any(|it| it.base == base && Some(it.own_from) != read)
        {
            self.releasing(id, changes, |state, changes| {
                let states = &mut state.history_mut(id, changes).timeline.states;
                states.retain(|it| it.base != base);
            });
        }
    }

    fn is_of_deploy(&self, bookmark: &pb::Bookmark) -> bool {
        bookmark.id == DEPLOY_BOOKMARK_ID && self.version() >= ClusterVersion::DEPLOY_RECORDS
    }

    /// Refuses one more bookmark of a kind. Those of deploys do not count.
    pub(in crate::rules) fn check_bookmarks(
        &self,
        id: JournalId,
        is_undo: bool,
    ) -> Result<(), Rejected> {
        let (what, most) = if is_undo {
            (what::UNDOS, UNDOS_MAX)
        } else {
            (what::BOOKMARKS, BOOKMARKS_MAX)
        };
        let all = self
            .history(id)
            .into_iter()
            .flat_map(|it| &it.timeline.bookmarks)
            .filter(|it| !self.is_of_deploy(it));
        match all.filter(|it| it.is_undo == is_undo).count() < most {
            true => Ok(()),
            false => Err(Rejected::TooMany {
                what,
                count_max: most as u64,
            }),
        }
    }

    /// What is dated in the future has happened by now, but nobody knows when.
    fn redate(&mut self, id: JournalId, now: u64, changes: &mut Vec<StoreChange>) {
        let tail = self.journals[&id].tail;
        let has_dating = self.version() >= ClusterVersion::DATING;
        let history = self.history_mut(id, changes);
        let known = history.marks.at(now).map_or(0, |it| it.offset.0);
        if let Some(last) = history
            .marks
            .last()
            .filter(|it| has_dating && it.unix_ms > now)
        {
            history.dating.add_setback(pb::Setback {
                peak_unix_ms: last.unix_ms,
                dated_to: known,
                position: tail.0,
            });
        }
        let moved = history.marks.redate(now);
        if !moved.is_empty() {
            history.doubt(known, tail.0);
        }
        for doubt in &mut history.timeline.doubts {
            doubt.to = doubt.to.min(tail.0);
        }
        for state in &mut history.timeline.states {
            state.unix_ms = state.unix_ms.min(now);
        }
        changes.extend(moved.into_iter().map(|number| changed(id, number)));
    }
}

impl From<ChangeTimeline> for pb::ChangeTimeline {
    fn from(it: ChangeTimeline) -> Self {
        Self {
            worker: it.worker.to_pb(),
            at_unix_ms: it.at_unix_ms,
            change: Some(it.change),
        }
    }
}

impl TryFrom<pb::ChangeTimeline> for ChangeTimeline {
    type Error = CodecError;
    fn try_from(it: pb::ChangeTimeline) -> Result<Self, CodecError> {
        let change = required("change", it.change)?;
        if matches!(&change, Step::AddBookmark(it) if !is_bookmark_name(&it.name) || it.name.starts_with(UNDO))
        {
            return Err(CodecError::field(
                "name",
                "a bookmark's name may have only letters, digits, '.', '_' and '-'. It must \
                 contain a letter, begin with a letter or digit, and not be too long. The prefix \
                 'undo-' is reserved",
            ));
        }
        Ok(Self {
            worker: Field::from_pb(it.worker)?,
            at_unix_ms: it.at_unix_ms,
            change,
        })
    }
}
