//! The calls that the log's writer takes.

use std::fmt;

use tokio::sync::oneshot;

use super::{LogEntry, LogId, OnDurable, Vote};
use crate::storage::StorageError;

/// A call that waits for the disk.
pub(super) enum Request {
    Append {
        entries: Vec<LogEntry>,
        is_routine: bool,
        serial: u64,
        bytes: usize,
        on_durable: OnDurable,
    },
    Vote {
        vote: Vote,
        done: Done,
    },
    TruncateAfter(Option<LogId>),
    Purge(LogId),
    Renew,
    RemoveSpare,
    SealShared {
        done: Done,
    },
    Close {
        done: Done,
    },
}

pub(super) type Done = oneshot::Sender<Result<(), StorageError>>;

impl fmt::Debug for Request {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Append { .. } => "Append",
            Self::Vote { .. } => "Vote",
            Self::TruncateAfter(_) => "TruncateAfter",
            Self::Purge(_) => "Purge",
            Self::Renew => "Renew",
            Self::RemoveSpare => "RemoveSpare",
            Self::SealShared { .. } => "SealShared",
            Self::Close { .. } => "Close",
        })
    }
}
