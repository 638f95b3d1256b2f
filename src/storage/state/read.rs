//! Turns stored bytes into chunks and records. Every value is compared with its checksum before it is used.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;

use super::{
    Chunk, StorageError,
    batch::{Entry, chunk_key},
};
use crate::{
    codec::CodecError,
    domain::{JobId, JobName, JournalId, Offset, OffsetRange, WorkerId},
    rules::{
        Checkpoint, JobRecord, Journal, Member, State, Worker,
        history::{HistoryRecord, Item, RangeSet, StoredRange},
        job::Recovery,
        key::{Key, MetaItem},
        lease::Lease,
        state::{ClusterRecord, Counters},
        value,
    },
};

/// A chunk that was read and checked: its journal, its offset and its bytes.
pub(super) type CheckedChunk = (JournalId, Offset, Bytes);

/// Assembles the chunks of one range. Push the stored chunks in key order, beginning with the last one whose key is not after the
/// start of the range.
#[derive(Debug)]
pub(super) struct RangeReader<'a> {
    path: &'a Path,
    journal: JournalId,
    /// The first byte that is still missing.
    next: Offset,
    to: Offset,
    bytes_max: usize,
    bytes: usize,
    chunks: Vec<Chunk>,
}

impl<'a> RangeReader<'a> {
    pub(super) fn new(
        path: &'a Path,
        journal: JournalId,
        range: OffsetRange,
        bytes_max: usize,
    ) -> Self {
        Self {
            path,
            journal,
            next: range.from,
            to: range.to,
            bytes_max,
            bytes: 0,
            chunks: Vec::new(),
        }
    }

    /// Whether another chunk is needed.
    pub(super) fn wants_more(&self) -> bool {
        self.next < self.to && (self.chunks.is_empty() || self.bytes < self.bytes_max)
    }

    /// Takes the next stored chunk.
    pub(super) fn push(&mut self, (_, at, data): CheckedChunk) -> Result<(), StorageError> {
        let fits = if self.chunks.is_empty() {
            at <= self.next
        } else {
            at == self.next
        };
        let end = at.advance(data.len());
        let Some(end) = end.filter(|end| fits && *end > self.next) else {
            return Err(self.damaged(format!(
                "the {} bytes stored for offset {at} do not line up with the journal's other data",
                data.len()
            )));
        };
        let skipped = within(self.next.since(at), data.len());
        let kept = within(self.to.since(at), data.len());
        let data = data.slice(skipped..kept);
        self.bytes += data.len();
        self.chunks.push(Chunk {
            at: self.next,
            data,
        });
        self.next = end.min(self.to);
        Ok(())
    }

    /// Returns the chunks, if none is missing.
    pub(super) fn finish(self) -> Result<Vec<Chunk>, StorageError> {
        if self.wants_more() {
            return Err(self.damaged("the data at this offset is missing".to_owned()));
        }
        Ok(self.chunks)
    }

    fn damaged(&self, why: String) -> StorageError {
        StorageError::JournalDamaged {
            path: self.path.to_owned(),
            journal: self.journal,
            at: self.next,
            why,
        }
    }
}

/// `distance` as a position in a slice of `len` bytes, at most `len`.
fn within(distance: u64, len: usize) -> usize {
    usize::try_from(distance).map_or(len, |distance| distance.min(len))
}

/// The journal of a stored chunk, and where it begins.
pub(super) fn chunk_of(path: &Path, key: &[u8]) -> Result<(JournalId, Offset), StorageError> {
    let damaged = |what| StorageError::StateDamaged {
        path: path.to_owned(),
        what,
    };
    match Key::decode(key) {
        Ok((_, Key::Chunk(journal, at))) => Ok((journal, at)),
        Ok((_, other)) => Err(damaged(format!(
            "the table of journal data has an unexpected key, {other:?}"
        ))),
        Err(error) => Err(damaged(error.to_string())),
    }
}

