//! Gives the records that change one file, and tells when some others were written. It reads only the pieces whose indexes name those files.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;

use super::{
    Sought, Source, Unfoldable, Walk,
    index::{Cursor, Indexed},
};
use crate::{
    codec::ops::{Op, OpReader, OpenGroup, Record},
    domain::{Offset, OffsetRange, journal::NAMES_FILE},
    pb::{FilePart, Written, file_part::Content},
    rules::history::Marks,
};

const INDEX_BLOCK_BYTES: u64 = 1 << 20;

/// The files whose writes are told.
#[derive(Debug)]
pub(crate) struct Writes {
    sought: Sought,
    /// The records before this offset belong to the base.
    from: Offset,
    marks: Marks,
    /// The time of the last write that was told, and the files that were written at that time, since the names last changed.
    recent: (u64, HashSet<Bytes>),
}

impl Writes {
    pub(crate) fn new(sought: Sought, from: Offset, marks: Marks) -> Self {
        Self {
            sought,
            from,
            marks,
            recent: Default::default(),
        }
    }

    /// The time of the record that ends at an offset.
    fn unix_ms(&self, end: Offset) -> u64 {
        let mark = self.marks.reaching(end).or(self.marks.last());
        mark.map_or(0, |it| it.unix_ms)
    }

    /// The one part for a piece's writes to a file, the last of which has this `end`. `None` unless they only continue a write that
    /// was told: else the records must show when they were made.
    fn continued(&self, path: Bytes, piece: OffsetRange, end: u64) -> Option<FilePart> {
        let (unix_ms, ref paths) = self.recent;
        let written = Written {
            end,
            unix_ms,
            is_emptied: false,
        };
        (unix_ms == self.unix_ms(piece.to) && paths.contains(&path)).then(|| FilePart {
            path,
            offset: piece.from.0,
            content: Some(Content::Written(written)),
        })
    }

    /// Adds a change to the last part of its file, which `last` knows, or as a new part.
    fn add(
        &mut self,
        (op, range): (&Op, OffsetRange),
        parts: &mut Vec<FilePart>,
        last: &mut HashMap<Bytes, usize>,
    ) {
        let new = Written {
            end: range.to.0,
            unix_ms: self.unix_ms(range.to),
            is_emptied: matches!(op, Op::SetLength { length: 0, .. } | Op::Remove { .. }),
        };
        if let Some(Content::Written(known)) = last
            .get(op.path())
            .and_then(|it| parts[*it].content.as_mut())
            && known.unix_ms == new.unix_ms
            && !new.is_emptied
        {
            known.end = new.end;
            return;
        }
        // A slice would keep the record's data in memory.
        let path = Bytes::copy_from_slice(op.path());
        last.insert(path.clone(), parts.len());
        if self.recent.0 != new.unix_ms {
            self.recent = (new.unix_ms, HashSet::new());
        }
        self.recent.1.insert(path.clone());
        parts.push(FilePart {
            path,
            offset: range.from.0,
            content: Some(Content::Written(new)),
        });
    }
}

/// After an error it must be begun anew.
#[derive(Debug)]
pub(crate) struct Excerpt {
    path: Bytes,
    writes: Option<Writes>,
    pieces: std::vec::IntoIter<Indexed>,
    /// What is left of the current piece.
    unread: OffsetRange,
    reader: OpReader,
    group: OpenGroup,
}

impl Excerpt {
    pub(crate) fn new(walk: &Walk, path: Bytes, writes: Option<Writes>) -> Self {
        Self {
            path,
            writes,
            pieces: walk.pieces().into_iter(),
            unread: OffsetRange::default(),
            reader: OpReader::new(0),
            group: OpenGroup::default(),
        }
    }

    /// Does a bounded part of the work, which may find no record; `None` at the end.
    pub(crate) fn step<S: Source>(
        &mut self,
        source: &mut S,
    ) -> Result<Option<Vec<FilePart>>, S::Error> {
        let mut parts = Vec::new();
        if self.unread.bytes() == 0 {
            let Some(piece) = self.pieces.next() else {
                return Ok(None);
            };
            if let Some(parts) = self.by_index(&piece, source)? {
                return Ok(Some(parts));
            }
            self.unread = piece.range;
            self.reader = OpReader::new(piece.range.from.0);
        }
        for data in source.records(self.unread)? {
            self.unread.from.0 += data.len() as u64;
            self.reader.push(data);
        }
        let (mut offset, mut last) = (self.reader.offset(), HashMap::new());
        while let Some(record) = self.reader.next_record().map_err(Unfoldable::from)? {
            let range = OffsetRange {
                from: Offset(offset),
                to: Offset(self.reader.offset()),
            };
            if let (Some(writes), Record::Op { record, .. }) = (&mut self.writes, &record) {
                if record.op.path() == NAMES_FILE {
                    writes.sought.note(&record.op);
                } else if self.group.0.is_none()
                    && range.from >= writes.from
                    && writes.sought.includes(record.op.path())
                {
                    writes.add((&record.op, range), &mut parts, &mut last);
                }
            }
            let record = self.group.excerpt(&record, |path| *path == self.path);
            // A write after a change of the names may belong to another file.
            if record.is_some() {
                last.clear();
                self.writes.iter_mut().for_each(|it| it.recent.1.clear());
            }
            parts.extend(record.map(|it| FilePart {
                path: Bytes::new(),
                offset,
                content: Some(Content::Record(it)),
            }));
            offset = self.reader.offset();
        }
        Ok(Some(parts))
    }

    /// The parts of a piece, if its index is enough to tell them.
    fn by_index<S: Source>(
        &self,
        piece: &Indexed,
        source: &mut S,
    ) -> Result<Option<Vec<FilePart>>, S::Error> {
        if piece.groups.begins || piece.groups.ends && self.group.0.is_some() {
            return Ok(None);
        }
        let writes = self.writes.as_ref().filter(|it| piece.range.to > it.from);
        let (mut cursor, mut parts) = (Cursor::new(piece, INDEX_BLOCK_BYTES), Vec::new());
        while let Some(path) = cursor.next_file(source)? {
            if path == self.path {
                return Ok(None);
            }
            // The data of a write ends with its record, and nothing hides the last write of a file that is not cut.
            let mut end = None;
            while let Some((range, at)) = cursor.next_extent(source)? {
                end = end.max(Some(at + (range.end - range.start)));
            }
            if let Some(writes) = writes.filter(|it| it.sought.includes(&path)) {
                let end = end.filter(|_| cursor.resize.cut.is_none());
                match end.and_then(|end| writes.continued(path, piece.range, end)) {
                    Some(part) => parts.push(part),
                    None => return Ok(None),
                }
            }
        }
        Ok(Some(parts))
    }
}
