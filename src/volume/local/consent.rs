//! The operator's consent that a copy replaces the cluster's files.
//!
//! A refusal notes the state that the cluster has. The file that the operator creates is a consent to replace that state, and no other.

use std::path::Path;

use super::{has_text, remove, write};
use crate::{
    client::{ClientError, identity::ADOPT_FILE},
    env::fs,
    pb,
};

const REFUSED_FILE: &str = "refused";

/// Names the files that a cluster has. A takeover or a fold does not change it.
pub(super) fn state(cluster: &str, journal: &pb::JournalStat) -> String {
    let (id, cuts, tail) = (journal.id, journal.end_cuts(), journal.tail);
    format!("cluster {cluster}, journal {id}, {cuts} cuts, {tail} bytes\n")
}

/// Notes what a consent would replace; returns how to give it.
pub(super) fn ask(directory: &Path, state: &str) -> Result<String, ClientError> {
    write(directory, REFUSED_FILE, state)?;
    Ok(format!(
        "if the directory has the files that you want to keep, stop the worker's primary, create \
         the empty file {} and start again: the directory's files then replace the cluster's, \
         unless the cluster's have changed since this message",
        directory.join(ADOPT_FILE).display()
    ))
}

/// Whether the operator wants this state replaced. Removes a consent to any other.
pub(super) fn is_given(directory: &Path, state: &str) -> Result<bool, ClientError> {
    let path = directory.join(ADOPT_FILE);
    if !fs::exists(&path).map_err(|e| ClientError::local("inspect", path, e))? {
        return Ok(false);
    }
    if has_text(directory, REFUSED_FILE, state) {
        return Ok(true);
    }
    remove(directory, ADOPT_FILE)?;
    // IMPORTANT: the next refusal notes the new state, to which this file must never come back.
    fs::sync_dir(directory).map_err(|e| ClientError::local("sync", directory, e))?;
    tracing::warn!(
        "{ADOPT_FILE} was removed: it was not made for the files that the cluster has now"
    );
    Ok(false)
}