/// Checks a chunk that is stored with its bytes.
pub(super) fn open_chunk(
    path: &Path,
    (journal, at): (JournalId, Offset),
    raw: Bytes,
) -> Result<CheckedChunk, StorageError> {
    match value::open("chunk", raw) {
        Ok(data) => Ok((journal, at, data)),
        Err(error) => Err(StorageError::JournalDamaged {
            path: path.to_owned(),
            journal,
            at,
            why: error.to_string(),
        }),
    }
}

/// Shortens the last chunk stored before a cut: returns its key and its new value, or `None` when it ends before the cut anyway.
pub(super) fn shortened(cut: Offset, (journal, at, data): &CheckedChunk) -> Option<Entry> {
    let kept = within(cut.since(*at), data.len());
    (kept < data.len()).then(|| (chunk_key(*journal, *at), value::seal(&data[..kept])))
}

/// Reads the applied mark from its record.
pub(super) fn applied_mark(path: &Path, raw: Bytes) -> Result<Bytes, StorageError> {
    value::open("applied mark", raw).map_err(|error| StorageError::StateDamaged {
        path: path.to_owned(),
        what: error.to_string(),
    })
}

/// Checks that the chunks of an image are complete and belong to its journals. Push all of them, in key order.
#[derive(Debug)]
pub(super) struct ChunkCheck<'a> {
    path: &'a Path,
    state: &'a State,
    needed: RangeSet,
    /// The end of the chunks seen so far, by journal.
    ends: BTreeMap<JournalId, Offset>,
}

impl<'a> ChunkCheck<'a> {
    /// Checks against the records of the image in `path`.
    pub(super) fn new(path: &'a Path, state: &'a State) -> Self {
        let mut needed = RangeSet::default();
        for journal in state.journals().filter(|it| it.base_of.is_none()) {
            needed.add(state.needs(journal).bytes.ranges());
        }
        Self {
            path,
            state,
            needed,
            ends: BTreeMap::new(),
        }
    }

    /// Takes the next stored chunk.
    pub(super) fn push(&mut self, (journal, at, data): CheckedChunk) -> Result<(), StorageError> {
        let next = self.ends.get(&journal).copied().unwrap_or_default();
        // The chunk that has the first byte after a gap may begin earlier.
        let needed = self.needed.next(journal, next).map(|it| it.from);
        let end = at.advance(data.len()).unwrap_or(at);
        if at < next || end == at || needed.is_some_and(|it| it < at) {
            let why = format!(
                "the {} bytes stored for offset {at} do not line up with the journal's other data",
                data.len()
            );
            return Err(self.damaged(journal, needed.unwrap_or(next), why));
        }
        // Earlier releases and repairs leave a few such chunks, so only the simulation is strict.
        if cfg!(sim) && !self.needed.overlaps(StoredRange::new(journal, at, end)) {
            return Err(self.damaged(
                journal,
                at,
                format!(
                    "the data up to offset {end} is still stored, although nothing refers to it"
                ),
            ));
        }
        self.ends.insert(journal, end);
        Ok(())
    }

    /// Ends the check: every journal must have all that is needed, and no chunk may belong to anything else.
    pub(super) fn finish(self) -> Result<(), StorageError> {
        for (journal, end) in &self.ends {
            if self.state.journal_by_id(*journal).is_none() {
                return Err(self.damaged(
                    *journal,
                    *end,
                    "this server's database holds bytes of the journal, but does not list the \
                     journal"
                        .to_owned(),
                ));
            }
        }
        for journal in self.state.journals() {
            let end = self.ends.get(&journal.id).copied();
            let end = end.unwrap_or_default();
            let missing = self.needed.next(journal.id, end).map(|it| it.from);
            if let Some(end) = missing.or((end > journal.tail).then_some(end)) {
                let why = format!(
                    "the journal's stored data ends at this offset, but its recorded end is {}",
                    journal.tail
                );
                return Err(self.damaged(journal.id, end, why));
            }
        }
        Ok(())
    }

