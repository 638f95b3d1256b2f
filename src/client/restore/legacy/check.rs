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
    codec::evlog::Event,
    domain::{
        CheckpointId, JournalName,
        legacy::{CheckpointIds, INITIALIZER},
    },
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

/// The position of an entry in an event log: the number of the part, and the offset in it.
type Place = (usize, u64);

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
/// `NotStartable`, with advice; `Refused` if it would load a discarded checkpoint; or the error of a file operation.
pub(super) fn check(
    family: &Family,
    staging: &Staging,
    replayed: &OpsReplay,
    advice: &Advice,
) -> Result<Startable, ClientError> {
    let files = staging.files();
    let logs: Vec<&JournalName> = family
        .logs
        .iter()
        .filter(|log| has_events(staging, log))
        .collect();
    let mut lacks = missing(family, &files, &REQUIRED)?;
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
    let find = |event: Event| places(staging, &logs, &event);
    let own = match find(Event::CheckpointId(checkpoint.number))?[..] {
        [] => {
            let why = format!(
                "its event log lacks checkpoint {}, although its files record that checkpoint as complete",
                checkpoint.number
            );
            return Err(advice.not_startable(why));
        }
        [only] => only,
        _ => return Err(advice.loads_discarded(checkpoint.number)),
    };
    let mut warnings = Vec::new();
    if own.0 + 1 < logs.len() {
        warnings.push(format!(
            "checkpoint {} is in {}, before the last part of the event log: a worker that reads \
             only the last part will not find the checkpoint",
            checkpoint.number,
            event_log_of(logs[own.0])
        ));
    }
    if let Some(newest) = advice.may_go_back_to()
        && newest.number != checkpoint.number
    {
        match find(Event::CheckpointId(newest.number))?.len() {
            0 if newest.number > checkpoint.number => warnings.extend(advice.lacks_checkpoint()),
            0 | 1 => {}
            _ => return Err(advice.loads_discarded(newest.number)),
        }
    }
    refuse_missed_rollback(advice, (checkpoint, own), find)?;
    warnings.extend(warn_of_missing_addresses(family, &files, advice)?);
    Ok(Startable {
        checkpoint,
        warnings,
    })
}

/// The files are still exactly those that the worker had, so this is no reason to withhold them.
fn warn_of_missing_addresses(
    family: &Family,
    files: &Path,
    advice: &Advice,
) -> Result<Option<String>, ClientError> {
    let lacks = missing(family, files, &REQUIRED_OF_OTHERS)?;
    let is_needed = advice.worker.worker.as_str() != INITIALIZER;
    Ok((is_needed && !lacks.is_empty()).then(|| {
        format!(
            "replaying its journals does not create {}: only the initializer can start without \
             such files",
            lacks.join(", ")
        )
    }))
}

/// Refuses an event log that has the number of the initializer's newest checkpoint only from before a rollback. `own` is the
/// checkpoint that the worker's files call complete.
fn refuse_missed_rollback(
    advice: &Advice,
    (own, own_at): (CheckpointId, Place),
    find: impl Fn(Event) -> Result<Vec<Place>, ClientError>,
) -> Result<(), ClientError> {
    // A worker that has joined begins its log with the job's checkpoint, and may not know the rollback epoch yet.
    let Some(job) = advice.of_initializer.filter(|_| own_at != (0, 0)) else {
        return Ok(());
    };
    let is_earlier = |id: &CheckpointId| id.rollback_epoch < job.rollback_epoch;
    let mut known = advice.known.iter();
    let was_completed = known.any(|id| id.number == job.number && is_earlier(id));
    if !was_completed && !is_earlier(&own) {
        return Ok(());
    }
    let Some(&at) = find(Event::CheckpointId(job.number))?.first() else {
        return Ok(());
    };
    let restarts = find(Event::RestartMarker)?;
    if was_completed || !restarts.iter().any(|it| (own_at..at).contains(it)) {
        return Err(advice.loads_discarded(job.number));
    }
    Ok(())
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

/// Finds an entry in all parts of the event log.
fn places(
    staging: &Staging,
    logs: &[&JournalName],
    event: &Event,
) -> Result<Vec<Place>, ClientError> {
    let mut places = Vec::new();
    for (part, log) in logs.iter().enumerate() {
        let path = staging.files().join(event_log_of(log));
        let found = event_log::places(&path, event)?.into_iter();
        places.extend(found.map(|at| (part, at)));
    }
    Ok(places)
}
