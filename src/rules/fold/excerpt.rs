//! Gives the records that change one file, and tells when some others were written. It reads only the pieces whose indexes name those files.

use std::collections::HashMap;

use bytes::Bytes;

use super::{
    Source, Unfoldable, Walk,
    index::{Cursor, Indexed},
};
use crate::{
    codec::ops::{Op, OpReader, OpenGroup, Record},
    domain::{Offset, OffsetRange},
    pb::{FilePart, Written, file_part::Content},
    rules::history::Marks,
};

const INDEX_BLOCK_BYTES: u64 = 1 << 20;

/// The files whose writes are told.
#[derive(Debug)]
pub(crate) struct Writes {
    /// Empty: all data files of a volume.
    pub(crate) paths: Vec<Bytes>,
    /// The records before this offset belong to the base.
    pub(crate) from: Offset,
    pub(crate) marks: Marks,
}

impl Writes {
    fn include(&self, path: &[u8]) -> bool {
        match &self.paths[..] {
            [] => path.starts_with(b"data/"),
            paths => paths.iter().any(|it| it == path),
        }
    }

    /// Adds a change to the last part of its file, which `last` knows, or as a new part.
    fn add(
        &self,
        (op, range): (&Op, OffsetRange),
        parts: &mut Vec<FilePart>,
        last: &mut HashMap<Bytes, usize>,
    ) {
        let mark = self.marks.reaching(range.to).or(self.marks.last());
        let new = Written {
            end: range.to.0,
            unix_ms: mark.map_or(0, |it| it.unix_ms),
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
            if !self.needs(&piece, source)? {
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
            if let (Some(writes), Record::Op { record, .. }) = (&self.writes, &record)
                && self.group.0.is_none()
                && range.from >= writes.from
                && writes.include(record.op.path())
            {
                writes.add((&record.op, range), &mut parts, &mut last);
            }
            let record = self.group.excerpt(&record, |path| *path == self.path);
            // A write after a change of the names may belong to another file.
            if record.is_some() {
                last.clear();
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

    fn needs<S: Source>(&self, piece: &Indexed, source: &mut S) -> Result<bool, S::Error> {
        let mut cursor = Cursor::new(piece, INDEX_BLOCK_BYTES);
        while let Some(path) = cursor.next_file(source)? {
            let writes = self.writes.as_ref().filter(|it| piece.range.to > it.from);
            if path == self.path || writes.is_some_and(|it| it.include(&path)) {
                return Ok(true);
            }
            while cursor.next_extent(source)?.is_some() {}
        }
        Ok(piece.groups.begins || piece.groups.ends && self.group.0.is_some())
    }
}
