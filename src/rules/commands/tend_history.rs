//! The steps of the servers' work on a journal's [history](crate::rules::history). Each is safe to repeat, by any member.

use super::{Outcome, set_endpoint::bounded};
use crate::{
    domain::{
        CheckpointId, JournalId, Offset, Rejected, TakeoverInfo,
        limits::{GENERATIONS_MAX, PADDING_BYTES_MIN},
        wire::{CodecError, required},
    },
    pb::{
        self, TrimCause,
        tend_history::{Extend, Finish, Step, Trim},
    },
    rules::{
        Checkpoint, Journal, State, StoreChange,
        history::{Generation, Item, List, Pending, Problem, StoredRange, UNDO, changed},
        journal::Fold,
    },
};

/// How many offsets a rewind skips. It is more than a host can have left unsent, so no earlier copy seems to continue the journal.
const REWIND_GAP_BYTES: u64 = 512 << 20;

/// One step of the servers' work on a journal's history. The answer is [`Outcome::JournalFolded`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TendHistory {
    pub(crate) journal: JournalId,
    pub(crate) at_unix_ms: u64,
    pub(crate) step: Step,
}

impl State {
    pub(in crate::rules) fn tend_history(
        &mut self,
        log_index: u64,
        tend: &TendHistory,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let (id, mut needed_by) = (tend.journal, None);
        if self.history(id).is_none() {
            return Err(Rejected::UnknownJournalId { journal: id });
        }
        match &tend.step {
            Step::Measure(size) => self.measure(id, *size, changes),
            Step::Extend(extend) => self.extend_fold(id, extend, changes)?,
            Step::Finish(finish) => {
                needed_by = self.releasing(id, changes, |state, changes| {
                    state.finish_fold(id, finish, (log_index, tend.at_unix_ms), changes)
                })?;
            }
            Step::Trim(trim) => self.releasing(id, changes, |state, changes| {
                state.trim_history(id, trim, tend.at_unix_ms, changes);
            }),
            Step::Report(report) => {
                let mut rewind = None;
                if report.base != 0 {
                    rewind = self
                        .pending(id, report.base)?
                        .0
                        .rewind
                        .as_ref()
                        .map(|it| it.id)
                        .filter(|_| self.has_bookmarks());
                    self.abandon_fold(id, changes);
                }
                let (history, why) = (self.history_mut(id, changes), bounded(&report.problem));
                match rewind {
                    Some(rewind) => {
                        (history.timeline.refused_rewind, history.timeline.refusal) = (rewind, why)
                    }
                    None => history.problem = why.into(),
                }
            }
        }
        Ok(Outcome::JournalFolded { needed_by })
    }

    /// The base that is being made, with its journal, if it is this one.
    pub(crate) fn pending(
        &self,
        id: JournalId,
        base: u64,
    ) -> Result<(&Pending, &Journal), Rejected> {
        let journal = JournalId(base);
        let pending = self.history(id).and_then(|it| it.pending.as_ref());
        let pending = pending.filter(|pending| pending.base == journal);
        let found = pending.zip(self.journal_by_id(journal));
        found.ok_or(Rejected::UnknownJournalId { journal })
    }

    fn measure(&mut self, id: JournalId, size: pb::FilesSize, changes: &mut Vec<StoreChange>) {
        // A size from before a rewind is that of other files.
        if size.at >= self.journals[&id].own_from().0 {
            let known = &mut self.history_mut(id, changes).size;
            let peak_bytes = size.peak_bytes.max(known.peak_bytes);
            *known = pb::FilesSize { peak_bytes, ..size };
        }
    }

    fn extend_fold(
        &mut self,
        id: JournalId,
        extend: &Extend,
        changes: &mut Vec<StoreChange>,
    ) -> Result<(), Rejected> {
        let (pending, base) = self.pending(id, extend.base)?;
        let at = Offset(extend.at);
        let end = at.advance(extend.data.len());
        let end = end.ok_or_else(|| base.wrong_offset(at))?;
        if end <= base.tail {
            return Ok(()); // whether these were the same bytes, the next checksum tells
        }
        if (at, extend.crc32c_before) != (base.tail, pending.crc32c) {
            return Err(base.wrong_offset(at));
        }
        let journal = base.id;
        self.journal_mut(journal).tail = end;
        if let Some(pending) = &mut self.history_mut(id, changes).pending {
            pending.crc32c = extend.crc32c;
        }
        let data = extend.data.clone();
        changes.push(StoreChange::Chunk { journal, at, data });
        changes.push(StoreChange::Journal(journal));
        Ok(())
    }

