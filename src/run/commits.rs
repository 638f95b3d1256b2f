//! How long the program's syncs and responses wait for the cluster: since the start for Prometheus, and in the last minute for the
//! cluster's status page.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::{
    env::{sync::Mutex, time::uptime},
    health::Tally,
    pb,
};

const WINDOW_S: u64 = 60;

#[derive(Debug, Default)]
struct Second {
    uptime_s: u64,
    tally: Tally,
    longest: Duration,
}

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Commits {
    pub(super) total: Histogram,
    /// The last seconds of the [`uptime`] that had commits.
    recent: Arc<Mutex<VecDeque<Second>>>,
}

impl Default for Commits {
    fn default() -> Self {
        Self {
            total: Histogram::new(exponential_buckets(0.000_05, 2.0, 18)),
            recent: Arc::default(),
        }
    }
}

impl Commits {
    pub(super) fn observe(&self, took: Duration) {
        self.total.observe(took.as_secs_f64());
        let (second, mut recent) = (uptime().as_secs(), self.recent.lock());
        let last = recent.pop_back_if(|it| it.uptime_s >= second);
        let mut last = last.unwrap_or_default();
        last.tally.observe(took, 0);
        (last.uptime_s, last.longest) = (last.uptime_s.max(second), last.longest.max(took));
        recent.push_back(last);
        while recent
            .pop_front_if(|it| it.uptime_s + WINDOW_S <= second)
            .is_some()
        {}
    }

    /// `None` if there was no commit.
    pub(super) fn last_minute(&self) -> Option<pb::CommitStat> {
        let (second, mut sum) = (uptime().as_secs(), Tally::default());
        let (recent, mut longest) = (self.recent.lock(), Duration::ZERO);
        for it in recent.iter().filter(|it| it.uptime_s + WINDOW_S > second) {
            sum.add(&it.tally.counts, 0);
            longest = longest.max(it.longest);
        }
        // A percentile is estimated within its bucket, which matters when there are few commits.
        let longest_us = u64::try_from(longest.as_micros()).unwrap_or(u64::MAX);
        let percentile = |percent| match sum.count() * (100 - percent) {
            1..100 => Some(longest_us),
            _ => Some(sum.percentile(percent)?.min(longest_us)),
        };
        Some(pb::CommitStat {
            per_minute: sum.count(),
            p50_us: percentile(50)?,
            p99_us: percentile(99)?,
        })
    }
}
