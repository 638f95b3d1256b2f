//! The budget of a port for connections that have shown no good certificate, or not yet.
//!
//! When it is used up, the address that has most loses its oldest one. So whoever holds connections open keeps nobody from a handshake.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use crate::env::{net::HANDSHAKE_WITHIN, time::Instant, tls::Cut};

/// How long a connection is safe from newer ones, so that many clients that come at once do not push each other out.
const SAFE_FOR: Duration = Duration::from_millis(100);
/// How soon a full budget is looked at again.
const FULL_PAUSE: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub(super) struct Strangers {
    count_max: usize,
    /// The oldest first.
    open: VecDeque<Stranger>,
}

#[derive(Debug)]
struct Stranger {
    address: Option<IpAddr>,
    since: Instant,
    cut: Weak<Cut>,
}

impl Drop for Stranger {
    fn drop(&mut self) {
        if let Some(cut) = self.cut.upgrade() {
            cut.now();
        }
    }
}

impl Strangers {
    pub(super) fn new(count_max: usize) -> Self {
        Self {
            count_max,
            open: VecDeque::new(),
        }
    }

    /// Counts a connection until the result is dropped.
    pub(super) fn add(&mut self, address: Option<IpAddr>) -> Arc<Cut> {
        let cut = Arc::default();
        self.open.push_back(Stranger {
            address,
            since: Instant::now(),
            cut: Arc::downgrade(&cut),
        });
        cut
    }

    pub(super) fn is_full(&self) -> bool {
        self.open.len() >= self.count_max
    }

    /// Cuts off those whose time is over, and makes room for one more if it can. Returns when to do so again.
    pub(super) fn expire(&mut self) -> Option<Instant> {
        let now = Instant::now();
        self.open
            .retain(|one| one.cut.strong_count() > 0 && now < one.since + HANDSHAKE_WITHIN);
        if self.is_full() {
            let mut counts = BTreeMap::<_, usize>::new();
            for one in &self.open {
                *counts.entry(one.address).or_default() += 1;
            }
            let most = counts.values().max();
            let oldest = self
                .open
                .iter()
                .position(|one| counts.get(&one.address) == most)?;
            if now < self.open[oldest].since + SAFE_FOR {
                return Some(now + FULL_PAUSE);
            }
            self.open.remove(oldest);
        }
        Some(self.open.front()?.since + HANDSHAKE_WITHIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::time::{sleep, sleep_until};

    #[tokio::test(start_paused = true)]
    async fn the_address_with_most_connections_loses_its_oldest_and_all_have_a_deadline() {
        let mut strangers = Strangers::new(3);
        let open = [1, 2, 2].map(|last| strangers.add(Some([127, 0, 0, last].into())));
        let task = std::task::Context::from_waker(std::task::Waker::noop());
        let are_cut = || open.each_ref().map(|cut| cut.ends_read(&task));
        strangers.expire();
        assert!(strangers.is_full() && are_cut() == [false; 3]);
        sleep(SAFE_FOR).await;
        let deadline = strangers.expire().unwrap();
        assert!(!strangers.is_full() && are_cut() == [false, true, false]);
        sleep_until(deadline).await;
        assert_eq!((strangers.expire(), are_cut()), (None, [true; 3]));
    }
}
