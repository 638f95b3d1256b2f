//! How long appends take from received to durable: since the start for Prometheus, and period by period for the status page.
//! A batch takes the lock once, and no task runs.

use std::collections::VecDeque;

use crate::{
    env::{
        sync::Mutex,
        time::{self, Instant},
    },
    health::Tally,
    pb,
};

/// This is part of `AppendPeriodStat`.
pub(in crate::node) const PERIOD_S: u64 = 2;
/// How many periods are kept: five minutes.
pub(in crate::node) const PERIODS: usize = 150;
/// After so many periods every member should have an append.
const SETTLED_AFTER: u64 = 3;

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
