//! Measures how long a holder has been silent while the cluster answered. In an outage no holder can renew its lease, and one that is
//! alive must still have its worker afterwards.

use std::{collections::BTreeMap, time::Duration};

use super::Claim;
use crate::{
    client::ClientError,
    env::time::{self, Instant},
    pb::change_lease::Action,
};

/// Of the time between two answers, no more than this counts.
const GAP_MAX: Duration = Duration::from_secs(1);
/// Time for the guard to freeze the program after the lease has run out.
const MARGIN: Duration = Duration::from_millis(500);

/// Measures how long states, such as the revisions of leases, have stood still while the cluster answered. This is the rule by which
/// standbys wait, and by which callers of [`free_lease`](crate::client::Client::free_lease) should.
///
/// It works in rounds, at least one a second, and each begins with an answer of the cluster. What a round does not ask about is forgotten.
#[derive(Debug)]
pub struct Silences {
    outage_from: Duration,
    after_outage: Duration,
    /// `None`: no round has ended yet, and an outage may just be over.
    last_round: Option<Instant>,
    this_round: Instant,
    before: BTreeMap<String, Count>,
    now: BTreeMap<String, Count>,
}

#[derive(Debug, Clone, Copy)]
struct Count {
    from: Instant,
    so_far: Duration,
}

impl Silences {
    /// A longer time than `outage_from` without a round is an outage. All counts begin anew `after_outage` later, so that holders can
    /// connect again. So do those of the first round.
    #[must_use]
    pub fn new(outage_from: Duration, after_outage: Duration) -> Self {
        Self {
            outage_from,
            after_outage,
            last_round: None,
            this_round: Instant::now(),
            before: BTreeMap::new(),
            now: BTreeMap::new(),
        }
    }

    /// The silence after which the program of a holder with this lease certainly runs no more. Clocks may differ in speed by a thousandth.
    #[must_use]
    pub fn lost_after(lease: Duration) -> Duration {
        lease.saturating_add(lease / 1000 + MARGIN)
    }

    /// Notes that the cluster has just answered.
    pub fn begin_round(&mut self) {
        (self.this_round, self.before) = (Instant::now(), std::mem::take(&mut self.now));
    }

    /// How long each round has seen this state. The real time is never shorter.
    pub fn seen_for(&mut self, state: String) -> Duration {
        let now = self.this_round;
        let gap = self.last_round.map_or(Duration::MAX, |last| now - last);
        let (from, so_far) = match self.before.get(&state) {
            _ if gap > self.outage_from => (time::deadline(self.after_outage), Duration::ZERO),
            Some(it) => (it.from, (it.so_far + gap.min(GAP_MAX)).min(now - it.from)),
            None => (now, Duration::ZERO),
        };
        self.now.insert(state, Count { from, so_far });
        so_far
    }

    /// Notes that the round has succeeded. Rounds that fail add up to an outage.
    pub fn end_round(&mut self) {
        self.last_round = Some(Instant::now());
    }
}

/// The silence of one worker's holder, as another host of `run` counts it.
#[derive(Debug)]
pub(crate) struct HolderSilence {
    rounds: Silences,
    counted: Duration,
    revision: u64,
    /// The revision at which the cluster was last asked for a commit.
    proven_at: Option<u64>,
}

impl Default for HolderSilence {
    fn default() -> Self {
        Self {
            rounds: Silences::new(Self::OUTAGE_FROM, Self::AFTER_OUTAGE),
            counted: Duration::ZERO,
            revision: 0,
            proven_at: None,
        }
    }
}

impl HolderSilence {
    /// Longer than the replacement of a leader that has vanished.
    const OUTAGE_FROM: Duration = Duration::from_secs(5);
    const AFTER_OUTAGE: Duration = Duration::from_secs(3);

    /// Notes that the cluster has just answered with this revision of the lease.
    pub(crate) fn hear(&mut self, revision: u64) {
        // A host that has just started mostly waits for its own earlier process, so it assumes no outage.
        self.rounds.last_round.get_or_insert_with(Instant::now);
        self.rounds.begin_round();
        (self.revision, self.counted) = (revision, self.rounds.seen_for(revision.to_string()));
        self.rounds.end_round();
    }

    pub(crate) fn so_far(&self) -> Duration {
        self.counted + self.rounds.this_round.elapsed().min(GAP_MAX)
    }

    /// Once in each silence, waits for a commit. Servers whose disks hang still answer reads, and this makes that an outage too.
    pub(crate) async fn prove_commits(&mut self, standby: &Claim) -> Result<(), ClientError> {
        if self.counted >= GAP_MAX && self.proven_at.replace(self.revision) != Some(self.revision) {
            standby
                .send(Action::StandBy(true), None)
                .await
                .inspect_err(|_| self.proven_at = None)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays rounds after pauses in milliseconds, and returns what the last one has seen.
    async fn play(rounds: impl IntoIterator<Item = (u64, &'static str)>) -> u128 {
        let (mut silences, mut seen_for) = (
            Silences::new(Duration::from_secs(10), Duration::from_secs(40)),
            Duration::ZERO,
        );
        for (pause, state) in [(0, "at the start")].into_iter().chain(rounds) {
            tokio::time::advance(Duration::from_millis(pause)).await;
            silences.begin_round();
            seen_for = silences.seen_for(state.into());
            silences.end_round();
        }
        seen_for.as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_begins_anew_and_a_slow_answer_counts_for_a_second() {
        assert_eq!(play([(200, "a"); 3]).await, 400);
        assert_eq!(
            play([(200, "a"), (200, "a"), (200, "b"), (200, "a")]).await,
            0
        );
        assert_eq!(
            play([(200, "a"), (200, "a"), (5_000, "a"), (200, "a")]).await,
            1_400
        );
    }

    #[tokio::test(start_paused = true)]
    async fn after_an_outage_holders_get_time_to_come_back() {
        let after = |seconds| {
            play(
                [(200, "a"), (900, "a"), (11_000, "a")]
                    .into_iter()
                    .chain(vec![(1_000, "a"); seconds]),
            )
        };
        assert_eq!((after(40).await, after(42).await), (0, 2_000));
        assert_eq!(play([(200, "at the start"); 9]).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_holder_that_was_back_after_an_outage_gets_no_more_time() {
        assert_eq!(
            play([(200, "a"), (11_000, "a"), (200, "b"), (200, "b")]).await,
            200
        );
    }
}
