//! An outline of the applied log, by which two members tell whether they have one history.
//!
//! Raft compares nothing that a member has committed. Members differ there when a majority has lost synced data, as on earlier copies
//! of their data directories, and has gone on from there. Such a fork begins with an election. So either two leaders have written the
//! same index, or one leader was elected twice for a term, whose first entries then differ: most commands carry the time.

use std::io;

use openraft::EntryPayload;

use super::types::{Entry, LeaderId, LogId, entry_from_wal};
use crate::{domain::limits::MESSAGE_BYTES_MAX, pb, storage::wal::Wal};

/// How many of the newest terms are remembered.
const TERMS_MAX: usize = 32;
/// Of how many of a term's first entries the checksums are remembered.
const CHECKSUMS_MAX: usize = 8;

/// The newest terms of an applied log, oldest first. Stored with the state, so it outlives the log and travels with snapshots.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct History(pub(super) pb::History);

fn leader_of(term: &pb::Term) -> LeaderId {
    LeaderId {
        term: term.term,
        node_id: term.node_id,
    }
}

/// What tells two entries with one id apart.
pub(super) fn checksum(entry: &Entry) -> u32 {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.crc32c(),
        _ => 0,
    }
}

impl History {
    /// Takes what was stored or received.
    pub(super) fn from_pb(mut history: pb::History) -> Self {
        history.terms.truncate(TERMS_MAX);
        Self(history)
    }

    /// Adds the next applied entry. Without its `checksum`, none of the term's later ones is kept.
    pub(super) fn add(&mut self, id: LogId, checksum: Option<u32>) {
        let terms = &mut self.0.terms;
        if let Some(term) = terms
            .last_mut()
            .filter(|term| leader_of(term) == id.leader_id)
        {
            term.last_index = id.index;
            let kept = term.checksums.len();
            if kept < CHECKSUMS_MAX && term.first_index + kept as u64 == id.index {
                term.checksums.extend(checksum);
            }
            return;
        }
        if terms.len() == TERMS_MAX {
            terms.remove(0);
        }
        terms.push(pb::Term {
            term: id.leader_id.term,
            node_id: id.leader_id.node_id,
            first_index: id.index,
            last_index: id.index,
            checksums: checksum.into_iter().collect(),
        });
    }

    /// The same, with the rest of the log, which is not known to be committed.
    pub(super) async fn with_rest_of(mut self, wal: &Wal) -> io::Result<Self> {
        let mut next = self.last().map_or(0, |id| id.index + 1);
        let end = wal.last_log_id().map_or(0, |id| id.index + 1);
        while next < end {
            for entry in wal.entries(next..end, MESSAGE_BYTES_MAX).await? {
                let entry = entry_from_wal(entry).map_err(io::Error::other)?;
                self.add(entry.log_id, Some(checksum(&entry)));
                next += 1;
            }
        }
        Ok(self)
    }

    /// The last applied entry.
    pub(super) fn last(&self) -> Option<LogId> {
        self.0.terms.last().map(|term| LogId {
            leader_id: leader_of(term),
            index: term.last_index,
        })
    }

    /// The first index at which the two are known to differ; `None` if one may be the beginning of the other.
    pub(super) fn fork(&self, other: &Self) -> Option<u64> {
        self.pairs(other).filter_map(|(a, b)| fork(a, b)).min()
    }

    /// The same where entries may be uncommitted. Raft replaces those of another leader, but takes two with one id for one.
    pub(super) fn fork_within_term(&self, other: &Self) -> Option<u64> {
        let same = self
            .pairs(other)
            .filter(|(a, b)| leader_of(a) == leader_of(b));
        same.filter_map(|(a, b)| fork(a, b)).min()
    }

    fn pairs<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a pb::Term, &'a pb::Term)> {
        self.0
            .terms
            .iter()
            .flat_map(|own| other.0.terms.iter().map(move |term| (own, term)))
    }
}

fn fork(a: &pb::Term, b: &pb::Term) -> Option<u64> {
    if leader_of(a) != leader_of(b) {
        let (older, newer) = if leader_of(a) < leader_of(b) {
            (a, b)
        } else {
            (b, a)
        };
        return (older.last_index >= newer.first_index).then_some(newer.first_index);
    }
    if a.checksums.is_empty() || b.checksums.is_empty() {
        return None; // the term's beginning was applied by a release that kept no history
    }
    if a.first_index != b.first_index {
        return Some(a.first_index.min(b.first_index));
    }
    let same = a
        .checksums
        .iter()
        .zip(&b.checksums)
        .position(|(a, b)| a != b)?;
    Some(a.first_index.saturating_add(same as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        let leader_id = LeaderId { term, node_id: 1 };
        LogId { leader_id, index }
    }

    /// Of entries with these terms and checksums.
    fn history(entries: &[(u64, u32)]) -> History {
        let mut history = History::default();
        for (index, (term, checksum)) in (0..).zip(entries) {
            history.add(id(*term, index), Some(*checksum));
        }
        history
    }

    #[test]
    fn the_beginning_of_a_history_is_no_fork_however_much_is_forgotten() {
        let entries: Vec<_> = (0..500).map(|at| (u64::from(at / 11), at)).collect();
        let whole = history(&entries);
        assert_eq!(whole.0.terms.len(), TERMS_MAX);
        for end in 1..entries.len() {
            assert_eq!(history(&entries[..end]).fork(&whole), None, "{end}");
            let mut upgraded = History::default();
            upgraded.add(id(entries[end - 1].0, end as u64 - 1), None);
            upgraded.add(id(entries[end].0, end as u64), Some(entries[end].1));
            assert_eq!(whole.fork(&upgraded), None, "{end}");
        }
    }

    #[test]
    fn another_leader_at_an_index_and_a_term_that_was_used_twice_are_forks() {
        let one = history(&[(1, 0), (1, 5), (2, 0), (2, 6)]);
        assert_eq!(one.fork_within_term(&history(&[(1, 0), (3, 0)])), None);
        assert_eq!(one.fork_within_term(&history(&[(1, 0), (1, 6)])), Some(1));
        for (other, at) in [
            (&[(1, 0), (3, 0)][..], 1),
            (&[(1, 0), (1, 5), (1, 7)], 2),
            (&[(1, 0), (2, 0)], 1),
            (&[(1, 0), (1, 5), (2, 0), (2, 7)], 3),
        ] {
            let other = history(other);
            assert_eq!((one.fork(&other), other.fork(&one)), (Some(at), Some(at)));
        }
    }
}
