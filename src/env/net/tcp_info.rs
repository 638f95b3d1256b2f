//! What the kernel knows of a TCP connection.

use std::time::Duration;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TcpInfo {
    /// Whether the peer has acknowledged all that was written.
    pub(super) is_drained: bool,
    pub(super) acknowledged: u64,
    #[cfg(feature = "cli")]
    received: u64,
    /// The shortest one so far.
    pub(super) round_trip: Duration,
}

impl TcpInfo {
    #[cfg(sim)]
    pub(super) fn of(_: &super::TcpStream) -> Option<Self> {
        None
    }

    /// `None` for another kind of descriptor, and where the kernel is too old or emulated.
    #[cfg(not(sim))]
    pub(super) fn of(socket: &impl std::os::fd::AsRawFd) -> Option<Self> {
        // Offsets in `struct tcp_info` of <linux/tcp.h>.
        const UNACKED: usize = 24;
        const BYTES_ACKED: usize = 120;
        const NOTSENT_BYTES: usize = 144;
        const MIN_RTT: usize = 148;
        let info = crate::env::sys::tcp_info::<{ MIN_RTT + 4 }>(socket.as_raw_fd()).ok()?;
        let short = |at: usize| info[at..].first_chunk().copied().map(u32::from_ne_bytes);
        let long = |at: usize| info[at..].first_chunk().copied().map(u64::from_ne_bytes);
        Some(Self {
            is_drained: short(UNACKED)? == 0 && short(NOTSENT_BYTES)? == 0,
            acknowledged: long(BYTES_ACKED)?,
            #[cfg(feature = "cli")]
            received: long(BYTES_ACKED + 8)?,
            round_trip: Duration::from_micros(short(MIN_RTT).filter(|it| *it > 0)?.into()),
        })
    }
}

/// Returns after `at_least` so long, once no connection of this process has carried data for a `silence`. For the requests of a library
/// that tells nothing of their progress.
#[cfg(feature = "cli")]
pub(crate) async fn all_silent(at_least: Duration, silence: Duration) {
    use crate::env::{fs, time};
    /// Fewer bytes are pings and small requests.
    const DATA_BYTES_MIN: u64 = 16 << 10;
    let carried = || -> std::collections::BTreeMap<i32, u64> {
        let names = fs::list_dir("/proc/self/fd".as_ref()).unwrap_or_default();
        let sockets = names.iter().filter_map(|name| name.to_str()?.parse().ok());
        sockets
            .filter_map(|socket| {
                TcpInfo::of(&socket).map(|it| (socket, it.acknowledged + it.received))
            })
            .collect()
    };
    time::sleep(at_least.saturating_sub(silence)).await;
    loop {
        let before = carried();
        time::sleep(silence).await;
        // A new connection may only be another attempt of a request that hangs, too.
        let moves = |(socket, bytes): (i32, u64)| {
            before
                .get(&socket)
                .is_some_and(|it| bytes >= it + DATA_BYTES_MIN)
        };
        if !carried().into_iter().any(moves) {
            return;
        }
    }
}
