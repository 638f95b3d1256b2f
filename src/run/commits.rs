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

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Commits {
    pub(super) total: Histogram,
    /// The last seconds of the [`uptime`] that had commits.
    recent: Arc<Mutex<VecDeque<(u64, Tally)>>>,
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
        let last = recent.pop_back_if(|it| it.0 >= second);
        let mut last = last.unwrap_or((second, Tally::default()));
        last.1.observe(took, 0);
        recent.push_back(last);
        while recent
            .pop_front_if(|it| it.0 + WINDOW_S <= second)
            .is_some()
        {}
    }

    /// `None` if there was no commit.
    pub(super) fn last_minute(&self) -> Option<pb::CommitStat> {
        let (second, mut sum) = (uptime().as_secs(), Tally::default());
        for (at, tally) in &*self.recent.lock() {
            if at + WINDOW_S > second {
                sum.add(&tally.counts, 0);
            }
        }
        Some(pb::CommitStat {
            per_minute: sum.count(),
            p50_us: sum.percentile(50)?,
            p99_us: sum.percentile(99)?,
        })
    }
}
