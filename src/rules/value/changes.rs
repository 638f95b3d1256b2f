//! The records that commands have changed: their keys, their stored form, and the hash over them by which members compare their states.

use super::{
    encode_checkpoint, encode_counters, encode_journal, encode_leased_worker, encode_member,
    encode_under_job_key, history,
};
use crate::{
    domain::GroupId,
    rules::{State, StoreChange, history::Item, key::Key},
};

impl StoreChange {
    /// `None` for a change of a journal's bytes.
    pub(crate) fn key(&self) -> Option<Key> {
        Some(match *self {
            Self::Worker(id) => Key::Worker(id),
            Self::Job(id) => Key::Job(id),
            Self::Journal(id) => Key::Journal(id),
            Self::Checkpoint(worker, id) => Key::Checkpoint(worker, id),
            Self::Member(node) => Key::Member(node),
            Self::History(Item::Release(_))
            | Self::Chunk { .. }
            | Self::Cut { .. }
            | Self::Trim { .. } => return None,
            Self::History(item) => {
                let (worker, id) = item.key();
                Key::Checkpoint(worker, id)
            }
        })
    }

    /// The value of that key; `None` if the record is to be deleted.
    pub(crate) fn record_in(&self, state: &State) -> Option<Vec<u8>> {
        match *self {
            Self::Worker(id) => Some(encode_leased_worker(
                state.worker_by_id(id)?,
                state.lease(id),
            )),
            Self::Job(id) => encode_under_job_key(state, id),
            Self::Journal(id) => state.journal_by_id(id).map(encode_journal),
            Self::Checkpoint(worker, id) => state
                .worker_by_id(worker)?
                .checkpoints
                .get(&id)
                .map(encode_checkpoint),
            Self::Member(node) => state.member(node).map(encode_member),
            Self::History(item) => history::encode_item(state, item),
            Self::Chunk { .. } | Self::Cut { .. } | Self::Trim { .. } => None,
        }
    }
}

/// A hash of the counters, and of all that one command has changed. Of new bytes it has only the place: they are a part of the command.
///
/// IMPORTANT: members of two releases must get the same hash. So another encoding of a record needs a cluster version.
pub(crate) fn hash_of_changes(state: &State, changes: &[StoreChange]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&encode_counters(state.counters()));

    // A batch of appends names the same records again and again.
    let mut hashed = std::collections::BTreeSet::new();
    for change in changes {
        let place = match change {
            StoreChange::Chunk { journal, at, data } => [0, journal.0, at.0, data.len() as u64],
            StoreChange::Cut { journal, at } => [1, journal.0, at.0, 0],
            StoreChange::Trim { journal, to } => [2, journal.0, to.0, 0],
            StoreChange::History(Item::Release(range)) => {
                [3, range.holder.0, range.from.0, range.to.0]
            }
            _ => {
                if let Some(key) = change.key().filter(|it| hashed.insert(*it)) {
                    hasher.update(&key.encode(GroupId(0)));
                    hasher.update(&change.record_in(state).unwrap_or_default());
                }
                continue;
            }
        };
        hasher.update(place.map(u64::to_le_bytes).as_flattened());
    }

    let mut hash = [0; 8];
    hasher.finalize_xof().fill(&mut hash);
    u64::from_le_bytes(hash)
}
