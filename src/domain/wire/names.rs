//! Converts names, numbers, and other small parts of messages.

use super::{CodecError, Wire, required};
use crate::{
    domain::{
        CheckpointId, Epoch, FencingToken, JobName, JournalId, JournalKind, JournalName,
        JournalRef, TakeoverInfo, WorkerName, WorkerRef, Writer,
    },
    pb,
};

/// Checks a job's name.
///
/// # Errors
/// When it breaks a rule of names.
pub(crate) fn job_from_pb(job: &str) -> Wire<JobName> {
    job.parse().map_err(|e| CodecError::field("job", e))
}

/// Checks a journal's name.
///
/// # Errors
/// When it breaks a rule of names.
pub(crate) fn journal_name_from_pb(name: &str) -> Wire<JournalName> {
    name.parse().map_err(|e| CodecError::field("journal", e))
}

/// Checks a worker's name in its job.
///
/// # Errors
/// When it breaks a rule of names.
pub(crate) fn worker_name_from_pb(name: &str) -> Wire<WorkerName> {
    name.parse().map_err(|e| CodecError::field("worker", e))
}

/// Checks a worker's full name.
///
/// # Errors
/// When it is missing or breaks a rule of names.
pub fn worker_from_pb(worker: Option<pb::WorkerRef>) -> Wire<WorkerRef> {
    let worker = required("worker", worker)?;
    Ok(WorkerRef {
        job: job_from_pb(&worker.job)?,
        worker: worker_name_from_pb(&worker.worker)?,
    })
}

/// A worker's full name.
#[must_use]
pub(crate) fn worker_to_pb(worker: &WorkerRef) -> pb::WorkerRef {
    pb::WorkerRef {
        job: worker.job.to_string(),
        worker: worker.worker.to_string(),
    }
}

/// Checks a journal's full name.
///
/// # Errors
/// When it is missing or breaks a rule of names.
pub(crate) fn journal_from_pb(journal: Option<pb::JournalRef>) -> Wire<JournalRef> {
    let journal = required("journal", journal)?;
    let owner = worker_from_pb(Some(pb::WorkerRef {
        job: journal.job,
        worker: journal.worker,
    }))?;
    Ok(owner.journal(journal_name_from_pb(&journal.journal)?))
}

/// A journal's full name.
#[must_use]
pub fn journal_to_pb(journal: &JournalRef) -> pb::JournalRef {
    pb::JournalRef {
        job: journal.owner.job.to_string(),
        worker: journal.owner.worker.to_string(),
        journal: journal.journal.to_string(),
    }
}

/// Checks a journal's kind.
///
/// # Errors
/// When it is not one.
pub(crate) fn kind_from_pb(kind: i32) -> Wire<JournalKind> {
    match pb::JournalKind::try_from(kind) {
        Ok(pb::JournalKind::Ops) => Ok(JournalKind::Ops),
        Ok(pb::JournalKind::Raw) => Ok(JournalKind::Raw),
        _ => Err(CodecError::field(
            "kind",
            format!("{kind} is not a kind of journal: use ops or raw"),
        )),
    }
}

/// A journal's kind.
#[must_use]
pub(crate) fn kind_to_pb(kind: JournalKind) -> pb::JournalKind {
    match kind {
        JournalKind::Ops => pb::JournalKind::Ops,
        JournalKind::Raw => pb::JournalKind::Raw,
    }
}

/// A fencing token.
#[must_use]
pub(crate) fn token_to_pb(token: FencingToken) -> pb::FencingToken {
    pb::FencingToken {
        epoch: token.epoch.0,
        writer: token.writer.0,
    }
}

/// A fencing token.
///
/// # Errors
/// When it is missing.
pub(crate) fn token_from_pb(token: Option<pb::FencingToken>) -> Wire<FencingToken> {
    let token = required("fencing token", token)?;
    Ok(FencingToken {
        epoch: Epoch(token.epoch),
        writer: Writer(token.writer),
    })
}

/// A writer of a journal.
#[must_use]
pub(crate) fn writer_to_pb((journal, token): (JournalId, FencingToken)) -> pb::OpenWriter {
    pb::OpenWriter {
        journal: journal.0,
        token: Some(token_to_pb(token)),
    }
}

/// A writer of a journal.
///
/// # Errors
/// When it has no token.
pub(crate) fn writer_from_pb(writer: pb::OpenWriter) -> Wire<(JournalId, FencingToken)> {
    Ok((JournalId(writer.journal), token_from_pb(writer.token)?))
}

/// A checkpoint's id.
#[must_use]
pub fn checkpoint_id_to_pb(id: CheckpointId) -> pb::CheckpointId {
    pb::CheckpointId {
        rollback_epoch: id.rollback_epoch,
        number: id.number,
    }
}

/// A checkpoint's id.
///
/// # Errors
/// When it is missing.
pub fn checkpoint_id_from_pb(id: Option<pb::CheckpointId>) -> Wire<CheckpointId> {
    let id = required("checkpoint id", id)?;
    Ok(CheckpointId {
        rollback_epoch: id.rollback_epoch,
        number: id.number,
    })
}

/// Who took over.
#[must_use]
pub(crate) fn succession_to_pb(succession: &TakeoverInfo) -> pb::Succession {
    pb::Succession {
        by: succession.by.clone(),
        at_unix_ms: succession.at_unix_ms,
        log_index: succession.log_index,
    }
}

/// Who took over.
///
/// # Errors
/// When it is missing.
pub(crate) fn succession_from_pb(succession: Option<pb::Succession>) -> Wire<TakeoverInfo> {
    let succession = required("succession", succession)?;
    Ok(TakeoverInfo {
        by: succession.by,
        at_unix_ms: succession.at_unix_ms,
        log_index: succession.log_index,
    })
}
