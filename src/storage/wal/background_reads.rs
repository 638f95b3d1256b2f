//! Makes background reads yield to commits.
//!
//! A cloud disk limits its bandwidth, and a sync queues behind all reads that wait for that limit.
//! So while the log takes commits, downloads that no program waits for read one part at a time.
//! After each part, the disk is left to the log for twice as long as the read took.

use std::{
    panic::AssertUnwindSafe,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use super::{Wal, writer::SMALL_WRITE_BYTES};
use crate::env::{
    sync::Mutex,
    task,
    time::{self, Instant},
};

/// Commits are expected while the log has taken so many within so long.
const COMMITS: usize = 4;
const COMMITS_WITHIN: Duration = Duration::from_secs(1);

const RESTS: u32 = 2;
const REST_MAX: Duration = Duration::from_millis(100);
/// A read goes out of turn after so long, because its client takes a silent server for dead.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The turns of all background reads of one server.
#[derive(Debug, Default)]
pub(super) struct BackgroundReads {
    /// The times of the last commits, the oldest first.
    commits: Mutex<[Option<Instant>; COMMITS]>,
    /// Locked during a read. Holds the end of the rest after the previous one. A panic cannot
    /// leave that invalid, and [`Wal`] has been unwind safe in all releases.
    turn: AssertUnwindSafe<tokio::sync::Mutex<Option<Instant>>>,
    count: AtomicU64,
}

impl BackgroundReads {
    /// Notes an append that does more than renew leases. Only a small one counts as a commit.
    pub(super) fn note_append(&self, bytes: usize) {
        if bytes <= SMALL_WRITE_BYTES {
            let mut commits = self.commits.lock();
            commits[0] = Some(Instant::now());
            commits.rotate_left(1);
        }
    }

    fn expects_commits(&self) -> bool {
        self.commits.lock()[0].is_some_and(|at| at.elapsed() < COMMITS_WITHIN)
    }

    async fn in_turn<T>(&self, read: impl Future<Output = T>) -> T {
        if !self.expects_commits() {
            return read.await;
        }
        let Ok(mut turn) = time::timeout(WAIT_MAX, self.turn.lock()).await else {
            return read.await;
        };
        if let Some(rested_at) = *turn {
            time::sleep_until(rested_at).await;
        }

        let began = Instant::now();
        let part = read.await;
        *turn = Some(Instant::now() + time::rest_after(began.elapsed(), RESTS, REST_MAX));
        part
    }
}

impl Wal {
    /// Runs a blocking read of one part of a download that no program waits for.
    pub(crate) async fn read_in_background<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let read = async { task::blocking(read).await };
        let reads = &self.shared.background_reads;
        reads.count.fetch_add(1, Relaxed);
        reads.in_turn(read).await
    }

    /// How many parts were read in the background since the log was opened.
    pub(crate) fn background_reads(&self) -> u64 {
        self.shared.background_reads.count.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// How many reads eight downloads make in 600 ms, if each takes `read_ms`. The log has just
    /// taken so many appends of that size.
    async fn reads(appends: usize, bytes: usize, read_ms: u64) -> usize {
        let (reads, count) = (BackgroundReads::default(), Cell::new(0));
        (0..appends).for_each(|_| reads.note_append(bytes));
        let download = async |_| loop {
            let read = async {
                count.set(count.get() + 1);
                time::sleep(Duration::from_millis(read_ms)).await;
            };
            reads.in_turn(read).await;
        };

        let downloads = futures::future::join_all((0..8).map(download));
        let _: Result<Vec<()>, _> = time::timeout(Duration::from_millis(595), downloads).await;
        count.get()
    }

    #[tokio::test(start_paused = true)]
    async fn downloads_share_a_third_of_the_time_only_while_programs_commit() {
        assert_eq!(reads(COMMITS, 4096, 10).await, 20);
        assert_eq!(reads(COMMITS - 1, 4096, 10).await, 480, "isolated commits");
        assert_eq!(reads(100, 1 << 20, 10).await, 480, "a bulk writer");
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_hangs_does_not_stop_the_others() {
        assert_eq!(reads(COMMITS, 4096, 60_000).await, 8);
    }
}
