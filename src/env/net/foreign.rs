//! Watches the transfers of a library that gives no access to its sockets, by asking the kernel about all sockets of this process.

use std::{collections::BTreeMap, os::fd::RawFd, time::Duration};

use super::{send_window::period, tcp_info::TcpInfo};
use crate::env::{
    fs, sys,
    time::{self, Instant},
};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Fewer bytes are pings and small requests.
const DATA_BYTES_MIN: u64 = 16 << 10;
/// The range of limits, in bytes a second. A faster line empties its buffers soon enough.
const RATE_MIN: u32 = 16 << 10;
const RATE_MAX: u32 = 4 << 20;

/// Keeps the queues in front of a slow line short. Returns after `at_least` so long, once no socket has carried data for a `silence`.
pub(crate) async fn watch_transfer(at_least: Duration, silence: Duration) {
    let (began, mut sockets) = (Instant::now(), BTreeMap::<RawFd, Socket>::new());
    let mut moved_at = began;
    while began.elapsed() < at_least || moved_at.elapsed() < silence {
        let looked_at = Instant::now();
        time::sleep(LOOK_EVERY).await;
        let mut before = std::mem::take(&mut sockets);
        let names = fs::list_dir("/proc/self/fd".as_ref()).unwrap_or_default();
        for fd in names.iter().filter_map(|name| name.to_str()?.parse().ok()) {
            let Some(info) = TcpInfo::of(&fd) else {
                continue;
            };
            let total = info.acknowledged + info.received;
            // The first bytes of a new socket do not count: it may be another attempt of a request that hangs.
            let known = before.remove(&fd).filter(|it| it.counted.0 <= total);
            let mut socket = known.unwrap_or_else(|| Socket {
                fd,
                info,
                counted: (total, looked_at),
                limits: [None; 2],
            });
            let has_moved = total >= socket.counted.0 + DATA_BYTES_MIN;
            if has_moved {
                moved_at = Instant::now();
            }
            if has_moved || socket.counted.1.elapsed() >= silence {
                socket.counted = (total, Instant::now());
            }
            socket.pace(info, looked_at.elapsed());
            sockets.insert(fd, socket);
        }
    }
}

/// A socket, whose limits are lifted when this is dropped.
struct Socket {
    fd: RawFd,
    info: TcpInfo,
    /// The bytes that it had carried at some time within the last silence.
    counted: (u64, Instant),
    /// For sending and for receiving.
    limits: [Option<u32>; 2],
}

impl Socket {
    fn pace(&mut self, info: TcpInfo, took: Duration) {
        let before = std::mem::replace(&mut self.info, info);
        let moved = [
            info.acknowledged.saturating_sub(before.acknowledged),
            info.received.saturating_sub(before.received),
        ];
        self.limit([0, 1].map(|way| {
            let rate =
                u32::try_from(moved[way] * 1000 / time::millis(took).max(1)).unwrap_or(u32::MAX);
            next_limit(self.limits[way], rate, info.delays[way] > period(info))
        }));
    }

    fn limit(&mut self, limits: [Option<u32>; 2]) {
        let before = std::mem::replace(&mut self.limits, limits);
        let window = |rate: u32| {
            u32::try_from((period(self.info) * rate).as_secs())
                .unwrap_or(rate)
                .max(8 << 10)
        };
        // These fail only for a socket that has just been closed.
        if before[0] != limits[0] {
            sys::limit_sending(self.fd, limits[0]).ok();
        }
        // The kernel's own tuning raises the window again.
        if before[1].or(limits[1]).is_some() {
            sys::limit_receiving(self.fd, limits[1].map(window)).ok();
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.limit([None; 2]);
    }
}

/// While packets are queued, the limit is below what the line carries. Otherwise it grows, as long as it is used.
fn next_limit(limit: Option<u32>, rate: u32, is_queued: bool) -> Option<u32> {
    let next = match limit {
        _ if rate < RATE_MIN / 2 => limit?,
        _ if is_queued => (rate / 4 * 3).max(RATE_MIN),
        Some(limit) if rate >= limit / 2 => limit + limit / 8,
        _ => limit?,
    };
    (next < RATE_MAX).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_line_with_a_queue_gets_a_limit_which_grows_until_it_is_lifted() {
        for (limit, rate, is_queued, next) in [
            (None, 120_000, false, None),
            (None, 100_000_000, true, None),
            (None, 100, true, None),
            (None, 120_000, true, Some(90_000)),
            (Some(80_000), 80_000, false, Some(90_000)),
            (Some(80_000), 10_000, false, Some(80_000)),
            (Some(4_000_000), 4_000_000, false, None),
        ] {
            assert_eq!(next_limit(limit, rate, is_queued), next, "{limit:?} {rate}");
        }
    }
}
