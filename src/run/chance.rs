//! Decides, from facts alone, whether a process may take the lease and so start the program.

use std::time::Duration;

use crate::{client::Silences, pb::CopyPosition};

/// How long the hosts that are running get to offer their copies to a cluster that went back.
const GATHER_FOR: Duration = Duration::from_secs(3);

/// How long the target of a switchover gets to take the lease.
const PROMISED_FOR: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Facts {
    pub(super) stands_by: bool,
    /// Whether the lease is taken from a live holder.
    pub(super) seizes: bool,
    /// Whether this process has seen the worker go out of its job.
    pub(super) is_removed: bool,
    pub(super) is_stopped: bool,
    /// Whether this process has `--standby`, and has missed a deploy.
    pub(super) is_outdated: bool,
    /// `None`: the lease is free, or this process has it.
    pub(super) holder: Option<Holder>,
    /// `None`: the cluster has not gone back, or the worker has gone on since.
    pub(super) went_back: Option<WentBack>,
    /// The newest copy that any host has offered.
    pub(super) offer: Option<CopyPosition>,
    /// This host's copy, if it is newer than the cluster.
    pub(super) own: Option<CopyPosition>,
    /// Whether this host's own program has failed a moment ago, or could not be started.
    pub(super) backs_off: bool,
    /// How long the lease has been free, if its holder has stopped for a switchover to another host.
    pub(super) promised_for: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Holder {
    pub(super) lease_ms: u64,
    /// How long the lease has had its revision while the cluster answered.
    pub(super) silent_for: Duration,
    /// Whether it was seen to renew the lease.
    pub(super) is_alive: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct WentBack {
    pub(super) seen_for: Duration,
    /// This process's own lease.
    pub(super) lease_ms: u64,
    /// Whether this host was the last holder, as far as it and the cluster know.
    pub(super) was_holder: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Chance {
    Now,
    /// The holder's program may be running.
    AfterLease,
    /// A host with a newer copy goes first.
    AfterOffer,
    /// A host with a newer copy may yet come, within so long of the cluster's return.
    AfterOthers(Duration),
    /// Another host goes first, if it can.
    AfterPause,
    /// The operator has stopped the worker.
    AfterStart,
    /// This host must be deployed again, or be allowed to run its old version.
    AfterDeploy,
    Held,
    Removed,
}

pub(super) fn decide(facts: &Facts) -> Chance {
    let holder = facts
        .holder
        .filter(|it| it.silent_for < wait_for(it.lease_ms));
    let is_outdone = facts
        .offer
        .is_some_and(|offer| facts.own.is_none_or(|own| offer.is_newer_than(own)));
    let head_start = facts.went_back.and_then(|it| {
        // The last holder must be started again, and wait out the lease in the backup.
        let wait = if facts.stands_by && !it.was_holder {
            3 * wait_for(it.lease_ms)
        } else {
            GATHER_FOR
        };
        (it.seen_for < wait).then_some(wait)
    });
    match (holder, head_start) {
        _ if facts.is_removed => Chance::Removed,
        _ if facts.is_stopped => Chance::AfterStart,
        _ if facts.seizes => Chance::Now,
        _ if facts.is_outdated => Chance::AfterDeploy,
        (Some(holder), _) if holder.is_alive && !facts.stands_by => Chance::Held,
        _ if is_outdone => Chance::AfterOffer,
        (_, Some(wait)) => Chance::AfterOthers(wait),
        (Some(_), None) => Chance::AfterLease,
        (None, None)
            if facts.backs_off || facts.promised_for.is_some_and(|it| it < PROMISED_FOR) =>
        {
            Chance::AfterPause
        }
        (None, None) => Chance::Now,
    }
}

pub(super) fn wait_for(lease_ms: u64) -> Duration {
    Silences::lost_after(Duration::from_millis(lease_ms))
}

#[cfg(test)]
mod tests {
    use super::{Chance::*, *};

    #[test]
    #[rustfmt::skip]
    fn a_program_starts_only_when_no_other_runs_and_no_newer_copy_is_expected() {
        let ms = Duration::from_millis;
        let holder = |silent_ms, is_alive| Some(Holder { lease_ms: 2_000, silent_for: ms(silent_ms), is_alive });
        let back = |seen_ms, has_followed: bool| Some(WentBack { seen_for: ms(seen_ms), lease_ms: 2_000, was_holder: !has_followed });
        let at = |epoch, end| Some(CopyPosition { epoch, end, is_complete: false });
        let alone = Facts::default();
        let standby = Facts { stands_by: true, ..alone };
        let seizing = Facts { seizes: true, ..alone };
        for (what, facts, chance) in [
            ("a free lease", alone, Now),
            ("a live holder", Facts { holder: holder(0, true), ..alone }, Held),
            ("a live holder, for a standby", Facts { holder: holder(0, true), ..standby }, AfterLease),
            ("a live holder, with --take-over", Facts { holder: holder(0, true), ..seizing }, Now),
            ("a holder that may be dead", Facts { holder: holder(2_501, false), ..alone }, AfterLease),
            ("a dead holder", Facts { holder: holder(2_502, false), ..alone }, Now),
            ("a holder that has died", Facts { holder: holder(2_502, true), ..standby }, Now),
            ("a stopped worker", Facts { is_stopped: true, ..seizing }, AfterStart),
            ("a host that has missed a deploy", Facts { is_outdated: true, ..standby }, AfterDeploy),
            ("a removed worker", Facts { is_removed: true, ..seizing }, Removed),
            ("the last holder lets the others speak", Facts { went_back: back(2_999, false), ..standby }, AfterOthers(ms(3_000))),
            ("and then goes", Facts { went_back: back(3_000, false), own: at(5, 9), offer: at(5, 9), ..standby }, Now),
            ("a standby waits for the last holder", Facts { went_back: back(7_505, true), ..standby }, AfterOthers(ms(7_506))),
            ("whatever its lease does", Facts { went_back: back(7_505, true), holder: holder(9_000, true), ..standby }, AfterOthers(ms(7_506))),
            ("but not for ever", Facts { went_back: back(7_506, true), ..standby }, Now),
            ("the lease in the backup", Facts { went_back: back(9_000, true), holder: holder(100, false), ..standby }, AfterLease),
            ("a longer copy", Facts { went_back: back(99_000, true), own: at(5, 8), offer: at(5, 9), ..standby }, AfterOffer),
            ("a later epoch", Facts { went_back: back(99_000, false), own: at(4, 90), offer: at(5, 9), ..alone }, AfterOffer),
            ("an older copy", Facts { went_back: back(99_000, true), own: at(5, 9), offer: at(5, 8), ..standby }, Now),
            ("no copy", Facts { offer: at(5, 9), ..alone }, AfterOffer),
            ("its own program has just failed", Facts { backs_off: true, ..standby }, AfterPause),
            ("a switchover to another host", Facts { promised_for: Some(ms(2_999)), ..standby }, AfterPause),
            ("which has not come", Facts { promised_for: Some(ms(3_000)), ..standby }, Now),
            ("--take-over waits for no copy", Facts { went_back: back(0, true), offer: at(5, 9), ..seizing }, Now),
        ] {
            assert_eq!(decide(&facts), chance, "{what}");
        }
    }
}
