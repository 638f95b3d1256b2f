//! The client's connections. To each node there is one for calls and appends. What is read in bulk has others: streams share the window
//! of their connection, so readers that pause would hold up all other answers on it.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use tonic::{service::interceptor::InterceptedService, transport::Channel};

use super::{
    ClientError,
    choice::{Choice, Guard},
    retry::Backoff,
};
use crate::env::{
    net::{CONNECTION_WINDOW_BYTES, ChannelOptions, Dialer, STREAM_WINDOW_BYTES, Traffic},
    sync::Mutex,
    task, time,
};

/// Most nodes to which connections for calls are kept open.
const NODES_MAX: usize = 64;
/// Most bulk streams on one connection: if all of them pause, they have just filled its window.
const STREAMS_MAX: usize = (CONNECTION_WINDOW_BYTES / STREAM_WINDOW_BYTES) as usize;
/// Most bulk connections to one node. What comes after that shares them, and may have to wait for readers that pause.
const BULK_MAX: usize = 16;
/// How often unused bulk connections are closed.
const SWEEP_EVERY: Duration = Duration::from_secs(5);
/// The bounds of the silence after which a timeout replaces a connection: the first one, and at most. Servers ping each second.
const HANGS_AFTER: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(8));
/// A connection that has lasted so long counts as the first again.
const SETTLED_AFTER: Duration = Duration::from_secs(30);

/// A channel whose calls reach no other cluster than the chosen one.
pub(super) type Guarded = InterceptedService<Channel, Guard>;

/// The open connections, by address.
#[derive(Debug)]
pub(super) struct Connections {
    pub(super) choice: Choice,
    options: ChannelOptions,
    pub(super) dialer: Dialer,
    /// If set, all addresses lead here, and nothing is dialled.
    pub(super) only: OnceLock<Channel>,
    calls: Mutex<BTreeMap<String, CallConnection>>,
    bulk: Arc<Mutex<Bulk>>,
    /// The serial number of the certificate with which they were made.
    serial: Mutex<Option<String>>,
}

#[derive(Debug)]
struct CallConnection {
    channel: Channel,
    traffic: Traffic,
    opened_at: time::Instant,
    /// After this silence a timeout replaces it. Each replacement gets the next of `silences`.
    silence: Duration,
    silences: Backoff,
}

#[derive(Debug, Default)]
struct Bulk {
    open: BTreeMap<String, Vec<BulkConnection>>,
    /// Whether a task closes unused connections; it ends with the last one.
    is_swept: bool,
}

#[derive(Debug)]
struct BulkConnection {
    channel: Channel,
    /// Shared with each stream on the connection.
    place: Arc<Traffic>,
    is_used: bool,
}

impl BulkConnection {
    fn streams(&self) -> usize {
        Arc::strong_count(&self.place) - 1
    }
}

/// A channel for one bulk stream, whose place is taken until this is dropped.
#[derive(Debug)]
pub(super) struct BulkChannel {
    pub(super) channel: Guarded,
    pub(super) place: Place,
}

/// A stream's place on a bulk connection.
#[derive(Debug)]
pub(super) struct Place {
    /// That of all streams on the connection.
    pub(super) traffic: Arc<Traffic>,
}

impl Place {
    /// Whether other streams are on the connection, behind whose data this one's answers may wait.
    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.traffic) > 2
    }
}

impl Connections {
    pub(super) fn new(options: ChannelOptions, dialer: Dialer) -> Self {
        Self {
            options,
            dialer,
            only: OnceLock::new(),
            choice: Choice::default(),
            calls: Mutex::default(),
            bulk: Arc::default(),
            serial: Mutex::default(),
        }
    }

    /// The channel to `address` for calls and appends. A new one connects at its first call.
    pub(super) fn for_calls(&self, address: &str) -> Result<Guarded, ClientError> {
        Ok(Guarded::new(
            self.shared(address)?,
            self.choice.guard(address),
        ))
    }

    /// The same for a call to whichever node is there.
    pub(super) fn for_any_node(&self, address: &str) -> Result<Guarded, ClientError> {
        Ok(Guarded::new(self.shared(address)?, Guard::default()))
    }

    fn shared(&self, address: &str) -> Result<Channel, ClientError> {
        if let Some(known) = self.calls.lock().get(address) {
            return Ok(known.channel.clone());
        }
        let opened = self.open_for_calls(address, Backoff::new(HANGS_AFTER.0, HANGS_AFTER.1))?;
        let channel = opened.channel.clone();
        let mut calls = self.calls.lock();
        if calls.len() >= NODES_MAX {
            // Whoever is using the channel keeps it; the next use connects again.
            calls.pop_first();
        }
        calls.insert(address.to_owned(), opened);
        Ok(channel)
    }

    fn open_for_calls(
        &self,
        address: &str,
        mut silences: Backoff,
    ) -> Result<CallConnection, ClientError> {
        let traffic = Traffic::default();
        Ok(CallConnection {
            channel: self.open(address, &traffic)?,
            traffic,
            opened_at: time::Instant::now(),
            silence: silences.pause(),
            silences,
        })
    }

