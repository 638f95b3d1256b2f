//! Reads a journal's records in order, and applies them to a [`Live`].

use std::borrow::Cow;

use super::{
    Read, Unfoldable,
    live::{Key, Live},
};
use crate::{
    codec::ops::{Op, OpReader, OpenGroup, RawRecord, Record, SIGNED_END},
    domain::{Offset, OffsetRange},
    planted::{self, Bug},
};

#[derive(Debug)]
pub(super) struct Scan {
    padding: OffsetRange,
    at: Offset,
    reader: OpReader,
    group: OpenGroup,
    pub(super) live: Live,
    pub(super) peak_bytes: u64,
}

impl Scan {
    pub(super) fn new(padding: OffsetRange, live: Live) -> Self {
        let mut scan = Self {
            padding,
            at: Offset::ZERO,
            reader: OpReader::new(0),
            group: OpenGroup::default(),
            live,
            peak_bytes: 0,
        };
        scan.skip_padding();
        scan
    }

    /// Everything before this offset was read.
    pub(super) fn at(&self) -> Offset {
        self.at
    }

    /// The end of the last whole record that is in no open group.
    pub(super) fn settled(&self) -> Offset {
        self.group.0.unwrap_or(Offset(self.reader.offset()))
    }

    pub(super) fn is_in_a_group(&self) -> bool {
        self.group.0.is_some()
    }

    pub(super) fn take_live(&mut self) -> Live {
        std::mem::replace(&mut self.live, Live::exact(Key::default(), 0))
    }

    /// Reads once, up to `to` at most.
    pub(super) fn step<E: From<Unfoldable>>(
        &mut self,
        to: Offset,
        read: Read<'_, E>,
    ) -> Result<(), E> {
        let to = match self.at < self.padding.from {
            true => self.padding.from,
            false => to,
        };
        for data in read(OffsetRange { from: self.at, to })? {
            self.at = Offset(self.at.0 + data.len() as u64);
            self.reader.push(data);
            while let Some(raw) = self.reader.next_raw().map_err(Unfoldable::from)? {
                self.apply(raw)?;
            }
        }
        self.skip_padding();
        Ok(())
    }

    fn skip_padding(&mut self) {
        if self.at == self.padding.from {
            self.at = self.padding.to;
            self.reader = OpReader::new(self.at.0);
        }
    }

    fn apply(&mut self, raw: RawRecord) -> Result<(), Unfoldable> {
        // The data of a write is its second string, and the strings end with the record.
        let after_path: usize = raw.strings.iter().skip(1).map(|it| it.len()).sum();
        let data_at = self.reader.offset() - after_path as u64;
        let record = raw.interpret()?;
        self.group.note(&record);
        let (offset, op) = match record {
            Record::Op { offset, record } => (offset, record.op),
            Record::Unknown(raw) if raw.is_padding() => return Ok(()),
            Record::Unknown(raw) => return Err(Unfoldable::Unknown(raw.offset)),
        };
        let path = plain(op.path()).ok_or(Unfoldable::Outside(offset))?;
        match &op {
            Op::SetLength { length, .. } => self.live.set_length(&path, *length),
            Op::WriteV { .. }
                if planted::has(Bug::FoldDropsRecord) && offset.is_multiple_of(16) => {}
            Op::WriteV {
                offset: at, data, ..
            } => {
                let end = at.checked_add(data.len() as u64);
                let end = end.filter(|end| *end < SIGNED_END);
                let end = end.ok_or(Unfoldable::Outside(offset))?;
                self.live.write(&path, *at..end, data_at);
            }
            Op::Remove { .. } => self.live.remove(&path),
        }
        self.peak_bytes = self.peak_bytes.max(self.live.bytes());
        Ok(())
    }
}

/// The one spelling of a relative path; `None` if a restore would refuse it, or needs a rule to know which file it means.
fn plain(path: &[u8]) -> Option<Cow<'_, [u8]>> {
    let names = || path.split(|byte| *byte == b'/');
    let is_skipped = |name: &[u8]| matches!(name, b"" | b".");
    if path.starts_with(b"/")
        || path.contains(&0)
        || names().any(|name| name == b"..")
        || names().next_back().is_some_and(is_skipped)
    {
        return None;
    }
    Some(match names().any(is_skipped) {
        true => {
            let names: Vec<_> = names().filter(|name| !is_skipped(name)).collect();
            Cow::Owned(names.join(&b'/'))
        }
        false => Cow::Borrowed(path),
    })
}
