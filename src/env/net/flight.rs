//! Bounds the bytes that a writer has sent and that are not durable, by the time that they take.
//!
//! Renewals of leases are in the same log as all data. Between servers with a slow line, each MiB would hold them up for seconds.

use std::{collections::VecDeque, time::Duration};

use crate::env::time::Instant;

/// The bound shrinks when a message takes so much longer than two empty commits, and grows well below that.
const QUEUED_MAX: Duration = Duration::from_millis(700);
const BYTES_MIN: usize = 32 << 10;
/// The longest message of an append stream, so that none is split unless commits are slow.
const BYTES_AT_FIRST: usize = 128 << 10;
/// More than a stream's window.
const BYTES_MAX: usize = 1 << 30;

#[derive(Debug)]
pub(crate) struct Flight {
    bytes_max: usize,
    bytes: usize,
    /// The end and size of each message, and when it was sent.
    messages: VecDeque<(u64, usize, Instant)>,
    /// What a commit takes without a queue.
    commit: Duration,
}

impl Flight {
    pub(crate) fn new(commit: Duration) -> Self {
        Self {
            bytes_max: BYTES_AT_FIRST,
            bytes: 0,
            messages: VecDeque::new(),
            commit,
        }
    }

    /// How many bytes may be sent now. The `next` ones belong together, so they wait until they fit or are alone.
    pub(crate) fn room(&self, next: usize) -> usize {
        let left = self.bytes_max.saturating_sub(self.bytes);
        if self.bytes > 0 && next > left {
            0
        } else {
            left
        }
    }

    pub(crate) fn sent(&mut self, end: u64, bytes: usize) {
        self.bytes += bytes;
        self.messages.push_back((end, bytes, Instant::now()));
    }

    pub(crate) fn acknowledge(&mut self, durable: u64) {
        let is_used = 2 * self.bytes >= self.bytes_max;
        let count = self.messages.partition_point(|(end, ..)| *end <= durable);
        for (_, bytes, sent) in self.messages.drain(..count) {
            let took = sent.elapsed();
            // If even the least is slow, the disks are, and less would only cost throughput.
            self.commit = if self.bytes_max == BYTES_MIN {
                took
            } else {
                took.min(self.commit)
            };
            self.bytes -= bytes;
            let queued = took - self.commit;
            if queued > QUEUED_MAX + self.commit {
                self.bytes_max = self.bytes_max.saturating_sub(bytes / 2).max(BYTES_MIN);
            } else if is_used && queued < QUEUED_MAX / 2 {
                self.bytes_max = BYTES_MAX.min(self.bytes_max + bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size and the milliseconds of the twentieth message, if each fills the room.
    async fn twentieth(sync_ms: usize, bytes_per_ms: usize) -> (usize, usize) {
        let (mut flight, mut last) = (Flight::new(Duration::from_millis(1)), (0, 0));
        for end in 1..=20 {
            last = (flight.room(1), sync_ms + flight.room(1) / bytes_per_ms);
            flight.sent(end, last.0);
            tokio::time::advance(Duration::from_millis(last.1 as u64)).await;
            flight.acknowledge(end);
        }
        last
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_line_gets_small_messages_and_a_slow_disk_large_ones() {
        assert!(twentieth(300, 60).await.1 < 2_000);
        for sync_ms in [1, 1_500] {
            assert!(twentieth(sync_ms, 100_000).await.0 > 16 << 20, "{sync_ms}");
        }
    }
}
