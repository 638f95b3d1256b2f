//! Reads what a legacy worker's journals say about it, straight from the cluster.

use std::collections::BTreeSet;

use super::{check::ids_in, family::Family, steps::CHECKPOINT_IDS};
use crate::{
    client::{Client, ClientError, Floor, restore::listed::PlannedJournal},
    codec::{
        evlog::{Event, EventReader},
        ops::{Op, OpReader, Record},
    },
    domain::{JournalRef, Offset, WorkerRef, legacy::CheckpointIds},
    pb,
};

/// The longest file of addresses or names that is followed, in bytes.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// The result of an ops journal's records.
#[derive(Debug, Default)]
pub(super) struct Recorded {
    /// The suffixes of the files that exist.
    files: BTreeSet<Vec<u8>>,
    /// The last entry of `.checkpoint_ids`; `None` after a clean shutdown.
    pub(super) ids: Option<CheckpointIds>,
    /// Whether `.checkpoint_ids` was removed, and not written since.
    is_shut_down: bool,
    /// How often the job has begun anew with this worker after a clean shutdown.
    pub(super) new_runs: u64,
    /// The content of `.workers`, which is kept after a clean shutdown.
    workers: Vec<u8>,
    /// The content of `.tcp-control`.
    control: Vec<u8>,
    /// The control address with which the current run began.
    pub(super) first_control: Option<String>,
    /// Whether the reading ended early, at bytes that are no record.
    pub(super) is_malformed: bool,
}

impl Recorded {
    /// Reads the ops journal up to `to`, or else to its end.
    pub(super) async fn read(
        client: &Client,
        (worker, family): (&WorkerRef, &Family),
        to: Option<Offset>,
    ) -> Result<Self, ClientError> {
        let journal = worker.journal(family.ops.clone());
        let read = client.read(&journal, Offset::ZERO, to, Floor::Linearizable);
        let (mut read, mut reader) = (read.await?, OpReader::new(0));
        let mut recorded = Self::default();
        while let Some((_, data)) = read.next().await? {
            reader.push(data);
            loop {
                match reader.next_record() {
                    Ok(Some(Record::Op { record, .. })) => recorded.apply(family, &record.op),
                    Ok(Some(Record::Unknown(_))) => {}
                    Ok(None) => break,
                    Err(_) => {
                        recorded.is_malformed = true;
                        return Ok(recorded);
                    }
                }
            }
        }
        Ok(recorded)
    }

    fn apply(&mut self, family: &Family, op: &Op) {
        let name = op.path().rsplit(|byte| *byte == b'/').next();
        let Some(suffix) = name.and_then(|name| family.suffix(name)) else {
            return;
        };
        let is_removed = matches!(op, Op::Remove { .. });
        if is_removed {
            self.files.remove(suffix);
        } else if self.files.insert(suffix.to_vec()) && suffix == b"workers" {
            self.workers.clear();
        }

        match (suffix, op) {
            (b"workers", _) => change(&mut self.workers, op),
            (b"tcp-control", Op::Remove { .. }) => {
                self.control.clear();
                self.first_control = None;
            }
            (b"tcp-control", _) => {
                change(&mut self.control, op);
                self.first_control = self.first_control.take().or_else(|| self.control());
            }
            _ if suffix != CHECKPOINT_IDS.as_bytes() => {}
            (_, Op::WriteV { data, .. }) => {
                self.ids = ids_in(data).or(self.ids);
                let is_first = std::mem::take(&mut self.is_shut_down);
                if is_first && self.ids.is_some_and(|it| it.complete == 0) {
                    self.new_runs += 1;
                }
            }
            (_, Op::Remove { .. }) => {
                self.ids = None;
                self.is_shut_down = true;
            }
            (_, Op::SetLength { .. }) => {}
        }
    }

    pub(super) fn has_file(&self, suffix: &str) -> bool {
        self.files.contains(suffix.as_bytes())
    }

    /// Whether `.workers` names a worker as a member of the job.
    pub(super) fn names(&self, worker: &WorkerRef) -> bool {
        let mut names = self.workers.split(|byte| *byte == b'\n');
        names.any(|name| name == worker.worker.as_str().as_bytes())
    }

