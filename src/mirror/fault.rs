//! The reasons why the mirror of a file, or of a whole directory, has stopped.

use std::path::{Path, PathBuf};

use super::NamePattern;
use crate::{
    client::{ClientError, Effect},
    domain::{Epoch, JournalRef, Offset, Rejected, WorkerRef, Writer},
};

/// What to do with a file that does not only grow.
const ONLY_GROWING: &str = "only files that grow can be mirrored. Write each new log or dump under \
    a new name; for files that change in place, use `dos-cluster run` or the Rust library's \
    JournaledDir";

/// Why the mirror of one file has stopped for good. The others go on, except after a takeover.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum MirrorFault {
    /// The local file is shorter than the cluster's journal.
    #[error(
        "{} is shorter than journal {journal}: it has {local} bytes, the cluster has {tail}; \
         restore the worker into a new directory, or mirror this directory under another worker \
         name", .path.display()
    )]
    Shorter {
        /// The file.
        path: PathBuf,
        /// Its journal.
        journal: JournalRef,
        /// Its length.
        local: Offset,
        /// The journal's tail.
        tail: Offset,
    },
    /// The local file and the cluster's journal have different bytes.
    #[error(
        "{} differs from journal {journal} from byte {} on (the journal has {tail} bytes): \
         {ONLY_GROWING}. If the file is an older copy, restore the worker into a new directory", .path.display(), .tail.since(Offset(*.bytes))
    )]
    Different {
        /// The file.
        path: PathBuf,
        /// Its journal.
        journal: JournalRef,
        /// How many bytes there are from the first difference to the journal's tail.
        bytes: u64,
        /// The journal's tail.
        tail: Offset,
        /// CRC-32C of the file's bytes around the first difference.
        here: u32,
        /// CRC-32C of the cluster's bytes around the first difference.
        there: u32,
    },
    /// The local file was shortened while it was mirrored.
    #[error(
        "{} was truncated to {local} bytes while it was mirrored, after {sent} bytes had been sent \
         to journal {journal}: {ONLY_GROWING}", .path.display()
    )]
    Cut {
        /// The file.
        path: PathBuf,
        /// Its journal.
        journal: JournalRef,
        /// Its length now.
        local: Offset,
        /// How much of it had been sent.
        sent: Offset,
    },
    /// The file was removed, or replaced by another one, or what was sent of it was changed, while it was mirrored.
    #[error(
        "{} was removed, replaced or changed in place while it was mirrored to journal {journal}: \
         {ONLY_GROWING}. To compare the current file with the journal, start the mirror again", .path.display()
    )]
    Replaced {
        /// The file.
        path: PathBuf,
        /// Its journal.
        journal: JournalRef,
    },
    /// The file is for an `ops` journal, and has bytes that are no record.
    #[error(
        "{} is no record of file operations from byte {at} on, so a restore could not replay it. \
         To mirror files as they are, give --kind raw; if journal {journal} exists with the kind \
         ops, first remove it with `dos-cluster journal rm`", .path.display()
    )]
    NoRecords {
        /// The file.
        path: PathBuf,
        /// Its journal.
        journal: JournalRef,
        /// Where those bytes begin.
        at: Offset,
    },
    /// Somebody else has the journal open.
    #[error(
        "journal {journal} is being written by someone else (writer {writer}): stop that process \
         first, or use --steal to fence it", writer = .writer.0
    )]
    InUse {
        /// The journal.
        journal: JournalRef,
        /// The newest writer.
        writer: Writer,
        /// `Unknown` when an open of this mirror may have fenced that writer.
        effect: Effect,
    },
    /// The worker was taken over.
    #[error("{rejected}")]
    TakenOver {
        /// The rejection, which says who took over and when.
        rejected: Box<Rejected>,
        /// `Unknown` when bytes had been sent whose outcome is unknown.
        effect: Effect,
    },
    /// The job was stopped. The file goes on once the worker is open again.
    #[error("the job was stopped")]
    Paused,
    /// Anything else.
    #[error(transparent)]
    Client(ClientError),
}