    /// The traffic of the connection for calls to `address`.
    pub(super) fn traffic(&self, address: &str) -> Traffic {
        self.calls
            .lock()
            .get(address)
            .map(|it| it.traffic.clone())
            .unwrap_or_default()
    }

    /// A channel to `address` for one stream that carries much, and may be read slowly.
    pub(super) fn for_bulk(&self, address: &str) -> Result<BulkChannel, ClientError> {
        let mut bulk = self.bulk.lock();
        let open = bulk.open.entry(address.to_owned()).or_default();
        let has_room = open.iter().any(|one| one.streams() < STREAMS_MAX);
        if !has_room && open.len() < BULK_MAX {
            let place = Arc::default();
            open.push(BulkConnection {
                channel: self.open(address, &place)?,
                place,
                is_used: true,
            });
        }
        // The first with room, so that the last ones fall idle; if none has any, the one with the fewest streams.
        let chosen = open
            .iter_mut()
            .min_by_key(|one| one.streams().saturating_sub(STREAMS_MAX - 1));
        let chosen = chosen.expect("one was opened if there was none");
        chosen.is_used = true;
        let taken = BulkChannel {
            channel: Guarded::new(chosen.channel.clone(), self.choice.guard(address)),
            place: Place {
                traffic: chosen.place.clone(),
            },
        };
        if !mem::replace(&mut bulk.is_swept, true) {
            task::spawn(sweep(Arc::downgrade(&self.bulk)));
        }
        Ok(taken)
    }

    /// After a timeout: replaces the connections to `address` that may hang. A server that is only slow must not get a handshake for
    /// each call, so each new connection may be silent for longer than the last.
    pub(super) fn replace_silent(&self, address: &str) {
        let mut silence = HANGS_AFTER.0;
        if let Some(known) = self.calls.lock().get_mut(address) {
            if known.opened_at.elapsed() > SETTLED_AFTER {
                known.silences.reset();
                known.silence = known.silences.pause();
            }
            silence = known.silence;
            if known.traffic.silent_for() >= silence
                && let Ok(opened) = self.open_for_calls(address, known.silences.clone())
            {
                *known = opened;
            }
        }
        if let Some(open) = self.bulk.lock().open.get_mut(address) {
            open.retain(|it| it.place.silent_for() < silence);
        }
    }

    /// Has calls connect anew if the certificate was renewed, so that the servers stop warning of its end.
    pub(super) async fn follow_certificate(&self) {
        if let Some(credentials) = &self.dialer.credentials {
            let newest = credentials.newest_serial().await;
            if self
                .serial
                .lock()
                .replace(newest.clone())
                .is_some_and(|it| it != newest)
            {
                self.calls.lock().clear();
            }
        }
    }

    /// Forgets the connections to `address`. Whoever is using one keeps it.
    pub(super) fn forget(&self, address: &str) {
        self.calls.lock().remove(address);
        self.bulk.lock().open.remove(address);
    }

    fn open(&self, address: &str, traffic: &Traffic) -> Result<Channel, ClientError> {
        if let Some(channel) = self.only.get() {
            return Ok(channel.clone());
        }
        self.dialer
            .counted_channel(address, self.options, traffic.clone())
            .map_err(|e| ClientError::BadRequest {
                what: format!("use endpoint {address:?}"),
                why: e.to_string(),
            })
    }
}

/// Closes the bulk connections that nobody has used since the last time, until there are none.
async fn sweep(bulk: Weak<Mutex<Bulk>>) {
    loop {
        time::sleep(SWEEP_EVERY).await;
        let Some(bulk) = bulk.upgrade() else {
            return;
        };
        let mut bulk = bulk.lock();
        bulk.open.retain(|_, open| {
            open.retain_mut(|one| one.streams() > 0 || mem::take(&mut one.is_used));
            !open.is_empty()
        });
        if bulk.open.is_empty() {
            bulk.is_swept = false;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: &str = "127.0.0.1:7420";

    fn open(connections: &Connections) -> Vec<usize> {
        let bulk = connections.bulk.lock();
        let open = bulk.open.get(ADDRESS).into_iter().flatten();
        open.map(BulkConnection::streams).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn bulk_streams_share_a_connection_as_far_as_its_window_reaches_and_idle_ones_go() {
        let connections = Connections::new(ChannelOptions::default(), Dialer::default());
        let take = || connections.for_bulk(ADDRESS).unwrap();
        let mut taken: Vec<_> = (0..9).map(|_| take()).collect();
        assert_eq!(open(&connections), [4, 4, 1]);
        taken.remove(0);
        taken.push(take());
        assert_eq!(open(&connections), [4, 4, 1], "a place that is free again");
        taken.extend((taken.len()..STREAMS_MAX * BULK_MAX).map(|_| take()));
        taken.extend((0..BULK_MAX).map(|_| take()));
        assert_eq!(open(&connections), [STREAMS_MAX + 1; BULK_MAX]);
        taken.truncate(1);
        time::sleep(3 * SWEEP_EVERY).await;
        assert_eq!(open(&connections), [1], "the others are closed");
        taken.clear();
        time::sleep(3 * SWEEP_EVERY).await;
        assert!(open(&connections).is_empty() && !connections.bulk.lock().is_swept);
        drop(take());
        assert_eq!(open(&connections), [0], "and it begins again");
    }
}
