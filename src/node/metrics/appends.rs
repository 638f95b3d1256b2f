//! How long appends take from received to durable: since the start for Prometheus, and period by period for the status page.
//! A batch takes the lock once, and no task runs.

use std::{collections::VecDeque, fmt, time::Duration};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::MetricType,
};

use crate::{
    env::{
        sync::Mutex,
        time::{self, Instant},
    },
    pb,
};

/// These three are part of `AppendPeriodStat`. The last bucket has no bound.
pub(in crate::node) const PERIOD_S: u64 = 2;
const FIRST_BOUND_US: u64 = 125;
const BUCKETS: usize = 19;
/// How many periods are kept: five minutes.
pub(in crate::node) const PERIODS: usize = 150;
/// After so many periods every member should have an append.
const SETTLED_AFTER: u64 = 3;

/// A histogram of appends; each bucket's bound is twice the one before.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::node) struct Tally {
    counts: [u64; BUCKETS],
    took: Duration,
    pub(in crate::node) bytes: u64,
}

impl Tally {
    fn observe(&mut self, took: Duration, bytes: usize) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = u64::BITS - (micros / FIRST_BOUND_US).leading_zeros();
        self.counts[(bucket as usize).min(BUCKETS - 1)] += 1;
        self.took += took;
        self.bytes += bytes as u64;
    }

    pub(in crate::node) fn add(&mut self, counts: &[u64], bytes: u64) {
        for (sum, count) in self.counts.iter_mut().zip(counts) {
            *sum += count;
        }
        self.bytes += bytes;
    }

    pub(in crate::node) fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// A percentile in microseconds, interpolated within its bucket as Prometheus does; `None` without appends.
    pub(in crate::node) fn percentile(&self, percent: u64) -> Option<u64> {
        let (mut rank, mut from) = (self.count() * percent, 0);
        for (bucket, count) in self.counts.iter().enumerate() {
            let (ranks, to) = (count * 100, FIRST_BOUND_US << bucket);
            if ranks > 0 && rank <= ranks {
                return Some(from + (to - from) * rank / ranks);
            }
            (rank, from) = (rank - ranks, to);
        }
        None
    }
}

impl EncodeMetric for Tally {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = (0..BUCKETS - 1).map(|bucket| (FIRST_BOUND_US << bucket) as f64 / 1e6);
        let buckets: Vec<_> = bounds.chain([f64::INFINITY]).zip(self.counts).collect();
        encoder.encode_histogram::<NoLabelSet>(
            self.took.as_secs_f64(),
            self.count(),
            &buckets,
            None,
        )
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[derive(Debug)]
struct Period {
    number: u64,
    tally: Tally,
    log_index: u64,
}

/// Periods follow the wall clock, so that those of all members begin together.
fn current_period() -> u64 {
    time::unix_millis() / 1000 / PERIOD_S
}

#[derive(Debug, Default)]
struct Recorded {
    total: Tally,
    /// The last periods that had appends.
    periods: VecDeque<Period>,
}

/// The appends of this node's clients that became durable.
#[derive(Debug, Default)]
pub(in crate::node) struct Appends(Mutex<Recorded>);

impl Appends {
    /// Counts the appends of a log entry: when each was received, and its bytes.
    pub(in crate::node) fn record(
        &self,
        appends: impl Iterator<Item = (Instant, usize)>,
        log_index: u64,
    ) {
        let (now, number) = (Instant::now(), current_period());
        let mut tally = Tally::default();
        for (received_at, bytes) in appends {
            tally.observe(now - received_at, bytes);
        }
        let Recorded { total, periods } = &mut *self.0.lock();
        total.add(&tally.counts, tally.bytes);
        total.took += tally.took;
        if let Some(last) = periods.back_mut().filter(|last| last.number == number) {
            last.tally.add(&tally.counts, tally.bytes);
            last.log_index = log_index;
            return;
        }
        if periods.len() > PERIODS {
            periods.pop_front();
        }
        periods.push_back(Period {
            number,
            tally,
            log_index,
        });
    }

    pub(super) fn total(&self) -> Tally {
        self.0.lock().total
    }

    /// Adds the periods that are over to a status.
    pub(in crate::node) fn describe(&self, status: &mut pb::StatusResponse) {
        let current = current_period();
        for period in &self.0.lock().periods {
            let periods_ago = current.saturating_sub(period.number);
            if periods_ago >= SETTLED_AFTER {
                status.settled_index = period.log_index;
            }
            if (1..=PERIODS as u64).contains(&periods_ago) {
                status.recent_appends.push(pb::AppendPeriodStat {
                    periods_ago,
                    bytes: period.tally.bytes,
                    counts: period.tally.counts.to_vec(),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_lies_in_the_bucket_of_its_append() {
        let mut tally = Tally::default();
        assert_eq!(tally.percentile(50), None);
        for micros in [600; 98].into_iter().chain([20_000, u64::MAX]) {
            tally.observe(Duration::from_micros(micros), 1);
        }
        assert_eq!(tally.percentile(49), Some(750));
        assert_eq!(tally.percentile(99), Some(32_000));
        assert_eq!(tally.counts[BUCKETS - 1], 1);
    }
}
