//! Bugs on purpose, to see that `make jepsen` and the simulation find them. Only a build with the feature `planted-bugs` can have one.

/// One way to break a promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A leader acknowledges an append before the other members have it.
    AckBeforeMajority,
    /// The log answers before it has synced.
    AckBeforeSync,
    /// A takeover does not fence the worker's older incarnation.
    NoFence,
    /// A vote is not on the disk when it is given.
    VoteNotSynced,
    /// The log is purged beyond the newest snapshot.
    PurgeTooFar,
    /// A fold leaves out some writes.
    FoldDropsRecord,
    /// A fold forgets a truncation that hides data in an older piece.
    FoldDropsTruncation,
    /// Bytes are released that a base still has.
    ReleasesEarly,
    /// A snapshot reuses a file of an interrupted transfer without syncing it.
    ReusedFileNotSynced,
    /// Now and then a member applies a command with another date than the others do.
    AppliesDifferently,
    /// `run` answers an `fsync` before the cluster has the data.
    FsyncReturnsEarly,
    /// The gate of `run` lets an answer pass before the cluster has the data.
    GateOpensEarly,
    /// The repair of a host's copy leaves out some ranges.
    RepairSkipsRange,
    /// The guard of `run` thaws a program whose lease was not renewed.
    ThawsWithoutLease,
}

/// Whether this process has the bug.
#[cfg(not(feature = "planted-bugs"))]
pub(crate) const fn has(_: Bug) -> bool {
    false
}

/// Whether this process has the bug, as the environment variable `PLANTED_BUG` says.
#[cfg(feature = "planted-bugs")]
pub(crate) fn has(bug: Bug) -> bool {
    static PLANTED: std::sync::OnceLock<Option<Bug>> = std::sync::OnceLock::new();
    let planted = PLANTED.get_or_init(|| {
        let name = std::env::var("PLANTED_BUG").ok()?;
        let bug = match name.as_str() {
            "ack-before-majority" => Bug::AckBeforeMajority,
            "ack-before-sync" => Bug::AckBeforeSync,
            "no-fence" => Bug::NoFence,
            "vote-not-synced" => Bug::VoteNotSynced,
            "purge-too-far" => Bug::PurgeTooFar,
            "fold-drops-record" => Bug::FoldDropsRecord,
            "fold-drops-truncation" => Bug::FoldDropsTruncation,
            "applies-differently" => Bug::AppliesDifferently,
            "releases-early" => Bug::ReleasesEarly,
            "reused-file-not-synced" => Bug::ReusedFileNotSynced,
            "fsync-returns-early" => Bug::FsyncReturnsEarly,
            "gate-opens-early" => Bug::GateOpensEarly,
            "repair-skips-range" => Bug::RepairSkipsRange,
            "thaws-without-lease" => Bug::ThawsWithoutLease,
            _ => panic!("there is no planted bug {name:?}"),
        };
        tracing::warn!(?bug, "this process breaks a promise on purpose");
        Some(bug)
    });
    *planted == Some(bug)
}
