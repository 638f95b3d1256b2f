//! A journal's record: its tail, its newest writer, and the decision on each append.

use super::legacy::scan::JournalScan;
use crate::domain::{
    JournalKind,
    ids::{JournalId, JournalName, WorkerId},
    limits::APPEND_BYTES_MAX,
    offset::{Offset, OffsetRange},
    rejected::{Rejected, what},
    token::{FencingToken, Writer},
};

/// The replicated record of a journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Journal {
    /// Its number.
    pub id: JournalId,
    /// The worker that owns it.
    pub owner: WorkerId,
    /// Its name at that worker.
    pub name: JournalName,
    /// Decides how it is restored.
    pub kind: JournalKind,
    /// The newest token: only its holder may write.
    pub token: FencingToken,
    /// Offset at which the newest writer began. It did not write the bytes before it.
    pub writer_from: Offset,
    /// Whether the newest writer still appends, as far as is known: it was opened, and neither closed nor expired.
    pub writer_open: bool,
    /// The `open_id` that the newest writer was opened with; 0: none, or there is no writer.
    pub open_id: u64,
    /// The newest writer that was not opened with this `open_id`; 0 if there was none. Only writers of this `open_id` followed
    /// it.
    pub opened_after: Writer,
    /// First offset not yet written.
    pub tail: Offset,
    /// How often a takeover or truncation cut the journal's end off. A reader that saw another number starts again.
    pub cuts: u64,
    /// The scan for checkpoints, if this is a legacy worker's journal.
    pub scan: Option<JournalScan>,
    /// What took the place of its beginning.
    pub fold: Option<Fold>,
    /// The journal of whose beginning it took the place; it has no name of its own then.
    pub base_of: Option<JournalId>,
    /// The bytes before this offset were released and freed. Only a raw journal has such bytes.
    pub first: Offset,
    /// Where confirmed bytes of a raw journal were discarded.
    pub confirmed_cuts: crate::pb::ConfirmedCuts,
    /// A checkpoint has covered a raw journal up to here, and the next one less of it. Otherwise 0.
    pub once_covered: Offset,
}

/// The beginning of a journal whose history was folded: other bytes, which make the same files, and are fewer. Offsets stay as they
/// were; what is left over is padding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fold {
    /// How often the journal was folded.
    pub count: u64,
    /// The nameless journal that stands for the first bytes. It holds those that no earlier base or record has.
    pub base: JournalId,
    /// Where these end, and padding begins.
    pub base_end: Offset,
    /// Where the journal's own bytes begin.
    pub own_from: Offset,
    /// The files of the base were read while the journal grew up to here: it cannot be cut before this offset, except at 0.
    pub cut_min: Offset,
}

/// Where bytes of a journal are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// In the store, at these offsets of a journal.
    Stored(JournalId, OffsetRange),
    /// Nowhere: they are a part of the padding, which has the first range.
    Padding(OffsetRange, OffsetRange),
}

/// The decision on an append that is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendDecision {
    /// The bytes are new, and belong at this range.
    Write(OffsetRange),
    /// The bytes are here already, from an earlier attempt of the same writer; nothing is written.
    Duplicate(OffsetRange),
}

impl Journal {
    /// A journal without bytes, whose first writer gets the token after `token`.
    pub(in crate::rules) fn empty(
        id: JournalId,
        owner: WorkerId,
        (name, kind): (JournalName, JournalKind),
        token: FencingToken,
    ) -> Self {
        Self {
            id,
            owner,
            scan: JournalScan::of(name.as_str(), kind),
            name,
            kind,
            token,
            writer_from: Offset::ZERO,
            writer_open: false,
            open_id: 0,
            opened_after: Writer(0),
            tail: Offset::ZERO,
            cuts: 0,
            fold: None,
            base_of: None,
            first: Offset::ZERO,
            once_covered: Offset::ZERO,
            confirmed_cuts: crate::pb::ConfirmedCuts::default(),
        }
    }

    /// Gives the next writer its token, which fences the previous one. `newest` is that previous writer, 0 if the journal is new.
    pub fn open(&mut self, token: FencingToken, open_id: u64, newest: Writer) {
        let goes_on = open_id != 0 && self.open_id == open_id;
        let opened_after = if goes_on { self.opened_after } else { newest };
        self.fence(token);
        self.writer_open = true;
        self.open_id = open_id;
        self.opened_after = opened_after;
    }

    /// Whether all writers after `over` were opened by the caller itself, with answers that were lost or came late.
    #[must_use]
    pub fn was_opened_by(&self, open_id: u64, over: Writer) -> bool {
        open_id != 0 && self.open_id == open_id && self.opened_after <= over
    }

    /// Fences the writer, by a token that nobody holds.
    pub fn fence(&mut self, token: FencingToken) {
        self.token = token;
        self.writer_from = self.tail;
        self.writer_open = false;
        self.open_id = 0;
        self.opened_after = Writer(0);
    }

    /// Marks the writer with that token as ended. Returns true if it was the newest writer, and open until now. Should it be
    /// alive after all, it may go on writing, and is open again.
    pub fn close(&mut self, token: FencingToken) -> bool {
        token == self.token && std::mem::take(&mut self.writer_open)
    }

