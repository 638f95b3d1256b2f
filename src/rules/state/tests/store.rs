//! What a store holds that is written by following the changes only.

use super::*;
use crate::rules::{history::Item, job::Recovery, state::ClusterRecord, value};

type Record = Vec<u8>;

#[derive(Debug, Default)]
pub(in crate::rules) struct Store {
    workers: BTreeMap<WorkerId, Record>,
    journals: BTreeMap<JournalId, Record>,
    checkpoints: BTreeMap<(WorkerId, CheckpointId), Record>,
    histories: BTreeMap<(WorkerId, CheckpointId), Record>,
    members: BTreeMap<NodeId, Record>,
    recoveries: BTreeMap<JobId, Record>,
    jobs: BTreeMap<JobId, Record>,
    of_cluster: BTreeMap<JobId, Record>,
    pub(in crate::rules) bytes: BTreeMap<JournalId, Vec<u8>>,
}

/// Writes the record when there is one, else deletes it.
fn put<K: Ord>(records: &mut BTreeMap<K, Record>, key: K, record: Option<Record>) {
    match record {
        Some(record) => records.insert(key, record),
        None => records.remove(&key),
    };
}

fn all<'a, K, T: 'a>(
    records: &'a BTreeMap<K, Record>,
    decode: impl Fn(Bytes) -> Result<T, crate::codec::CodecError> + 'a,
) -> impl Iterator<Item = T> + 'a {
    records
        .values()
        .map(move |raw| decode(raw.clone().into()).unwrap())
}

impl Store {
    pub(in crate::rules) fn follow(&mut self, state: &State, change: StoreChange) {
        match change {
            StoreChange::Worker(id) => {
                let encode = |worker| value::encode_leased_worker(worker, state.lease(id));
                put(&mut self.workers, id, state.worker_by_id(id).map(encode));
            }
            StoreChange::Journal(id) => {
                let record = state.journal_by_id(id).map(value::encode_journal);
                put(&mut self.journals, id, record);
            }
            StoreChange::History(item) => put(
                &mut self.histories,
                item.key(),
                value::history::encode_item(state, item),
            ),
            StoreChange::Checkpoint(worker, id) => {
                let kept = state
                    .worker_by_id(worker)
                    .and_then(|it| it.checkpoints.get(&id));
                put(
                    &mut self.checkpoints,
                    (worker, id),
                    kept.map(value::encode_checkpoint),
                );
            }
            StoreChange::Member(node) => {
                let record = state.member(node).map(value::encode_member);
                put(&mut self.members, node, record);
            }
            StoreChange::Job(id) => {
                let records = if (ClusterRecord::BACKUPS..JobId::LIMITS).contains(&id) {
                    &mut self.of_cluster
                } else if id >= Recovery::FIRST {
                    &mut self.recoveries
                } else {
                    &mut self.jobs
                };
                put(records, id, value::encode_under_job_key(state, id));
            }
            StoreChange::Chunk { journal, at, data } => {
                let bytes = self.bytes.entry(journal).or_default();
                assert_eq!(at.0, bytes.len() as u64, "a chunk begins at the tail");
                bytes.extend_from_slice(&data);
            }
            StoreChange::Cut { journal, at } => {
                let bytes = self.bytes.entry(journal).or_default();
                assert!(at.0 < bytes.len() as u64, "a cut takes something");
                bytes.truncate(usize::try_from(at.0).unwrap());
            }
            StoreChange::Trim { journal, to } => {
                let bytes = self.bytes.entry(journal).or_default();
                bytes[..usize::try_from(to.0).unwrap()].fill(b'?');
            }
        }
    }

    pub(in crate::rules) fn load(&self, counters: Counters) -> State {
        let workers = self.checkpoints.keys().map(|(worker, _)| *worker);
        let checkpoints = workers.zip(all(&self.checkpoints, value::decode_checkpoint));
        let counters = value::decode_counters(value::encode_counters(counters).into()).unwrap();
        let mut state = State::from_records(
            counters,
            all(&self.workers, value::decode_worker),
            all(&self.journals, value::decode_journal),
            checkpoints,
            all(&self.members, value::decode_member),
            all(&self.jobs, value::decode_job),
        );
        for (id, lease) in self
            .workers
            .keys()
            .zip(all(&self.workers, value::decode_lease))
        {
            lease
                .into_iter()
                .for_each(|lease| state.put_lease(*id, lease));
        }
        for (id, bytes) in self
            .jobs
            .keys()
            .zip(all(&self.jobs, value::decode_keep_bytes))
        {
            state.put_keep_bytes(*id, bytes);
        }
        for (id, job, recovery) in all(&self.recoveries, value::decode_recovery) {
            state.put_recovery(id, job, recovery);
        }
        for (id, record) in all(&self.of_cluster, value::decode_cluster_record) {
            state.put_cluster_record(id, record);
        }
        let records = self.histories.iter().map(|((worker, id), raw)| {
            value::history::decode(Item::of_key(*worker, *id).unwrap(), raw.clone().into()).unwrap()
        });
        state.put_history_records(records).unwrap();
        state
    }
}
