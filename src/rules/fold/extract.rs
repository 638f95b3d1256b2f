//! Gives the parts of the files that a [request](ReadFilesRequest) selects, in bounded memory.
//!
//! Stored bytes never change. So a range is equal at two positions if both have it from the same place in the store, and the indexes
//! alone tell what may differ.
//!
//! Hashes need all data. If its ranges do not fit into memory, the indexes are swept once for each
//! section of the journal. Going by paths instead would read a stored chunk again for each file in it.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use bytes::Bytes;

use super::{
    Bounds, Source, Walk,
    index::Indexed,
    sweep::{Found, STEP_COUNT, Sweep},
    window::{Fill, Plan},
};
use crate::{
    codec::ops::{
        Op,
        block_hash::{HASHED_BYTES_MAX, hash},
    },
    domain::{JournalId, Offset, OffsetRange},
    pb::{FilePart, ReadFilesRequest, file_part::Content},
    rules::history::Layout,
};

/// An index has at least about so many bytes for each range that it adds to a plan.
const INDEX_BYTES_PER_RANGE: u64 = 6;

/// The files at one position, read from front to back.
#[derive(Debug)]
struct Files {
    pieces: Vec<Indexed>,
    sweep: Sweep,
    layout: Layout,
    peeked: Option<Found>,
}

impl Files {
    fn new(walk: &Walk) -> Self {
        let pieces = walk.pieces();
        Self {
            sweep: Sweep::new(&pieces, |_| false),
            pieces,
            layout: walk.layout.clone(),
            peeked: None,
        }
    }

    fn go_to_front(&mut self) {
        self.sweep = Sweep::new(&self.pieces, |_| false);
        self.peeked = None;
    }

    /// Divides the journal between pieces, into sections of about so many ranges.
    fn sections(&self, ranges_max: usize) -> VecDeque<Range<u64>> {
        let bytes_max = (ranges_max as u64).saturating_mul(INDEX_BYTES_PER_RANGE);
        let mut sections = VecDeque::new();
        let (mut from, mut bytes) = (0, 0);
        for piece in &self.pieces {
            if bytes > 0 && bytes + piece.index.bytes() > bytes_max {
                sections.push_back(from..piece.range.from.0);
                (from, bytes) = (piece.range.from.0, 0);
            }
            bytes += piece.index.bytes();
        }
        sections.push_back(from..u64::MAX);
        sections
    }

    fn peek<S: Source>(&mut self, source: &mut S) -> Result<Option<&Found>, S::Error> {
        if self.peeked.is_none() {
            self.peeked = self.sweep.next(source)?;
        }
        Ok(self.peeked.as_ref())
    }

    /// Enters the next file if it has this path, and returns its length; `None` if there is no such file.
    fn enter(&mut self, path: &Bytes) -> Option<u64> {
        match self.peeked.take() {
            Some(Found::File(file)) if file.path == path => file.length,
            other => {
                self.peeked = other;
                None
            }
        }
    }

    /// Where the journal has the current file's byte `at`, unless that is in a hole, and up to which offset of the file this continues.
    fn source_at<S: Source>(
        &mut self,
        at: u64,
        source: &mut S,
    ) -> Result<(Option<u64>, u64), S::Error> {
        while let Some(Found::Part(part)) = self.peek(source)? {
            let Range { start, end } = part.range;
            if at < start {
                return Ok((None, start));
            } else if at < end {
                return Ok((part.source.map(|it| it + (at - start)), end));
            }
            self.peeked = None;
        }
        Ok((None, u64::MAX))
    }

    /// Where a byte of the journal is in the store.
    fn place(&self, source: Option<u64>) -> Option<(JournalId, Offset)> {
        let stored = self.layout.find(OffsetRange {
            from: Offset(source?),
            to: Offset(source? + 1),
        });
        let stored = stored.expect("no piece is in the padding");
        Some((stored.holder, stored.from))
    }
}

