//! The named workloads.

use clap::ValueEnum;
use serde::Serialize;

/// A workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
pub(super) enum Name {
    /// 1 writer, 1 append of 1 KiB in flight: latency
    #[value(name = "W1")]
    W1,
    /// 16 writers, 64 appends of 128 B in flight each: appends a second
    #[value(name = "W2")]
    W2,
    /// 16 writers, 32 appends of 4 KiB in flight each: throughput
    #[value(name = "W3")]
    W3,
    /// 4 writers, 8 appends of 64 KiB in flight each: throughput
    #[value(name = "W4")]
    W4,
    /// 256 writers, 4 appends of 1 KiB in flight each: many writers
    #[value(name = "W5")]
    W5,
    /// 16 writers, 256 appends of 4 KiB in flight each, through the legacy protocol
    #[value(name = "W6")]
    W6,
    /// 64 workers with two journals each, which commit a checkpoint over 16 KiB every 100 ms
    #[value(name = "C1")]
    C1,
    /// Read and restore a journal of 1 GiB: from one member and from all, with warm and cold caches
    #[value(name = "R1")]
    R1,
    /// Kill the leading server under W3: time to the next acknowledgement, and whether any acknowledged byte is lost
    #[value(name = "F1")]
    F1,
    /// W3 with 1, 2, 4, ... 1024 writers, then one writer with journals of 1 MiB, 64 MiB, 1 GiB and 4 GiB: whether the cost of an
    /// append grows
    #[value(name = "S1")]
    S1,
    /// Time until a server with 4 GiB of journals is ready again after `kill -9`, and after the loss of its disk
    #[value(name = "T1")]
    T1,
    /// Overwrite 16 MiB of files in pages of 64 KiB until there are 4 GiB of history, with W1
    /// beside it: disk space, restores, and the cost of compaction
    #[value(name = "H1")]
    H1,
    /// A directory of `dos-cluster run` beside a plain one, W1 and W4: fsync, SQLite, writes, reads, memory, restart and promotion
    #[value(name = "M1")]
    M1,
    /// The published ports of `dos-cluster run`: requests beside HAProxy, SQLite behind the gate, and the gaps of a failover and a switchover
    #[value(name = "P1")]
    P1,
    /// The lag of a standby of `dos-cluster run`; then 1,000 idle primaries with standbys: the
    /// leader's load, W1 beside them, and a killed leader
    #[value(name = "L1")]
    L1,
    /// The archive: commits with and without it, the leader's memory with 1,000 workers, and what a restore reads
    #[value(name = "A1")]
    A1,
}

/// One run: a workload, and its particular settings.
#[derive(Debug, Clone, Copy)]
pub(super) struct Run {
    pub(super) name: Name,
    pub(super) shape: Shape,
    /// Bytes in the journals before the appends begin, or to be brought back.
    pub(super) journal_bytes: u64,
}

impl Run {
    /// The runs of S1: twice the writers each time, up to `writers_max`, then one writer and larger journals, up to `bytes_max`.
    pub(super) fn growing(shape: Shape, writers_max: usize, bytes_max: u64) -> Vec<Self> {
        let run = |writers, journal_bytes| Self {
            name: Name::S1,
            shape: Shape { writers, ..shape },
            journal_bytes,
        };
        let doubled = (0..).map(|power| 1 << power);
        let doubled = doubled.take_while(|writers| *writers <= writers_max);
        let mut runs: Vec<_> = doubled.map(|writers| run(writers, 0)).collect();
        let sizes = JOURNAL_BYTES.into_iter().filter(|size| *size <= bytes_max);
        runs.extend(sizes.map(|size| run(1, size)));
        runs
    }
}

/// Sizes of the journals that S1 appends to.
const JOURNAL_BYTES: [u64; 4] = [1 << 20, 64 << 20, 1 << 30, 4 << 30];

/// The shape of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Shape {
    /// Writers, each with a journal of its own.
    pub(super) writers: usize,
    /// Appends that each keeps in flight.
    pub(super) window: usize,
    /// Bytes in each append.
    pub(super) payload: usize,
}

impl Name {
    /// Whether the workload kills servers.
    pub(super) const fn kills(self) -> bool {
        matches!(self, Self::F1 | Self::T1 | Self::L1 | Self::A1)
    }

    pub(super) const fn shape(self) -> Shape {
        let (writers, window, payload) = match self {
            Self::W1 | Self::M1 | Self::P1 => (1, 1, 1 << 10),
            Self::W2 => (16, 64, 128),
            Self::W3 | Self::F1 | Self::S1 => (16, 32, 4 << 10),
            // The original's workers send as much as the connection accepts. They get status frames ten times a second at most,
            // so a window as small as W3's would measure only that.
            Self::W6 => (16, 256, 4 << 10),
            Self::C1 => (64, 1, 16 << 10),
            // These journals are only filled, as fast as possible.
            Self::R1 | Self::T1 => (1, 32, 256 << 10),
            Self::W4 => (4, 8, 64 << 10),
            Self::H1 => (1, 1, 64 << 10),
            Self::W5 => (256, 4, 1 << 10),
            Self::L1 | Self::A1 => (1000, 1, 1 << 10),
        };
        Shape {
            writers,
            window,
            payload,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_grows_is_the_number_of_writers_and_then_the_journal() {
        let runs = Run::growing(Name::S1.shape(), 9, 64 << 20);
        let grown: Vec<_> = runs
            .iter()
            .map(|run| (run.shape.writers, run.journal_bytes))
            .collect();
        let (small, large) = (1 << 20, 64 << 20);
        assert_eq!(
            grown,
            [(1, 0), (2, 0), (4, 0), (8, 0), (1, small), (1, large)]
        );
        assert!(runs.iter().all(|run| run.shape.payload == 4096));
    }
}
