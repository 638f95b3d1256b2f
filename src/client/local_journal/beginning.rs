//! What is still known of the beginning of a local journal, once it was folded: where the rest begins, and which files there were.

use std::{collections::HashMap, io, path::Path};

use bytes::{Bytes, BytesMut};

use crate::{
    client::{
        ClientError,
        identity::{FOLDED_FILE, NEW_FOLDED_FILE},
        local_journal::{Segments, read_block},
        small_file,
    },
    codec::ops::{self, Op, OpReader, OpRecord, Record, Tail},
    domain::{JournalName, Offset},
    env::fs,
};

/// A shorter beginning is not worth giving back.
const RELEASED_BYTES_MIN: u64 = 1 << 20;
/// So many bytes before the rest are left as they were: the mirror compares them before it sends the next ones.
const LEFT_BYTES: u64 = 64 << 10;

/// The files that a journal has made, as its records name them, each with the length that it has at least. Some may be gone, but none
/// is missing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MadeFiles(HashMap<Box<[u8]>, u64>);

impl MadeFiles {
    /// Follows an operation. Returns the length that the file has at least, whether or not the operation was applied.
    pub(crate) fn note(&mut self, op: &Op) -> u64 {
        let path = &op.path()[..];
        let known = self.0.get_mut(path);
        let before = known.as_deref().copied().unwrap_or(0);
        let length = match op {
            Op::Remove { .. } => {
                self.0.remove(path);
                return 0;
            }
            Op::SetLength { length, .. } => *length,
            Op::WriteV { data, .. } if data.is_empty() => before,
            Op::WriteV { offset, data, .. } => before.max(offset.saturating_add(data.len() as u64)),
        };
        match known {
            Some(known) => *known = length,
            None => drop(self.0.insert(path.into(), length)),
        }
        before.min(length)
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.len() as u64
    }

    pub(crate) fn least_length(&self, path: &[u8]) -> Option<u64> {
        self.0.get(path).copied()
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&[u8]) -> bool) {
        self.0.retain(|path, _| keep(path));
    }

    pub(crate) fn extend(&mut self, more: Self) {
        self.0.extend(more.0);
    }

    /// Adds files of which only the names are known.
    pub(in crate::client) fn add_paths(&mut self, paths: &[Bytes]) {
        for path in paths {
            self.0.entry(path[..].into()).or_default();
        }
    }

    /// The paths, in order.
    pub(in crate::client) fn paths(&self) -> Vec<Bytes> {
        let mut paths: Vec<_> = self.0.keys().cloned().map(Bytes::from).collect();
        paths.sort_unstable();
        paths
    }

    pub(crate) fn lengths(&self) -> Vec<(Box<[u8]>, u64)> {
        self.0
            .iter()
            .map(|(path, length)| (path.clone(), *length))
            .collect()
    }

    /// The file of a [`Beginning`]: one record with the journal's name and where it begins, and one for each of these files.
    pub(crate) fn encode(
        &self,
        journal: &JournalName,
        at: Offset,
    ) -> Result<BytesMut, ClientError> {
        let files = self.0.iter().map(|(path, length)| (&**path, *length));
        let mut content = BytesMut::new();
        for (name, length) in std::iter::once((journal.as_str().as_bytes(), at.0)).chain(files) {
            let op = Op::SetLength {
                path: Bytes::copy_from_slice(name),
                length,
            };
            let encoded = ops::encode(&OpRecord { tag: 0, op }, &mut content);
            encoded.map_err(|fault| ClientError::BadRequest {
                what: format!("record the start offset of journal {journal}"),
                why: fault.to_string(),
            })?;
        }
        Ok(content)
    }
}

/// Where the records of a local journal begin, and what those before have made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Beginning {
    pub(crate) at: Offset,
    pub(crate) made: MadeFiles,
}

impl Beginning {
    /// Reads where the journal in a directory begins: at 0, unless it was folded here.
    pub(crate) fn read(directory: &Path, journal: &JournalName) -> Result<Self, ClientError> {
        Self::read_from(FOLDED_FILE, directory, journal).map(Option::unwrap_or_default)
    }

