//! A *manifest*: a job at one log position. It has the job's records, and lists the objects that
//! have the bytes of its journals.

use std::{collections::BTreeMap, fmt, ops::Range};

use bytes::Bytes;
use prost::Message;

use crate::{
    backup::archive::format::{Gap, NUMBER_END, PART_BYTES, numbers},
    domain::{Epoch, Offset, Retention, Writer},
    pb,
    rules::{Journal, job::JobExport, value},
};

pub(in crate::backup::archive) const MANIFEST_BYTES_MAX: u64 = 256 << 20;
/// A change that waits so much longer than the upload interval makes a gap.
const LATE_MS: u64 = 3000;
const GAPS_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::backup::archive) struct ManifestName {
    /// Grows with each manifest of a chain, and is at least its log index.
    pub(crate) number: u64,
    pub(crate) unix_ms: u64,
}

/// The newest is listed first.
impl fmt::Display for ManifestName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:x}", !self.number, self.unix_ms)
    }
}

impl ManifestName {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let [inverted, unix_ms] = numbers(name)?;
        let it = Self {
            number: !inverted,
            unix_ms,
        };
        (it.number.max(it.unix_ms) < NUMBER_END && it.to_string() == name).then_some(it)
    }
}

#[derive(Clone, PartialEq, Message)]
pub(in crate::backup::archive) struct Manifest {
    #[prost(string, tag = "1")]
    pub(crate) job: String,
    /// The time of the chain's first manifest.
    #[prost(uint64, tag = "2")]
    pub(crate) since_ms: u64,
    /// The servers' `--archive-every`.
    #[prost(uint64, tag = "3")]
    pub(crate) every_ms: u64,
    /// The job was deleted, so a restore leaves it out.
    #[prost(bool, tag = "4")]
    pub(crate) is_removed: bool,
    /// The other clusters that had chains in the archive.
    #[prost(string, repeated, tag = "5")]
    pub(crate) saw: Vec<String>,
    /// Where the journals of `run` end, if the job has several. Their bytes are in their own chains.
    #[prost(message, repeated, tag = "6")]
    pub(crate) volumes: Vec<VolumeEnd>,
    #[prost(uint64, tag = "7")]
    first_epoch: u64,
    #[prost(uint64, tag = "8")]
    last_deleted_writer: u64,
    #[prost(message, optional, tag = "9")]
    retention: Option<Setting>,
    #[prost(message, optional, tag = "10")]
    defaults: Option<Setting>,
    #[prost(message, required, tag = "11")]
    recovery: pb::StoredRecovery,
    #[prost(message, repeated, tag = "12")]
    workers: Vec<WorkerEntry>,
    #[prost(message, repeated, tag = "13")]
    journals: Vec<JournalEntry>,
    /// Parts from this number on may belong to a base whose upload is under way.
    #[prost(uint64, optional, tag = "14")]
    pub(crate) pending_from: Option<u64>,
    /// `None` in the first manifest of a chain, and before release 0.6.0.
    #[prost(message, optional, tag = "15")]
    pub(crate) previous: Option<Previous>,
    /// The chain's gaps, the oldest first. A listing needs only the newest manifest for them.
    #[prost(message, repeated, tag = "16")]
    pub(crate) gaps: Vec<Gap>,
    #[prost(uint64, optional, tag = "17")]
    max_bytes: Option<u64>,
    #[prost(uint64, optional, tag = "18")]
    default_max_bytes: Option<u64>,
}

/// The manifest before this one.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(in crate::backup::archive) struct Previous {
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) unix_ms: u64,
    /// The last time at which the leader saw the job unchanged, apart from its workers of `run`.
    #[prost(uint64, tag = "3")]
    pub(crate) current_until_ms: u64,
}

