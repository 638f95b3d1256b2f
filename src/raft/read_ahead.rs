//! Bounds the memory of entries that are committed and not yet applied.
//!
//! openraft reads those entries into memory ahead of the state machine, and does not limit their
//! bytes. A member that catches up could hold gigabytes. So openraft gets the commands that are far
//! ahead as empty placeholders, and the state machine reads them when their turn comes.

use std::io;

use bytes::Bytes;
use openraft::{EntryPayload, storage::EntryResponder};

use super::types::{Entry, TypeConfig, entry_from_wal};
use crate::storage::wal::Wal;

/// So many entries after the last applied one keep their commands.
const LOADED_ENTRIES_MAX: u64 = 32;

/// Replaces the command by a placeholder if the entry is far ahead of the index `applied`.
pub(super) fn unload(mut entry: Entry, applied: u64) -> Entry {
    if entry.log_id.index > applied + LOADED_ENTRIES_MAX
        && let EntryPayload::Normal(proposal) = &mut entry.payload
    {
        proposal.0 = Bytes::new().into();
    }
    entry
}

/// Replaces the placeholders among consecutive entries by their commands from the log.
pub(super) async fn reload(wal: &Wal, chunk: &mut [EntryResponder<TypeConfig>]) -> io::Result<()> {
    let end = chunk.last().map_or(0, |(entry, _)| entry.log_id.index + 1);
    let first = chunk.iter().position(|(entry, _)| is_placeholder(entry));
    let mut next = first.unwrap_or(chunk.len());

    while let Some((entry, _)) = chunk.get(next) {
        for stored in wal.entries(entry.log_id.index..end, usize::MAX).await? {
            let stored = entry_from_wal(stored).map_err(io::Error::other)?;
            let (entry, _) = &mut chunk[next];
            if stored.log_id != entry.log_id {
                let why = format!("the committed entry {} was replaced", entry.log_id);
                return Err(io::Error::other(why));
            }
            *entry = stored;
            next += 1;
        }
    }
    Ok(())
}

fn is_placeholder(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.0.is_empty())
}
