//! Expires writers that ended without closing: the leader closes those whose append stream is open at no member any more.
//!
//! A stream that ends in order is closed in the record at once. One that breaks is not: its client may be on the way to another
//! member, for instance because the leader died, and until then nobody may take its journal for free. So the leader asks all
//! members in rounds, and closes a writer that was missing for some rounds in a row. While there is no leader, no writer expires.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use crate::{
    domain::{FencingToken, JournalId},
    env::{task, time::Instant},
    node::{
        append::StreamsElsewhere,
        context::{ActiveNode, NodeContext},
    },
    raft::{Role, StateView},
    rules::Command,
};

const ROUND_EVERY: Duration = Duration::from_secs(1);
/// Rounds that a writer may be missing: a client that lost its member is back in half of that time.
const ROUNDS: u32 = 4;
/// How much less a round counts in which some member did not answer. That member may hang and still have the stream; its client
/// finds out only after some seconds, and may then need a new leader.
const SILENT_COUNTS_LESS: u32 = 2;
/// Most journals of which the state is asked at a time.
const JOURNALS_AT_ONCE: usize = 4096;
/// Most writers closed by one command.
const CLOSED_AT_ONCE: usize = 1024;
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

type Writer = (JournalId, FencingToken);

/// Closes lost writers as long as `active` runs, while it leads.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let mut missed = Missed::default();
        while context.stays_active(&active, ROUND_EVERY).await {
            if active.router.group().status().role != Role::Leader {
                missed = Missed::default();
                continue;
            }
            let lost = round(&context, &active, &mut missed).await;
            for writers in lost.chunks(CLOSED_AT_ONCE) {
                let close = Command::CloseWriters(writers.to_vec());
                let until = Instant::now() + CLOSE_WITHIN;
                if let Err(error) = active.router.propose(close, until).await {
                    tracing::debug!(%error, "lost writers stay open for now");
                }
            }
        }
    });
}

/// Asks all members once; returns the writers that are lost.
async fn round(context: &NodeContext, active: &ActiveNode, missed: &mut Missed) -> Vec<Writer> {
    let group = active.router.group();
    let open = open_elsewhere(context, group.view()).await;
    let found = match open.is_empty() {
        true => StreamsElsewhere::default(),
        false => StreamsElsewhere::ask(active).await,
    };
    missed.round(open, &found.open.into_keys().collect(), found.is_incomplete)
}

/// The open writers whose stream is not at this node. Looks at some journals at a time, for applying waits for each look.
async fn open_elsewhere(context: &NodeContext, view: &StateView) -> Vec<Writer> {
    let (mut open, mut next) = (Vec::new(), Some(JournalId(0)));
    while let Some(first) = next {
        let mut some: Vec<Writer> = {
            let state = view.read();
            let mut journals = state.journals_from(first);
            let looked_at = journals.by_ref().take(JOURNALS_AT_ONCE);
            let some = looked_at.filter(|journal| journal.writer_open);
            let some = some.map(|journal| (journal.id, journal.token)).collect();
            next = journals.next().map(|journal| journal.id);
            some
        };
        context.writers.retain_lacking(&mut some);
        open.append(&mut some);
        task::yield_now().await;
    }
    open
}

/// For how many rounds in a row each open writer has been missing. A round that all members answered counts
/// [`SILENT_COUNTS_LESS`] times.
#[derive(Debug, Default)]
struct Missed(BTreeMap<Writer, u32>);

impl Missed {
    /// Counts a round; returns the writers that are lost.
    fn round(&mut self, open: Vec<Writer>, found: &BTreeSet<Writer>, silent: bool) -> Vec<Writer> {
        let counts = if silent { 1 } else { SILENT_COUNTS_LESS };
        let before = std::mem::take(&mut self.0);
        for writer in open {
            if !found.contains(&writer) {
                let missed = before.get(&writer).map_or(0, |missed| *missed) + counts;
                self.0.insert(writer, missed);
            }
        }
        let enough = ROUNDS * SILENT_COUNTS_LESS;
        let lost = self.0.iter().filter(|(_, missed)| **missed >= enough);
        lost.map(|(writer, _)| *writer).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain;

    fn writer(number: u64) -> Writer {
        let token = FencingToken {
            writer: domain::Writer(number),
            ..FencingToken::default()
        };
        (JournalId(number), token)
    }

    fn rounds(missed: &mut Missed, rounds: u32, found: &[Writer], silent: bool) -> Vec<Writer> {
        let mut lost = Vec::new();
        for _ in 0..rounds {
            lost = missed.round(
                vec![writer(1), writer(2)],
                &found.iter().copied().collect(),
                silent,
            );
        }
        lost
    }

    #[test]
    fn a_writer_is_lost_when_it_was_nowhere_for_rounds_in_a_row() {
        let mut missed = Missed::default();
        assert_eq!(rounds(&mut missed, ROUNDS - 1, &[writer(2)], false), []);
        assert_eq!(
            rounds(&mut missed, 1, &[writer(1)], false),
            [],
            "it is back"
        );
        assert_eq!(rounds(&mut missed, ROUNDS - 1, &[writer(2)], false), []);
        assert_eq!(rounds(&mut missed, 1, &[writer(2)], false), [writer(1)]);
        assert_eq!(
            missed.round(Vec::new(), &BTreeSet::new(), false),
            [],
            "closed"
        );
        assert_eq!(rounds(&mut missed, ROUNDS - 1, &[writer(2)], false), []);
    }

    #[test]
    fn a_member_that_does_not_answer_may_have_it_for_longer() {
        let mut missed = Missed::default();
        let twice = SILENT_COUNTS_LESS * ROUNDS;
        assert_eq!(rounds(&mut missed, twice - 1, &[writer(2)], true), []);
        assert_eq!(rounds(&mut missed, 1, &[writer(2)], true), [writer(1)]);
        assert_eq!(
            rounds(&mut missed, 1, &[writer(2)], false),
            [writer(1)],
            "until it is closed"
        );
        // The silent member answers again, without the stream: that counts as one more round, not as proof.
        let mut missed = Missed::default();
        assert_eq!(rounds(&mut missed, ROUNDS, &[writer(2)], true), []);
        assert_eq!(rounds(&mut missed, ROUNDS / 2 - 1, &[writer(2)], false), []);
        assert_eq!(rounds(&mut missed, 1, &[writer(2)], false), [writer(1)]);
    }
}