    /// Reads only where it begins. A damaged file gives 0, and [`Beginning::read`] reports it.
    pub(crate) fn read_offset(
        directory: &Path,
        journal: &JournalName,
    ) -> Result<Offset, ClientError> {
        let path = directory.join(FOLDED_FILE);
        let mut head = vec![0; fs::BLOCK_BYTES];
        let read = fs::open(&path).and_then(|file| fs::read_at(&file, &mut head, 0));
        fs::unless_missing(read.map(|bytes| head.truncate(bytes)))
            .map_err(|error| ClientError::local("read", &path, error))?;
        let mut reader = OpReader::new(0);
        reader.push(head.into());
        if let Ok(Some(Record::Op { record, .. })) = reader.next_record()
            && let Op::SetLength { path, length } = record.op
            && path == journal.as_str()
        {
            return Ok(Offset(length));
        }
        Ok(Offset::ZERO)
    }

    /// Reads it from a file of the directory; `None` if that is missing, or is about another journal.
    pub(in crate::client) fn read_from(
        file: &str,
        directory: &Path,
        journal: &JournalName,
    ) -> Result<Option<Self>, ClientError> {
        let path = directory.join(file);
        let failed = |error| ClientError::local("read", &path, error);
        if !fs::exists(&path).map_err(failed)? {
            return Ok(None);
        }
        let mut reader = OpReader::new(0);
        reader.push(fs::read(&path).map_err(failed)?.into());
        let mut found: Option<Self> = None;
        let damaged = || {
            ClientError::unusable(
                path.clone(),
                format!("{file}, an internal list of the worker's files, is corrupt"),
                format!("to recover, {}", super::RESTORE),
            )
        };
        while let Some(record) = reader.next_record().map_err(|_| damaged())? {
            let Record::Op { record, .. } = record else {
                return Err(damaged());
            };
            match (&mut found, &record.op) {
                (Some(found), op) => drop(found.made.note(op)),
                (None, Op::SetLength { path, length }) if *path == journal.as_str() => {
                    found = Some(Self {
                        at: Offset(*length),
                        made: MadeFiles::default(),
                    });
                }
                (None, _) => return Ok(None), // of another journal
            }
        }
        match reader.finish() {
            Tail::Clean => Ok(found),
            // A kill has interrupted `advance`. The journal still has the records that it was to replace.
            Tail::Torn { .. }
                if fs::exists(&directory.join(NEW_FOLDED_FILE)).map_err(failed)? =>
            {
                Ok(found)
            }
            Tail::Torn { .. } => Err(damaged()),
        }
    }

    /// Whether what is before it is worth giving back.
    pub(in crate::client) fn is_long(&self) -> bool {
        self.at.0 >= RELEASED_BYTES_MIN
    }

    /// Writes it, durably.
    pub(crate) fn write(&self, directory: &Path, journal: &JournalName) -> Result<(), ClientError> {
        self.write_as(FOLDED_FILE, directory, journal)
    }

    /// Writes it to a file of the directory, durably.
    pub(in crate::client) fn write_as(
        &self,
        file: &str,
        directory: &Path,
        journal: &JournalName,
    ) -> Result<(), ClientError> {
        Self::write_encoded(file, directory, &self.made.encode(journal, self.at)?)
    }

    /// The same with what [`MadeFiles::encode`] has made.
    pub(crate) fn write_encoded(
        file: &str,
        directory: &Path,
        encoded: &[u8],
    ) -> Result<(), ClientError> {
        small_file::replace(
            &directory.join(file),
            &directory.join(NEW_FOLDED_FILE),
            encoded,
        )
    }

