//! Counts how large the files are, and how much of each piece they still need.

use std::collections::BTreeSet;

use super::{
    Source,
    index::Indexed,
    sweep::{File, Found, Part, STEP_COUNT, Sweep},
};
use crate::{
    domain::{
        OffsetRange,
        journal::{FORMAT_FILE, NAMES_FILE},
    },
    rules::history::{Layout, RangeSet},
};

/// The length of a record without its path and its data, at most.
const HEAD_BYTES: u64 = 40;

/// What the files need of one piece.
#[derive(Debug, Clone, Default)]
pub(super) struct PieceUse {
    pub(super) range: OffsetRange,
    pub(super) index_bytes: u64,
    /// About how many bytes a base must write if it does not keep the piece.
    pub(super) live_bytes: u64,
    /// Its data that later pieces have removed or cut off.
    pub(super) removed_bytes: u64,
    /// Its bytes that stay on the disk whatever the new base keeps, for example for a bookmark.
    pub(super) pinned_bytes: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Usage {
    pub(super) pieces: Vec<PieceUse>,
    /// The pieces that no base may keep, because they cannot be replayed without certain others.
    pub(super) dependent: BTreeSet<usize>,
    /// About how long the shortest base would be.
    pub(crate) files_bytes: u64,
    has_names: bool,
    has_format: bool,
}

impl Usage {
    /// Whether these are the files of a volume whose import is not finished.
    pub(crate) fn is_being_imported(&self) -> bool {
        self.has_names && !self.has_format
    }

    /// Notes how much of each piece is among the `pinned` bytes.
    pub(crate) fn pin(&mut self, layout: &Layout, pinned: &RangeSet) {
        for piece in &mut self.pieces {
            let stored = layout.find(piece.range);
            piece.pinned_bytes = stored.map_or(0, |it| pinned.bytes_within(it));
        }
    }

    fn piece(&mut self, number: usize) -> &mut PieceUse {
        self.pieces
            .get_mut(number)
            .expect("the sweep has the same pieces")
    }
}

/// One count.
#[derive(Debug)]
pub(crate) struct Count {
    sweep: Sweep,
    usage: Usage,
    /// The current file, after those whose paths are prefixes of its own.
    files: Vec<File>,
    /// The piece and the end of its last live part. A part that continues it needs no record of its own.
    last: Option<(usize, u64)>,
}

impl Count {
    pub(crate) fn new(pieces: &[Indexed]) -> Self {
        let unused = |it: &Indexed| PieceUse {
            range: it.range,
            index_bytes: it.index.bytes(),
            ..PieceUse::default()
        };
        // A reader that meets the beginning of a group without its end cuts the journal there.
        let with_groups = pieces.iter().enumerate().filter(|(_, it)| it.groups.begins);
        Self {
            sweep: Sweep::new(pieces, |_| false),
            usage: Usage {
                pieces: pieces.iter().map(unused).collect(),
                dependent: with_groups.map(|(number, _)| number).collect(),
                ..Usage::default()
            },
            files: Vec::new(),
            last: None,
        }
    }

    /// Does a bounded part of the work, and returns the result after the last one.
    pub(crate) fn step<S: Source>(&mut self, source: &mut S) -> Result<Option<Usage>, S::Error> {
        for _ in 0..STEP_COUNT {
            match self.sweep.next(source)? {
                Some(Found::File(file)) => self.add_file(file),
                Some(Found::Part(part)) => self.add_part(&part),
                None => return Ok(Some(std::mem::take(&mut self.usage))),
            }
        }
        Ok(None)
    }

    fn add_file(&mut self, file: File) {
        let usage = &mut self.usage;
        let bytes = HEAD_BYTES + file.path.len() as u64;
        if file.length.is_some() {
            usage.files_bytes += bytes;
            usage.has_names |= file.path == NAMES_FILE;
            usage.has_format |= file.path == FORMAT_FILE;
        }
        // A removal is needed as long as an older piece names the file.
        if let Some((newest, older)) = file.pieces.split_last()
            && (file.length.is_some() || !older.is_empty())
        {
            usage.piece(*newest).live_bytes += bytes;
        }
        // If a path was both a file and a directory, the one that is gone would stand in the way of the other.
        self.files.retain(|it| file.path.starts_with(&it.path));
        for above in self
            .files
            .iter()
            .filter(|it| file.path.get(it.path.len()) == Some(&b'/'))
        {
            let gone = [above, &file].into_iter().filter(|it| it.length.is_none());
            usage.dependent.extend(gone.flat_map(|it| &it.pieces));
        }
        self.files.push(file);
        self.last = None;
    }

    fn add_part(&mut self, part: &Part) {
        let mut bytes = part.range.end - part.range.start;
        if part.source.is_none() {
            self.usage.piece(part.piece).removed_bytes += bytes;
            return;
        }
        if self.last.replace((part.piece, part.range.end)) != Some((part.piece, part.range.start)) {
            bytes += HEAD_BYTES + self.files.last().map_or(0, |it| it.path.len() as u64);
        }
        self.usage.files_bytes += bytes;
        self.usage.piece(part.piece).live_bytes += bytes;
    }
}