impl Previous {
    pub(crate) fn name(self) -> ManifestName {
        ManifestName {
            number: self.number,
            unix_ms: self.unix_ms,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub(in crate::backup::archive) struct VolumeEnd {
    /// `JOB/WORKER`.
    #[prost(string, tag = "1")]
    pub(crate) worker: String,
    #[prost(uint64, tag = "2")]
    pub(crate) journal: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) offset: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Setting {
    #[prost(message, required, tag = "1")]
    retention: pb::Retention,
    #[prost(uint64, optional, tag = "2")]
    keep_bytes: Option<u64>,
}

/// The records are those of a server's state store.
#[derive(Clone, PartialEq, Message)]
struct WorkerEntry {
    #[prost(bytes = "bytes", tag = "1")]
    record: Bytes,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    checkpoints: Vec<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
struct JournalEntry {
    #[prost(bytes = "bytes", tag = "1")]
    record: Bytes,
    #[prost(message, repeated, tag = "2")]
    parts: Vec<Part>,
    /// The record is the view of a saved state. These entries follow all others. They repeat their
    /// journal's name, so release 0.5.0 refuses the manifest instead of pruning their parts.
    #[prost(bool, tag = "3")]
    is_saved: bool,
}

/// An object with a range of a journal. Once a manifest has dropped it, no later one lists it.
#[derive(Clone, PartialEq, Eq, Message)]
pub(in crate::backup::archive) struct Part {
    /// No manifest before this number lists it.
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) from: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) bytes: u64,
    /// Of its content, in hexadecimal digits.
    #[prost(string, tag = "4")]
    pub(crate) hash: String,
}

impl Part {
    pub(crate) fn name(&self) -> String {
        format!("{:x}-{}", self.number, self.hash)
    }

    pub(crate) fn number_in(name: &str) -> Option<u64> {
        let (number, hash) = name.split_once('-')?;
        u64::from_str_radix(number, 16)
            .ok()
            .filter(|_| is_hash(hash))
    }

    pub(crate) fn range(&self) -> Range<u64> {
        self.from..self.from.saturating_add(self.bytes)
    }
}

fn is_hash(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|it| it.is_ascii_hexdigit())
}

/// The offsets of a journal's base, and of its own bytes.
pub(in crate::backup::archive) fn stored_ranges(journal: &Journal) -> [Range<u64>; 2] {
    let padding = journal.padding();
    [0..padding.from.0, padding.to.0..journal.tail.0]
}

/// Whether the entry's parts are exactly the journal's bytes, in order. Only the last part of a
/// saved state may have more.
fn covers(entry: &JournalEntry, journal: &Journal) -> bool {
    let is_valid = |it: &Part| is_hash(&it.hash) && (1..=PART_BYTES).contains(&it.bytes);
    let mut parts = entry.parts.iter().peekable();
    let [base, own] = stored_ranges(journal);
    let is_whole = base.end <= own.start
        && [base, own].into_iter().all(|Range { mut start, end }| {
            while let Some(part) =
                parts.next_if(|it| it.from == start && start < end && is_valid(it))
            {
                start = part.range().end;
            }
            start == end || entry.is_saved && start > end && end == journal.tail.0
        });
    is_whole && parts.next().is_none()
}

/// Whether the saved states of a journal are in order, and have all checkpoints before its base.
fn has_saved_states(export: &JobExport, journal: &Journal) -> bool {
    let saved = export.saved.iter().filter(|it| it.id == journal.id);
    let saved: Vec<_> = saved.chain([journal]).collect();
    let is_kept = |at: Offset| {
        at == Offset::ZERO
            || saved
                .iter()
                .any(|it| (it.own_from()..=it.tail).contains(&at))
    };

    let owner = export.workers.iter().filter(|it| it.id == journal.owner);
    let mut checkpoints = owner.flat_map(|it| it.checkpoints.values());
    saved.is_sorted_by(|one, next| one.tail < next.own_from())
        && checkpoints.all(|it| is_kept(it.covered(journal.id)))
}

impl Manifest {
    pub(crate) fn has_workers(&self) -> bool {
        !self.workers.is_empty()
    }

    pub(crate) fn of(export: &JobExport, parts_of: impl Fn(&Journal) -> Vec<Part>) -> Self {
        let setting = |(retention, keep_bytes): (Retention, _)| Setting {
            retention: retention.into(),
            keep_bytes,
        };
        let workers = export.workers.iter().map(|worker| WorkerEntry {
            record: value::encode_worker(worker).into(),
            checkpoints: worker
                .checkpoints
                .values()
                .map(|it| value::encode_checkpoint(it).into())
                .collect(),
        });
        let journals = export
            .stored()
            .enumerate()
            .map(|(nth, journal)| JournalEntry {
                record: value::encode_journal(journal).into(),
                parts: parts_of(journal),
                is_saved: nth >= export.journals.len(),
            });
        Self {
            job: export.job.to_string(),
            first_epoch: export.first_epoch.0,
            last_deleted_writer: export.last_deleted_writer.0,
            retention: export.retention.map(setting),
            defaults: export.defaults.map(setting),
            max_bytes: export.max_bytes,
            default_max_bytes: export.default_max_bytes,
            recovery: export.recovery.clone().into(),
            workers: workers.collect(),
            journals: journals.collect(),
            ..Self::default()
        }
    }