/// The file that is being compared.
#[derive(Debug)]
struct Current {
    path: Bytes,
    /// What is left of it.
    rest: Range<u64>,
    /// In the order of their beginnings.
    wanted: VecDeque<Range<u64>>,
}

impl Current {
    /// Whether the next byte is wanted, and up to which offset that stays so.
    fn is_wanted(&mut self) -> (bool, u64) {
        let at = self.rest.start;
        while self.wanted.front().is_some_and(|it| it.end <= at) {
            self.wanted.pop_front();
        }
        match self.wanted.front() {
            Some(range) if range.start <= at => (true, range.end),
            Some(range) => (false, range.start),
            None => (false, u64::MAX),
        }
    }
}

/// After an error it must be begun anew.
#[derive(Debug)]
pub(crate) struct Extract {
    new: Files,
    old: Option<Files>,
    wanted: BTreeMap<Bytes, Vec<Range<u64>>>,
    /// Whether `old` narrows the wanted ranges down, instead of adding to them.
    is_narrowed: bool,
    selects_all: bool,
    gives_hashes: bool,
    bounds: Bounds,
    /// The part of the journal whose data this sweep takes. The first sweep also gives the lengths
    /// and the holes.
    section: Range<u64>,
    later_sections: VecDeque<Range<u64>>,
    current: Option<Current>,
    plan: Plan,
    /// The data in the plan.
    left_bytes: u64,
    is_copying: bool,
    is_swept: bool,
}

impl Extract {
    /// The walks end at the request's `position` and at its `since` or `ranges_since`. Both must be of one journal.
    pub(crate) fn new(
        request: &ReadFilesRequest,
        new: &Walk,
        old: Option<&Walk>,
        bounds: Bounds,
    ) -> Self {
        let mut wanted = BTreeMap::<_, Vec<_>>::new();
        for range in &request.ranges {
            let ranges = wanted.entry(range.path.clone()).or_default();
            ranges.push(range.from..range.to);
        }

        let new = Files::new(new);
        let mut sections = match request.hashes && old.is_none() {
            true => new.sections(bounds.ranges),
            false => VecDeque::new(),
        };
        Self {
            new,
            old: old.map(Files::new),
            wanted,
            is_narrowed: request.ranges_since.is_some(),
            section: sections.pop_front().unwrap_or(0..u64::MAX),
            later_sections: sections,
            selects_all: request.all || request.hashes,
            gives_hashes: request.hashes,
            bounds,
            current: None,
            plan: Plan::default(),
            left_bytes: 0,
            is_copying: false,
            is_swept: false,
        }
    }

    /// The data that later steps give at least.
    pub(crate) fn left_bytes(&self) -> u64 {
        self.left_bytes
    }

    /// Does a bounded part of the work, which may find no part; `None` at the end.
    pub(crate) fn step<S: Source>(
        &mut self,
        source: &mut S,
    ) -> Result<Option<Vec<FilePart>>, S::Error> {
        let mut parts = Vec::new();
        if self.is_copying {
            let read = &mut |range| source.records(range);
            if let Some(writes) = self.plan.next_writes(self.bounds.window_bytes, read)? {
                for write in writes {
                    self.add_write(write, &mut parts);
                }
                return Ok(Some(parts));
            }
            self.plan = Plan::default();
            self.is_copying = false;
        }
        if self.is_swept {
            let Some(section) = self.later_sections.pop_front() else {
                return Ok(None);
            };
            self.section = section;
            self.new.go_to_front();
            self.is_swept = false;
        }
        for _ in 0..STEP_COUNT {
            match self.current.take().filter(|it| !it.rest.is_empty()) {
                Some(file) => self.compare(file, source, &mut parts)?,
                None => self.go_to_next_file(source, &mut parts)?,
            }
            if self.is_swept || self.plan.weight() >= self.bounds.ranges {
                self.plan.sort();
                self.is_copying = true;
                break;
            }
        }
        Ok(Some(parts))
    }

