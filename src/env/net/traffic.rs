//! What has crossed a connection. A wait that goes by this tells a slow line from a dead one.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::env::time::{self, uptime};

/// Fewer bytes in a wait are only pings.
const PROGRESS_BYTES_MIN: u64 = 1 << 10;

/// The counters of a connection, or of all connections that a channel has had. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Traffic(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    received: AtomicU64,
    written: AtomicU64,
    trickled: AtomicU64,
    /// The uptime of the last sign of the peer.
    heard_ms: AtomicU64,
}

impl Traffic {
    pub(crate) fn received(&self) -> u64 {
        self.0.received.load(Relaxed)
    }

    /// The bytes that this host's kernel has taken.
    pub(crate) fn written(&self) -> u64 {
        self.0.written.load(Relaxed)
    }

    /// The bytes that the peer has acknowledged while more were waiting for a slow line.
    pub(crate) fn trickled(&self) -> u64 {
        self.0.trickled.load(Relaxed)
    }

    /// For how long no byte was received or has trickled.
    pub(crate) fn silent_for(&self) -> Duration {
        uptime().saturating_sub(Duration::from_millis(self.0.heard_ms.load(Relaxed)))
    }

    pub(super) fn note_received(&self, bytes: usize) {
        self.0.received.fetch_add(bytes as u64, Relaxed);
        self.restart_silence();
    }

    pub(super) fn note_written(&self, bytes: usize) {
        self.0.written.fetch_add(bytes as u64, Relaxed);
    }

    pub(super) fn note_trickled(&self, bytes: u64) {
        self.0.trickled.fetch_add(bytes, Relaxed);
        self.restart_silence();
    }

    pub(super) fn restart_silence(&self) {
        self.0.heard_ms.store(time::millis(uptime()), Relaxed);
    }

    /// Whether more than pings were received since [`received`](Self::received) was `before`.
    pub(crate) fn has_received_since(&self, before: u64) -> bool {
        self.received() >= before + PROGRESS_BYTES_MIN
    }

    /// Waits for an answer as long as bytes arrive; `None` after a `silence`.
    pub(crate) async fn unless_silent<T>(
        &self,
        silence: Duration,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        let mut answer = pin!(answer);
        loop {
            let before = self.received();
            let answer = time::timeout(silence, &mut answer).await.ok();
            if answer.is_some() || !self.has_received_since(before) {
                return answer;
            }
        }
    }
}
