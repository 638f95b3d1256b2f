//! Faults of a fake node, and how often each has occurred.

use std::time::Duration;

/// The faults of one node.
#[derive(Debug, Clone, Default)]
pub(in crate::client) struct Faults {
    /// Reads carry wrong checksums.
    pub(in crate::client) corrupt_reads: bool,
    /// This many commands are carried out but not answered: the connection breaks instead.
    pub(in crate::client) lost_answers: u32,
    /// This many commands are refused as if they were invalid.
    pub(in crate::client) bad_requests: u32,
    /// This many opens of append streams are neither carried out nor answered: the connection breaks instead. They may be carried
    /// out later: [`FakeCluster::carry_out_late`](super::FakeCluster::carry_out_late).
    pub(in crate::client) late_opens: u32,
    /// Append streams break as soon as they are open.
    pub(in crate::client) break_opened: bool,
    /// Append streams break after this many data messages; the last one is carried out but not answered.
    pub(in crate::client) break_appends_after: Option<u32>,
    /// This many data messages of append streams arrive damaged, which ends their streams.
    pub(in crate::client) damaged_appends: u32,
    /// Append streams accept data, but neither answer nor carry it out.
    pub(in crate::client) swallow_appends: bool,
    /// Append streams report that the leader has the data, but it is never carried out.
    pub(in crate::client) only_write_appends: bool,
    /// How long one sync of the cluster's log takes. They come one after the other, and a command waits for one.
    pub(in crate::client) sync: Duration,
    /// The node has not heard of a newer leader than this one.
    pub(in crate::client) old_leader: Option<usize>,
    /// Reads break after this many pieces.
    pub(in crate::client) break_reads_after: Option<u32>,
    /// The node says that it knows no leader.
    pub(in crate::client) no_leader: bool,
    /// The node stays at the next takeover, while the others finish the worker's pending folds.
    /// It catches up when the floor of a read asks for that.
    pub(in crate::client) lags_after_takeover: bool,
    /// The worker's pending folds end just after a restore has listed its journals to choose a base.
    pub(in crate::client) folds_after_listing: bool,
    /// Watches are refused with this error code, without effect.
    pub(in crate::client) refuse_watches: Option<&'static str>,
    /// Watches answer with a malformed message.
    pub(in crate::client) malformed_watches: bool,
}

/// How often the faults of one node have occurred: a test that injects a fault asserts that it met it.
#[derive(Debug, Clone, Default)]
pub(in crate::client) struct Fired {
    pub(in crate::client) corrupt_reads: u32,
    pub(in crate::client) lost_answers: u32,
    pub(in crate::client) bad_requests: u32,
    pub(in crate::client) late_opens: u32,
    pub(in crate::client) broken_opened: u32,
    pub(in crate::client) broken_appends: u32,
    pub(in crate::client) damaged_appends: u32,
    pub(in crate::client) swallowed_appends: u32,
    pub(in crate::client) only_written_appends: u32,
    pub(in crate::client) broken_reads: u32,
    /// Commands and opens that were refused because no leader is known.
    pub(in crate::client) no_leader: u32,
    pub(in crate::client) lags: u32,
    pub(in crate::client) folds_after_listing: u32,
    pub(in crate::client) refused_watches: u32,
    pub(in crate::client) malformed_watches: u32,
}

/// Whether a fault that occurs a limited number of times does so now.
pub(super) fn fires(left: &mut u32, fired: &mut u32) -> bool {
    let fires = *left > 0;
    *left -= u32::from(fires);
    *fired += u32::from(fires);
    fires
}