    /// The token for the next writer under the worker's `epoch`.
    #[must_use]
    pub fn next_token(&self, epoch: crate::domain::Epoch) -> FencingToken {
        FencingToken {
            epoch,
            writer: Writer(self.token.writer.0 + 1),
        }
    }

    /// Decides an append of `bytes` at `at`, and moves the tail when it is new.
    ///
    /// Rules, in this order: an append whose token is not the newest is fenced; one without bytes, or with too many, is refused;
    /// bytes that end at or before the tail, and begin where this writer could have written them, are a retry and count as done;
    /// any other append must begin at the tail.
    ///
    /// # Errors
    /// `WriterFenced`, `EmptyAppend`, `TooLarge`, `WrongOffset`; then nothing has changed.
    pub fn append(
        &mut self,
        token: FencingToken,
        at: Offset,
        bytes: usize,
    ) -> Result<AppendDecision, Rejected> {
        if !token.may_write(self.token) {
            return Err(Rejected::WriterFenced {
                journal: self.id,
                held: token,
                newest: self.token,
            });
        }
        if bytes == 0 {
            return Err(Rejected::EmptyAppend { journal: self.id });
        }
        if bytes > APPEND_BYTES_MAX {
            return Err(Rejected::TooLarge {
                what: what::APPEND,
                bytes: bytes as u64,
                bytes_max: APPEND_BYTES_MAX as u64,
            });
        }
        let wrong = self.wrong_offset(at);
        let to = at.advance(bytes).ok_or_else(|| wrong.clone())?;
        let range = OffsetRange { from: at, to };
        if at == self.tail {
            self.tail = to;
            self.writer_open = true;
            return Ok(AppendDecision::Write(range));
        }
        if to <= self.tail && at >= self.writer_from {
            return Ok(AppendDecision::Duplicate(range));
        }
        Err(wrong)
    }

    pub(in crate::rules) fn wrong_offset(&self, at: Offset) -> Rejected {
        Rejected::WrongOffset {
            journal: self.id,
            at,
            tail: self.tail,
        }
    }

    /// Where the first bytes of a range are, which is not empty. Offsets in a base are those at which it is read: if it shares bytes, they
    /// are stored elsewhere.
    #[must_use]
    pub fn part(&self, range: OffsetRange) -> Part {
        let up_to = |end: Offset| OffsetRange {
            from: range.from,
            to: range.to.min(end),
        };
        match self.fold {
            Some(fold) if range.from < fold.base_end => {
                Part::Stored(fold.base, up_to(fold.base_end))
            }
            Some(fold) if range.from < fold.own_from => {
                let gap = OffsetRange {
                    from: fold.base_end,
                    to: fold.own_from,
                };
                Part::Padding(gap, up_to(fold.own_from))
            }
            _ => Part::Stored(self.id, range),
        }
    }

    /// Where its own bytes begin.
    #[must_use]
    pub fn own_from(&self) -> Offset {
        self.fold.map_or(self.first, |fold| fold.own_from)
    }

    /// The offsets between its base and its own bytes.
    pub(crate) fn padding(&self) -> OffsetRange {
        OffsetRange {
            from: self.fold.map_or(Offset::ZERO, |fold| fold.base_end),
            to: self.own_from(),
        }
    }

    /// How many bytes it takes in the store, with its base.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        match self.fold {
            Some(fold) => fold.base_end.0 + self.tail.since(fold.own_from),
            None => self.tail.since(self.first),
        }
    }

    /// Refuses an offset at which the journal would not make the files that it made there.
    ///
    /// # Errors
    /// `WrongOffset`.
    pub fn check_cut(&self, at: Offset) -> Result<(), Rejected> {
        let lowest = self.fold.map_or(self.first, |fold| fold.cut_min);
        match at < lowest && at > Offset::ZERO {
            true => Err(self.wrong_offset(at)),
            false => Ok(()),
        }
    }

    /// Cuts off the journal's end; does nothing when the journal is not longer than `at`.
    pub fn cut(&mut self, at: Offset) -> bool {
        if at >= self.tail {
            return false;
        }
        self.tail = at;
        self.first = self.first.min(at);
        self.writer_from = self.writer_from.min(at);
        self.cuts += 1;
        if let Some(scan) = &mut self.scan {
            scan.cut(at);
        }
        true
    }
}

impl From<Fold> for crate::pb::Folded {
    fn from(fold: Fold) -> Self {
        Self {
            count: fold.count,
            base_end: fold.base_end.0,
            own_from: fold.own_from.0,
        }
    }
}

#[cfg(test)]
impl Journal {
    /// All its bytes, as they are read from a store that has these.
    pub(crate) fn whole(&self, stored: &std::collections::BTreeMap<JournalId, Vec<u8>>) -> Vec<u8> {
        let mut whole = Vec::new();
        while (whole.len() as u64) < self.tail.0 {
            let rest = OffsetRange {
                from: Offset(whole.len() as u64),
                to: self.tail,
            };
            match self.part(rest) {
                Part::Padding(gap, part) => {
                    whole.extend_from_slice(&crate::codec::ops::padding(gap, part))
                }
                Part::Stored(holder, part) => {
                    let part = [part.from, part.to].map(|at| usize::try_from(at.0).unwrap());
                    whole.extend(&stored[&holder][part[0]..part[1]]);
                }
            }
        }
        whole
    }
}
