//! Members compare the hashes of their states as they go. The same log gives the same state, so between members of one
//! [history](super::history) a difference means a bug or bad memory. The leader compares; a member that differs from a majority is told
//! so, and is to be [refilled](super::Group::prepare_refill). Where no majority agrees, nobody is.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use crate::{domain::NodeId, env::sync::Mutex, pb};

/// A sample is kept whenever the log index is a multiple of this; and the newest, by which an idle cluster is compared.
const SAMPLE_EVERY: u64 = 64;
/// Samples kept of each member. Members are compared at an index that most of them have reached.
const SAMPLES_MAX: usize = 32;
/// Samples that one heartbeat carries.
const TOLD_AT_ONCE: usize = 5;

/// The hashes of one member's state, by log index.
type Samples = VecDeque<(u64, u64)>;

/// What a comparison found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateVerdict {
    /// Nothing, or nothing yet.
    Agreed,
    /// These members differ from a majority at this log index.
    Differ {
        /// The log index.
        log_index: u64,
        /// The members.
        members: Vec<NodeId>,
    },
    /// The members differ, and no majority agrees, at this log index.
    Split {
        /// The log index.
        log_index: u64,
    },
}

/// The samples that this node has taken and heard of. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct StateCheck(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    own: Samples,
    others: BTreeMap<NodeId, Samples>,
    /// The members that were found to differ, and where.
    differ: BTreeMap<NodeId, u64>,
    /// Where this node differs, as its leader says.
    told: Option<u64>,
    /// Where no majority agrees.
    split_at: Option<u64>,
}

fn add(samples: &mut Samples, sample: (u64, u64)) {
    if samples.back().is_none_or(|(newest, _)| *newest < sample.0) {
        if samples
            .back()
            .is_some_and(|(newest, _)| !newest.is_multiple_of(SAMPLE_EVERY))
        {
            samples.pop_back();
        }
        samples.push_back(sample);
        if samples.len() > SAMPLES_MAX {
            samples.pop_front();
        }
    }
}

impl StateCheck {
    /// Takes a sample.
    pub(super) fn applied(&self, log_index: u64, hash: u64) {
        if log_index > 0 {
            add(&mut self.0.lock().own, (log_index, hash));
        }
    }

    /// What to tell the leader.
    pub(super) fn newest(&self) -> Vec<pb::StateSample> {
        let known = self.0.lock();
        let newest = known.own.iter().rev().take(TOLD_AT_ONCE);
        newest
            .map(|(log_index, hash)| pb::StateSample {
                log_index: *log_index,
                hash: *hash,
            })
            .collect()
    }

    /// Takes in what a follower told. Only that counts: it may have been refilled since it told more.
    pub(super) fn hear(&self, from: NodeId, samples: Vec<pb::StateSample>) {
        let samples = samples.into_iter().take(TOLD_AT_ONCE);
        let samples = samples.map(|sample| (sample.log_index, sample.hash));
        let samples: Samples = samples.collect();
        let mut known = self.0.lock();
        if samples.is_empty() {
            known.differ.remove(&from); // it has begun anew
        }
        known.others.insert(from, samples);
    }

    /// Where a member differs, for the leader to tell it; 0: nowhere.
    pub(super) fn differs_at(&self, member: NodeId) -> u64 {
        self.0
            .lock()
            .differ
            .get(&member)
            .copied()
            .unwrap_or_default()
    }

    /// Takes in what the leader said of this node.
    pub(super) fn told(&self, differs_at: u64) {
        let mut known = self.0.lock();
        known.told = Some(differs_at).filter(|at| *at > 0 && !known.own.is_empty());
    }

    /// Where this node differs from a majority, as its leader said.
    pub(super) fn told_to_differ(&self) -> Option<u64> {
        self.0.lock().told
    }

    /// Where no majority agrees, as this node found while it led.
    pub(super) fn split_at(&self) -> Option<u64> {
        self.0.lock().split_at
    }

