//! The values of the state store. Each has a format byte and a CRC-32C, so that damage is found when it is read.
//!
//! ```text
//! crc32c u32 (little-endian, over the rest) | format u8 = 1 | body
//! ```
//! The body of a chunk is the bytes themselves; that of a record is a message of `stored.proto`.
#![deny(clippy::indexing_slicing)]

pub(crate) mod changes;
pub(crate) mod history;
mod place;
mod scan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use prost::Message;

use crate::{
    codec::{
        CodecError,
        wire::{
            checkpoint_id_from_pb, checkpoint_id_to_pb, endpoint_from_pb, endpoint_to_pb,
            kind_from_pb, kind_to_pb, succession_from_pb, succession_to_pb,
        },
    },
    domain::{
        ClusterVersion, Epoch, FencingToken, JobId, JournalId, Offset, WorkerId, WorkerKind,
        WorkerRef, Writer,
        wire::{Field, required},
    },
    pb::{self, KindSource},
    rules::{Checkpoint, JobRecord, Journal, Member, Worker, lease::Lease, state::Counters},
};
use crate::{
    domain::JobName,
    rules::{
        State,
        checkpoint::{offsets_from_pb, offsets_to_pb},
        job::Recovery,
        state::ClusterRecord,
    },
};

pub(crate) use place::Place;

const FORMAT: u8 = 1;
/// Of a record that only programs may read which know versions of the cluster.
const VERSIONED: u8 = 2;
/// How much longer a framed value is than its body, in bytes.
pub(crate) const FRAME_BYTES: usize = 5;

/// Frames a body.
#[must_use]
pub(crate) fn seal(body: &[u8]) -> Vec<u8> {
    seal_parts(std::iter::once(body))
}

/// Frames a body that is given in parts; each part is copied once.
#[must_use]
pub(crate) fn seal_parts<'a>(parts: impl Iterator<Item = &'a [u8]> + Clone) -> Vec<u8> {
    seal_as(FORMAT, parts)
}

fn seal_as<'a>(format: u8, parts: impl Iterator<Item = &'a [u8]> + Clone) -> Vec<u8> {
    let bytes: usize = parts.clone().map(<[u8]>::len).sum();
    let mut raw = Vec::with_capacity(FRAME_BYTES + bytes);
    raw.extend_from_slice(&[0; 4]);
    raw.push(format);
    for part in parts {
        raw.extend_from_slice(part);
    }
    let (stored, rest) = raw.split_at_mut(4);
    stored.copy_from_slice(&crc32c::crc32c(rest).to_le_bytes());
    raw
}

/// Checks a frame and returns its body, without a copy.
///
/// # Errors
/// When it is too short, of another format, or does not match its checksum.
pub(crate) fn open(what: &'static str, raw: Bytes) -> Result<Bytes, CodecError> {
    open_up_to(FORMAT, what, raw)
}

fn open_up_to(newest: u8, what: &'static str, mut raw: Bytes) -> Result<Bytes, CodecError> {
    let (Some(stored), Some(format)) = (raw.first_chunk::<4>().copied(), raw.get(4).copied())
    else {
        return Err(CodecError::damaged(
            what,
            format!(
                "it has only {} bytes, too few for its checksum and format number",
                raw.len()
            ),
        ));
    };
    raw.advance(4);
    let stored = u32::from_le_bytes(stored);
    let found = crc32c::crc32c(&raw);
    if stored != found {
        return Err(CodecError::damaged(
            what,
            format!(
                "its content has the checksum {found:08x}, but the stored checksum is \
                 {stored:08x}"
            ),
        ));
    }
    if format > newest {
        return Err(CodecError::Newer {
            what,
            found: format.into(),
            supported: newest.into(),
        });
    }
    if format < FORMAT {
        return Err(CodecError::damaged(what, format!("format {format}")));
    }
    raw.advance(1);
    Ok(raw)
}

fn parse<M: Message + Default>(what: &'static str, raw: Bytes) -> Result<M, CodecError> {
    M::decode(open(what, raw)?).map_err(|e| CodecError::damaged(what, e))
}

const JOURNAL: &str = "journal record";
const WORKER: &str = "worker record";
const CHECKPOINT: &str = "checkpoint record";
const MEMBER: &str = "member record";
const JOB: &str = "job record";
const COUNTERS: &str = "counters record";

