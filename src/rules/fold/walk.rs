//! Divides a journal into pieces. Those that the history knows cost nothing, and the records between them are read and indexed.

use bytes::Bytes;

use super::{
    Unfoldable,
    index::{Index, Indexed, Indexer},
    live::RANGE_MEMORY_BYTES,
};
use crate::{
    codec::ops::OpReader,
    domain::{Offset, OffsetRange},
    pb::tend_pieces::AddIndex,
    rules::history::{Layout, Shared, StoredRange},
};

/// One pass through a base and the records after it. It can go on as the journal grows.
#[derive(Debug)]
pub(crate) struct Walk {
    pub(super) layout: Layout,
    piece_bytes: u64,
    /// Offsets at which pieces must end, in order.
    stops: Vec<Offset>,
    /// Everything before this offset was read or passed.
    at: Offset,
    /// Where the open piece ends at the latest.
    limit: Offset,
    reader: OpReader,
    open: Indexer,
    closed: Vec<Indexed>,
    /// Set by a record that may have removed data.
    pub(crate) has_cuts: bool,
}

impl Walk {
    pub(crate) fn new(layout: Layout, piece_bytes: u64, stops: Vec<Offset>) -> Self {
        Self {
            layout,
            piece_bytes,
            stops,
            at: Offset::ZERO,
            limit: Offset::ZERO,
            reader: OpReader::new(0),
            open: Indexer::new(Offset::ZERO),
            closed: Vec::new(),
            has_cuts: false,
        }
    }

    pub(crate) fn at(&self) -> Offset {
        self.at
    }

    /// Passes the pieces that are known. Returns what must be [pushed](Self::push) next, or `None` once it has reached `to`.
    pub(crate) fn wanted(
        &mut self,
        shared: &Shared,
        to: Offset,
    ) -> Result<Option<OffsetRange>, Unfoldable> {
        while self.at == self.limit {
            if self.reader.offset() != self.at.0 {
                return Err(Unfoldable::Torn(self.reader.offset()));
            }
            self.close();
            if self.at == self.layout.base.end() {
                self.go_to(self.layout.own_from);
            }
            self.pass_or_limit(shared, to);
        }
        let range = OffsetRange {
            from: self.at,
            to: self.limit.min(to),
        };
        Ok((range.from < range.to).then_some(range))
    }

    /// Passes the longest known piece that begins here. If there is none, finds out how far records must be read.
    fn pass_or_limit(&mut self, shared: &Shared, to: Offset) {
        let from = self.at;
        let stop = self.stops.get(self.stops.partition_point(|it| *it <= from));
        let rest = self.stored(OffsetRange {
            from,
            to: stop.copied().unwrap_or(Offset(u64::MAX)),
        });
        let empty_at = |at| StoredRange::new(rest.holder, at, at);
        let mut here = shared.pieces.range(empty_at(rest.from)..=rest);
        if let Some((range, piece)) = here.rfind(|(it, _)| it.bytes() <= to.since(from)) {
            self.go_to(Offset(from.0 + range.bytes()));
            self.closed.push(Indexed {
                range: OffsetRange { from, to: self.at },
                index: Index::Stored(piece.index.offsets()),
                groups: piece.groups,
            });
            return;
        }
        let next = shared
            .pieces
            .range(empty_at(Offset(rest.from.0 + 1))..empty_at(rest.to))
            .next();
        self.limit = Offset(from.0 + next.map_or(rest.to, |(it, _)| it.from).since(rest.from));
    }

    fn stored(&self, range: OffsetRange) -> StoredRange {
        self.layout.find(range).expect("a walk skips the padding")
    }

    fn go_to(&mut self, at: Offset) {
        self.at = at;
        self.limit = at;
        self.reader = OpReader::new(at.0);
        self.open = Indexer::new(at);
    }

    /// Takes the first bytes of what was [wanted](Self::wanted).
    pub(crate) fn push(&mut self, parts: Vec<Bytes>) -> Result<(), Unfoldable> {
        for data in parts {
            self.at.0 += data.len() as u64;
            self.reader.push(data);
            while let Some(raw) = self.reader.next_raw()? {
                self.has_cuts |= self.open.push(raw, self.reader.offset())?;
                if self.open.is_full(self.piece_bytes) {
                    self.close();
                }
            }
        }
        Ok(())
    }

    /// Ends the open piece after its last whole record.
    pub(crate) fn close(&mut self) {
        self.closed.extend(self.open.piece());
        self.open = Indexer::new(self.open.range.to);
    }

    /// The indexes that the history lacks, of a journal that was cut so often. Those that it has got leave the memory.
    pub(crate) fn new_indexes(&mut self, shared: &Shared, cuts: u64) -> Vec<AddIndex> {
        let mut new = Vec::new();
        for piece in &mut self.closed {
            if let Index::InMemory(index) = &piece.index
                && let Some(range) = self.layout.find(piece.range)
            {
                match shared.pieces.get(&range) {
                    Some(known) => piece.index = Index::Stored(known.index.offsets()),
                    None => new.push(AddIndex {
                        cuts,
                        range: Some(range.into()),
                        groups: Some(piece.groups),
                        index: index.clone(),
                    }),
                }
            }
        }
        new
    }

    /// All pieces so far, with the open one.
    pub(crate) fn pieces(&self) -> Vec<Indexed> {
        self.closed
            .iter()
            .cloned()
            .chain(self.open.piece())
            .collect()
    }

    /// The end of the last whole record.
    pub(crate) fn end(&self) -> Offset {
        self.open.range.to
    }

    /// Where the group begins that has not ended yet. No base can be made within a group.
    pub(crate) fn open_group(&self) -> Option<Offset> {
        let closed = self.closed.iter().map(|it| (it.range, it.groups));
        let (range, groups) = closed
            .chain([(self.open.range, self.open.groups())])
            .rfind(|(_, groups)| groups.ends)?;
        Some(Offset(range.from.0 + groups.open_at?)).filter(|at| *at >= self.layout.own_from)
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        let held = self
            .closed
            .iter()
            .map(|it| &it.index)
            .filter(|it| matches!(it, Index::InMemory(_)));
        held.map(Index::bytes).sum::<u64>() + (self.open.weight() * RANGE_MEMORY_BYTES) as u64
    }
}