    fn damaged(&self, journal: JournalId, at: Offset, why: String) -> StorageError {
        StorageError::JournalDamaged {
            path: self.path.to_owned(),
            journal,
            at,
            why,
        }
    }
}

/// Builds a state from its stored records.
#[derive(Debug, Default)]
pub(super) struct Loader {
    counters: Option<Counters>,
    applied: bool,
    workers: Vec<Worker>,
    journals: Vec<Journal>,
    checkpoints: Vec<(WorkerId, Checkpoint)>,
    members: Vec<Member>,
    jobs: Vec<JobRecord>,
    leases: Vec<(WorkerId, Lease)>,
    of_cluster: Vec<(JobId, ClusterRecord)>,
    recoveries: Vec<(JobId, JobName, Recovery)>,
    keep_bytes: Vec<(JobId, Option<u64>)>,
    job_limits: crate::pb::StoredJobLimits,
    of_histories: Vec<(Item, HistoryRecord)>,
}

impl Loader {
    /// Takes one stored record.
    pub(super) fn push(&mut self, path: &Path, key: &[u8], raw: Bytes) -> Result<(), StorageError> {
        self.take(key, raw).map_err(|error| match error {
            CodecError::Newer {
                found, supported, ..
            } => StorageError::ForeignFormat {
                path: path.to_owned(),
                found,
                supported,
            },
            error => StorageError::StateDamaged {
                path: path.to_owned(),
                what: error.to_string(),
            },
        })
    }

    fn take(&mut self, key: &[u8], raw: Bytes) -> Result<(), CodecError> {
        let (_, key) = Key::decode(key)?;
        let found = match key {
            Key::Worker(_) => {
                let worker = value::decode_worker(raw.clone())?;
                let lease = value::decode_lease(raw)?;
                self.leases.extend(lease.map(|lease| (worker.id, lease)));
                let found = Key::Worker(worker.id);
                self.workers.push(worker);
                found
            }
            Key::Journal(_) => {
                let journal = value::decode_journal(raw)?;
                let found = Key::Journal(journal.id);
                self.journals.push(journal);
                found
            }
            Key::Checkpoint(worker, id) => match Item::of_key(worker, id) {
                Some(item) => {
                    let (named, record) = value::history::decode(item, raw)?;
                    self.of_histories.push((named, record));
                    let (worker, id) = named.key();
                    Key::Checkpoint(worker, id)
                }
                None => {
                    let checkpoint = value::decode_checkpoint(raw)?;
                    let found = Key::Checkpoint(worker, checkpoint.id);
                    self.checkpoints.push((worker, checkpoint));
                    found
                }
            },
            Key::Member(_) => {
                let member = value::decode_member(raw)?;
                let found = Key::Member(member.node);
                self.members.push(member);
                found
            }
            Key::Job(id) => Key::Job(self.take_under_job_key(id, raw)?),
            Key::Meta(MetaItem::Counters) => {
                self.counters = Some(value::decode_counters(raw)?);
                key
            }
            Key::Meta(MetaItem::Applied) => {
                value::open("applied mark", raw)?;
                self.applied = true;
                key
            }
            Key::Chunk(..) | Key::Segment(_) | Key::Meta(MetaItem::Recount) => {
                let why = format!("the table of metadata has an unexpected key, {key:?}");
                return Err(CodecError::damaged("record", why));
            }
        };
        if found == key {
            Ok(())
        } else {
            let why = format!("the record of {found:?} is stored under the key {key:?}");
            Err(CodecError::damaged("record", why))
        }
    }

