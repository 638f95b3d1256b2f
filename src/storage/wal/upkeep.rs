//! Gets rid of segments that may be corrupt, and of spare ones.
//!
//! A corrupt record keeps the next start from reading the log. While the node runs, its state has
//! the applied entries, so a snapshot and a purge repair the log.

use std::sync::atomic::Ordering::Relaxed;

use super::{Wal, request::Request};
use crate::storage::{StorageError, is_corrupt_read};

impl Wal {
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
        let (path, why) = match error {
            StorageError::Damaged { path, what, .. } => (path, what.clone()),
            StorageError::Io { path, source, .. } if is_corrupt_read(source) => {
                (path, source.to_string())
            }
            _ => return Ok(()),
        };
        if self.shared.unreadable_through.fetch_max(last, Relaxed) >= last {
            return Ok(());
        }

        tracing::error!(file = %path.display(), why, "the log is damaged; a snapshot replaces it");
        self.renew()
    }

    /// Returns the space of one spare segment to the file system, if there is any.
    pub(crate) fn remove_a_spare(&self) -> Result<(), StorageError> {
        let memory = self.shared.lock();
        memory.check_open()?;
        self.send(Request::RemoveSpare)
    }
}