    /// The checkpoint that keeps a journal from being folded at an offset. Those of a worker of `run` go with its old history instead.
    pub(crate) fn fold_waits_for(&self, journal: &Journal, at: Offset) -> Option<CheckpointId> {
        if self.is_volume(journal) {
            return None;
        }
        let mut needing = self.checkpoints_before(journal, at);
        needing
            .find(|it| !self.fold_passes(journal, it))
            .map(|it| it.id)
    }

    /// The checkpoints that cover some of a journal's bytes, but not all before `at`.
    fn checkpoints_before(
        &self,
        journal: &Journal,
        at: Offset,
    ) -> impl Iterator<Item = &Checkpoint> {
        let needs = move |it: &&Checkpoint| (1..at.0).contains(&it.covered(journal.id).0);
        let checkpoints = self.workers[&journal.owner].checkpoints.values();
        checkpoints.filter(needs)
    }

    /// Puts the base into force, unless a checkpoint needs the present one: then it returns that.
    fn finish_fold(
        &mut self,
        id: JournalId,
        finish: &Finish,
        (log_index, unix_ms): (u64, u64),
        changes: &mut Vec<StoreChange>,
    ) -> Result<Option<CheckpointId>, Rejected> {
        let (pending, base) = self.pending(id, finish.base)?;
        let list = self.finished_list(id, finish)?;
        let base_end = list.as_ref().map_or(base.tail, List::end);
        if let Some(moment) = self.histories[&id].timeline.making {
            if !self.is_volume(&self.journals[&id]) {
                self.finish_saved(id, (base_end, Offset(finish.own_from)), list, changes)?;
                return Ok(None);
            }
            self.finish_state(id, (base.id, base_end), moment, changes);
            self.keep_pending(id, list, changes);
            return Ok(None);
        }
        let journal = &self.journals[&id];
        let least = base_end.0 + PADDING_BYTES_MIN;
        let (end, own_from) = match pending.rewind {
            Some(_) => (
                journal.tail,
                Offset(least.max(journal.tail.0 + REWIND_GAP_BYTES)),
            ),
            None => (Offset(finish.own_from), Offset(finish.own_from)),
        };
        if pending.rewind.is_none() {
            let least = least.max(journal.own_from().0 + 1);
            if !(least..=pending.at.0).contains(&end.0) || journal.check_cut(end).is_err() {
                return Err(journal.wrong_offset(end));
            }
            if let Some(checkpoint) = self.fold_waits_for(journal, end) {
                if let Some(pending) = &mut self.history_mut(id, changes).pending {
                    pending.own_from = Some(end);
                }
                return Ok(Some(checkpoint));
            }
        }
        let fold = Fold {
            count: journal.fold.map_or(1, |before| before.count + 1),
            base: base.id,
            base_end,
            own_from,
            cut_min: own_from,
        };
        let (rewind, files_bytes) = (pending.rewind.clone(), pending.files_bytes);
        let rewound_bytes = if list.is_some() {
            files_bytes
        } else {
            base_end.0
        };
        // All checks have passed: from here on the state changes.
        self.keep_pending(id, list, changes);
        let journal = self.journal_mut(id);
        journal.cuts += 1;
        let replaced = journal.fold.replace(fold);
        changes.extend([id, fold.base].map(StoreChange::Journal));
        let history = self.history_mut(id, changes);
        history.problem = Problem::None;
        let peak_bytes = files_bytes.max(history.size.bytes);
        history.earlier.push(Generation {
            fold: replaced,
            end,
            peak_bytes: std::mem::replace(&mut history.size.peak_bytes, peak_bytes),
            replaced_at: log_index,
        });
        if let Some(rewind) = rewind {
            self.finish_rewind(id, rewind, rewound_bytes, (log_index, unix_ms), changes);
        }
        self.save_replaced(id, changes);
        self.merge_generations(id, changes);
        Ok(None)
    }

    /// Checks that the new base is complete, and returns its list; `None` for a whole copy.
    fn finished_list(&self, id: JournalId, finish: &Finish) -> Result<Option<List>, Rejected> {
        let (pending, base) = self.pending(id, finish.base)?;
        let choice = self.histories[&id].shared.choice.as_ref();
        if (finish.base_end, finish.crc32c) != (base.tail.0, pending.crc32c)
            || choice.is_some_and(|it| it.position != finish.own_from)
        {
            return Err(base.wrong_offset(Offset(finish.base_end)));
        }
        let kept = choice
            .map(|it| self.kept_by(&self.journals[&id], pending.at, it))
            .transpose()?;
        let patch = StoredRange::new(base.id, Offset::ZERO, base.tail);
        Ok(kept.map(|kept| kept.into_iter().chain([patch]).collect()))
    }

