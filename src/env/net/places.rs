//! Bounds how many connections listeners hold at a time, so that descriptors are left for the process's own files: it must be
//! able to open its log however many clients there are.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use crate::{
    domain::limits::WORKERS_MAX,
    env::{limits, sync::Mutex, time::Instant},
};

/// Most descriptors that are set aside for files, and most places at a port that only members, probes and the like use.
const FILES_MAX: usize = 2048;
const FEW_MAX: usize = 1024;
/// Most connections of clients, whatever the system allows: each takes memory. There is one for each worker, and as many for others.
const CLIENTS_MAX: usize = 2 * WORKERS_MAX;
/// The part of all places, one in this many, that a single address cannot take.
const FOR_OTHERS: usize = 8;

/// How often refused connections are logged.
const TELL_EVERY: Duration = Duration::from_secs(60);

/// The places for connections. One address cannot take all of them: a client that leaks connections does not lock out the others.
/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct Places {
    /// Whom the port is for, in the log.
    purpose: &'static str,
    count_max: usize,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Debug, Default)]
struct Taken {
    count: usize,
    by_address: HashMap<IpAddr, usize>,
    /// Connections refused since this was last logged, and when that was.
    refused: u64,
    told: Option<Instant>,
}

/// The place of one connection. Free again when this is dropped.
#[derive(Debug)]
pub(super) struct Place {
    address: IpAddr,
    taken: Arc<Mutex<Taken>>,
}

impl Places {
    /// Places at a port that only few connect to.
    #[must_use]
    pub fn few(purpose: &'static str) -> Self {
        Self::new(purpose, few(limits::open_files()))
    }

    /// The places of this process that its clients share, whichever port they use: all descriptors that nothing else needs.
    #[must_use]
    pub fn of_clients() -> Self {
        static PLACES: OnceLock<Places> = OnceLock::new();
        let places = PLACES.get_or_init(|| {
            let open_files = limits::open_files();
            let others = FILES_MAX.min(open_files / 4) + 2 * few(open_files);
            Self::new("clients and workers", CLIENTS_MAX.min(open_files - others))
        });
        places.clone()
    }

    /// How many connections a port holds besides its places, until they have shown a certificate.
    #[cfg(feature = "server")]
    pub(crate) fn strangers_max() -> usize {
        (few(limits::open_files()) / 4).max(4)
    }

    fn new(purpose: &'static str, count_max: usize) -> Self {
        Self {
            purpose,
            count_max,
            taken: Arc::default(),
        }
    }

    /// Takes a place for a connection from `address`; `None`, which is logged now and then, if there is none left for it.
    pub(super) fn take(&self, address: IpAddr) -> Option<Place> {
        let mut taken = self.taken.lock();
        let own = taken.by_address.get(&address).copied().unwrap_or(0);
        let own_max = self.count_max - self.count_max / FOR_OTHERS;
        if taken.count < self.count_max && own < own_max {
            taken.count += 1;
            taken.by_address.insert(address, own + 1);
            return Some(Place {
                address,
                taken: self.taken.clone(),
            });
        }
        taken.refused += 1;
        let now = Instant::now();
        if taken
            .told
            .is_none_or(|told| now.duration_since(told) >= TELL_EVERY)
        {
            taken.told = Some(now);
            tracing::warn!(
                refused = std::mem::take(&mut taken.refused),
                open = taken.count,
                from = %address,
                open_from_there = own,
                "connections of {} are refused: the limit is {} in total, and {own_max} from one \
                 address; look for a client that does not close its connections, or raise the hard \
                 limit of open files (LimitNOFILE, ulimit -Hn)",
                self.purpose,
                self.count_max,
            );
        }
        None
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        taken.count -= 1;
        if let Some(own) = taken.by_address.get_mut(&self.address) {
            *own -= 1;
            if *own == 0 {
                taken.by_address.remove(&self.address);
            }
        }
    }
}

fn few(open_files: usize) -> usize {
    FEW_MAX.min(open_files / 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_address_cannot_take_all_places_and_a_closed_connection_frees_its_own() {
        let places = Places::new("clients", 16);
        let take = |last| places.take(IpAddr::from([127, 0, 0, last]));
        let leaked: Vec<_> = (0..20).map_while(|_| take(1)).collect();
        assert_eq!(leaked.len(), 14);
        let other = take(2).expect("a place for another address");
        let _last = take(3).expect("the last place");
        assert!(take(4).is_none(), "all are taken");
        drop(other);
        assert!(take(1).is_none());
        assert!(take(4).is_some());
        drop(leaked);
        assert!(take(1).is_some());
    }
}
