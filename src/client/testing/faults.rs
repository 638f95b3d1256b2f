//! Faults of a fake node, and how often each has occurred.

use std::time::Duration;

/// The faults of one node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Faults {
    /// Reads carry wrong checksums.
    pub(crate) corrupt_reads: bool,
    /// This many commands are carried out but not answered: the connection breaks instead.
    pub(crate) lost_answers: u32,
    /// This many commands are refused as if they were invalid.
    pub(crate) bad_requests: u32,
    /// This many opens of append streams are neither carried out nor answered: the connection breaks instead. They may be carried
    /// out later: [`FakeCluster::carry_out_late`](super::FakeCluster::carry_out_late).
    pub(crate) late_opens: u32,
    /// Append streams break as soon as they are open.
    pub(crate) break_opened: bool,
    /// Append streams break after this many data messages; the last one is carried out but not answered.
    pub(crate) break_appends_after: Option<u32>,
    /// This many data messages of append streams arrive damaged, which ends their streams.
    pub(crate) damaged_appends: u32,
    /// Append streams accept data, but neither answer nor carry it out.
    pub(crate) swallow_appends: bool,
    /// Append streams report that the leader has the data, but it is never carried out.
    pub(crate) only_write_appends: bool,
    /// How long one sync of the cluster's log takes. They come one after the other, and a command waits for one.
    pub(crate) sync: Duration,
    /// The node has not heard of a newer leader than this one.
    pub(crate) old_leader: Option<usize>,
    /// Reads break after this many pieces.
    pub(crate) break_reads_after: Option<u32>,
    /// The node says that it knows no leader.
    pub(crate) no_leader: bool,
    /// The node stays at the next takeover, while the others finish the worker's pending folds.
    /// It catches up when the floor of a read asks for that.
    pub(crate) lags_after_takeover: bool,
    /// The worker's pending folds end just after a restore has listed its journals to choose a base.
    pub(crate) folds_after_listing: bool,
    /// Watches are refused with this error code, without effect.
    pub(crate) refuse_watches: Option<&'static str>,
    /// Watches answer with a malformed message.
    pub(crate) malformed_watches: bool,
}

/// How often the faults of one node have occurred: a test that injects a fault asserts that it met it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Fired {
    pub(crate) corrupt_reads: u32,
    pub(crate) lost_answers: u32,
    pub(crate) bad_requests: u32,
    pub(crate) late_opens: u32,
    pub(crate) broken_opened: u32,
    pub(crate) broken_appends: u32,
    pub(crate) damaged_appends: u32,
    pub(crate) swallowed_appends: u32,
    pub(crate) only_written_appends: u32,
    pub(crate) broken_reads: u32,
    /// Commands and opens that were refused because no leader is known.
    pub(crate) no_leader: u32,
    pub(crate) lags: u32,
    pub(crate) folds_after_listing: u32,
    pub(crate) refused_watches: u32,
    pub(crate) malformed_watches: u32,
}

/// Whether a fault that occurs a limited number of times does so now.
pub(super) fn fires(left: &mut u32, fired: &mut u32) -> bool {
    let fires = *left > 0;
    *left -= u32::from(fires);
    *fired += u32::from(fires);
    fires
}
