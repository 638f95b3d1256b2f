//! The local copy of a [volume](crate::client::volume::format). It is a cache of the cluster's, and counts only as far as it is known to be sound.
//!
//! ```text
//! examine   gathers the facts about a copy         verdict   decides what becomes of it
//! trust     whether its unsynced pages are there   consent   the operator's leave to replace the cluster's files
//! replica   follows the cluster                    verify    compares all its bytes with the cluster's
//! journal   writes it                              affiliation   notes its cluster meanwhile
//! repair    fetches what a stale one lacks         ranges    sets of ranges of its files
//! checksums what its tables must contain           unsent    checks its records before they are sent
//! saved     keeps that for the next process        trim      frees its journal
//! lengths   which lengths its files must have      write_back   spreads its writes to the disk
//! ```

mod affiliation;
mod checksums;
mod consent;
mod examine;
mod journal;
mod nearby;
mod repair;
mod replica;
mod saved;
mod trim;
mod trust;
mod unsent;
mod verdict;
mod verify;
mod write_back;

use std::path::Path;

use crate::{
    client::volume::resync::lengths,
    client::{
        Client, ClientError, WorkerIdentity,
        files::sync_tree,
        identity::{self, Provenance},
        journaled_dir::new_beginning,
        local_journal::{open_local, settle},
        small_file,
        volume::format::journal_name,
    },
    domain::{Offset, WorkerRef},
    env::fs,
    pb::CopyPosition,
};
pub(crate) use affiliation::Affiliation;
pub(crate) use examine::Examined;
pub(crate) use journal::{EPOCH_SHIFT, VolumeJournal};
pub(crate) use repair::{LastTurn, Prefetched};
use replica::Replica;
pub(crate) use write_back::WriteBack;

/// Exists in a volume that was synced and closed although the cluster may lack its last changes.
const PARKED_FILE: &str = "parked";
const SENT_FILE: &str = "sent-from";

/// What a directory holds.
#[derive(Debug)]
pub(crate) enum LocalVolume {
    /// Nothing, or a copy that may be replaced.
    Stale,
    /// Changes that continue the cluster's, or files that the operator wants to replace them.
    Ahead,
    /// A copy that may be replaced once another host has sent a newer one.
    Overtaken,
    Follows(Box<Replica>),
}

impl LocalVolume {
    /// Whether opening the volume replaces the cluster's files by its own.
    pub(crate) fn begins_anew(directory: &Path) -> Result<bool, ClientError> {
        new_beginning::is_due(directory)
    }

    /// Opens a volume that is ahead, until the cluster has all of it.
    pub(crate) async fn send(
        client: &Client,
        worker: &WorkerRef,
        directory: &Path,
    ) -> Result<(), ClientError> {
        let journal = VolumeJournal::open(client, worker, directory, None).await?;
        journal
            .mirror()
            .wait_durable(journal.send())
            .await
            .map(drop)
    }

    /// Whether a volume was left without being synced.
    pub(crate) fn is_in_use(directory: &Path) -> bool {
        WorkerIdentity::read(directory)
            .is_ok_and(|found| found.is_some_and(|it| it.in_use.is_some()))
    }

    /// Syncs a volume that was left in use, so that it still counts after a reboot. Blocks.
    pub(crate) async fn park(directory: &Path) -> Result<(), ClientError> {
        let identity = WorkerIdentity::read(directory)?;
        let Some(mut identity) =
            identity.filter(|it| it.in_use.is_some() && trust::is_intact(it, directory))
        else {
            return Ok(());
        };
        let _lock = identity::DirectoryLock::take(directory)?;
        let (_, local, scan) = open_local(directory, &journal_name()).await?;
        if lengths::find_last_missing(directory, &scan).is_some() {
            return trust::withdraw(directory);
        }
        settle(directory, local, scan, Offset::ZERO, &identity)?;
        small_file::write_unsynced(&directory.join(PARKED_FILE), &[])?;
        if let Err((path, error)) = sync_tree(directory) {
            trust::withdraw(directory)?;
            return Err(ClientError::local("sync", path, error));
        }
        identity.in_use = None;
        identity.write_with(directory, &Provenance::read(directory)?)
    }

    /// Whether a volume has all that was written to it, as far as that can be known without the cluster.
    pub(crate) fn is_intact(directory: &Path) -> Result<bool, ClientError> {
        Ok(WorkerIdentity::read(directory)?.is_some_and(|it| trust::is_intact(&it, directory)))
    }

    /// Whether a repair has begun and not ended, so that the files are no state that the worker ever had.
    pub(crate) fn is_half_repaired(directory: &Path) -> bool {
        repair::is_under_way(directory)
    }

    /// Notes that a volume has just been made from the cluster's bytes.
    pub(crate) fn note_restored(directory: &Path) -> Result<(), ClientError> {
        trust::note(directory)?;
        verify::note_done(directory)
    }

    /// Notes where a copy is before it is sent to a cluster that went back. Sending changes its epoch and may remove its journal, but the
    /// other hosts must learn that position, also if this one is killed meanwhile. If the note is lost, they keep their copies.
    pub(crate) fn note_sent(directory: &Path, from: CopyPosition) -> Result<(), ClientError> {
        write(
            directory,
            SENT_FILE,
            &format!("{} {} {}\n", from.epoch, from.end, from.is_complete),
        )
    }

    /// The position that was noted, until the cluster has been told of it.
    pub(crate) fn sent_from(directory: &Path) -> Option<CopyPosition> {
        let text = small_file::read(&directory.join(SENT_FILE), 64, "").ok()??;
        let mut words = text.split_whitespace();
        Some(CopyPosition {
            epoch: words.next()?.parse().ok()?,
            end: words.next()?.parse().ok()?,
            is_complete: words.next()?.parse().ok()?,
        })
    }

    pub(crate) fn forget_sent(directory: &Path) -> Result<(), ClientError> {
        remove(directory, SENT_FILE)
    }

    /// Makes a volume that is in use count as damaged.
    pub(crate) fn distrust(directory: &Path) -> Result<(), ClientError> {
        trust::withdraw(directory)?;
        // If they were the cause, the repaired copy would fail its check again.
        remove(directory, saved::FILE)
    }
}

/// Describes corruption or a bad sector that a read has met. Any other error is returned.
pub(super) fn damage_in(error: ClientError) -> Result<String, ClientError> {
    match error {
        ClientError::LocalState { why, .. } => Ok(why),
        ClientError::Local { source, .. } if fs::is_bad_sector(&source) => Ok(source.to_string()),
        other => Err(other),
    }
}

/// Removes a file of a volume, unless it is missing.
fn remove(directory: &Path, name: &str) -> Result<(), ClientError> {
    let path = directory.join(name);
    fs::unless_missing(fs::remove_file(&path))
        .map_err(|error| ClientError::local("remove", path, error))
}

/// Replaces the text of a file of a volume, without a sync. Losing it, or half of it, must do no harm.
fn write(directory: &Path, name: &str, text: &str) -> Result<(), ClientError> {
    remove(directory, name)?;
    small_file::write_unsynced(&directory.join(name), text.as_bytes())
}

/// Whether a file of a volume has this text.
fn has_text(directory: &Path, name: &str, text: &str) -> bool {
    small_file::read(&directory.join(name), 4096, "")
        .is_ok_and(|found| found.as_deref() == Some(text))
}
