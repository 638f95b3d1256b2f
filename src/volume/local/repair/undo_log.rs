//! What the program changes after the moment for which a rewind's difference is fetched.
//!
//! The holder keeps the bytes that those changes replace. Otherwise it must ask for them while the program is paused, and a server finds
//! them only by a sweep through the indexes of all files.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt, path::Path};

use bytes::Bytes;

use crate::{
    client::{
        local_journal::{MadeFiles, read_block},
        volume::{
            format::{FORMAT_FILE, TableChecksums, check_range},
            resync::ranges::Ranges,
        },
    },
    codec::ops::Op,
    domain::{Offset, OffsetRange},
    env::fs,
    pb::{FilePart, file_part::Content},
};

const KEPT_BYTES_MAX: u64 = 64 << 20;
/// The memory of a change without its data.
const CHANGE_BYTES: u64 = 512;

#[derive(Debug, Default)]
pub(in crate::volume::local) struct UndoLog {
    pub(super) changed: Ranges,
    /// The parts that take each change back, with its place in the journal. Some changes may be missing.
    undos: Vec<(OffsetRange, Vec<FilePart>)>,
    kept_bytes: u64,
}

impl UndoLog {
    /// Reads what a change is about to replace. `None`: that is too much, or cannot be read.
    pub(in crate::volume::local) fn undo_of(
        &mut self,
        directory: &Path,
        made: &MadeFiles,
        checksums: Option<&TableChecksums>,
        op: &Op,
    ) -> Option<Vec<FilePart>> {
        let part = |offset, content| FilePart {
            path: Bytes::copy_from_slice(op.path()),
            offset,
            content: Some(content),
        };
        if made.least_length(op.path()).is_none() {
            return self
                .has_room(0)
                .then(|| vec![part(0, Content::IsMissing(true))]);
        }
        let file = fs::open(&directory.join(OsStr::from_bytes(op.path()))).ok()?;
        let length = file.metadata().ok()?.len();
        let range = op.changed_range();
        let bytes = range.end.min(length).saturating_sub(range.start);
        if !self.has_room(bytes) {
            return None;
        }

        // Corrupt metadata must not come back as the truth, so the servers are asked for it instead.
        let is_sound = |it: &TableChecksums| {
            op.path() != FORMAT_FILE
                && !it.has_set_at(op.path())
                && check_range(directory, Some(it), op.path(), &range).is_ok()
        };
        if !checksums.is_none_or(is_sound) {
            return None;
        }
        let data = read_block(&file, Offset(range.start), bytes.try_into().ok()?).ok()?;
        Some(vec![
            part(0, Content::Length(length)),
            part(range.start, Content::Data(data)),
        ])
    }

    fn has_room(&mut self, bytes: u64) -> bool {
        self.kept_bytes = self.kept_bytes.saturating_add(bytes + CHANGE_BYTES);
        if self.kept_bytes > KEPT_BYTES_MAX {
            self.undos = Vec::new();
        }
        self.kept_bytes <= KEPT_BYTES_MAX
    }

    /// Notes a change that was made, and has this `place` in the journal.
    pub(in crate::volume::local) fn add(
        &mut self,
        op: &Op,
        place: OffsetRange,
        undo: Option<Vec<FilePart>>,
    ) {
        self.changed.add_change(op);
        self.undos.extend(undo.map(|it| (place, it)));
    }

    /// The parts that take back all changes in a range of the journal, which reaches to its end. `None` if one of them is missing.
    pub(super) fn take_undo(&mut self, range: OffsetRange) -> Option<Vec<FilePart>> {
        let mut parts = Vec::new();
        let mut end = range.to;
        while end > range.from {
            let (place, undo) = self.undos.pop().filter(|(it, _)| it.to == end)?;
            parts.extend(undo);
            end = place.from;
        }
        (end == range.from).then_some(parts)
    }
}