    /// The control address of the worker's last start, as `HOST:PORT`.
    pub(super) fn control(&self) -> Option<String> {
        let (host, rest) = str::from_utf8(&self.control).ok()?.split_once('\n')?;
        let (port, _) = rest.split_once('\n')?;
        Some(match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        })
    }
}

/// Applies an operation to the content of a small file.
fn change(content: &mut Vec<u8>, op: &Op) {
    let bounded = |at: u64| usize::try_from(at).ok().filter(|it| *it <= TEXT_BYTES_MAX);
    match op {
        Op::SetLength { length, .. } => content.truncate(bounded(*length).unwrap_or(usize::MAX)),
        Op::WriteV { offset, data, .. } => {
            if let Some(end) = bounded(offset.saturating_add(data.len() as u64)) {
                content.resize(content.len().max(end), 0);
                content[end - data.len()..end].copy_from_slice(data);
            }
        }
        Op::Remove { .. } => {}
    }
}

/// The end of an event log, behind a checkpoint.
#[derive(Debug, Default)]
pub(super) struct LogEnd {
    /// The highest id of the checkpoint and of those behind it.
    pub(super) highest_id: Option<u64>,
    /// Whether an id behind the checkpoint is not higher than all before it.
    pub(super) goes_back: bool,
    /// Whether the reading ended early, at bytes that are no entry.
    pub(super) is_malformed: bool,
}

impl LogEnd {
    /// Reads what a restore of `journals` would hold of the event log beyond `checkpoint`.
    pub(super) async fn read(
        client: &Client,
        (worker, family): (&WorkerRef, &Family),
        journals: &[PlannedJournal],
        checkpoint: Option<&pb::CheckpointStat>,
    ) -> Result<Self, ClientError> {
        let mut end = Self {
            highest_id: checkpoint.and_then(|it| it.id).map(|it| it.number),
            ..Self::default()
        };
        for part in journals.iter().filter(|it| family.logs.contains(&it.name)) {
            let from = checkpoint.map_or(0, |it| covered(it, part.name.as_str()));
            if from < part.bytes_restored() {
                let journal = worker.journal(part.name.clone());
                end.add(client, &journal, from, part.bytes_restored())
                    .await?;
            }
        }
        Ok(end)
    }

    async fn add(
        &mut self,
        client: &Client,
        journal: &JournalRef,
        from: u64,
        to: u64,
    ) -> Result<(), ClientError> {
        let read = client.read(journal, Offset(from), Some(Offset(to)), Floor::Linearizable);
        let (mut read, mut reader) = (read.await?, EventReader::new(from));
        while let Some((_, data)) = read.next().await? {
            reader.push(data);
            loop {
                match reader.next_entry().map(|it| it.map(|entry| entry.event)) {
                    Ok(Some(Event::CheckpointId(id))) => {
                        self.goes_back |= Some(id) <= self.highest_id;
                        self.highest_id = self.highest_id.max(Some(id));
                    }
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(_) => {
                        self.is_malformed = true;
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }
}

/// The end of the bytes that a checkpoint covers in a journal.
fn covered(checkpoint: &pb::CheckpointStat, journal: &str) -> u64 {
    let mut offsets = checkpoint.offsets.iter();
    let found = offsets.find(|it| it.journal == journal);
    found.map_or(0, |it| it.offset)
}

/// The newest checkpoint of a family that a restore of `journals` would hold.
pub(super) async fn newest_within(
    client: &Client,
    (worker, family): (&WorkerRef, &Family),
    journals: &[PlannedJournal],
) -> Result<Option<pb::CheckpointStat>, ClientError> {
    let listed = client.list_checkpoints(&worker.job, Some(worker), Floor::Linearizable);
    let is_within = |it: &pb::CheckpointStat| {
        let holds = |journal: &PlannedJournal| {
            covered(it, journal.name.as_str()) <= journal.bytes_restored()
        };
        covered(it, family.ops.as_str()) > 0 && journals.iter().all(holds)
    };
    let within = listed.await?.checkpoints.into_iter().filter(is_within);
    Ok(within.max_by_key(|it| covered(it, family.ops.as_str())))
}
