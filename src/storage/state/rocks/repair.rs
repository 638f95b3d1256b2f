//! Finds corruption, reports it, and replaces the corrupt chunks.

use std::collections::BTreeMap;
use std::path::Path;

use super::super::GROUP;
use super::super::batch::chunk_key;
use super::database::{Database, damage_of};
use super::engine::{self, WriteBatch};
use super::errors::{names_a_disk_error, names_a_table, rocks};
use super::layout::{self, database_path, forget_damage, note_damage, read_pointer};
use super::segments::segment_of;
use super::store::RocksStore;
use super::usage::Usage;
use super::walk::{FIRST, LAST, Position, after};
use crate::domain::{JournalId, Offset, OffsetRange};
use crate::env::fs;
use crate::rules::key::Key;
use crate::rules::value;
use crate::storage::StorageError;

/// How far to go on from a chunk whose blob is damaged: RocksDB does not say where it ends.
const STEP_BYTES: u64 = 512;
/// Most bytes of a repaired chunk. A read of any byte reads its whole chunk.
const CHUNK_BYTES: usize = 256 << 10;

impl RocksStore {
    /// Reports a failed read, whoever has made it. The node repairs all that is reported here.
    pub(super) fn report(&self, error: &StorageError) {
        let of_tables = match error {
            StorageError::JournalDamaged {
                journal, at, why, ..
            } => {
                self.quarantine.add(*journal, *at, error);
                Some(why).filter(|why| names_a_table(why))
            }
            StorageError::StateDamaged { what, .. } => Some(what),
            _ => None,
        };
        if let Some(what) = of_tables {
            note_damage(&self.dir, what);
            self.quarantine.add_tables(what);
        }
    }

