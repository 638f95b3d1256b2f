//! Decides when the log has spare segments.
//!
//! While programs commit, a spare is [prepared](ZeroFill), so that no commit makes a segment
//! longer. Bulk writes alone get none, because zeros would double their bytes. All spares are
//! removed while there is little room, or few writes.

use std::{io, time::Duration};

use super::disks::Disks;
use crate::{
    env::{
        task,
        time::{self, Instant},
    },
    storage::wal::{STEP_BYTES, Wal, ZeroFill},
};

const PERIOD: Duration = Duration::from_millis(200);
const REMOVE_EVERY: Duration = Duration::from_secs(1);

/// The log is busy while it grows by so many bytes, or by fewer in small writes, within so long.
const BUSY_BYTES: u64 = 16 << 20;
const BUSY_SMALL_BYTES: u64 = 1 << 20;
const BUSY_WITHIN: Duration = Duration::from_secs(30);

/// Each byte of a small write allows so many zeros. Not all commits are small, and the spare must
/// be ready before the active segment is full.
const ZEROS_PER_BYTE: u64 = 4;
const ALLOWED_BYTES_MAX: u64 = 8 << 20;
/// After a write of zeros, the disk is left to the log for so many times as long.
const RESTS: u32 = 2;

/// Tells whether a counter has lately grown by a given amount.
struct Activity {
    amount: u64,
    count: u64,
    /// When it had last grown by the amount.
    at: Option<Instant>,
}

impl Activity {
    fn note(&mut self, count: u64) -> bool {
        if count - self.count >= self.amount {
            (self.count, self.at) = (count, Some(Instant::now()));
        }
        self.at.is_some_and(|at| at.elapsed() < BUSY_WITHIN)
    }
}

/// Prepares and removes spares for ever.
pub(super) async fn keep(wal: &Wal, disks: &Disks) {
    let mut writes = Activity {
        amount: BUSY_BYTES,
        count: wal.stats().synced_bytes,
        at: Some(Instant::now()),
    };
    let mut commits = Activity {
        amount: BUSY_SMALL_BYTES,
        count: wal.small_bytes(),
        at: None,
    };
    let mut preparer = Preparer::start(wal).await;
    let mut removed_at = Instant::now();
    loop {
        time::sleep(PERIOD).await;
        let has_room = !disks.are_short();
        let has_commits = commits.note(wal.small_bytes());
        let is_busy = writes.note(wal.stats().synced_bytes) || has_commits;
        if has_room && has_commits {
            preparer.advance(wal).await;
        } else {
            preparer.give_up().await;
        }

        if !(has_room && is_busy) && removed_at.elapsed() >= REMOVE_EVERY {
            removed_at = Instant::now();
            if let Err(error) = wal.remove_a_spare() {
                tracing::debug!(%error, "the log's spare segments stay for now");
            }
        }
    }
}

/// Paces the zeros by the small writes.
struct Preparer {
    /// `None` where zeros gain nothing.
    fill: Option<ZeroFill>,
    small_bytes: u64,
    allowed_bytes: u64,
    has_failed: bool,
}

impl Preparer {
    async fn start(wal: &Wal) -> Self {
        let (small_bytes, wal) = (wal.small_bytes(), wal.clone());
        let started = task::blocking(move || ZeroFill::start(wal)).await;
        let started =
            started.inspect_err(|error| tracing::info!(%error, "cannot prepare log segments"));
        Self {
            fill: started.ok().flatten(),
            small_bytes,
            allowed_bytes: 0,
            has_failed: false,
        }
    }

    /// Writes as many zeros as the small writes allow.
    async fn advance(&mut self, wal: &Wal) {
        loop {
            let before = std::mem::replace(&mut self.small_bytes, wal.small_bytes());
            let allowed = self.allowed_bytes + ZEROS_PER_BYTE * (self.small_bytes - before);
            self.allowed_bytes = allowed.min(ALLOWED_BYTES_MAX);
            let Some(rest) = self.allowed_bytes.checked_sub(STEP_BYTES.into()) else {
                return;
            };

            self.allowed_bytes = rest;
            let began = Instant::now();
            match self.with(ZeroFill::step).await {
                Some(true) => {
                    time::sleep(time::rest_after(began.elapsed(), RESTS, time::LONGEST_WAIT)).await
                }
                Some(false) => return,
                None => {
                    self.allowed_bytes = 0;
                    self.with(ZeroFill::discard).await;
                    return;
                }
            }
        }
    }

    async fn give_up(&mut self) {
        if self.fill.as_ref().is_some_and(ZeroFill::has_begun) {
            self.with(ZeroFill::discard).await;
        }
    }

    /// Does blocking work. A failure only makes commits slower, so it is logged once. It is no
    /// warning, because the log and the disk's watcher report a failing or full disk themselves.
    async fn with<T: Send + 'static>(
        &mut self,
        work: fn(&mut ZeroFill) -> io::Result<T>,
    ) -> Option<T> {
        let mut fill = self.fill.take()?;
        let (done, fill) = task::blocking(move || (work(&mut fill), fill)).await;
        self.fill = Some(fill);
        if let Err(error) = &done
            && !std::mem::replace(&mut self.has_failed, true)
        {
            tracing::info!(%error, "cannot prepare a log segment, so commits may be slower");
        }
        done.ok()
    }
}