/// A journal's record.
#[must_use]
pub(crate) fn encode_journal(journal: &Journal) -> Vec<u8> {
    let stored = pb::StoredJournal {
        id: journal.id.0,
        owner: journal.owner.0,
        name: journal.name.to_string(),
        kind: kind_to_pb(journal.kind).into(),
        epoch: journal.token.epoch.0,
        writer: journal.token.writer.0,
        writer_from: journal.writer_from.0,
        writer_open: journal.writer_open,
        opener: journal.open_id,
        opened_over: journal.opened_after.0,
        tail: journal.tail.0,
        cuts: journal.cuts,
        scan: journal.scan.as_ref().map(Into::into),
        fold: journal.fold.map(Into::into),
        base_of: journal.base_of.map_or(0, |whole| whole.0),
        first: journal.first.0,
        once_covered: journal.once_covered.0,
        confirmed_cuts: Some(journal.confirmed_cuts.clone())
            .filter(|it| *it != pb::ConfirmedCuts::default()),
    };
    seal(&stored.encode_to_vec())
}

/// Reads a journal's record.
///
/// # Errors
/// When it is damaged.
pub(crate) fn decode_journal(raw: Bytes) -> Result<Journal, CodecError> {
    let stored: pb::StoredJournal = parse(JOURNAL, raw)?;
    Ok(Journal {
        id: JournalId(stored.id),
        owner: WorkerId(stored.owner),
        name: stored
            .name
            .parse()
            .map_err(|e| CodecError::damaged(JOURNAL, e))?,
        kind: kind_from_pb(stored.kind).map_err(|e| CodecError::damaged(JOURNAL, e))?,
        token: FencingToken {
            epoch: Epoch(stored.epoch),
            writer: Writer(stored.writer),
        },
        writer_from: Offset(stored.writer_from),
        writer_open: stored.writer_open,
        open_id: stored.opener,
        opened_after: Writer(stored.opened_over),
        tail: Offset(stored.tail),
        cuts: stored.cuts,
        scan: stored
            .scan
            .map(TryInto::try_into)
            .transpose()
            .map_err(|e: CodecError| CodecError::damaged(JOURNAL, e))?,
        fold: stored.fold.map(TryInto::try_into).transpose()?,
        base_of: Some(stored.base_of)
            .filter(|whole| *whole > 0)
            .map(JournalId),
        first: Offset(stored.first),
        once_covered: Offset(stored.once_covered),
        confirmed_cuts: stored.confirmed_cuts.unwrap_or_default(),
    })
}

/// A worker's record, without its journals and checkpoints, which have records of their own.
#[must_use]
pub(crate) fn encode_worker(worker: &Worker) -> Vec<u8> {
    encode_leased_worker(worker, None)
}

/// A worker's record with its lease.
pub(crate) fn encode_leased_worker(worker: &Worker, lease: Option<&Lease>) -> Vec<u8> {
    let stored = pb::StoredWorker {
        id: worker.id.0,
        job: worker.name.job.to_string(),
        worker: worker.name.worker.to_string(),
        epoch: worker.epoch.0,
        succession: Some(succession_to_pb(&worker.succession)),
        endpoint: worker.endpoint.as_ref().map(endpoint_to_pb),
        retired_at_unix_ms: worker.retired_at_unix_ms,
        lease: lease.cloned().map(Into::into),
        kind: (worker.kind_source != KindSource::Unspecified).then(|| worker.kind.to_pb()),
        kind_source: worker.kind_source.into(),
        is_removed_by_operator: worker.is_removed_by_operator,
        stops: worker.stops,
        is_abandoned: worker.is_abandoned,
    };
    seal(&stored.encode_to_vec())
}

