//! The members' wall clocks, and the time that one wrong clock cannot move.
//!
//! What a job keeps for a time goes too early if its beginning is dated too early, or if the present is taken to be later than it is.
//! So there are two times: [`Clocks::at_most`] dates commands, and [`Clocks::at_least`] decides what has expired.

use std::{collections::BTreeMap, time::Duration};

use super::status::millis;
use crate::{
    domain::{NodeId, limits::MEMBERS_MAX},
    env::time::Instant,
};

/// Clocks that differ by less are taken to agree.
pub(super) const SKEW_MS_MAX: u64 = 5_000;
/// An older reading proves nothing of the present.
const FRESH: Duration = Duration::from_secs(5);
/// How long a member that is alone doubts its clock after a jump.
const JUMP_DOUBTED_FOR: Duration = Duration::from_hours(1);

/// What a clock showed, and when.
#[derive(Debug, Clone, Copy)]
struct Reading {
    unix_ms: u64,
    at: Instant,
}

impl Reading {
    fn new(unix_ms: u64) -> Self {
        let at = Instant::now();
        Self { unix_ms, at }
    }

    fn now(self) -> u64 {
        self.unix_ms.saturating_add(millis(self.at.elapsed()))
    }
}

/// The clocks that this node has read. `own` is always what its own one shows now.
#[derive(Debug)]
pub(super) struct Clocks {
    /// The other members; `None` until one has answered with its time.
    others: BTreeMap<NodeId, Option<Reading>>,
    /// This node's own clock before it jumped: the second opinion of a member that is alone.
    steady: Reading,
}

impl Clocks {
    pub(super) fn new(own: u64) -> Self {
        Self {
            others: BTreeMap::new(),
            steady: Reading::new(own),
        }
    }

    /// Notes another member's clock.
    pub(super) fn read(&mut self, node: NodeId, unix_ms: u64) {
        self.others.insert(node, Some(Reading::new(unix_ms)));
    }

    /// To be called regularly, with the other members.
    pub(super) fn tick(&mut self, own: u64, others: impl Iterator<Item = NodeId>) {
        let reading = |node| (node, self.others.get(&node).copied().flatten());
        self.others = others.map(reading).collect();
        let is_steady = self.steady.now().abs_diff(own) < SKEW_MS_MAX;
        if is_steady || self.steady.at.elapsed() > JUMP_DOUBTED_FOR {
            self.steady = Reading::new(own);
        }
    }

    /// The lower and the upper median of the clocks that were read within `age_max`; `None` if there is only `own`.
    fn medians(&self, own: u64, age_max: Duration) -> Option<(u64, u64)> {
        let read = self.others.values().flatten();
        let read = read.filter(|reading| reading.at.elapsed() <= age_max);
        let read = read.chain(self.others.is_empty().then_some(&self.steady));
        // On the stack, for each batch of appends is dated.
        let (mut times, mut count) = ([own; MEMBERS_MAX], 1);
        for reading in read.take(MEMBERS_MAX - 1) {
            times[count] = reading.now();
            count += 1;
        }
        times[..count].sort_unstable();
        (count > 1).then(|| (times[(count - 1) / 2], times[count / 2]))
    }

    /// The earliest and the latest time that it can be if one clock is wrong; `None` without a second clock.
    pub(super) fn bounds(&self, own: u64) -> Option<(u64, u64)> {
        self.medians(own, Duration::MAX)
    }

    /// A time that is not in the past.
    pub(super) fn at_most(&self, own: u64) -> u64 {
        self.bounds(own).map_or(own, |(_, upper)| upper)
    }

    /// A time that is not in the future; 0 while no second clock confirms any.
    pub(super) fn at_least(&self, own: u64) -> u64 {
        self.medians(own, FRESH).map_or(0, |(lower, _)| lower)
    }

    /// A sentence for each clock that is off; of two that disagree, for both.
    pub(super) fn warnings(&self, me: NodeId, own: u64) -> Vec<String> {
        let Some((lower, upper)) = self.medians(own, FRESH) else {
            return Vec::new();
        };
        let others = self.others.iter().filter_map(|(node, reading)| {
            let fresh = reading.filter(|reading| reading.at.elapsed() <= FRESH)?;
            Some((*node, fresh.now()))
        });
        let than = if self.others.is_empty() {
            "where it was"
        } else {
            "the others"
        };
        let warning = |(node, time): (NodeId, u64)| {
            let ahead = (time.saturating_sub(lower), "ahead of");
            let (skew_ms, way) = ahead.max((upper.saturating_sub(time), "behind"));
            let skew = Duration::from_secs(skew_ms.saturating_add(500) / 1000);
            let skew = humantime::format_duration(skew);
            (skew_ms >= SKEW_MS_MAX).then(|| {
                format!(
                    "clock skew: the clock of {node} is {skew} {way} {than}; one wrong clock \
                     makes nothing expire early, but two can: check that node's time service \
                     (NTP)"
                )
            })
        };
        others.chain([(me, own)]).filter_map(warning).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::time::sleep;

    const NOW: u64 = 1 << 40;
    const DAY: u64 = 86_400_000;

    #[tokio::test(start_paused = true)]
    async fn one_wrong_clock_dates_nothing_early_and_expires_nothing() {
        for wrong in [NOW - DAY, NOW + DAY] {
            for times in [
                &[wrong, NOW][..],
                &[NOW, wrong],
                &[wrong, NOW, NOW],
                &[NOW, NOW, wrong],
            ] {
                let (own, mut clocks) = (times[0], Clocks::new(times[0]));
                clocks.tick(own, [NodeId(2), NodeId(3)].into_iter());
                assert_eq!(clocks.at_least(own), 0, "nobody confirms it");
                for (node, time) in (2..).zip(&times[1..]) {
                    clocks.read(NodeId(node), *time);
                }
                let between = clocks.at_least(own)..=clocks.at_most(own);
                assert!(between.contains(&NOW), "{times:?}");
                assert_eq!(between == (NOW..=NOW), times.len() == 3);
                assert_eq!(clocks.warnings(NodeId(1), own).len(), 4 - times.len());
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_is_alone_believes_a_jump_after_an_hour() {
        let mut clocks = Clocks::new(NOW);
        clocks.tick(NOW + DAY, std::iter::empty());
        assert_eq!(
            (clocks.at_least(NOW + DAY), clocks.at_most(NOW - DAY)),
            (NOW, NOW)
        );
        assert!(clocks.warnings(NodeId(1), NOW + DAY)[0].contains("n1 is 1day ahead"));
        sleep(JUMP_DOUBTED_FOR * 2).await;
        clocks.tick(NOW + DAY, std::iter::empty());
        assert_eq!(clocks.at_least(NOW + DAY), NOW + DAY);
    }
}