    /// Four kinds of records share these keys. Returns the number that the record itself has.
    fn take_under_job_key(&mut self, key: JobId, raw: Bytes) -> Result<JobId, CodecError> {
        if key == JobId::LIMITS {
            self.job_limits = value::decode_job_limits(raw)?;
            Ok(key)
        } else if key >= ClusterRecord::BACKUPS {
            let (id, record) = value::decode_cluster_record(raw)?;
            self.of_cluster.push((id, record));
            Ok(id)
        } else if key >= Recovery::FIRST {
            let (id, job, recovery) = value::decode_recovery(raw)?;
            self.recoveries.push((id, job, recovery));
            Ok(id)
        } else {
            let job = value::decode_job(raw.clone())?;
            let id = job.id;
            self.keep_bytes.push((id, value::decode_keep_bytes(raw)?));
            self.jobs.push(job);
            Ok(id)
        }
    }

    /// Returns the state; an empty one when there was no record at all.
    pub(super) fn finish(self, path: &Path) -> Result<State, StorageError> {
        let damaged = |what: &str| StorageError::StateDamaged {
            path: path.to_owned(),
            what: what.to_owned(),
        };
        let records = self.workers.len()
            + self.journals.len()
            + self.checkpoints.len()
            + self.members.len()
            + self.jobs.len()
            + self.of_cluster.len();
        // Every batch writes both records, so either both exist or none.
        let counters = match (self.counters, self.applied) {
            (Some(counters), true) => counters,
            (None, false) if records == 0 => Counters::default(),
            (None, _) => {
                return Err(damaged(
                    "the record that stores the cluster's counters is missing",
                ));
            }
            (_, false) => {
                return Err(damaged(
                    "it does not record which Raft log entry was applied last",
                ));
            }
        };
        let mut state = State::from_records(
            counters,
            self.workers,
            self.journals,
            self.checkpoints,
            self.members,
            self.jobs,
        );
        for (worker, lease) in self.leases {
            state.put_lease(worker, lease);
        }
        for (id, job, recovery) in self.recoveries {
            state.put_recovery(id, job, recovery);
        }
        state.put_job_limits(self.job_limits);
        for (id, bytes) in self.keep_bytes {
            state.put_keep_bytes(id, bytes);
        }
        state
            .put_history_records(self.of_histories)
            .ok_or_else(|| damaged("a worker's history refers to a journal that is missing"))?;
        for (id, record) in self.of_cluster {
            state.put_cluster_record(id, record);
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        pb::change_lease::Action,
        rules::{ChangeLease, Command, RecordBackup, RevokeCertificate, lease::Runner},
        storage::state::StateBatch,
    };

    #[test]
    fn leases_revocations_and_backups_are_loaded_as_they_were_stored() {
        let revoke = |serial: &str| {
            Command::RevokeCertificate(RevokeCertificate {
                serial: serial.into(),
            })
        };
        let backup = |taken_unix_ms, restored| {
            Command::RecordBackup(RecordBackup {
                taken_unix_ms,
                restored,
                at_unix_ms: 9,
            })
        };
        let lease = Command::ChangeLease(ChangeLease {
            worker: "j/w".parse().unwrap(),
            runner: Runner::default(),
            action: Action::Acquire(0),
            epoch: None,
        });
        let (mut state, mut changes) = (State::default(), Vec::new());
        for command in [
            revoke("b"),
            revoke("a"),
            revoke("b"),
            backup(u64::MAX, false), // by a wrong clock
            backup(5, true),
            lease,
        ] {
            state.execute(1, 0, &command, &mut changes).unwrap();
        }
        assert_eq!(state.revoked().collect::<Vec<_>>(), ["a", "b"]);
        let times = state.backups();
        assert_eq!(
            (times.newest_unix_ms, times.restored_unix_ms),
            (Some(9), Some(5))
        );
        let mut loader = Loader::default();
        for (key, raw) in StateBatch::of(&state, changes, Bytes::new()).records {
            loader.take(&key, raw.unwrap().into()).unwrap();
        }
        assert_eq!(loader.finish(Path::new("")).unwrap(), state);
    }
}
