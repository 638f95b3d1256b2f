//! Finds corrupt segments, and gets rid of them and of spare ones.
//!
//! A corrupt record keeps the next start from reading the log. While the node runs, its state has
//! the applied entries, so a snapshot and a purge repair the log.

use std::{ops::Range, path::Path, sync::atomic::Ordering::Relaxed};

use super::{
    Recovered, Wal, WalOptions, recovery::check_sealed, request::Request, salvage::drop_applied,
};
use crate::{
    env::task,
    storage::{StorageError, WriteGate, is_corrupt_read},
};

/// The file and the cause, if an error is corruption.
pub(crate) fn corruption(error: &StorageError) -> Option<(&Path, String)> {
    match error {
        StorageError::Damaged { path, what, .. } => Some((path, what.clone())),
        StorageError::Io { path, source, .. } if is_corrupt_read(source) => {
            Some((path, source.to_string()))
        }
        _ => None,
    }
}

impl Wal {
    /// As [`Self::open`], but purges corrupt segments if the state has all their entries. `applied`
    /// tells up to which index it has them durably. Also returns whether any were purged.
    ///
    /// The newest segment always stays. So do the vote and the end of the log, on which the other
    /// members rely.
    pub(crate) fn open_and_repair(
        dir: &Path,
        mut options: WalOptions,
        gate: &WriteGate,
        applied: impl Fn() -> Option<u64>,
    ) -> Result<(Self, Recovered, bool), StorageError> {
        let mut repaired = None;
        loop {
            let error = match Self::open(dir, options.clone(), gate.clone()) {
                Ok((wal, recovered)) => {
                    if let Some(why) = &repaired {
                        tracing::error!(%why, "the log is corrupt; the state has those entries, so they are purged");
                    }
                    return Ok((wal, recovered, repaired.is_some()));
                }
                Err(error) => error,
            };
            let Some((path, why)) = corruption(&error) else {
                return Err(error);
            };

            // A repair that was interrupted has removed the segment, and not yet logged the purge.
            let is_first = options.applied.is_none();
            options.applied = options.applied.or_else(&applied);
            let may_open = is_first && options.applied.is_some();
            if !drop_applied(dir, path, options.applied)? && !may_open {
                return Err(error);
            }
            repaired = Some(format!("{}: {why}", path.display()));
        }
    }

    /// The sequences of the segments that do not change any more, after all calls so far.
    pub(crate) async fn sealed_segments(&self) -> Result<Range<u64>, StorageError> {
        self.seal_shared().await?;
        let sealed = {
            let memory = self.shared.lock();
            let mut all = memory.segments.keys().copied();
            let first = all.next().unwrap_or(0);
            first..all.next_back().unwrap_or(first)
        };
        // The newest one says where the last of these ends, and may not be synced yet.
        self.seal_shared().await?;
        Ok(sealed)
    }

    /// Reads one of the [sealed segments](Self::sealed_segments) from the disk, unless it is purged.
    /// Starts the repair if it is corrupt. Returns how many bytes were found intact.
    pub(crate) async fn check_segment(&self, sequence: u64) -> Result<u64, StorageError> {
        let held = {
            let memory = self.shared.lock();
            let held = |sequence| memory.segments.get(&sequence).cloned();
            held(sequence).zip(held(sequence + 1))
        };
        let Some((segment, successor)) = held else {
            return Ok(0);
        };

        let path = segment.path.clone();
        let error = match task::blocking(move || check_sealed(&segment, &successor)).await {
            Ok(bytes) => return Ok(bytes),
            Err(error) => error,
        };
        let Some((corrupt, _)) = corruption(&error) else {
            return Err(error);
        };
        let sequence = sequence + u64::from(corrupt != path);
        let last = self.shared.lock().disk.last_through(sequence);
        self.report_failed_read(last.unwrap_or(0), &error)?;
        Ok(0)
    }

    /// Begins a new segment, and asks for the purge of all present ones. They are not reused.
    pub(crate) fn renew(&self) -> Result<(), StorageError> {
        let memory = self.shared.lock();
        memory.check_open()?;
        self.send(Request::Renew)?;
        let last = memory.last.map_or(0, |id| id.index);
        self.shared.renewed_through.store(last, Relaxed);
        Ok(())
    }

    /// The last index before the newest [renewal](Self::renew); 0 without one.
    pub(crate) fn renewed_through(&self) -> u64 {
        self.shared.renewed_through.load(Relaxed)
    }

    /// The last index of a read that has met corruption; 0 without one. No member can be sent the
    /// log up to there.
    pub(crate) fn unreadable_through(&self) -> u64 {
        self.shared.unreadable_through.load(Relaxed)
    }

    /// Starts the repair if a read up to the index `last` has failed because of corruption.
    pub(super) fn report_failed_read(
        &self,
        last: u64,
        error: &StorageError,
    ) -> Result<(), StorageError> {
        let Some((path, why)) = corruption(error) else {
            return Ok(());
        };
        if self.shared.unreadable_through.fetch_max(last, Relaxed) >= last {
            return Ok(());
        }

        tracing::error!(file = %path.display(), why, "the log is corrupt; a snapshot replaces it");
        self.renew()
    }

    /// Returns the space of one spare segment to the file system, if there is any.
    pub(crate) fn remove_a_spare(&self) -> Result<(), StorageError> {
        let memory = self.shared.lock();
        memory.check_open()?;
        self.send(Request::RemoveSpare)
    }
}