    /// Whether both have the same settings, checkpoints and journals, wherever the bytes are.
    pub(crate) fn has_same_job(&self, other: &Self) -> bool {
        let others = other.journals.iter().map(|it| &it.record);
        (self.is_removed, self.retention, self.defaults)
            == (other.is_removed, other.retention, other.defaults)
            && (self.max_bytes, self.default_max_bytes)
                == (other.max_bytes, other.default_max_bytes)
            && (&self.recovery, &self.workers) == (&other.recovery, &other.workers)
            && self.journals.iter().map(|it| &it.record).eq(others)
    }

    /// Names the previous manifest. This one is dated `unix_ms`, and has that one's gaps already.
    pub(crate) fn follow(&mut self, previous: Previous, unix_ms: u64) {
        self.previous = Some(previous);
        let from_ms = previous.current_until_ms;
        if unix_ms > from_ms + self.every_ms + LATE_MS && !self.workers.is_empty() {
            self.gaps.push(Gap {
                from_ms,
                to_ms: unix_ms,
            });
        }
        if self.gaps.len() > GAPS_MAX {
            let oldest = self.gaps.remove(0);
            self.gaps[0].from_ms = oldest.from_ms;
        }
    }

    /// The parts of each journal and saved state, in the order of [`JobExport::stored`].
    pub(crate) fn parts(&self) -> impl Iterator<Item = &[Part]> {
        self.journals.iter().map(|it| &*it.parts)
    }

    /// The job's records; `None` unless they fit each other and the parts.
    pub(crate) fn export(&self) -> Option<JobExport> {
        let job = self.job.parse().ok()?;
        let mut workers = BTreeMap::new();
        for entry in &self.workers {
            let mut worker = value::decode_worker(entry.record.clone()).ok()?;
            for record in &entry.checkpoints {
                let checkpoint = value::decode_checkpoint(record.clone()).ok()?;
                worker.checkpoints.insert(checkpoint.id, checkpoint);
            }
            (worker.name.job == job && workers.insert(worker.id, worker).is_none()).then_some(())?;
        }

        let (mut journals, mut saved, mut ends) = (Vec::new(), Vec::new(), BTreeMap::new());
        for entry in &self.journals {
            let it = value::decode_journal(entry.record.clone()).ok()?;
            covers(entry, &it).then_some(())?;
            if entry.is_saved {
                ends.get(&it.id).filter(|(owner, _)| *owner == it.owner)?;
                saved.push(it);
                continue;
            }
            let names = &mut workers.get_mut(&it.owner)?.journals;
            let is_new = names.insert(it.name.clone(), it.id).is_none()
                && ends.insert(it.id, (it.owner, it.tail)).is_none();
            journals.push((is_new && saved.is_empty()).then_some(it)?);
        }

        for worker in workers.values() {
            for (journal, offset) in worker.checkpoints.values().flat_map(|it| &it.offsets) {
                ends.get(journal)
                    .filter(|(owner, tail)| *owner == worker.id && offset <= tail)?;
            }
        }
        let setting = |it: Setting| (it.retention.into(), it.keep_bytes);
        let export = JobExport {
            job,
            workers: workers.into_values().collect(),
            journals,
            saved,
            recovery: self.recovery.clone().try_into().ok()?,
            retention: self.retention.map(setting),
            defaults: self.defaults.map(setting),
            max_bytes: self.max_bytes,
            default_max_bytes: self.default_max_bytes,
            first_epoch: Epoch(self.first_epoch),
            last_deleted_writer: Writer(self.last_deleted_writer),
        };
        let mut journals = export.journals.iter();
        let is_whole = journals.all(|it| {
            it.fold.is_none() && export.saved.is_empty() || has_saved_states(&export, it)
        });
        is_whole.then_some(export)
    }
}
