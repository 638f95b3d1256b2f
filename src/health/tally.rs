//! Percentiles of how long something took.

use std::{fmt, time::Duration};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::MetricType,
};

/// These two are part of `AppendPeriodStat`. The last bucket has no bound.
const FIRST_BOUND_US: u64 = 125;
const BUCKETS: usize = 19;

/// A histogram of appends or commits; each bucket's bound is twice the one before.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Tally {
    pub(crate) counts: [u64; BUCKETS],
    pub(crate) took: Duration,
    pub(crate) bytes: u64,
}

impl Tally {
    pub(crate) fn observe(&mut self, took: Duration, bytes: usize) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = u64::BITS - (micros / FIRST_BOUND_US).leading_zeros();
        self.counts[(bucket as usize).min(BUCKETS - 1)] += 1;
        self.took += took;
        self.bytes += bytes as u64;
    }

    pub(crate) fn add(&mut self, counts: &[u64], bytes: u64) {
        for (sum, count) in self.counts.iter_mut().zip(counts) {
            *sum += count;
        }
        self.bytes += bytes;
    }

    pub(crate) fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// A percentile in microseconds, interpolated within its bucket as Prometheus does; `None` without appends.
    pub(crate) fn percentile(&self, percent: u64) -> Option<u64> {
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
