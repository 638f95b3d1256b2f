//! Bounds the bytes that a connection has on their way, so that a transfer leaves room on a slow line.
//!
//! TCP fills every buffer in front of a slow line, and renewals and heartbeats then wait there for seconds. So a connection may have only
//! as many bytes unacknowledged as it delivers in one *period*, which is a little longer than a round trip. On a fast line that is more
//! than a socket takes.

use std::time::Duration;

use super::{Traffic, tcp_info::TcpInfo};
use crate::env::time::Instant;

/// What a period has beyond one and a half round trips, and the longest period.
const QUEUED_FOR: Duration = Duration::from_millis(150);
const PERIOD_MAX: Duration = Duration::from_secs(1);
/// The window is larger by this than what was delivered, so that it can grow.
const BYTES_MIN: u64 = 8 << 10;
const BYTES_AT_FIRST: u64 = 64 << 10;
/// A window that is not used shrinks to this: the line may have become slower. A line that delivers less in a period is slow.
const BYTES_UNUSED: u64 = 1 << 20;

pub(super) fn period(info: TcpInfo) -> Duration {
    (info.round_trip * 3 / 2 + QUEUED_FOR).min(PERIOD_MAX)
}

#[derive(Debug)]
pub(super) struct SendWindow {
    bytes: u64,
    written: u64,
    /// How many more may be written before the kernel is asked again.
    room: u64,
    period: Period,
}

/// The counts at the beginning of a period.
#[derive(Debug, Clone, Copy)]
struct Period {
    began: Instant,
    written: u64,
    acknowledged: u64,
    /// Whether a write has had to wait since.
    has_waited: bool,
}

impl SendWindow {
    pub(super) fn new() -> Self {
        Self {
            bytes: BYTES_AT_FIRST,
            written: 0,
            room: BYTES_AT_FIRST,
            period: Period {
                began: Instant::now(),
                written: 0,
                acknowledged: 0,
                has_waited: false,
            },
        }
    }

    /// How many of the `wanted` bytes may be written now.
    pub(super) fn admit(
        &mut self,
        wanted: usize,
        info: impl FnOnce() -> Option<TcpInfo>,
        traffic: &Traffic,
    ) -> usize {
        if self.room < wanted as u64 {
            self.room = info().map_or(u64::MAX, |info| self.measure(info, traffic));
        }
        wanted.min(self.room.try_into().unwrap_or(usize::MAX))
    }

    pub(super) fn wrote(&mut self, bytes: usize) {
        self.written += bytes as u64;
        self.room -= bytes as u64;
    }

    /// Notes that the window or the socket is full.
    pub(super) fn waits(&mut self) {
        (self.room, self.period.has_waited) = (0, true);
    }

    /// Adjusts the window, and returns the room in it.
    fn measure(&mut self, info: TcpInfo, traffic: &Traffic) -> u64 {
        let acknowledged = if info.is_drained {
            self.written
        } else {
            info.acknowledged.min(self.written)
        };
        let (length, took) = (period(info), self.period.began.elapsed());
        let delivered = acknowledged.saturating_sub(self.period.acknowledged);
        let in_a_period = u128::from(delivered) * length.as_micros() / took.max(length).as_micros();
        let fits = BYTES_MIN + u64::try_from(in_a_period).unwrap_or(delivered);
        if took >= length {
            if acknowledged >= self.period.written {
                self.bytes = self.bytes.min(BYTES_UNUSED);
            } else if delivered > 0 {
                // A peer that pauses altogether says nothing of the line.
                self.bytes /= 2;
            }
            if self.period.has_waited && (1..BYTES_UNUSED).contains(&delivered) {
                traffic.note_trickled(delivered);
            }
            self.period = Period {
                began: Instant::now(),
                written: self.written,
                acknowledged,
                has_waited: false,
            };
        }
        self.bytes = self.bytes.max(fits);
        self.bytes.saturating_sub(self.written - acknowledged)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Sends for 20 s through an endless buffer. Returns the percentage of the line that is used, and the longest wait in that buffer
    /// in milliseconds, both in the second half.
    async fn send(bytes_per_ms: u64, round_trip_ms: u16) -> (u64, u64) {
        let (mut window, traffic) = (SendWindow::new(), Traffic::default());
        let mut acknowledgements = VecDeque::from(vec![0; round_trip_ms.into()]);
        let (mut passed, mut at_half, mut longest) = (0, 0, 0);
        for ms in 0..20_000 {
            let mut info = TcpInfo::default();
            (info.acknowledged, info.round_trip) = (
                acknowledgements.pop_front().unwrap(),
                Duration::from_millis(round_trip_ms.into()),
            );
            let admitted = window.admit(usize::MAX, || Some(info), &traffic);
            window.wrote(admitted);
            passed = window.written.min(passed + bytes_per_ms);
            acknowledgements.push_back(passed);
            longest = longest.max((window.written - passed) / bytes_per_ms);
            if ms == 10_000 {
                (at_half, longest) = (passed, 0);
            }
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        ((passed - at_half) / bytes_per_ms / 100, longest)
    }

    #[tokio::test(start_paused = true)]
    async fn a_line_of_any_speed_is_filled_and_its_queue_stays_short() {
        for line in [(125, 1), (125, 300), (12_500, 100), (1_250_000, 1)] {
            let (used, waited) = send(line.0, line.1).await;
            assert!(
                used >= 98 && waited < 450,
                "{line:?}: {used} %, {waited} ms"
            );
        }
    }
}