/// Why a mirror has stopped, or has not started, with all its files.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum MirrorError {
    /// The worker was taken over while it was mirrored.
    #[error("{rejected}")]
    TakenOver {
        /// The rejection, which says who took over and when.
        rejected: Box<Rejected>,
        /// The same as the effect of the file that was fenced.
        effect: Effect,
    },
    /// The worker was taken over since the directory was last mirrored.
    #[error(
        "{} was mirrored as worker {worker} under epoch {held}, but epoch {current} took over the \
         worker after that (by {by:?}, log index {log_index}). Either restore the worker into a \
         new directory and mirror that one, or give --adopt once to continue with this directory \
         anyway", .directory.display()
    )]
    TakenOverSince {
        /// The directory.
        directory: PathBuf,
        /// The worker.
        worker: WorkerRef,
        /// The epoch under which the directory was mirrored.
        held: Epoch,
        /// The epoch in force.
        current: Epoch,
        /// Who took over, as free text.
        by: String,
        /// The log index of the takeover.
        log_index: u64,
    },
    /// The directory was mirrored to another cluster.
    #[error(
        "{} was mirrored as worker {worker} to cluster {held_cluster} under epoch {held}, but the \
         endpoints lead to cluster {current_cluster}, which has {}; check --endpoints, or give \
         --adopt once to continue in this cluster", .directory.display(), epoch_there(*.current)
    )]
    OtherCluster {
        /// The directory.
        directory: PathBuf,
        /// The worker.
        worker: WorkerRef,
        /// The epoch under which the directory was mirrored.
        held: Epoch,
        /// The cluster to which it was mirrored.
        held_cluster: Box<str>,
        /// The worker's epoch in this cluster, if the worker is known here.
        current: Option<Epoch>,
        /// This cluster.
        current_cluster: Box<str>,
    },
    /// The cluster was restored to an earlier state on purpose.
    #[error(
        "the cluster was restored to an earlier state on purpose, and {} may have later bytes of \
         worker {worker}. Either restore the worker into a new directory and mirror that one, or \
         give --adopt once to upload this directory anyway", .directory.display()
    )]
    Abandoned {
        /// The directory.
        directory: PathBuf,
        /// The worker.
        worker: WorkerRef,
    },
    /// There is no file to copy.
    #[error("{}", no_file(.directory, .pattern))]
    NothingToMirror {
        /// The directory.
        directory: PathBuf,
        /// The pattern that no file matched.
        pattern: NamePattern,
    },
    /// Anything else.
    #[error(transparent)]
    Client(#[from] ClientError),
}

fn epoch_there(current: Option<Epoch>) -> String {
    current.map_or_else(
        || "no such worker".into(),
        |epoch| format!("the worker at epoch {epoch}"),
    )
}

/// Whether the cluster refuses a write because the job is stopped.
pub(super) fn is_stop(error: &ClientError) -> bool {
    matches!(error.rejected(), Some(Rejected::JobStopped { .. }))
}

/// The message when no file matches.
pub(super) fn no_file(directory: &Path, pattern: &NamePattern) -> String {
    format!(
        "no file in {} has a name like {pattern} (--journal GLOB selects the files to mirror)",
        directory.display()
    )
}

impl From<ClientError> for MirrorFault {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Rejected { rejected, effect }
                if matches!(*rejected, Rejected::EpochFenced { .. }) =>
            {
                Self::TakenOver { rejected, effect }
            }
            error => Self::Client(error),
        }
    }
}

impl MirrorError {
    /// Whether the mirror may have changed something that its files do not report.
    #[must_use]
    pub(crate) fn effect(&self) -> Effect {
        match self {
            Self::TakenOver { effect, .. } => *effect,
            Self::TakenOverSince { .. }
            | Self::OtherCluster { .. }
            | Self::Abandoned { .. }
            | Self::NothingToMirror { .. } => Effect::None,
            Self::Client(error) => error.effect(),
        }
    }
}

impl MirrorFault {
    /// Whether sent bytes may still arrive, or another writer may have been fenced.
    #[must_use]
    pub(crate) fn effect(&self) -> Effect {
        match self {
            // These are found before the journal is opened.
            Self::Shorter { .. } | Self::Different { .. } => Effect::None,
            // Nothing is sent before the first record is whole.
            Self::NoRecords { at, .. } if *at == Offset::ZERO => Effect::None,
            Self::Cut { .. } | Self::Replaced { .. } | Self::NoRecords { .. } | Self::Paused => {
                Effect::Unknown
            }
            Self::InUse { effect, .. } | Self::TakenOver { effect, .. } => *effect,
            Self::Client(error) => error.effect(),
        }
    }

    /// Whether the file lacks bytes that its journal has, or may lack them because another writer has the journal.
    pub(super) fn is_other_content(&self) -> bool {
        matches!(
            self,
            Self::Shorter { .. }
                | Self::Different { .. }
                | Self::Cut { .. }
                | Self::Replaced { .. }
        ) || self.is_lost_journal()
    }

    /// Whether the stream found its journal changed: by another writer, or because the cluster went back.
    pub(super) fn is_lost_journal(&self) -> bool {
        matches!(
            self,
            Self::Client(ClientError::TailMismatch { .. } | ClientError::Superseded { .. })
        )
    }

    /// Whether the fault may pass by itself.
    pub(super) fn is_outage(&self) -> bool {
        matches!(self, Self::Client(error) if error.kind().is_outage())
    }
}
