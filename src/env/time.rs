//! Clocks and timers. Monotonic time is tokio's, which a simulation drives.

pub use std::time::Duration;
pub use tokio::time::{
    Instant, Interval, MissedTickBehavior, interval, sleep, sleep_until, timeout, timeout_at,
};

/// A hundred years, which is as good as for ever. A longer wait may be more than an [`Instant`], another duration or a gRPC deadline
/// can take, and adding it would panic.
pub const LONGEST_WAIT: Duration = Duration::from_hours(100 * 365 * 24);

/// The instant at which a wait that begins now is over. For a wait that somebody else has chosen: it may be of any length.
#[must_use]
pub fn deadline(wait: Duration) -> Instant {
    Instant::now() + wait.min(LONGEST_WAIT)
}

/// 2025-01-01T00:00:00Z: the wall clock at the start of a simulation.
#[cfg(sim)]
const SIMULATION_BEGINS_UNIX_MILLIS: u64 = 1_735_689_600_000;

/// Wall clock time, in milliseconds since 1970; 0 before that. For people and records only: the clock may jump in either
/// direction, so nothing that must be safe depends on it.
#[must_use]
pub fn unix_millis() -> u64 {
    #[cfg(not(sim))]
    {
        #[expect(clippy::disallowed_methods, reason = "env is the door to the clock")]
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        since_epoch.map_or(0, millis)
    }
    #[cfg(sim)]
    {
        SIMULATION_BEGINS_UNIX_MILLIS + turmoil::sim_elapsed().map_or(0, millis)
    }
}

/// The clock of leases, which goes on while the host sleeps.
pub(crate) fn uptime() -> Duration {
    #[cfg(not(sim))]
    let uptime = rustix::time::clock_gettime(rustix::time::ClockId::Boottime)
        .try_into()
        .ok();
    #[cfg(sim)]
    let uptime = turmoil::sim_elapsed();
    uptime.unwrap_or_default()
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// How long background work rests after a step, to leave a disk or a core to others: `times` as long as the step `took`.
pub(crate) fn rest_after(took: Duration, times: u32, at_most: Duration) -> Duration {
    took.saturating_mul(times).min(at_most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_wait_of_any_length_has_a_deadline() {
        let soon = deadline(Duration::from_secs(1)).duration_since(Instant::now());
        assert!(soon <= Duration::from_secs(1), "{soon:?}");
        let late = deadline(Duration::MAX);
        assert!(late.duration_since(Instant::now()) > LONGEST_WAIT / 2);
        let waited = timeout(Duration::from_millis(1), sleep_until(late)).await;
        assert!(waited.is_err(), "it is not over at once");
    }
}
