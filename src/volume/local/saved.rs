//! Keeps the [checksums of the tables](TableChecksums) in a file, for the next process.
//!
//! A server finds the tables only among the contents of all files, so fetching them makes it read
//! the whole volume. With this file a host asks only for the slots that have changed since.
//!
//! The file says what the checksums were at one position of the journal, which stays true whatever
//! becomes of the copy. So it needs no sync: an older file is still right, and a lost or corrupt one
//! is ignored.

use std::{io, path::Path};

use prost::Message;

use crate::{
    client::{
        Client, ClientError, Floor,
        local_journal::{Beginning, Segments, read_block},
        small_file,
        volume::format::{TableChecksums, journal_name},
    },
    codec::ops::block_hash::{HASHED_BYTES_MAX, hash},
    domain::{JournalRef, Offset},
    env::{
        fs,
        time::{self, Duration, Instant},
    },
    pb::BlockHash,
    rules::value,
};

/// Other content needs another name, because hosts may go back to an earlier release.
pub(super) const FILE: &str = "table-checksums-1";
const SAVE_EVERY: Duration = Duration::from_secs(10);
/// A large file is saved less often.
const BYTES_PER_SECOND: u64 = 256 << 10;

/// The content of the file, within a [frame](value::seal) that has its checksum.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Saved {
    /// The checksums are those after the records before this offset.
    #[prost(uint64, tag = "1")]
    position: u64,
    /// The hash of the journal's last bytes before it. Another history may have the same offsets.
    /// It covers no bytes if the copy had just got its files from the cluster, as after a rewind.
    #[prost(message, required, tag = "2")]
    last_bytes: BlockHash,
    /// As [`TableChecksums::to_lists`].
    #[prost(bytes = "vec", repeated, tag = "3")]
    lists: Vec<Vec<u8>>,
}

impl Saved {
    pub(super) fn new(position: Offset, checksums: &TableChecksums) -> Self {
        Self {
            position: position.0,
            last_bytes: BlockHash::default(),
            lists: checksums.to_lists().into(),
        }
    }

    /// `None` if the file is missing or cannot be used. Blocks.
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let read = || {
            let body = value::open(FILE, fs::read(directory.join(FILE))?.into());
            io::Result::Ok(Self::decode(body.map_err(io::Error::other)?)?)
        };
        read()
            .inspect_err(|error| tracing::debug!(%error, "the tables have no saved checksums"))
            .ok()
    }

    /// Replaces the file. A failure only makes the next start slower. Blocks.
    pub(super) fn write(self, directory: &Path, journal: &Segments) {
        if let Err(error) = self.try_write(directory, journal) {
            tracing::info!(%error, "the checksums of the tables were not saved");
        }
    }

    fn try_write(mut self, directory: &Path, journal: &Segments) -> Result<(), ClientError> {
        let begin = Beginning::read_offset(directory, &journal_name())?;
        let bytes = usize::try_from(self.position.saturating_sub(begin.0)).unwrap_or(usize::MAX);
        self.last_bytes = hash_before(journal, self.position(), bytes.min(HASHED_BYTES_MAX))
            .map_err(|error| ClientError::local("read", journal.path(), error))?;
        let path = directory.join(FILE);
        fs::unless_missing(fs::remove_unsynced(&path))
            .map_err(|error| ClientError::local("remove", &path, error))?;
        small_file::write_unsynced(&path, &value::seal(&self.encode_to_vec()))
    }

    pub(super) fn position(&self) -> Offset {
        Offset(self.position)
    }

    /// Whether a local journal has the history that leads to the position. Blocks.
    pub(super) fn is_of_local(&self, journal: &Segments) -> bool {
        let bytes = HASHED_BYTES_MAX.min(self.last_bytes.length as usize);
        hash_before(journal, self.position(), bytes).is_ok_and(|it| it == self.last_bytes)
    }

    /// Whether the cluster has that history.
    pub(super) async fn is_of_cluster(
        &self,
        client: &Client,
        journal: &JournalRef,
    ) -> Result<bool, ClientError> {
        let from = Offset(self.position.saturating_sub(self.last_bytes.length.into()));
        if from == self.position() {
            return Ok(true);
        }

        let read = async {
            let mut reader = client
                .with_beginning(from)
                .read(journal, from, Some(self.position()), Floor::Linearizable)
                .await?;
            let mut found = Vec::new();
            while let Some((_, bytes)) = reader.next().await? {
                found.extend_from_slice(&bytes);
            }
            Ok::<_, ClientError>(hash(&found) == self.last_bytes)
        };

        match Box::pin(read).await {
            Err(error) if !error.kind().is_outage() => {
                tracing::debug!(%error, "the records before the saved checksums are gone");
                Ok(false)
            }
            compared => compared,
        }
    }

    pub(super) fn into_checksums(self) -> Option<TableChecksums> {
        self.lists.try_into().ok().map(TableChecksums::from_lists)
    }
}

fn hash_before(journal: &Segments, end: Offset, bytes: usize) -> io::Result<BlockHash> {
    let from = Offset(end.0.saturating_sub(bytes as u64));
    Ok(hash(&read_block(journal, from, bytes)?))
}

/// When the checksums are saved next. By default that is due.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    position: Offset,
    not_before: Option<Instant>,
}

impl Schedule {
    pub(super) fn is_due(&self, end: Offset) -> bool {
        end != self.position && self.not_before.is_none_or(|at| Instant::now() >= at)
    }

    pub(super) fn note(&mut self, saved: &Saved) {
        let rest = Duration::from_secs(saved.encoded_len() as u64 / BYTES_PER_SECOND);
        self.position = saved.position();
        self.not_before = Some(time::deadline(rest.max(SAVE_EVERY)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_checksums_count_only_if_they_are_whole_and_of_the_same_history() {
        let volume = tempfile::tempdir().unwrap();
        let journal = Segments::open(volume.path(), &journal_name()).unwrap();
        journal.write_all_at(b"records", Offset::ZERO).unwrap();
        let mut checksums = TableChecksums::default();
        for path in ["format", "inodes", "names", "data/3"] {
            checksums.write(path.as_bytes(), 0, path.repeat(200).as_bytes());
        }
        Saved::new(Offset(7), &checksums).write(volume.path(), &journal);

        let saved = Saved::read(volume.path()).unwrap();
        assert!(saved.is_of_local(&journal));
        journal.write_all_at(b"R", Offset::ZERO).unwrap();
        assert!(!saved.is_of_local(&journal));
        assert_eq!(saved.into_checksums(), Some(checksums));

        let path = volume.path().join(FILE);
        let (whole, file) = (fs::read(&path).unwrap(), fs::open_or_create(&path).unwrap());
        for (at, byte) in (0..).zip(whole) {
            fs::write_all_at(&file, &[byte ^ 1], at).unwrap();
            assert_eq!(Saved::read(volume.path()), None, "{at}");
            fs::write_all_at(&file, &[byte], at).unwrap();
        }
    }
}
