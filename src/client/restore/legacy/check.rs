//! Checks that a legacy worker could start from the restored files, before any of them is put into place.

use std::path::Path;

use super::{
    advice::Advice,
    event_log,
    family::Family,
    install::{LOCAL_KEYS, event_log_of, has_events},
    replay::OpsReplay,
};
use crate::{
    client::{ClientError, restore::staging::Staging},
    domain::{CheckpointId, JournalName, legacy::scan::CheckpointIds},
    env::fs,
};

/// Files, besides its event log, without which a worker exits.
pub(super) const REQUIRED: [&str; 5] = [
    "checkpoint_ids",
    "local-topology",
    LOCAL_KEYS,
    "tcp-control",
    "workers",
];
/// Files without which all workers but the initializer exit.
const REQUIRED_OF_OTHERS: [&str; 2] = ["tcp-data", "connection-addresses"];
/// Length of an entry of `.checkpoint_ids`, in bytes; only the last entry counts.
const ENTRY_BYTES: usize = 24;

/// The result of the check: what the worker will start from.
#[derive(Debug)]
pub(super) struct Startable {
    /// The checkpoint that the worker will roll back to.
    pub(super) checkpoint: CheckpointId,
    /// Warnings for the operator.
    pub(super) warnings: Vec<String>,
}

/// Looks at the same files as the worker itself.
///
/// # Errors
/// `NotStartable`, with advice; or the error of a file operation.
pub(super) fn check(
    family: &Family,
    staging: &Staging,
    replayed: &OpsReplay,
    advice: &Advice,
) -> Result<Startable, ClientError> {
    let files = staging.files();
    let missing = |suffixes: &[&str]| missing(family, &files, suffixes);
    let logs: Vec<&JournalName> = family
        .logs
        .iter()
        .filter(|log| has_events(staging, log))
        .collect();
    let mut lacks = missing(&REQUIRED)?;
    if logs.is_empty() {
        lacks.push(family.file("evlog"));
    }
    if !lacks.is_empty() {
        let lacks = lacks.join(", ");
        return Err(advice.not_startable(match replayed.removed_at {
            Some(at) => format!(
                "it was shut down cleanly, and deleted {lacks} (see offset {at} of journal {})",
                family.ops
            ),
            None => format!("replaying its journals does not create these required files: {lacks}"),
        }));
    }
    let Some(checkpoint) = last_entry(&files.join(family.file("checkpoint_ids")))? else {
        let why = format!("{} lists no checkpoint", family.file("checkpoint_ids"));
        return Err(advice.not_startable(why));
    };
    let mut warnings = Vec::new();
    let found = places(staging, &logs, checkpoint.number)?;
    match found.as_slice() {
        [] => {
            let why = format!("its event log lacks checkpoint {}, although its files record that checkpoint as complete", checkpoint.number);
            return Err(advice.not_startable(why));
        }
        [_] => {}
        [(first, at), ..] => warnings.push(format!(
            "checkpoint {} is {} times in the event log, and the worker takes the first one, at {at} of {first}: an earlier run used its number too",
            checkpoint.number,
            found.len()
        )),
    }
    if let (Some((log, _)), Some(last)) = (found.last(), logs.last())
        && log != *last
    {
        warnings.push(format!(
            "checkpoint {} is in {}, before the last part of the event log: a worker that reads \
             only the last part will not find the checkpoint",
            checkpoint.number,
            event_log_of(log)
        ));
    }
    if let Some(newest) = advice.may_go_back_to()
        && newest.number != checkpoint.number
    {
        match places(staging, &logs, newest.number)?.len() {
            0 if newest.number > checkpoint.number => warnings.extend(advice.lacks_checkpoint()),
            0 | 1 => {}
            _ => warnings.extend(advice.has_checkpoint_twice()),
        }
    }
    let lacks = missing(&REQUIRED_OF_OTHERS)?;
    if !lacks.is_empty() {
        warnings.push(format!(
            "replaying its journals does not create {}: only the initializer can start without \
             such files",
            lacks.join(", ")
        ));
    }
    Ok(Startable {
        checkpoint,
        warnings,
    })
}

fn missing(family: &Family, files: &Path, suffixes: &[&str]) -> Result<Vec<String>, ClientError> {
    let mut missing = Vec::new();
    for suffix in suffixes {
        let name = family.file(suffix);
        let path = files.join(&name);
        if !fs::exists(&path).map_err(|e| ClientError::local("inspect", &path, e))? {
            missing.push(name);
        }
    }
    Ok(missing)
}

/// The checkpoint that the last entry calls complete, with its rollback epoch.
fn last_entry(path: &Path) -> Result<Option<CheckpointId>, ClientError> {
    let failed = |e| ClientError::local("read", path, e);
    let file = fs::open(path).map_err(failed)?;
    let length = file.metadata().map_err(failed)?.len();
    let Some(at) = length.checked_sub(ENTRY_BYTES as u64) else {
        return Ok(None);
    };
    let mut entry = [0; ENTRY_BYTES];
    fs::read_exact_at(&file, &mut entry, at).map_err(failed)?;
    Ok(ids_in(&entry).map(completed))
}

/// The checkpoint that an entry calls complete.
pub(super) fn completed(ids: CheckpointIds) -> CheckpointId {
    CheckpointId {
        rollback_epoch: ids.rollback,
        number: ids.complete,
    }
}

/// The last entry in these bytes of `.checkpoint_ids`.
pub(super) fn ids_in(bytes: &[u8]) -> Option<CheckpointIds> {
    let entry = bytes.last_chunk::<ENTRY_BYTES>()?;
    let number = |at: usize| {
        let bytes = entry[at..].iter().take(8);
        bytes.fold(0, |number, byte| number << 8 | u64::from(*byte))
    };
    Some(CheckpointIds {
        current: number(0),
        complete: number(8),
        rollback: number(16),
    })
}

/// Finds the id of a checkpoint in each part of the event log.
fn places(
    staging: &Staging,
    logs: &[&JournalName],
    number: u64,
) -> Result<Vec<(JournalName, u64)>, ClientError> {
    let mut places = Vec::new();
    for log in logs {
        let path = staging.files().join(event_log_of(log));
        let found = event_log::places(&path, number)?.into_iter();
        places.extend(found.map(|at| ((*log).clone(), at)));
    }
    Ok(places)
}
