//! The hosts of a worker whose release cannot read a volume with extended attributes. No file gets one while there is such a host.

use super::{
    lease::{Lease, Runner},
    limits::STANDBYS_MAX,
};

/// The first 24 bits in the id of a runner that supports extended attributes. Servers of 0.6.0 look for them.
const MARK: u64 = 0xD0_5A_77;
const RANDOM_BITS: u32 = 40;
/// For so long an old host that is down is expected back.
const REMEMBERED_MS: u64 = 24 * 3_600_000;

impl Runner {
    /// An id for a runner of this release.
    pub(crate) fn marked_id(random: u64) -> u64 {
        MARK << RANDOM_BITS | random >> (u64::BITS - RANDOM_BITS)
    }

    fn is_old(&self) -> bool {
        self.id >> RANDOM_BITS != MARK
    }
}

/// The host in the name of a runner, which also has its process.
pub(crate) fn host_of(runner: &str) -> &str {
    runner.split(" (").next().unwrap_or(runner)
}

impl Lease {
    /// Remembers an old runner with `--standby`, until a new one has the same host.
    pub(super) fn note_release_of(&mut self, runner: &Runner) {
        if runner.is_old() && !runner.guarded {
            return;
        }
        self.old_hosts
            .retain(|it| host_of(&it.host) != host_of(&runner.host));
        if runner.is_old() {
            self.old_hosts.truncate(STANDBYS_MAX);
            self.old_hosts.insert(0, runner.clone());
        }
    }

    pub(super) fn forget_old_hosts(&mut self, now_unix_ms: u64) {
        self.old_hosts
            .retain(|it| it.seen_unix_ms.abs_diff(now_unix_ms) < REMEMBERED_MS);
    }

    /// A listed standby counts even if a new runner has the same host.
    #[cfg(feature = "server")]
    pub(crate) fn has_old_host(&self) -> bool {
        !self.old_hosts.is_empty() || self.standbys.iter().any(Runner::is_old)
    }
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use super::*;
    use crate::{
        domain::{ChangeLease, bench::*},
        pb::change_lease::Action::{Acquire, Renew, StandBy},
    };

    #[test]
    fn an_old_host_counts_until_it_is_upgraded_or_has_been_gone_for_a_day() {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        let [holder, upgraded] = [0, u64::MAX].map(Runner::marked_id);
        for (what, minute, id, host, action, has_old) in [
            ("a new holder", 0, holder, "a (pid 1)", Acquire(0), false),
            ("an old standby", 0, 1, "b (pid 1)", StandBy(true), true),
            ("it is down", 60, holder, "a (pid 1)", Renew(true), true),
            (
                "it is upgraded",
                61,
                upgraded,
                "b (pid 2)",
                StandBy(true),
                false,
            ),
            (
                "one beside the holder",
                62,
                2,
                "a (pid 2)",
                StandBy(true),
                true,
            ),
            (
                "it is still listed",
                62,
                holder,
                "a (pid 1)",
                Renew(true),
                true,
            ),
            ("it has ended", 63, holder, "a (pid 1)", Renew(true), false),
            ("another", 100, 3, "c (pid 1)", StandBy(true), true),
            (
                "it may come back",
                1539,
                holder,
                "a (pid 1)",
                Renew(true),
                true,
            ),
            (
                "it is given up",
                1540,
                holder,
                "a (pid 1)",
                Renew(true),
                false,
            ),
        ] {
            let runner = Runner {
                id,
                host: host.into(),
                guarded: true,
                seen_unix_ms: minute * 60_000,
                ..Runner::default()
            };
            bench.accept(&Command::ChangeLease(ChangeLease {
                worker: "j/w".parse().unwrap(),
                runner,
                action,
                epoch: None,
            }));
            assert_eq!(
                bench.state.leases[&WorkerId(1)].has_old_host(),
                has_old,
                "{what}"
            );
        }
    }
}
