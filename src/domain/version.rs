//! The version of the replicated commands and rules.
//!
//! Nodes are upgraded one at a time, and an older one stops at a command that it does not know. So a new command, or a changed rule,
//! has a version, and counts only from the log entry on that raises the cluster to it; the leader writes that entry once all
//! members run a program that knows it.

use std::fmt;

/// A version of the replicated commands and rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// That of the first release, which does not know of versions.
    pub const FIRST: Self = Self(1);
    /// Workers can be removed, and jobs have a [`Retention`](super::Retention).
    pub const RETENTION: Self = Self(3);
    /// Journals can be folded.
    pub const FOLDING: Self = Self(4);
    /// Journals that nobody needs can be removed.
    pub const PRUNING: Self = Self(5);
    /// Only `Expire` drops checkpoints for their age, and a job can return to the default retention.
    pub const AGREED_TIME: Self = Self(6);
    /// Workers have leases, certificates can be revoked, and backups are recorded.
    pub const LEASES: Self = Self(7);
    /// The servers fold, keep the earlier states of the workers of `run`, and know of their copies.
    /// Renewals of leases share log entries.
    pub const HISTORY: Self = Self(8);
    /// Histories have bookmarks and whole states, and a restored cluster finishes no rewind.
    pub const BOOKMARKS: Self = Self(9);
    /// Programs can be stopped, and any bookmark can expire.
    pub const CONTROL: Self = Self(10);
    /// Histories know when the cluster was restored, and when its clocks went back.
    pub const DATING: Self = Self(11);
    /// Bases share the bytes that have not changed, and hosts report their repairs.
    pub const PIECES: Self = Self(12);
    /// Hosts whose deploy is outdated do not take over.
    pub const DEPLOYS: Self = Self(13);
    /// Volumes can have extended attributes, and holders report a program that uses no file.
    pub const XATTRS: Self = Self(14);
    /// Jobs are rolled back as a whole, have savepoints, and keep their recovery
    /// line when workers join or leave.
    pub const JOBS: Self = Self(15);
    /// The servers record which rollback has fenced a worker, and bring a removed job back.
    /// They also notice when a legacy worker leaves its job, or joins it again.
    pub const ROLLBACKS: Self = Self(16);
    /// The servers record each deploy, and make its bookmark.
    pub const DEPLOY_RECORDS: Self = Self(17);
    /// Jobs have limits, and can be held back.
    pub(crate) const JOB_LIMITS: Self = Self(17);
    /// The servers discard confirmed data only with the request's consent, and confirm no checkpoint
    /// that mixes two runs of a job.
    pub const CONSENT: Self = Self(18);
    /// A lease says how standbys reach the primary's published ports over TLS.
    pub(crate) const FORWARDING_TLS: Self = Self(18);
    /// That of the last release. A cluster below it serves nothing but its status and changes of its members, until its leader has raised
    /// the version. Only the rules that replay old logs may ask for an earlier version.
    pub(crate) const OLDEST_SERVED: Self = Self(18);
    /// The state's hash covers the records that each command has changed, and each outcome travels as itself.
    pub(crate) const HASHED_CHANGES: Self = Self(18);
    /// The servers list what has happened, and keep what hosts say of themselves.
    pub(crate) const EVENTS: Self = Self(18);
    /// The servers record each worker's kind, and only members take part in a job's rollbacks.
    pub(crate) const KINDS: Self = Self(19);
    /// The servers record what an operator has chosen, and a live writer is fenced only with consent.
    pub(crate) const CHOICES: Self = Self::KINDS;
    /// The servers notice a job that makes no progress, and merge repeated events.
    pub(crate) const PROGRESS: Self = Self::KINDS;
    /// The newest that this program knows.
    pub const NEWEST: Self = Self::KINDS;
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
