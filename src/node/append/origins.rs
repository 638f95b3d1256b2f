//! Counts appends by the host that they come from, so that [the leader can follow them](crate::node::tasks::placement).

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::env::sync::Mutex;

/// `None` stands for all streams that would not go with the leader, and which a move could only slow down.
type Host = Option<IpAddr>;

#[derive(Debug, Default)]
pub(in crate::node) struct Origins(Mutex<BTreeMap<Host, Origin>>);

/// The counter that the streams of a host share.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct Origin(Arc<AtomicU64>);

impl Origin {
    pub(in crate::node) fn count(&self, appends: usize) {
        self.0.fetch_add(appends as u64, Ordering::Relaxed);
    }
}

impl Origins {
    pub(in crate::node) fn of(&self, host: Host) -> Origin {
        self.0
            .lock()
            .entry(host.map(|it| it.to_canonical()))
            .or_default()
            .clone()
    }

    /// The appends of each host since the last call. Forgets the hosts that have no stream.
    pub(in crate::node) fn take(&self) -> Vec<(Host, u64)> {
        let mut counts = Vec::new();
        self.0.lock().retain(|host, Origin(count)| {
            counts.push((*host, count.swap(0, Ordering::Relaxed)));
            Arc::strong_count(count) > 1
        });
        counts
    }
}
