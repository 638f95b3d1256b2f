//! Merges the indexes of a journal's pieces in one pass. Its memory follows the number of pieces, and not that of files or writes.
//!
//! A sweep tells two things at once: the true files, in which the newest piece wins, and what the *kept* pieces would make alone.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, binary_heap::PeekMut},
    ops::Range,
};

use bytes::Bytes;

use super::{
    Source,
    index::{Cursor, Indexed},
};

/// The blocks of all indexes together, unless that would make them very short.
const BLOCKS_BYTES: u64 = 16 << 20;
const BLOCK_BYTES_MIN: u64 = 2 << 10;
/// So many things are found in one step of a caller.
pub(super) const STEP_COUNT: usize = 50_000;

/// What a sweep finds: each file that any piece names, followed by its written parts in order.
#[derive(Debug)]
pub(super) enum Found {
    File(File),
    Part(Part),
}

#[derive(Debug)]
pub(super) struct File {
    pub(super) path: Bytes,
    /// `None`: it is removed.
    pub(super) length: Option<u64>,
    /// The same after the kept pieces alone.
    pub(super) kept_length: Option<u64>,
    /// The pieces that name it, the oldest first.
    pub(super) pieces: Vec<usize>,
}

#[derive(Debug)]
pub(super) struct Part {
    pub(super) range: Range<u64>,
    /// The piece that has written it last.
    pub(super) piece: usize,
    /// Where that data is in the journal; `None` if it was cut off since.
    pub(super) source: Option<u64>,
    pub(super) is_kept: bool,
    /// Whether the kept pieces alone would leave any data here.
    pub(super) has_kept_data: bool,
}

/// One piece in a sweep.
#[derive(Debug)]
struct Layer {
    cursor: Cursor,
    is_kept: bool,
    /// Where newer pieces cut the current file, and where the kept ones among them do.
    cut: u64,
    kept_cut: u64,
}

/// A write of the current file. The order is that of their beginnings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Write {
    start: u64,
    end: u64,
    piece: usize,
    source: u64,
}

/// After an error it must be begun anew.
#[derive(Debug)]
pub(super) struct Sweep {
    layers: Vec<Layer>,
    /// The next path of each piece that is not in the current file.
    paths: BinaryHeap<Reverse<(Bytes, usize)>>,
    /// The pieces in the current file.
    current: Vec<usize>,
    at: u64,
    /// The next write of each of them.
    coming: BinaryHeap<Reverse<Write>>,
    /// The writes that have begun, by piece: those of all pieces, and those of the kept ones. Some may have ended.
    begun: BTreeMap<usize, Write>,
    kept_begun: BTreeMap<usize, Write>,
}

impl Sweep {
    pub(super) fn new(pieces: &[Indexed], is_kept: impl Fn(&Indexed) -> bool) -> Self {
        let block_bytes = (BLOCKS_BYTES / pieces.len().max(1) as u64).max(BLOCK_BYTES_MIN);
        let layer = |piece| Layer {
            cursor: Cursor::new(piece, block_bytes),
            is_kept: is_kept(piece),
            cut: 0,
            kept_cut: 0,
        };
        Self {
            layers: pieces.iter().map(layer).collect(),
            paths: BinaryHeap::new(),
            current: (0..pieces.len()).collect(),
            at: 0,
            coming: BinaryHeap::new(),
            begun: BTreeMap::new(),
            kept_begun: BTreeMap::new(),
        }
    }

    pub(super) fn next<S: Source>(&mut self, source: &mut S) -> Result<Option<Found>, S::Error> {
        Ok(match self.next_part(source)? {
            Some(part) => Some(Found::Part(part)),
            None => self.next_file(source)?.map(Found::File),
        })
    }

    fn layer(&mut self, piece: usize) -> &mut Layer {
        self.layers
            .get_mut(piece)
            .expect("pieces are numbered by their layers")
    }

    fn next_file<S: Source>(&mut self, source: &mut S) -> Result<Option<File>, S::Error> {
        while let Some(piece) = self.current.pop() {
            let path = self.layer(piece).cursor.next_file(source)?;
            self.paths.extend(path.map(|path| Reverse((path, piece))));
        }
        let Some(Reverse((path, oldest))) = self.paths.pop() else {
            return Ok(None);
        };
        self.current.push(oldest);
        while let Some(next) = self.paths.peek_mut().filter(|it| it.0.0 == path) {
            self.current.push(PeekMut::pop(next).0.1);
        }
        let mut file = File {
            path,
            length: None,
            kept_length: None,
            pieces: self.current.clone(),
        };
        for piece in &file.pieces {
            let layer = self.layer(*piece);
            file.length = layer.cursor.resize.after(file.length);
            if layer.is_kept {
                file.kept_length = layer.cursor.resize.after(file.kept_length);
            }
        }
        let mut cut = u64::MAX;
        let mut kept_cut = u64::MAX;
        for piece in file.pieces.iter().rev() {
            let layer = self.layer(*piece);
            layer.cut = cut;
            layer.kept_cut = kept_cut;
            let own_cut = layer.cursor.resize.cut.unwrap_or(u64::MAX);
            cut = cut.min(own_cut);
            if layer.is_kept {
                kept_cut = kept_cut.min(own_cut);
            }
            self.read_write(*piece, source)?;
        }
        self.at = 0;
        self.kept_begun.clear();
        Ok(Some(file))
    }

    fn read_write<S: Source>(&mut self, piece: usize, source: &mut S) -> Result<(), S::Error> {
        if let Some((Range { start, end }, source)) =
            self.layer(piece).cursor.next_extent(source)?
        {
            self.coming.push(Reverse(Write {
                start,
                end,
                piece,
                source,
            }));
        }
        Ok(())
    }

    fn next_part<S: Source>(&mut self, source: &mut S) -> Result<Option<Part>, S::Error> {
        loop {
            let at = self.at;
            while let Some(&Reverse(write)) = self.coming.peek().filter(|it| it.0.start <= at) {
                self.coming.pop();
                self.begun.insert(write.piece, write);
                let layer = self.layer(write.piece);
                if layer.is_kept {
                    let end = write.end.min(layer.kept_cut);
                    self.kept_begun.insert(write.piece, Write { end, ..write });
                }
                self.read_write(write.piece, source)?;
            }
            let next_start = self.coming.peek().map(|it| it.0.start);
            let Some(write) = newest(&mut self.begun, at) else {
                match next_start {
                    Some(start) => self.at = start,
                    None => return Ok(None),
                }
                continue;
            };
            let kept = newest(&mut self.kept_begun, at);
            let &mut Layer { cut, is_kept, .. } = self.layer(write.piece);
            let ends = [next_start, kept.map(|it| it.end), (at < cut).then_some(cut)];
            self.at = ends.into_iter().flatten().fold(write.end, u64::min);
            return Ok(Some(Part {
                range: at..self.at,
                piece: write.piece,
                source: (at < cut).then_some(write.source + (at - write.start)),
                is_kept,
                has_kept_data: kept.is_some(),
            }));
        }
    }
}

/// The write of the newest piece that has not ended by `at`.
fn newest(begun: &mut BTreeMap<usize, Write>, at: u64) -> Option<Write> {
    loop {
        let last = begun.last_entry()?;
        if last.get().end > at {
            return Some(*last.get());
        }
        last.remove();
    }
}
