//! An image of the state for a backup, apart from Raft's own snapshots.

use std::{io, path::Path};

use bytes::Bytes;

use super::{
    Group,
    types::{AppliedMark, log_id_to_wal},
};
use crate::{env::task, storage::wal::LogId};

/// Makes a durable image of everything that this node has applied, in the new directory `dir`, which must be on the file system of
/// its store. Returns the last log entry in it.
///
/// # Errors
/// When the store cannot be read or the image not written.
pub async fn make_image(group: &Group, dir: &Path) -> io::Result<LogId> {
    group.view().stored().await?;
    let (store, at) = (group.view().store().clone(), dir.to_owned());
    task::blocking(move || store.snapshot(&at)).await?;
    // IMPORTANT: the store may have left bytes in the segment that the log writes to. An image must not change any more.
    group.wal().seal_shared().await?;
    let (store, at) = (group.view().store().clone(), dir.to_owned());
    let mark = task::blocking(move || store.snapshot_applied(&at)).await?;
    end_of_image(mark)
}

/// The last log entry in an image, from the applied mark that its store returned.
///
/// # Errors
/// When the mark is damaged, or the image is of an empty store.
pub fn end_of_image(mark: Option<Bytes>) -> io::Result<LogId> {
    let mark = AppliedMark::decode(mark).map_err(io::Error::other)?;
    let last = mark.log_id.as_ref().map(log_id_to_wal);
    last.ok_or_else(|| io::Error::other("the Raft snapshot is empty: it includes no log entry"))
}

/// The applied mark of an image that no cluster has made, and that has no members.
#[cfg(feature = "cli")]
pub(crate) fn mark_of_image(last: LogId) -> Bytes {
    let mark = AppliedMark {
        log_id: Some(super::types::log_id_from_wal(last)),
        ..AppliedMark::default()
    };
    mark.with_history().encode()
}