    pub(in crate::rules) fn keep_pending(
        &mut self,
        id: JournalId,
        list: Option<List>,
        changes: &mut Vec<StoreChange>,
    ) {
        if let Some((pending, list)) = self.take_pending(id, changes).zip(list) {
            self.history_mut(id, changes)
                .shared
                .lists
                .insert(pending.base, list.into());
            changes.push(Item::List(pending.base).change());
        }
    }

    fn finish_state(
        &mut self,
        id: JournalId,
        (base, base_end): (JournalId, Offset),
        moment: pb::Moment,
        changes: &mut Vec<StoreChange>,
    ) {
        let (journal, at) = (&self.journals[&id], Offset(moment.position));
        let count = self.view(journal, at).journal.fold.map_or(0, |it| it.count);
        let mut own_from = at.max(Offset(base_end.0 + PADDING_BYTES_MIN));
        while self.histories[&id]
            .old_bases()
            .chain(journal.fold)
            .any(|it| it.own_from == own_from)
        {
            own_from.0 += 1;
        }
        let history = self.history_mut(id, changes);
        let fold = Fold {
            count,
            base,
            base_end,
            own_from,
            cut_min: own_from,
        };
        history.add_state(pb::WholeState::of(fold, at, moment.unix_ms));
    }

    fn finish_rewind(
        &mut self,
        id: JournalId,
        rewind: pb::Rewind,
        bytes: u64,
        (log_index, unix_ms): (u64, u64),
        changes: &mut Vec<StoreChange>,
    ) {
        let undone = self.has_bookmarks().then_some(self.journals[&id].tail.0);
        let journal = self.journal_mut(id);
        (journal.tail, journal.cuts) = (journal.own_from(), journal.cuts + 1);
        let (owner, tail) = (journal.owner, journal.tail);
        let by = TakeoverInfo {
            by: rewind.by,
            at_unix_ms: unix_ms,
            log_index,
        };
        self.fence_worker(owner, by, changes);
        let epoch = self.workers[&owner].epoch.0;
        let undo = format!("{UNDO}{epoch}");
        let lease = self.lease(owner).cloned().unwrap_or_default();
        self.record_rewind(owner, (rewind.id, &undo), changes);
        self.list_rewind(owner, &lease, rewind.to_unix_ms, changes);
        let history = self.history_mut(id, changes);
        let mark = history.marks.add(unix_ms, tail);
        history.size = pb::FilesSize {
            at: 0,
            bytes,
            peak_bytes: bytes,
        };
        history
            .timeline
            .bookmarks
            .extend(undone.map(|position| pb::Bookmark {
                name: undo,
                id: rewind.id,
                position,
                unix_ms: mark.unix_ms.saturating_sub(1),
                is_undo: true,
                expires: false,
            }));
        history.rewound = Some(pb::Rewound {
            id: rewind.id,
            epoch,
            to_unix_ms: rewind.to_unix_ms,
            undo_unix_ms: mark.unix_ms.saturating_sub(1),
        });
        changes.push(changed(id, mark.number));

        let job = self.workers[&owner].name.job.clone();
        self.note_rewound(&job, (rewind.id, mark.unix_ms), changes);
    }

    /// Keeps to the limit by dropping one base: the generation before it makes the same files from more records.
    fn merge_generations(&mut self, id: JournalId, changes: &mut Vec<StoreChange>) {
        let earlier = &self.histories[&id].earlier;
        if earlier.len() <= GENERATIONS_MAX {
            return;
        }
        // The newest ones may be being read.
        let pairs = earlier[..GENERATIONS_MAX / 2].windows(2).enumerate();
        let joined = pairs.filter(|(_, pair)| pair[0].end == pair[1].own_from());
        let shortest = joined.min_by_key(|(_, pair)| pair[1].end.since(pair[0].own_from()));
        let Some((first, _)) = shortest else {
            self.drop_generations(id, earlier[1].own_from(), TrimCause::Bytes, changes);
            return;
        };
        let earlier = &mut self.history_mut(id, changes).earlier;
        let second = earlier.remove(first + 1);
        earlier[first] = Generation {
            fold: earlier[first].fold,
            peak_bytes: earlier[first].peak_bytes.max(second.peak_bytes),
            ..second
        };
    }

    /// The marks of a journal that its job keeps no longer, or no longer so close together.
    pub(crate) fn expired_marks(&self, journal: &Journal, now_unix_ms: u64) -> Vec<u64> {
        let history = &self.histories[&journal.id];
        // A rewind can be undone exactly, however long ago it was.
        let exact: Vec<_> = history.gaps(journal).map(|gap| gap.from).collect();
        let keep_ms = self.keep_for_ms(journal);
        history.marks.expired(now_unix_ms, keep_ms, &exact)
    }

