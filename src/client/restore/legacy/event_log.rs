//! Writes the file of a worker's event log from its journal. An orderly shutdown removes the file, but not the journal. The next
//! run in the same directory begins a new file, and the journal continues with it. So the file consists of what the journal holds
//! since the last such beginning.

use std::path::Path;

use super::torn_tail::read_events;
use crate::{
    client::{ClientError, local_journal::blocks},
    codec::evlog::Event,
    env::fs::{self, File},
};

/// The id with which a log begins, unless its worker joins a running job.
const FIRST_ID: Event = Event::CheckpointId(0);

/// Writes the file from its journal, whose entries must all be whole. `first_id` is the id
/// with which the last run began, if there was an earlier one.
///
/// # Errors
/// When a file operation fails.
pub(super) fn write(journal: &Path, to: &Path, first_id: Option<u64>) -> Result<(), ClientError> {
    let source = fs::open(journal).map_err(|e| ClientError::local("open", journal, e))?;
    let length = length(journal, &source)?;
    let mut from = 0;
    // Malformed logs were refused before.
    let _ = read_events(journal, &source, length, |entry| {
        if entry.event == FIRST_ID
            || first_id.is_some_and(|id| entry.event == Event::CheckpointId(id))
        {
            from = entry.offset;
        }
    })?;
    let target = fs::open_or_create(to).map_err(|e| ClientError::local("create", to, e))?;
    for block in blocks(&source, length) {
        let (at, mut block) = block.map_err(|e| ClientError::local("read", journal, e))?;
        let before = from.saturating_sub(at.0).min(block.len() as u64);
        let kept = block.split_off(usize::try_from(before).unwrap_or(block.len()));
        let at = (at.0 + before).saturating_sub(from);
        fs::write_all_at(&target, &kept, at).map_err(|e| ClientError::local("write", to, e))?;
    }
    Ok(())
}

/// Finds the positions of an entry in a file.
///
/// # Errors
/// When a file operation fails.
pub(super) fn places(path: &Path, event: &Event) -> Result<Vec<u64>, ClientError> {
    let file = fs::open(path).map_err(|e| ClientError::local("open", path, e))?;
    let length = length(path, &file)?;
    let mut places = Vec::new();
    let _ = read_events(path, &file, length, |entry| {
        if entry.event == *event {
            places.push(entry.offset);
        }
    })?;
    Ok(places)
}

fn length(path: &Path, file: &File) -> Result<u64, ClientError> {
    let found = file.metadata();
    Ok(found
        .map_err(|e| ClientError::local("inspect", path, e))?
        .len())
}