    /// Reports the error of a result, if it is corruption.
    pub(super) fn reporting<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
        result.inspect_err(|error| self.report(error))
    }

    /// Withdraws the report of a corrupt table if only a read had failed, and it succeeds now.
    pub(super) fn withdraw_if_readable(&self) -> Result<(), StorageError> {
        let reported = self.quarantine.summary().of_tables;
        if reported.is_some_and(|why| is_readable_again(&self.current().path, &why)) {
            forget_damage(&self.dir)?;
            self.quarantine.remove_tables();
            tracing::info!("the database of the state can be read again");
        }
        Ok(())
    }

    /// Reports why an image does not open, if the cause is a file that the live database shares.
    pub(super) fn report_of_image(&self, image: &Path, error: &StorageError) {
        let StorageError::StateDamaged { what, .. } = error else {
            return;
        };
        let live = &self.current().path;
        let shared = fs::list_dir(image).into_iter().flatten().find(|name| {
            what.contains(&*name.to_string_lossy())
                && fs::is_same_file(&image.join(name), &live.join(name)).unwrap_or(false)
        });
        if let Some(name) = shared {
            crate::storage::state::StateStore::found_corrupt_file(self, &image.join(name), what);
        }
    }

    /// Reports a corrupt file of an image, if the live database has the same file.
    pub(super) fn report_file(&self, file: &Path, why: &str) -> Result<(), StorageError> {
        self.quarantine.add_file(file, why);
        let database = self.current();
        let live = database.path.join(file.file_name().unwrap_or_default());
        if !fs::is_same_file(file, &live).unwrap_or(false) {
            return Ok(());
        }

        match (
            segment_of(file),
            file.extension().is_some_and(|it| it == "blob"),
        ) {
            (Some(segment), _) => database.segments.mark_corrupt(segment),
            (None, true) => self.check_staged(&database, (FIRST, LAST))?,
            (None, false) => {
                return Err(StorageError::StateDamaged {
                    what: format!("{}: {why}", live.display()),
                    path: live,
                });
            }
        }
        Ok(())
    }

    /// Compares the lengths of the files with the metadata, for a part of the chunks.
    pub(super) fn check_lengths_from(
        &self,
        from: Position,
    ) -> Result<Option<Position>, StorageError> {
        let database = self.current();
        if from == FIRST {
            self.check_rocksdb_lengths(&database)?;
        }

        let _reading = database.segments.reading();
        let mut lengths = BTreeMap::new();
        // Only a chunk beyond the end of its file is read, which then fails.
        let part = database.walk_segments((from, LAST), |_, place| {
            let length = match lengths.get(&place.segment) {
                Some(known) => *known,
                None => database.segments.size(place.segment)?,
            };
            lengths.insert(place.segment, length);
            if place.cut_bytes > 0 {
                database.segments.mark_corrupt(place.segment);
            }
            Ok(place.end() > length)
        })?;
        part.corrupt.iter().for_each(|it| self.report(it));
        Ok(part.next)
    }

    fn check_rocksdb_lengths(&self, database: &Database) -> Result<(), StorageError> {
        let tables = engine::tables(&database.db).map_err(rocks("inspect", &database.path))?;
        let tables = tables
            .into_iter()
            .map(|(name, bytes)| (database.path.join(name), bytes));
        let blobs = database.blob_files()?.into_iter().flatten();
        for (path, bytes) in tables.chain(blobs.map(|it| (it.path, it.bytes))) {
            // A compaction may have removed the file since.
            if fs::metadata(&path).is_ok_and(|found| found.len() < bytes) {
                self.report_file(
                    &path,
                    &format!("{} is shorter than {bytes} bytes", path.display()),
                )?;
            }
        }
        Ok(())
    }

    /// Reports each journal that has a corrupt chunk in RocksDB.
    fn check_staged(
        &self,
        database: &Database,
        (from, to): (Position, Position),
    ) -> Result<(), StorageError> {
        let mut next = Some(from);
        while let Some(from) = next.filter(|from| *from < to) {
            let part = database.walk_staged((from, to))?;
            next = part.next;
            for error in &part.corrupt {
                self.report(error);
                // The repair reads the rest of that journal.
                self.quarantine
                    .widen(position_of(error).0, Offset(u64::MAX));
                next = next.map(|next| next.max((position_of(error).0, Offset(u64::MAX))));
            }
        }
        Ok(())
    }

    /// Removes the corrupt chunks that lie within a range.
    pub(super) fn discard(
        &self,
        journal: JournalId,
        range: OffsetRange,
    ) -> Result<(), StorageError> {
        let _writer = self.writer();
        let database = self.current();
        let (from, to) = ((journal, range.from), (journal, range.to));
        let (mut corrupt, mut in_segments, mut staged) = (Vec::new(), Some(from), Some(from));
        while let Some(from) = in_segments {
            let part = database.walk_segments((from, to), |_, _| Ok(true))?;
            corrupt.extend(part.corrupt);
            in_segments = part.next;
        }
        while let Some(from) = staged {
            let part = database.walk_staged((from, to))?;
            corrupt.extend(part.corrupt);
            staged = part.next;
        }

        for error in corrupt.into_iter().rev() {
            // IMPORTANT: the chunk may reach beyond the range, unless another one begins before that.
            let (_, at) = position_of(&error);
            if database.next_readable(journal, at, range.to.since(at) + 1)? <= range.to {
                self.report(&error);
                database.replace(journal, at, after((journal, at)).1, &[])?;
            }
        }
        Ok(())
    }
}

fn position_of(corrupt: &StorageError) -> Position {
    match corrupt {
        StorageError::JournalDamaged { journal, at, .. } => (*journal, *at),
        other => unreachable!("a walk skips only chunks: {other}"),
    }
}

/// The damage that an earlier run has met in a store's directory.
///
/// A failed read is forgotten if the file can be read now.
pub(in crate::storage::state) fn noted_damage(
    dir: &Path,
) -> Result<Option<StorageError>, StorageError> {
    let noted = layout::noted_damage(dir)?;
    if let Some(StorageError::StateDamaged { what, .. }) = &noted
        && let Ok(Some(number)) = read_pointer(dir)
        && is_readable_again(&database_path(dir, number), what)
    {
        forget_damage(dir)?;
        return Ok(None);
    }
    Ok(noted)
}

