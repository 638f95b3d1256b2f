//! Gives the records that change one file. It reads only the pieces whose indexes name that file.

use bytes::Bytes;

use super::{
    Source, Unfoldable, Walk,
    index::{Cursor, Indexed},
};
use crate::{
    codec::ops::{OpReader, OpenGroup},
    domain::OffsetRange,
    pb::{FilePart, file_part::Content},
};

const INDEX_BLOCK_BYTES: u64 = 1 << 20;

/// After an error it must be begun anew.
#[derive(Debug)]
pub(crate) struct Excerpt {
    path: Bytes,
    pieces: std::vec::IntoIter<Indexed>,
    /// What is left of the current piece.
    unread: OffsetRange,
    reader: OpReader,
    group: OpenGroup,
}

impl Excerpt {
    pub(crate) fn new(walk: &Walk, path: Bytes) -> Self {
        Self {
            path,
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
        let mut offset = self.reader.offset();
        while let Some(record) = self.reader.next_record().map_err(Unfoldable::from)? {
            let record = self.group.excerpt(&record, |path| *path == self.path);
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
            if path == self.path {
                return Ok(true);
            }
            while cursor.next_extent(source)?.is_some() {}
        }
        Ok(piece.groups.begins || piece.groups.ends && self.group.0.is_some())
    }
}
