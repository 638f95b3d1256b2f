//! The state of a program under `run`, as the page and the commands show it.

use crate::pb;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgramState {
    Serving,
    /// It has a holder, but does not serve.
    Starting,
    /// It does not serve, and has failed since it last was stable.
    Failing,
    /// Its holder's lease has run out.
    Silent,
    Stopping,
    Stopped,
    NotRunning,
}

impl ProgramState {
    /// `now_unix_ms` must come from a server's clock.
    pub(crate) fn of(lease: &pb::Lease, now_unix_ms: u64) -> Self {
        let is_alive = lease.live_holder(now_unix_ms).is_some();
        let has_failed = lease.copies.as_ref().is_some_and(|it| it.failure.is_some());
        match (lease.stop().is_some(), is_alive) {
            (true, true) => Self::Stopping,
            (true, false) => Self::Stopped,
            (_, true) if lease.serves() => Self::Serving,
            (_, false) if lease.holder.is_some() => Self::Silent,
            _ if has_failed => Self::Failing,
            (_, true) => Self::Starting,
            (_, false) => Self::NotRunning,
        }
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Starting => "starting",
            Self::Failing => "failing",
            Self::Silent => "silent",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::NotRunning => "not running",
        }
    }
}

/// The ports that the last holder has published.
pub(crate) fn ports(lease: &pb::Lease) -> Vec<u16> {
    let program = lease.copies.as_ref().and_then(|it| it.program.as_ref());
    let addresses = program.into_iter().flat_map(|it| &it.addresses);
    let mut ports: Vec<_> = addresses
        .filter_map(|it| it.rsplit_once(':')?.1.parse().ok())
        .collect();
    ports.sort_unstable();
    ports.dedup();
    ports
}