/// Reads a worker's record.
///
/// # Errors
/// When it is damaged.
pub(crate) fn decode_worker(raw: Bytes) -> Result<Worker, CodecError> {
    let stored: pb::StoredWorker = parse(WORKER, raw)?;
    let bad = |e| CodecError::damaged(WORKER, e);
    let kind: Option<WorkerKind> = Field::from_pb(stored.kind)?;
    Ok(Worker {
        kind: kind.unwrap_or(match stored.lease {
            Some(_) => WorkerKind::Program,
            None => WorkerKind::Member,
        }),
        kind_source: stored.kind_source(),
        is_removed_by_operator: stored.is_removed_by_operator,
        id: WorkerId(stored.id),
        name: WorkerRef {
            job: stored.job.parse().map_err(bad)?,
            worker: stored.worker.parse().map_err(bad)?,
        },
        epoch: Epoch(stored.epoch),
        succession: succession_from_pb(stored.succession)
            .map_err(|e| CodecError::damaged(WORKER, e))?,
        endpoint: stored
            .endpoint
            .map(|endpoint| endpoint_from_pb(Some(endpoint)))
            .transpose()
            .map_err(|e| CodecError::damaged(WORKER, e))?,
        journals: BTreeMap::new(),
        checkpoints: BTreeMap::new(),
        retired_at_unix_ms: stored.retired_at_unix_ms,
        stops: stored.stops,
        is_abandoned: stored.is_abandoned,
    })
}

/// Reads the lease in a worker's record.
pub(crate) fn decode_lease(raw: Bytes) -> Result<Option<Lease>, CodecError> {
    let stored: pb::StoredWorker = parse(WORKER, raw)?;
    stored.lease.map(TryInto::try_into).transpose()
}

/// A record of the cluster as a whole.
pub(crate) fn encode_cluster_record(id: JobId, record: &ClusterRecord) -> Vec<u8> {
    let (id, record) = (id.0, Some(record.clone()));
    seal(&pb::StoredClusterRecord { id, record }.encode_to_vec())
}

/// Reads a record of the cluster as a whole.
pub(crate) fn decode_cluster_record(raw: Bytes) -> Result<(JobId, ClusterRecord), CodecError> {
    let stored: pb::StoredClusterRecord = parse("cluster record", raw)?;
    Ok((JobId(stored.id), required("cluster record", stored.record)?))
}

/// The record that is stored under a job's number, of whichever kind; `None` if there is none.
pub(crate) fn encode_under_job_key(state: &State, id: JobId) -> Option<Vec<u8>> {
    if id == JobId::LIMITS {
        let limits = state.job_limits().encode_to_vec();
        return (!limits.is_empty()).then(|| seal(&limits));
    }
    if let Some(record) = state.cluster_record(id) {
        return Some(encode_cluster_record(id, record));
    }
    let Some((job, recovery)) = state.recovery_record(id) else {
        return Some(encode_bounded_job(
            state.job_record(id)?,
            state.keep_bytes_in(id),
        ));
    };
    let stored = pb::StoredJobRecovery {
        id: id.0,
        job: job.to_string(),
        recovery: Some(recovery.clone().into()),
    };
    Some(seal(&stored.encode_to_vec()))
}

pub(crate) fn decode_job_limits(raw: Bytes) -> Result<pb::StoredJobLimits, CodecError> {
    parse("record of the jobs' limits", raw)
}

pub(crate) fn decode_recovery(raw: Bytes) -> Result<(JobId, JobName, Recovery), CodecError> {
    let stored: pb::StoredJobRecovery = parse(JOB, raw)?;
    let job = stored
        .job
        .parse()
        .map_err(|e| CodecError::damaged(JOB, e))?;
    Ok((
        JobId(stored.id),
        job,
        required("recovery", stored.recovery)?.try_into()?,
    ))
}

/// A checkpoint's record.
#[must_use]
pub(crate) fn encode_checkpoint(checkpoint: &Checkpoint) -> Vec<u8> {
    let stored = pb::StoredCheckpoint {
        id: Some(checkpoint_id_to_pb(checkpoint.id)),
        journals: checkpoint.offsets.keys().map(|journal| journal.0).collect(),
        offsets: checkpoint.offsets.values().map(|offset| offset.0).collect(),
        log_index: checkpoint.log_index,
        at_unix_ms: checkpoint.at_unix_ms,
        found: checkpoint.found,
        released: offsets_to_pb(&checkpoint.released),
        left_out: offsets_to_pb(&checkpoint.left_out),
    };
    seal(&stored.encode_to_vec())
}