    /// Compares the voters, `me` among them, at the newest index that a majority has reached.
    pub(super) fn compare(&self, me: NodeId, voters: &[NodeId]) -> StateVerdict {
        let mut known = self.0.lock();
        known.others.retain(|node, _| voters.contains(node));
        let of = |node: &NodeId| {
            let samples = if *node == me {
                Some(&known.own)
            } else {
                known.others.get(node)
            };
            samples.into_iter().flatten().copied()
        };
        let majority = voters.len() / 2 + 1;
        let mut at: BTreeMap<u64, Vec<(NodeId, u64)>> = BTreeMap::new();
        for node in voters {
            for (log_index, hash) in of(node) {
                at.entry(log_index).or_default().push((*node, hash));
            }
        }
        let newest = at
            .into_iter()
            .rev()
            .find(|(_, found)| found.len() >= majority);
        let verdict = newest.map_or(StateVerdict::Agreed, |(log_index, found)| {
            judge(log_index, &found, voters.len())
        });
        known.differ = match &verdict {
            StateVerdict::Differ { log_index, members } => {
                members.iter().map(|node| (*node, *log_index)).collect()
            }
            _ => BTreeMap::new(),
        };
        known.split_at = match &verdict {
            StateVerdict::Split { log_index } => Some(*log_index),
            _ => None,
        };
        verdict
    }
}

fn judge(log_index: u64, found: &[(NodeId, u64)], voters: usize) -> StateVerdict {
    let majority = voters / 2 + 1;
    let count = |hash: u64| found.iter().filter(|(_, other)| *other == hash).count();
    let most = found.iter().max_by_key(|(_, hash)| count(*hash));
    let Some((_, most)) = most else {
        return StateVerdict::Agreed;
    };
    let differ = found.iter().filter(|(_, hash)| hash != most);
    let members: Vec<NodeId> = differ.map(|(node, _)| *node).collect();
    if members.is_empty() {
        StateVerdict::Agreed
    } else if count(*most) >= majority {
        StateVerdict::Differ { log_index, members }
    } else if count(*most) + (voters - found.len()) >= majority {
        StateVerdict::Agreed // as far as is known: those that are not there yet will decide
    } else {
        StateVerdict::Split { log_index }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn sample(log_index: u64, hash: u64) -> Vec<pb::StateSample> {
        vec![pb::StateSample { log_index, hash }]
    }

    #[test]
    fn who_differs_from_a_majority_is_found_and_told() {
        let check = StateCheck::default();
        let compare = || check.compare(NodeId(1), &VOTERS);
        check.applied(63, 5);
        check.applied(64, 7);
        assert_eq!(compare(), StateVerdict::Agreed, "nobody else was heard");
        check.hear(NodeId(2), sample(64, 8));
        assert_eq!(compare(), StateVerdict::Agreed, "the third decides");
        check.hear(NodeId(3), sample(64, 7));
        let members = vec![NodeId(2)];
        assert_eq!(
            compare(),
            StateVerdict::Differ {
                log_index: 64,
                members
            }
        );
        assert_eq!(
            [1, 2, 3].map(|node| check.differs_at(NodeId(node))),
            [0, 64, 0]
        );
    }

    #[test]
    fn a_leader_may_be_the_one_that_differs() {
        let check = StateCheck::default();
        check.applied(64, 7);
        check.applied(128, 9);
        for node in [2, 3] {
            check.hear(NodeId(node), sample(64, 8));
        }
        let members = vec![NodeId(1)];
        let verdict = check.compare(NodeId(1), &VOTERS);
        assert_eq!(
            verdict,
            StateVerdict::Differ {
                log_index: 64,
                members
            }
        );
    }

    #[test]
    fn three_states_are_nobodys_fault() {
        let check = StateCheck::default();
        check.applied(64, 1);
        check.hear(NodeId(2), sample(64, 2));
        check.hear(NodeId(3), sample(64, 3));
        assert_eq!(
            check.compare(NodeId(1), &VOTERS),
            StateVerdict::Split { log_index: 64 }
        );
        assert_eq!(check.differs_at(NodeId(2)), 0);
        assert_eq!(check.split_at(), Some(64));
    }
}
