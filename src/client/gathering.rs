//! Lets small changes pile up before they are sent, unless somebody waits for them. To wake the sender for each would cost the
//! writer and the servers more than the change itself.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use crate::env::time::{self, Duration, Instant};

const PAUSE: Duration = Duration::from_millis(1);

/// The pauses of one sender. There are none until they are turned on.
#[derive(Debug, Default)]
pub(super) struct Gathering {
    is_on: AtomicBool,
    awaited: Notify,
}

impl Gathering {
    pub(super) fn turn_on(&self) {
        self.is_on.store(true, Ordering::Relaxed);
    }

    /// The end of a pause that begins now.
    pub(super) fn begin_pause(&self) -> Option<Instant> {
        let is_on = self.is_on.load(Ordering::Relaxed);
        is_on.then(|| Instant::now() + PAUSE)
    }

    pub(super) async fn pause(&self, end: Option<Instant>) {
        if let Some(end) = end {
            time::timeout_at(end, self.awaited.notified()).await.ok();
        }
    }

    /// Ends the sender's pause, or else its next one.
    pub(super) fn end_pause(&self) {
        if self.is_on.load(Ordering::Relaxed) {
            self.awaited.notify_one();
        }
    }
}
