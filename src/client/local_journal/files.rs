//! A local journal together with the files that it makes.

use std::path::Path;

use super::{Beginning, LocalJournal, MadeFiles, RESTORE, Scan};
use crate::{
    client::{
        ClientError,
        identity::{self, WorkerIdentity},
        replay::{PathMap, ReplayError, Replayer},
    },
    codec::ops::{Op, OpRecord, SCANNED_TAG},
    domain::{JournalName, Offset},
    env::task,
};

/// The local journal and files; locked during each change.
#[derive(Debug)]
pub(crate) struct Local {
    pub(crate) journal: LocalJournal,
    pub(crate) files: Replayer,
    /// The files that the journal has made, unless their size is known.
    pub(crate) made: MadeFiles,
    /// Set for a job's worker, whose index follows the files.
    pub(crate) files_bytes: Option<u64>,
    /// How much the worker has removed so far, and how much of that has made no room yet.
    pub(crate) removed_bytes: u64,
    pub(crate) freed_bytes: u64,
    /// In a scanned directory, this is always [`SCANNED_TAG`].
    pub(crate) next_tag: u64,
    /// Set when a change failed half way, so that journal and files differ.
    pub(crate) broken: Option<ClientError>,
}

impl Local {
    /// The next record. Changes are numbered from 1, but removals have no number. In a scanned
    /// directory, all records have the same tag.
    pub(in crate::client) fn record_of(&self, op: Op) -> OpRecord {
        let tag = match op {
            Op::Remove { .. } if self.next_tag != SCANNED_TAG => 0,
            _ => self.next_tag,
        };
        OpRecord { tag, op }
    }

    /// Follows a record that is in the journal and in the files.
    pub(in crate::client) fn note_applied(&mut self, record: &OpRecord) {
        self.next_tag += u64::from(![0, SCANNED_TAG].contains(&record.tag));
        if self.files_bytes.is_some() {
            return;
        }
        let before = match &record.op {
            Op::WriteV { .. } => None,
            op => self.made.least_length(op.path()),
        };
        let least = self.made.note(&record.op);
        self.note_freed(before.map_or(0, |it| it - least));
    }

    pub(in crate::client) fn note_freed(&mut self, bytes: u64) {
        self.removed_bytes = self.removed_bytes.saturating_add(bytes);
        self.freed_bytes = self.freed_bytes.saturating_add(bytes);
    }

    /// Stops following the files, and returns them.
    pub(in crate::client) fn forget_files(&mut self) -> MadeFiles {
        self.files_bytes = Some(0);
        std::mem::take(&mut self.made)
    }

    /// Appends a change that the files have already. Returns the journal's new length.
    pub(crate) fn append_applied(&mut self, op: Op) -> Result<Offset, ClientError> {
        if let Some(broken) = &self.broken {
            return Err(broken.clone());
        }

        let record = self.record_of(op);
        if let Err(error) = self.journal.append(&record) {
            self.broken = Some(error.clone());
            return Err(error);
        }
        self.note_applied(&record);
        Ok(self.journal.length())
    }

    /// Takes what spares the next opening its work for each file.
    pub(crate) fn take_end(&mut self) -> Beginning {
        Beginning {
            at: self.journal.length(),
            made: std::mem::take(&mut self.made),
        }
    }
}

/// Makes the local journal and the files agree. The cluster has the journal up to `tail`. Removes records that were not carried
/// out, and carries out those that may not have been.
pub(crate) fn settle(
    directory: &Path,
    mut journal: LocalJournal,
    scan: Scan,
    tail: Offset,
    identity: &WorkerIdentity,
) -> Result<Local, ClientError> {
    if scan.whole < scan.length {
        journal.cut(scan.whole)?;
    }
    let map = PathMap::new(directory.to_owned());
    let mut files = Replayer::new(map.clone());
    let is_reserved =
        |record: &OpRecord| identity::is_reserved(&map, record.op.path(), identity.journals.keys());
    if identity.in_use.is_some()
        && let Some((offset, record)) = &scan.last
        && !is_reserved(record)
    {
        // The record may be in the journal but not in the file.
        match files.apply(*offset, record) {
            Ok(_) => {}
            // The change was refused when it was made, too, and the process ended before it could remove the record.
            Err(ReplayError::RefusedPath { .. } | ReplayError::RefusedRange { .. })
                if tail.0 <= *offset =>
            {
                journal.cut(Offset(*offset))?;
            }
            // A restore skipped it, too.
            Err(ReplayError::RefusedPath { .. } | ReplayError::RefusedRange { .. }) => {}
            Err(error) => return Err(replay_error(directory, error)),
        }
    }
    Ok(Local {
        journal,
        files,
        made: scan.made,
        files_bytes: None,
        removed_bytes: 0,
        freed_bytes: 0,
        next_tag: 1,
        broken: None,
    })
}

/// Opens the local journal; also returns where it begins, and what is in it.
pub(crate) async fn open_local(
    directory: &Path,
    journal: &JournalName,
) -> Result<(Offset, LocalJournal, Scan), ClientError> {
    open_local_from(directory, journal, None).await
}

/// The same, but reads nothing before a beginning that is `known`.
pub(crate) async fn open_local_from(
    directory: &Path,
    journal: &JournalName,
    known: Option<Beginning>,
) -> Result<(Offset, LocalJournal, Scan), ClientError> {
    let (directory, journal) = (directory.to_owned(), journal.clone());
    let opening = move || {
        let beginning = known.map_or_else(|| Beginning::read(&directory, &journal), Ok)?;
        let begin = beginning.at;
        LocalJournal::open(&directory, &journal, beginning)
            .map(|(local, scan)| (begin, local, scan))
    };
    task::blocking(opening).await
}

/// Converts an error of applying a change to a client error.
pub(crate) fn replay_error(directory: &Path, error: ReplayError) -> ClientError {
    match error {
        ReplayError::Io { action, source, .. } => ClientError::local(action, directory, source),
        ReplayError::Sync { path, source } => ClientError::local("sync", path, source),
        other => ClientError::unusable(
            directory,
            other.to_string(),
            format!("the files no longer match the local journal, so {RESTORE}"),
        ),
    }
}
