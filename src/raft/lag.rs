//! Measures in time how far this node is behind what the cluster has committed.
//!
//! The leader's pings say what is committed. The lag is the age of the oldest such entry that this
//! node has not both synced to its log and written to its state. So it grows whatever the cause is:
//! a disk that hangs, a slow link, or a snapshot that is still on its way.

use std::{collections::VecDeque, time::Duration};

use crate::env::time::Instant;

/// With more marks than this, every second one is dropped.
const MARKS_MAX: usize = 256;
/// A node with fast disks is stalled from this lag on.
const LIMIT_MIN: Duration = Duration::from_secs(10);
const LIMIT_MAX: Duration = Duration::from_secs(60);
/// An entry may wait for about so many syncs, or writes to the state.
const SYNCS_MAX: u32 = 16;

/// The lag from which a node is stalled, in a cluster whose disks take `sync` for one of those.
pub(super) fn limit(sync: Duration) -> Duration {
    (LIMIT_MIN + SYNCS_MAX * sync.min(LIMIT_MAX)).min(LIMIT_MAX)
}

/// How far a node is behind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Lag {
    /// The age of the oldest committed entry that it lacks.
    pub(crate) time: Duration,
    /// Whether that is beyond the [`limit`].
    pub(crate) is_stalled: bool,
    /// The log index that it must reach to have caught up after a start or a stall.
    pub(crate) goal: Option<u64>,
}

/// Remembers since when the entries that this node lacks are committed.
#[derive(Debug, Default)]
pub(super) struct LagMeter {
    /// Committed log indexes in ascending order, each with the time from which it counts.
    marks: VecDeque<(u64, Instant)>,
    /// When this node last knew what is committed.
    noted_at: Option<Instant>,
    goal: Option<u64>,
}

impl LagMeter {
    /// Notes what another node has committed as the leader, whose log ends at `end`.
    pub(super) fn hear(&mut self, committed: u64, end: u64) {
        // It may have been committed at any time since the last news.
        let since = self.noted_at.unwrap_or_else(|| {
            self.goal = Some(committed);
            Instant::now()
        });
        self.note(committed, end, since);
    }

    /// Notes what this node has committed as the leader.
    pub(super) fn lead(&mut self, committed: u64, end: u64) {
        self.note(committed, end, Instant::now());
    }

    fn note(&mut self, committed: u64, end: u64, since: Instant) {
        self.noted_at = Some(Instant::now());
        // A leader lacks committed entries if a majority was reset to old data. They never come.
        self.marks.retain(|(index, _)| *index <= end);
        self.goal = self.goal.map(|goal| goal.min(end));

        if self.marks.back().is_none_or(|(last, _)| *last < committed) {
            self.marks.push_back((committed, since));
        }
        if self.marks.len() > MARKS_MAX {
            self.marks = self.marks.iter().copied().step_by(2).collect();
        }
    }

    /// The lag of a node that has the entries up to `reached`.
    pub(super) fn measure(&mut self, reached: u64, limit: Duration) -> Lag {
        self.marks.retain(|(index, _)| *index > reached);
        let oldest = self.marks.front();
        let time = oldest.map_or(Duration::ZERO, |(_, since)| since.elapsed());
        let is_stalled = time >= limit;

        // More was committed while it was catching up, so it may need another round.
        let newest = self.marks.back().map(|(index, _)| *index);
        self.goal = match self.goal {
            Some(goal) if goal > reached => Some(goal),
            Some(_) => newest.filter(|_| time >= limit / 2),
            None => newest.filter(|_| is_stalled),
        };
        Lag {
            time,
            is_stalled,
            goal: self.goal,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_node_has_caught_up_once_it_has_what_it_missed_and_most_of_what_came_since() {
        let mut meter = LagMeter::default();
        for index in 100..108 {
            meter.hear(index, index);
            assert_eq!(meter.measure(2, LIMIT_MIN).goal, Some(100));
            sleep(SECOND).await;
        }
        assert_eq!(meter.measure(100, LIMIT_MIN).goal, Some(107));
        meter.hear(108, 108);
        assert_eq!(meter.measure(107, LIMIT_MIN).goal, None);
    }

    #[tokio::test(start_paused = true)]
    async fn many_entries_are_no_lag_but_one_old_entry_is() {
        let mut meter = LagMeter::default();
        for second in 0..1000 {
            meter.lead((second + 2) << 20, u64::MAX);
            assert_eq!(meter.measure(second << 20, LIMIT_MIN).goal, None);
            sleep(SECOND).await;
        }

        let mut meter = LagMeter::default();
        for index in 1..=1000 {
            meter.lead(index, index);
            sleep(SECOND).await;
        }
        assert!(meter.marks.len() <= MARKS_MAX);
        let lag = meter.measure(0, LIMIT_MIN);
        assert!(lag.is_stalled && lag.time == 1000 * SECOND, "{lag:?}");
        assert_eq!(meter.measure(1000, LIMIT_MIN), Lag::default());
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_missed_in_a_partition_is_as_old_as_the_partition() {
        let mut meter = LagMeter::default();
        meter.hear(5, 5);
        assert_eq!(meter.measure(5, LIMIT_MIN), Lag::default());
        sleep(60 * SECOND).await;
        meter.hear(9, 9);
        assert!(meter.measure(5, LIMIT_MIN).is_stalled);

        meter.hear(5, 5);
        assert_eq!(
            meter.measure(5, LIMIT_MIN).goal,
            None,
            "the cluster went back"
        );
    }
}
