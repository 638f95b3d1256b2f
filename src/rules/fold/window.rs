//! Copies the live bytes of a journal into new records.

use std::{collections::VecDeque, ops::Range};

use bytes::{Buf, Bytes, BytesMut};

use super::{Read, live::Live};
use crate::{
    codec::ops::{Op, OpRecord, encode, nonzero_parts},
    domain::{Offset, OffsetRange},
};

/// Most data of a part; records are up to twice as long.
const PART_BYTES_MAX: u32 = 1 << 20;
/// What a part or a file costs in a window, beside its data.
const HEAD_BYTES: usize = 64;
/// Shorter gaps between two parts are read with them.
const GAP_BYTES_MAX: u64 = 64 << 10;
/// Most bytes that are asked for at once. This is more than a store returns, so its answer ends
/// with a whole chunk, and the next read need not check that chunk again.
const RUN_BYTES_MAX: u64 = 4 << 20;
pub(super) const PART_MEMORY_BYTES: usize = size_of::<Part>();

/// The source of zeros, which sorts after all others.
const NO_SOURCE: u64 = u64::MAX;

/// What is written to a range of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fill {
    /// The bytes at `source` in the journal. Pages of zeros are left out, unless the range `hides` older data.
    Data {
        source: u64,
        hides: bool,
    },
    Zeros,
}

impl Fill {
    pub(super) fn after(self, bytes: u64) -> Self {
        match self {
            Self::Data { source, hides } => Self::Data {
                source: source + bytes,
                hides,
            },
            Self::Zeros => self,
        }
    }
}

/// A part of a file, and where it is in the journal.
#[derive(Debug, Clone, Copy)]
struct Part {
    source: u64,
    offset: u64,
    /// The index of its path.
    file: usize,
    bytes: u32,
    hides: bool,
}

impl Part {
    fn source_end(&self) -> u64 {
        self.source + u64::from(self.bytes)
    }
}

/// What is left to copy of one pass.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Lengths and removals, which come before all data.
    heads: VecDeque<Op>,
    paths: Vec<Bytes>,
    parts: VecDeque<Part>,
    paths_weight: usize,
}

impl Plan {
    pub(super) fn add_head(&mut self, op: Op) {
        self.paths_weight += Live::weight_of(op.path());
        self.heads.push_back(op);
    }

    /// Files must be added in the order of their paths.
    pub(super) fn add(&mut self, path: &Bytes, range: Range<u64>, fill: Fill) {
        if self.paths.last() != Some(path) {
            self.paths_weight += Live::weight_of(path);
            self.paths.push(path.clone());
        }
        for offset in range.clone().step_by(PART_BYTES_MAX as usize) {
            let (source, hides) = match fill.after(offset - range.start) {
                Fill::Data { source, hides } => (source, hides),
                Fill::Zeros => (NO_SOURCE, true),
            };
            let rest = u32::try_from(range.end - offset).unwrap_or(u32::MAX);
            self.parts.push_back(Part {
                source,
                offset,
                file: self.paths.len() - 1,
                bytes: rest.min(PART_BYTES_MAX),
                hides,
            });
        }
    }

    /// An upper bound of the bytes of its records.
    pub(super) fn bytes_max(&self) -> u64 {
        let heads = self.heads.iter().map(|it| it.path().len());
        let parts = self
            .parts
            .iter()
            .map(|it| self.paths.get(it.file).map_or(0, Bytes::len) + it.bytes as usize);
        heads
            .chain(parts)
            .map(|bytes| (HEAD_BYTES + bytes) as u64)
            .sum()
    }

    /// How much memory it takes, as [`Live::weight`] counts.
    pub(super) fn weight(&self) -> usize {
        self.paths_weight + self.parts.len()
    }

    /// Puts the parts into the journal's order, in which they are read.
    pub(super) fn sort(&mut self) {
        self.parts
            .make_contiguous()
            .sort_unstable_by_key(|it| (it.source, it.file, it.offset));
    }

