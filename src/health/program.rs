//! The state of a program under `run`, as the page and the commands show it.

use super::words::latency;
use crate::{domain::ByteSize, pb};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgramState {
    Serving,
    /// Its gate holds all responses back, because the cluster has no room for its writes.
    Blocked,
    /// Its writes fail at its `--max-size`.
    Full,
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
        let state = lease
            .holder
            .as_ref()
            .and_then(|it| it.state)
            .unwrap_or_default();
        match (lease.stop().is_some(), is_alive) {
            (true, true) => Self::Stopping,
            (true, false) => Self::Stopped,
            (_, true) if state.is_blocked => Self::Blocked,
            (_, true) if lease.serves() && state.is_full => Self::Full,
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
            Self::Blocked => "blocked",
            Self::Full => "full",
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

/// Each host's `--max-size`, as in "1.00 GiB on a (pid 7)".
pub(crate) fn max_sizes<'a>(
    hosts: impl IntoIterator<Item = (&'a str, pb::HostState)>,
) -> impl Iterator<Item = String> {
    hosts
        .into_iter()
        .map(|(host, state)| match state.max_bytes {
            Some(bytes) => format!("{} on {host}", ByteSize(bytes)),
            None => format!("none on {host}"),
        })
}

/// The commits of the last minute, as the live primary has reported them.
pub(crate) fn commits(lease: &pb::Lease, now_unix_ms: u64) -> Option<pb::CommitStat> {
    lease.live_holder(now_unix_ms)?.state?.commits
}

impl pb::CommitStat {
    pub(crate) fn rate(self) -> String {
        match self.per_minute {
            few @ 0..600 => format!("{few}/min"),
            many => format!("{}/s", many / 60),
        }
    }

    pub(crate) fn latencies(self) -> String {
        format!("p50 {}, p99 {}", latency(self.p50_us), latency(self.p99_us))
    }
}
