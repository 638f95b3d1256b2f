//! Copies the live bytes of a journal into new records.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

use super::{
    Read,
    live::{Key, Live},
};
use crate::{
    codec::ops::{Op, OpRecord, encode, nonzero_parts},
    domain::{Offset, OffsetRange},
};

/// Most data of a piece; records are up to twice as long.
const PIECE_BYTES_MAX: u32 = 1 << 20;
/// What a piece or a file costs in a window, beside its data.
const HEAD_BYTES: usize = 64;
/// Shorter gaps between two pieces are read with them.
const GAP_BYTES_MAX: u64 = 64 << 10;

/// A part of a file, and where it is in the journal.
#[derive(Debug, Clone, Copy)]
struct Piece {
    source: u64,
    offset: u64,
    /// The index of its path.
    file: u32,
    bytes: u32,
}

impl Piece {
    fn source_end(&self) -> u64 {
        self.source + u64::from(self.bytes)
    }
}

/// What is left to copy of one pass.
#[derive(Debug)]
pub(super) struct Plan {
    /// Paths and lengths, in order.
    files: Vec<(Bytes, u64)>,
    /// How many of them have been created.
    created: usize,
    /// In the journal's order.
    pieces: VecDeque<Piece>,
    /// Where the next pass begins.
    pub(super) rest: Option<Key>,
}

impl Plan {
    pub(super) fn of(live: Live) -> Self {
        let mut pieces = Vec::with_capacity(live.extents.len());
        for (index, file) in (0..).zip(live.files.values()) {
            let extents = live
                .extents
                .range((file.number, 0)..=(file.number, u64::MAX));
            for (&(_, start), extent) in extents {
                let offsets = (start..extent.end).step_by(PIECE_BYTES_MAX as usize);
                pieces.extend(offsets.map(|offset| {
                    let rest = u32::try_from(extent.end - offset).unwrap_or(u32::MAX);
                    Piece {
                        source: extent.source + (offset - start),
                        offset,
                        file: index,
                        bytes: rest.min(PIECE_BYTES_MAX),
                    }
                }));
            }
        }
        pieces.sort_unstable_by_key(|piece| piece.source);
        let files = live.files.into_iter();
        Self {
            files: files.map(|(path, file)| (path, file.length)).collect(),
            created: 0,
            pieces: pieces.into(),
            rest: live.to,
        }
    }

    /// The next records, about `bytes_max` of them; `None` at the end. An error changes nothing.
    pub(super) fn next_window<E>(
        &mut self,
        bytes_max: usize,
        read: Read<'_, E>,
    ) -> Result<Option<Bytes>, E> {
        let mut records = BytesMut::new();
        while records.len() < bytes_max
            && let Some((path, length)) = self.files.get(self.created).cloned()
        {
            put(Op::SetLength { path, length }, &mut records);
            self.created += 1;
        }
        if !records.is_empty() {
            return Ok(Some(records.freeze()));
        }
        let mut bytes = 0;
        let window = self.pieces.iter().take_while(|piece| {
            let fits = bytes < bytes_max;
            bytes += piece.bytes as usize + HEAD_BYTES;
            fits
        });
        let window: Vec<_> = window.copied().collect();
        if window.is_empty() {
            return Ok(None);
        }
        let mut filled: Vec<_> = window.iter().zip(fill(&window, read)?).collect();
        self.pieces.drain(..window.len());
        filled.sort_unstable_by_key(|(piece, _)| (piece.file, piece.offset));
        records.reserve(bytes);
        let mut filled = filled.into_iter().peekable();
        while let Some((first, mut data)) = filled.next() {
            while data.len() < PIECE_BYTES_MAX as usize
                && let Some((_, more)) = filled.next_if(|(next, _)| {
                    (next.file, next.offset) == (first.file, first.offset + data.len() as u64)
                })
            {
                data.unsplit(more);
            }
            let (path, _) = self.files.get(first.file as usize).expect("a piece's file");
            for (at, data) in nonzero_parts(&data.freeze()) {
                let (offset, path) = (first.offset + at as u64, path.clone());
                put(Op::WriteV { offset, path, data }, &mut records);
            }
        }
        Ok(Some(records.freeze()))
    }
}

/// Reads the bytes of each piece.
fn fill<E>(pieces: &[Piece], read: Read<'_, E>) -> Result<Vec<BytesMut>, E> {
    let mut all = BytesMut::with_capacity(pieces.iter().map(|it| it.bytes as usize).sum());
    let mut filled = Vec::with_capacity(pieces.len());
    // What was read and not used yet, and where it begins.
    let (mut held, mut held_at) = (VecDeque::<Bytes>::new(), 0);
    let mut rest = pieces;
    while let Some((piece, later)) = rest.split_first() {
        let wanted = piece.source + all.len() as u64;
        let Some(front) = held.front_mut() else {
            let (from, to) = (Offset(wanted), Offset(run_end(piece, later)));
            (held, held_at) = (read(OffsetRange { from, to })?.into(), wanted);
            continue;
        };
        let at_most = |bytes: u64, most| usize::try_from(bytes).map_or(most, |it| it.min(most));
        let skipped = at_most(wanted - held_at, front.len());
        front.advance(skipped);
        let taken = at_most(piece.source_end() - wanted, front.len());
        all.extend_from_slice(&front.split_to(taken));
        held_at += (skipped + taken) as u64;
        if front.is_empty() {
            held.pop_front();
        }
        if all.len() == piece.bytes as usize {
            filled.push(all.split());
            rest = later;
        }
    }
    Ok(filled)
}

/// The end of the pieces that are worth reading together with the first.
fn run_end(first: &Piece, later: &[Piece]) -> u64 {
    let mut end = first.source_end();
    for next in later {
        if next.source - end > GAP_BYTES_MAX || end - first.source > u64::from(PIECE_BYTES_MAX) {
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