    /// The next records, about `bytes_max` of them; `None` at the end. An error changes nothing.
    pub(super) fn next_window<E>(
        &mut self,
        bytes_max: usize,
        read: Read<'_, E>,
    ) -> Result<Option<Bytes>, E> {
        let mut records = BytesMut::new();
        while records.len() < bytes_max
            && let Some(op) = self.heads.pop_front()
        {
            put(op, &mut records);
        }
        if !records.is_empty() {
            return Ok(Some(records.freeze()));
        }
        Ok(self.next_writes(bytes_max, read)?.map(|writes| {
            records.reserve(bytes_max);
            for write in writes {
                put(write, &mut records);
            }
            records.freeze()
        }))
    }

    /// The next writes, with about `bytes_max` of data; `None` at the end. An error changes nothing.
    pub(super) fn next_writes<E>(
        &mut self,
        bytes_max: usize,
        read: Read<'_, E>,
    ) -> Result<Option<Vec<Op>>, E> {
        let mut bytes = 0;
        let window = self.parts.iter().take_while(|part| {
            let fits = bytes < bytes_max;
            bytes += part.bytes as usize + HEAD_BYTES;
            fits
        });
        let window: Vec<_> = window.copied().collect();
        if window.is_empty() {
            return Ok(None);
        }
        let (copied, zeros) = window.split_at(window.partition_point(|it| it.source != NO_SOURCE));
        let zeros = zeros.iter().map(|it| BytesMut::zeroed(it.bytes as usize));
        let mut filled: Vec<_> = window
            .iter()
            .zip(fill(copied, read)?.into_iter().chain(zeros))
            .collect();
        self.parts.drain(..window.len());
        filled.sort_unstable_by_key(|(part, _)| (part.file, part.offset));
        let mut writes = Vec::new();
        let mut filled = filled.into_iter().peekable();
        while let Some((first, mut data)) = filled.next() {
            let mut hides = first.hides;
            while data.len() < PART_BYTES_MAX as usize
                && let Some((next, more)) = filled.next_if(|(next, _)| {
                    (next.file, next.offset) == (first.file, first.offset + data.len() as u64)
                })
            {
                data.unsplit(more);
                hides |= next.hides;
            }
            let path = self.paths.get(first.file).expect("a part's file");
            let written = match hides {
                true => vec![(0, data.freeze())],
                false => nonzero_parts(&data.freeze()).collect(),
            };
            for (at, data) in written {
                let (offset, path) = (first.offset + at as u64, path.clone());
                writes.push(Op::WriteV { offset, path, data });
            }
        }
        Ok(Some(writes))
    }
}

/// Reads the bytes of each part.
fn fill<E>(parts: &[Part], read: Read<'_, E>) -> Result<Vec<BytesMut>, E> {
    let mut all = BytesMut::with_capacity(parts.iter().map(|it| it.bytes as usize).sum());
    let mut filled = Vec::with_capacity(parts.len());
    // What was read and not used yet, and where it begins.
    let (mut held, mut held_at) = (VecDeque::<Bytes>::new(), 0);
    let mut rest = parts;
    while let Some((part, later)) = rest.split_first() {
        let wanted = part.source + all.len() as u64;
        let Some(front) = held.front_mut() else {
            let (from, to) = (Offset(wanted), Offset(run_end(part, later)));
            (held, held_at) = (read(OffsetRange { from, to })?.into(), wanted);
            continue;
        };
        let at_most = |bytes: u64, most| usize::try_from(bytes).map_or(most, |it| it.min(most));
        let skipped = at_most(wanted - held_at, front.len());
        front.advance(skipped);
        let taken = at_most(part.source_end() - wanted, front.len());
        all.extend_from_slice(&front.split_to(taken));
        held_at += (skipped + taken) as u64;
        if front.is_empty() {
            held.pop_front();
        }
        if all.len() == part.bytes as usize {
            filled.push(all.split());
            rest = later;
        }
    }
    Ok(filled)
}

/// The end of the parts that are worth reading together with the first.
fn run_end(first: &Part, later: &[Part]) -> u64 {
    let mut end = first.source_end();
    for next in later {
        if next.source - end > GAP_BYTES_MAX || end - first.source > RUN_BYTES_MAX {
            break;
        }
        end = next.source_end();
    }
    end
}

fn put(op: Op, records: &mut BytesMut) {
    let encoded = encode(&OpRecord { tag: 0, op }, records);
    encoded.expect("its path and its numbers come from valid records");
}