    pub(crate) fn keep_for_ms(&self, journal: &Journal) -> u64 {
        let job = &self.workers[&journal.owner].name.job;
        self.retention(job).time_ms
    }

    fn trim_history(
        &mut self,
        id: JournalId,
        trim: &Trim,
        unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        if self.histories[&id].marks.first().is_none() {
            self.mark(id, unix_ms, changes); // a worker from before histories were kept
        }
        let journal = &self.journals[&id];
        let since = trim.now_unix_ms.saturating_sub(self.keep_for_ms(journal));
        let expired = self.expired_marks(journal, trim.now_unix_ms);
        let history = self.history_mut(id, changes);
        history.marks.remove(&expired);
        let mut keep_from = Offset(trim.keep_from);
        if let Some(first) = history.marks.first() {
            if trim.cause() == TrimCause::Age {
                keep_from = keep_from.min(first.offset);
            }
            history.shortened.take_if(|_| first.unix_ms <= since);
        }
        changes.extend(expired.into_iter().map(|number| changed(id, number)));
        if self.drop_generations(id, keep_from, trim.cause(), changes) {
            self.history_mut(id, changes).shortened = Some(pb::Shortened {
                cause: trim.cause,
                at_unix_ms: unix_ms,
            });
        }
    }

    /// Drops the generations that no offset from `keep_from` on needs. A base stays as a whole state if a bookmark needs it, or if the
    /// `cause` is the limit. Returns whether marks went with them.
    fn drop_generations(
        &mut self,
        id: JournalId,
        keep_from: Offset,
        cause: TrimCause,
        changes: &mut Vec<StoreChange>,
    ) -> bool {
        let (journal, history) = (&self.journals[&id], &self.histories[&id]);
        let to = history.droppable_to(journal, keep_from);
        let Some(last) = history.with_next(journal).position(|(_, next)| next == to) else {
            return false;
        };
        let has_states = self.has_bookmarks() && self.is_volume(journal);
        let dates_by_bookmarks = self.has_pieces();
        let checkpoints = self.checkpoints_before(journal, to);
        let checkpoints = checkpoints.filter(|it| !self.is_saved(id, it));
        let checkpoints: Vec<_> = checkpoints.map(|it| it.id).collect();
        self.drop_checkpoints(journal.owner, checkpoints, changes);
        let history = self.history_mut(id, changes);
        history.dropped_at = history.earlier[last].replaced_at;
        let bases: Vec<_> = history
            .earlier
            .drain(..=last)
            .filter_map(|it| it.fold)
            .collect();
        for fold in bases {
            let at = fold.own_from;
            let stays = has_states
                && history.state_at(at.0).is_none()
                && (cause == TrimCause::Bytes || history.is_bookmarked(at.0));
            if stays {
                // The mark at this offset may have expired, and the next one is much later.
                let marked = history.marks.reaching(at).map_or(u64::MAX, |it| it.unix_ms);
                let bookmarks = history
                    .timeline
                    .bookmarks
                    .iter()
                    .filter(|it| dates_by_bookmarks && it.position == at.0);
                let unix_ms = bookmarks.map(|it| it.unix_ms).fold(marked, u64::min);
                history.add_state(pb::WholeState::of(fold, at, unix_ms));
            }
        }
        if let Some(first) = history
            .marks
            .first()
            .filter(|_| has_states && history.shortened.is_none())
        {
            history.timeline.first_unix_ms = first.unix_ms;
        }
        let marks = history.marks.drop_before(to);
        changes.extend(marks.iter().map(|number| changed(id, *number)));
        !marks.is_empty()
    }

    pub(in crate::rules) fn journal_mut(&mut self, id: JournalId) -> &mut Journal {
        let journal = self.journals.get_mut(&id);
        journal.expect("a history goes with its journal, and a base with its history")
    }
}

impl From<TendHistory> for pb::TendHistory {
    fn from(tend: TendHistory) -> Self {
        Self {
            journal: tend.journal.0,
            at_unix_ms: tend.at_unix_ms,
            step: Some(tend.step),
        }
    }
}

impl TryFrom<pb::TendHistory> for TendHistory {
    type Error = CodecError;
    fn try_from(tend: pb::TendHistory) -> Result<Self, CodecError> {
        Ok(Self {
            journal: JournalId(tend.journal),
            at_unix_ms: tend.at_unix_ms,
            step: required("step", tend.step)?,
        })
    }
}