    /// Passes one part that is left of the last file, or else enters the next file.
    fn go_to_next_file<S: Source>(
        &mut self,
        source: &mut S,
        parts: &mut Vec<FilePart>,
    ) -> Result<(), S::Error> {
        let mut next = self.wanted.keys().next().cloned();
        let selects_changes = self.old.is_some() && !self.is_narrowed;
        if next.is_none() && !selects_changes && !self.selects_all {
            self.is_swept = true;
            return Ok(());
        }
        for files in self.old.iter_mut().chain([&mut self.new]) {
            match files.peek(source)? {
                Some(Found::Part(_)) => {
                    files.peeked = None;
                    return Ok(());
                }
                Some(Found::File(file)) => next = next.into_iter().chain([file.path.clone()]).min(),
                None => {}
            }
        }
        let Some(path) = next else {
            self.is_swept = true;
            return Ok(());
        };
        let length = self.new.enter(&path);
        let is_resized = self
            .old
            .as_mut()
            .is_some_and(|it| it.enter(&path) != length);
        let mut wanted = self.wanted.remove(&path).unwrap_or_default();
        wanted.extend(self.selects_all.then_some(0..u64::MAX));
        wanted.sort_by_key(|it| it.start);
        if self.section.start == 0 && (is_resized && selects_changes || !wanted.is_empty()) {
            let content = length.map_or(Content::IsMissing(true), Content::Length);
            parts.push(part(&path, 0, content));
        }
        self.current = (selects_changes || !wanted.is_empty()).then(|| Current {
            path,
            rest: 0..length.unwrap_or(0),
            wanted: wanted.into(),
        });
        Ok(())
    }

    /// Takes the next range of a file in which neither position changes its source.
    fn compare<S: Source>(
        &mut self,
        mut file: Current,
        source: &mut S,
        parts: &mut Vec<FilePart>,
    ) -> Result<(), S::Error> {
        let at = file.rest.start;
        let (mut is_selected, mut end) = file.is_wanted();
        let (new, new_end) = self.new.source_at(at, source)?;
        end = end.min(new_end).min(file.rest.end);
        if let Some(files) = &mut self.old {
            let (old, old_end) = files.source_at(at, source)?;
            let differs = files.place(old) != self.new.place(new);
            is_selected = match self.is_narrowed {
                true => is_selected && differs,
                false => is_selected || differs,
            };
            end = end.min(old_end);
        }
        match new {
            _ if !is_selected || !self.section.contains(&new.unwrap_or(0)) => {}
            Some(source) => {
                // Pages of zeros are sent too, because the host may have other bytes there.
                let fill = Fill::Data {
                    source,
                    hides: true,
                };
                self.plan.add(&file.path, at..end, fill);
                self.left_bytes += end - at;
            }
            None => parts.push(part(&file.path, at, Content::Zeros(end - at))),
        }
        file.rest.start = end;
        self.current = Some(file);
        Ok(())
    }

    fn add_write(&mut self, write: Op, parts: &mut Vec<FilePart>) {
        let Op::WriteV { offset, path, data } = write else {
            unreachable!("a plan's writes are writes");
        };
        self.left_bytes = self.left_bytes.saturating_sub(data.len() as u64);
        if self.gives_hashes {
            let offsets = (offset..).step_by(HASHED_BYTES_MAX);
            let blocks = offsets.zip(data.chunks(HASHED_BYTES_MAX));
            parts.extend(blocks.map(|(at, block)| part(&path, at, Content::Hash(hash(block)))));
        } else {
            parts.push(part(&path, offset, Content::Data(data)));
        }
    }
}

fn part(path: &Bytes, offset: u64, content: Content) -> FilePart {
    FilePart {
        path: path.clone(),
        offset,
        content: Some(content),
    }
}