    /// Moves the beginning of a directory's journal to `at`, durably. The records before that have
    /// `resized` these files. They are appended to the list, unless that would exceed `bytes_max`.
    pub(crate) fn advance(
        directory: &Path,
        journal: &JournalName,
        at: Offset,
        resized: Vec<Op>,
        bytes_max: u64,
    ) -> Result<(), ClientError> {
        let (path, unfinished) = (directory.join(FOLDED_FILE), directory.join(NEW_FOLDED_FILE));
        let failed = |error| ClientError::local("write", &path, error);
        let added = Self::encode_resized(resized.iter().cloned()).map_err(failed)?;
        let can_append = Self::read_offset(directory, journal)? > Offset::ZERO
            && !fs::exists(&unfinished).map_err(failed)?
            && fs::metadata(&path).map_err(failed)?.len() + added.len() as u64 <= bytes_max;
        if !can_append {
            let mut made = Self::read(directory, journal)?.made;
            for op in resized {
                made.note(&op);
            }
            return Self { at, made }.write(directory, journal);
        }

        // The first record is as long for any offset.
        let first = MadeFiles::default().encode(journal, at)?;
        let append = || {
            // IMPORTANT: this file tells a reader that the list may end within a record.
            fs::open_or_create(&unfinished)?;
            let file = fs::open_or_create_private(&path)?;
            fs::write_all_at(&file, &added, file.metadata()?.len())?;
            file.sync_data()?;
            fs::write_all_at(&file, &first, 0)?;
            file.sync_data()?;
            fs::remove_unsynced(&unfinished)
        };
        append().map_err(failed)
    }

    /// The records that bring a list up to date, when they are appended to it.
    pub(in crate::client) fn encode_resized(
        resized: impl IntoIterator<Item = Op>,
    ) -> io::Result<BytesMut> {
        let mut added = BytesMut::new();
        for op in resized {
            ops::encode(&OpRecord { tag: 0, op }, &mut added)
                .map_err(|it| io::Error::other(it.to_string()))?;
        }
        Ok(added)
    }

    /// Writes it into a new directory, which is synced later, with all that is in it.
    pub(crate) fn write_unsynced(
        &self,
        directory: &Path,
        journal: &JournalName,
    ) -> Result<(), ClientError> {
        small_file::write_unsynced(
            &directory.join(FOLDED_FILE),
            &self.made.encode(journal, self.at)?,
        )
    }

    /// Frees the space of what is before it.
    pub(crate) fn release(&self, journal: &Segments) -> Result<(), ClientError> {
        let released = journal.release(Offset(self.at.0.saturating_sub(LEFT_BYTES)));
        let padded = released.and_then(|()| journal.pad(self.at));
        padded.map_err(|error| {
            ClientError::local(
                "free the disk space of old records in",
                journal.path(),
                error,
            )
        })
    }

    /// Creates a journal that begins and ends here.
    pub(crate) fn create(&self, directory: &Path, name: &JournalName) -> io::Result<Segments> {
        let journal = Segments::open(directory, name)?;
        journal.set_end(self.at)?;
        journal.pad(self.at)?;
        Ok(journal)
    }

    /// Moves a journal to another directory, without what is before it. That part never gets to the disk then: the system
    /// forgets it when the original is removed, but would write it before it released a part of the file.
    pub(in crate::client) fn move_rest(
        &self,
        name: &JournalName,
        from: &Path,
        to: &Path,
    ) -> io::Result<()> {
        let original = Segments::open(from, name)?;
        let rest = usize::try_from(original.length()?.since(self.at)).unwrap_or(usize::MAX);
        let rest = read_block(&original, self.at, rest)?;
        drop(original);
        self.create(to, name)?.write_all_at(&rest, self.at)?;
        Segments::remove(from, name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remove(path: &'static str) -> Op {
        Op::Remove { path: path.into() }
    }

    fn make(path: &'static str) -> Op {
        Op::SetLength {
            path: path.into(),
            length: 3,
        }
    }

    #[test]
    fn a_beginning_is_read_as_it_was_written_and_is_of_one_journal() {
        let dir = tempfile::tempdir().unwrap();
        let [journal, other] = ["w.journal", "x.journal"].map(|name| name.parse().unwrap());
        let read = |journal| Beginning::read(dir.path(), journal).unwrap();
        assert_eq!(read(&journal), Beginning::default());
        let mut made = MadeFiles::default();
        for op in [
            make("a"),
            make("b/c"),
            make("gone"),
            remove("gone"),
            remove("never"),
            make("a"),
        ] {
            made.note(&op);
        }
        assert_eq!(made.paths(), ["a", "b/c"]);
        let written = Beginning {
            at: Offset(1 << 40),
            made,
        };
        written.write(dir.path(), &journal).unwrap();
        assert_eq!(read(&journal), written);
        assert_eq!(read(&other), Beginning::default());
    }
}