/// Whether an error was a failed read, and the files that it names can be read now.
fn is_readable_again(database: &Path, error: &str) -> bool {
    names_a_disk_error(error)
        && fs::list_dir(database).is_ok_and(|names| {
            let mut named = names
                .iter()
                .filter(|it| error.contains(&*it.to_string_lossy()));
            named.all(|name| fs::read(database.join(name)).is_ok())
        })
}

impl Database {
    /// The error of the last unreadable blob that begins in a range, with the exact offset. A read
    /// knows only the offset that it has asked for, and a repair must replace the whole chunk.
    pub(super) fn last_corrupt_blob(&self, from: Position, to: Position) -> Option<StorageError> {
        let (mut last, mut next) = (None, Some(from).filter(|from| *from < to));
        while let Some(from) = next {
            let mut part = self.walk_staged((from, to)).ok()?;
            (last, next) = (part.corrupt.pop().or(last), part.next);
        }
        last
    }

    /// Replaces what is stored from `at` on, up to the next readable chunk or the tail. Nobody may write meanwhile.
    pub(super) fn repair(
        &self,
        journal: JournalId,
        at: Offset,
        data: &[u8],
    ) -> Result<(), StorageError> {
        let end = self.next_readable(journal, at, data.len() as u64)?;
        let length = usize::try_from(end.since(at)).unwrap_or(usize::MAX);
        match &data[..data.len().min(length)] {
            [] => Ok(()),
            data => self.replace(journal, at, end, data),
        }
    }

    /// Replaces the chunks that begin from `at` up to `end`.
    fn replace(
        &self,
        journal: JournalId,
        at: Offset,
        end: Offset,
        data: &[u8],
    ) -> Result<(), StorageError> {
        let (from, to) = (chunk_key(journal, at), chunk_key(journal, end));
        let mut out = WriteBatch::default();
        out.delete_range_cf(self.places()?, &from, &to);
        out.delete_range_cf(self.chunks()?, &from, &to);
        for (at, chunk) in (at.0..).step_by(CHUNK_BYTES).zip(data.chunks(CHUNK_BYTES)) {
            self.stage(&mut out, chunk_key(journal, Offset(at)), value::seal(chunk))?;
        }

        let mut usage = Usage::default();
        usage.is_partial = true; // what the segments lose is counted later
        usage.removes_chunks = true;
        self.write(out, usage)
    }

    /// Where the first readable chunk after `at` begins; at most `bytes` further, or the journal's tail.
    fn next_readable(
        &self,
        journal: JournalId,
        at: Offset,
        bytes: u64,
    ) -> Result<Offset, StorageError> {
        let end = Offset(at.0.saturating_add(bytes)).min(self.tail(journal)?);
        let last = chunk_key(journal, end);
        let mut from = Offset(at.0 + 1);
        while from < end {
            let mut chunks = self.chunks_between(&chunk_key(journal, from), &last)?;
            chunks.seek_to_first();
            let is_hidden = damage_of(self.check(&chunks, journal, from))?.is_some();
            // A corrupt blob hides the chunks behind it in RocksDB, but not those in segments.
            let next = self
                .item(&chunks)?
                .filter(|it| !is_hidden || it.1.since(from) < STEP_BYTES);
            match next {
                Some(chunk @ (_, next, _)) => {
                    match damage_of(self.open_chunks(vec![chunk]).map(drop))? {
                        None => return Ok(next),
                        Some(_) => from.0 = next.0 + 1,
                    }
                }
                None if is_hidden => from.0 += STEP_BYTES,
                None => break,
            }
        }
        Ok(end)
    }

    /// The journal's end; 0 if there is no such journal.
    fn tail(&self, journal: JournalId) -> Result<Offset, StorageError> {
        let key = Key::Journal(journal).encode(GROUP);
        let raw = self.db.get_cf(self.records()?, key);
        let raw = raw.map_err(rocks("read", &self.path))?;
        let record = raw.map(|raw| value::decode_journal(raw.into())).transpose();
        let record = record.map_err(|error| self.damaged(&error))?;
        Ok(record.map_or(Offset::ZERO, |record| record.tail))
    }
}
