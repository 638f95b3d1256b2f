//! What the kernel knows of a TCP connection.

use std::time::Duration;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TcpInfo {
    /// Whether the peer has acknowledged all that was written.
    pub(super) is_drained: bool,
    pub(super) acknowledged: u64,
    #[cfg(feature = "cli")]
    pub(super) received: u64,
    /// The present round trips, as measured by sending and by receiving.
    #[cfg(feature = "cli")]
    pub(super) delays: [Duration; 2],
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
        #[cfg(feature = "cli")]
        const RTTS: [usize; 2] = [68, 92];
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
            #[cfg(feature = "cli")]
            delays: RTTS.map(|at| Duration::from_micros(short(at).unwrap_or(0).into())),
            round_trip: Duration::from_micros(short(MIN_RTT).filter(|it| *it > 0)?.into()),
        })
    }
}