/// Reads a checkpoint's record.
///
/// # Errors
/// When it is damaged.
pub(crate) fn decode_checkpoint(raw: Bytes) -> Result<Checkpoint, CodecError> {
    let stored: pb::StoredCheckpoint = parse(CHECKPOINT, raw)?;
    let id = checkpoint_id_from_pb(stored.id).map_err(|e| CodecError::damaged(CHECKPOINT, e))?;
    let (journals, ends) = (stored.journals.len(), stored.offsets.len());
    let offsets: BTreeMap<_, _> = stored
        .journals
        .into_iter()
        .map(JournalId)
        .zip(stored.offsets.into_iter().map(Offset))
        .collect();
    if journals != ends || offsets.len() != journals {
        let why = format!(
            "it lists {journals} journals and {ends} offsets, which make {} distinct entries",
            offsets.len()
        );
        return Err(CodecError::damaged(CHECKPOINT, why));
    }
    Ok(Checkpoint {
        id,
        offsets,
        log_index: stored.log_index,
        at_unix_ms: stored.at_unix_ms,
        found: stored.found,
        released: offsets_from_pb(stored.released),
        left_out: offsets_from_pb(stored.left_out),
    })
}

/// A member's record.
#[must_use]
pub(crate) fn encode_member(member: &Member) -> Vec<u8> {
    seal(&pb::Member::from(member).encode_to_vec())
}

/// Reads a member's record.
///
/// # Errors
/// When it is damaged.
pub(crate) fn decode_member(raw: Bytes) -> Result<Member, CodecError> {
    parse::<pb::Member>(MEMBER, raw).map(Member::from)
}

/// A job's record with its bound of old history.
pub(crate) fn encode_bounded_job(record: &JobRecord, keep_bytes: Option<u64>) -> Vec<u8> {
    let stored = pb::StoredJob {
        id: record.id.0,
        job: record.job.as_ref().map(ToString::to_string),
        retention: Some(record.retention.into()),
        keep_bytes,
    };
    seal(&stored.encode_to_vec())
}

/// Reads the bound of old history in a job's record.
pub(crate) fn decode_keep_bytes(raw: Bytes) -> Result<Option<u64>, CodecError> {
    parse::<pb::StoredJob>(JOB, raw).map(|stored| stored.keep_bytes)
}

/// Reads a job's record.
///
/// # Errors
/// When it is damaged.
pub(crate) fn decode_job(raw: Bytes) -> Result<JobRecord, CodecError> {
    let stored: pb::StoredJob = parse(JOB, raw)?;
    let job = stored.job.as_deref().map(str::parse).transpose();
    let retention = required("retention", stored.retention);
    Ok(JobRecord {
        id: JobId(stored.id),
        job: job.map_err(|e| CodecError::damaged(JOB, e))?,
        retention: retention.map_err(|e| CodecError::damaged(JOB, e))?.into(),
    })
}

/// The counters' record.
#[must_use]
pub(crate) fn encode_counters(counters: Counters) -> Vec<u8> {
    let stored = pb::StoredCounters {
        next_worker: counters.next_worker,
        next_journal: counters.next_journal,
        next_node: counters.next_node,
        last_deleted_writer: counters.last_deleted_writer.0,
        hash: counters.hash,
        version: match counters.version {
            ClusterVersion::FIRST => 0,
            ClusterVersion(version) => version,
        },
        first_epoch: match counters.first_epoch {
            Epoch(1) => 0,
            Epoch(first) => first,
        },
        abandoned_below: counters.abandoned_below.0,
        removed_generations: counters.removed_generations,
    };
    let format = match counters.version {
        ClusterVersion::FIRST => FORMAT,
        _ => VERSIONED,
    };
    seal_as(format, std::iter::once(&stored.encode_to_vec()[..]))
}

/// Reads the counters' record.
///
/// # Errors
/// When it is damaged.
pub(crate) fn decode_counters(raw: Bytes) -> Result<Counters, CodecError> {
    let body = open_up_to(VERSIONED, COUNTERS, raw)?;
    let stored = pb::StoredCounters::decode(body).map_err(|e| CodecError::damaged(COUNTERS, e))?;
    let version = ClusterVersion(stored.version).max(ClusterVersion::FIRST);
    if version > ClusterVersion::NEWEST {
        return Err(CodecError::Newer {
            what: "the cluster",
            found: version.0,
            supported: ClusterVersion::NEWEST.0,
        });
    }
    Ok(Counters {
        next_worker: stored.next_worker,
        next_journal: stored.next_journal,
        next_node: stored.next_node,
        last_deleted_writer: Writer(stored.last_deleted_writer),
        hash: stored.hash,
        version,
        first_epoch: Epoch(stored.first_epoch.max(1)),
        abandoned_below: Epoch(stored.abandoned_below),
        removed_generations: stored.removed_generations,
    })
}
