//! The errors of client calls. Each says whether the call may have happened all the same.

use std::{fmt, io, path::PathBuf, sync::Arc, time::Duration};

use crate::{
    codec::ops::OpError,
    domain::checkpoint::DISCARDED,
    domain::{Epoch, FencingToken, JournalName, JournalRef, Offset, Rejected, WorkerRef},
};

/// Whether a failed call may have changed something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Nothing has changed, and nothing will.
    None,
    /// Something may have changed, or may still: read the state before continuing.
    Unknown,
}

/// The kind of a failure; decides the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The cluster refused: fenced, conflict, unknown name.
    Rejected,
    /// No endpoint could be reached.
    CannotConnect,
    /// Nodes answer, but there is no quorum, or they do not serve.
    Unhealthy,
    /// Bytes do not match their checksums, or the cluster has broken a promise.
    Verification,
    /// There was no answer in time.
    Timeout,
    /// Anything else.
    Other,
}

/// The nodes that were tried, each with the reason why it last failed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tried(pub Vec<(String, String)>);

impl Tried {
    /// Without the nodes whose reason begins so.
    pub(super) fn without(mut self, reason: &str) -> Self {
        self.0.retain(|(_, why)| !why.starts_with(reason));
        self
    }

    /// Records why `address` failed; a newer reason replaces an older one.
    pub fn record(&mut self, address: &str, reason: &str) {
        match self.0.iter_mut().find(|(known, _)| known == address) {
            Some((_, last)) => reason.clone_into(last),
            None => self.0.push((address.to_owned(), reason.to_owned())),
        }
    }
}

impl fmt::Display for Tried {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("no further details");
        }
        for (index, (address, reason)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{address}: {reason}")?;
        }
        Ok(())
    }
}

/// Why a client call failed. Cheap to clone, because one failure may go to many waiters.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    /// The cluster refused.
    #[error("{rejected}{}", match .effect {
        Effect::None => "",
        Effect::Unknown => " (an earlier attempt got no answer, and may have been carried out)",
    })]
    Rejected {
        /// The reason.
        rejected: Box<Rejected>,
        /// `Unknown` only when an earlier attempt of the same call was not answered; the refusal itself changed nothing.
        effect: Effect,
    },
    /// No endpoint could be reached.
    #[error(
        "cannot {what}: cannot connect to the cluster ({tried}); check that the endpoints are \
         correct and the nodes are running"
    )]
    CannotConnect {
        /// The call, as verb and object.
        what: String,
        /// The nodes that were tried, and why they failed.
        tried: Tried,
    },
    /// No majority of the members answers.
    #[error(
        "cannot {what}: the cluster has no quorum: {reason} ({tried}); start the missing nodes, then try again"
    )]
    NoQuorum {
        /// The call, as verb and object.
        what: String,
        /// The reason, as far as the nodes know it.
        reason: String,
        /// The nodes that were tried, and why they failed.
        tried: Tried,
        /// Whether the call may have happened.
        effect: Effect,
    },
    /// Nodes answer, but do not serve: they are starting or stopping, wait for `init`, or have no leader.
    #[error(
        "cannot {what}: {reason} ({tried}); `dos-cluster status` shows what the nodes are waiting \
         for"
    )]
    NotReady {
        /// The call, as verb and object.
        what: String,
        /// The reason that the last node gave.
        reason: String,
        /// The nodes that were tried, and why they failed.
        tried: Tried,
        /// Whether an attempt of the call may have happened.
        effect: Effect,
    },
    /// The cluster has too much to do.
    #[error("cannot {what}: the cluster is overloaded: {reason}; try again later")]
    Overloaded {
        /// The call, as verb and object.
        what: String,
        /// The reason that the node gave.
        reason: String,
    },
    /// There was no answer in time, or the connection broke before the answer.
    #[error("cannot {what}: no answer within {after:.1?} ({tried}){}", match .effect {
        Effect::None => "; nothing was changed",
        Effect::Unknown => "; the request may have been carried out: check whether it was before you repeat it",
    })]
    Timeout {
        /// The call, as verb and object.
        what: String,
        /// How long it was tried.
        after: Duration,
        /// The nodes that were tried, and why they failed.
        tried: Tried,
        /// Whether the call may have happened.
        effect: Effect,
    },
    /// A node could not finish the call, and says why. With effect `None` it refused; otherwise it, or an earlier attempt, may
    /// have carried the call out.
    #[error("cannot {what}: {reason}{}", match .effect {
        Effect::None => "",
        Effect::Unknown => "; the request, or part of it, may have been carried out: check \
             whether it was before you repeat it",
    })]
    Failed {
        /// The call, as verb and object.
        what: String,
        /// The reason that the node gave.
        reason: String,
        /// Whether the call may have happened.
        effect: Effect,
    },
    /// The call itself is invalid; nothing was changed. If an earlier attempt, or earlier messages of a stream, may have been
    /// carried out, the error is `Failed` instead.
    #[error("cannot {what}: {why}")]
    BadRequest {
        /// The call, as verb and object.
        what: String,
        /// Why it is invalid.
        why: String,
    },
    /// The request does not fit what the cluster holds, or the certificate does not allow it; nothing was changed.
    #[error("cannot {what}: {why}")]
    Refused {
        /// The call, as verb and object.
        what: String,
        /// What does not fit, and what would.
        why: String,
    },
    /// The servers do not allow this call to this certificate, or to this user.
    #[error("cannot {what}: {why}")]
    Denied {
        /// What was to be done.
        what: String,
        /// What is lacking.
        why: String,
        /// Whether an earlier attempt may have been carried out.
        effect: Effect,
    },
    /// The checkpoint that a call waits for will never be confirmed.
    #[error("cannot {what}: {DISCARDED}")]
    CheckpointDiscarded {
        /// What was to be done.
        what: String,
    },
    /// A server is sending files to as many hosts as it can.
    #[error("cannot {what}: too many hosts are waiting; try again later")]
    TooManyReaders {
        /// What was to be done.
        what: String,
    },
    /// A restore does not fit on its disk.
    #[error(
        "cannot use {}: there is room for {} on its disk, but the restore needs at least {}; \
         make room, or choose a directory on a larger disk", .path.display(), crate::domain::ByteSize(*.free), crate::domain::ByteSize(*.needed)
    )]
    NoRoom {
        /// The directory.
        path: PathBuf,
        /// In bytes.
        free: u64,
        /// In bytes.
        needed: u64,
    },
    /// There is no such worker; most likely the name is mistyped.
    #[error("worker {worker} is not known: {there}")]
    NoSuchWorker {
        /// The worker asked for.
        worker: WorkerRef,
        /// The workers, or jobs, that do exist.
        there: String,
        /// The cluster's answer.
        rejected: Box<Rejected>,
    },
    /// An answer breaks the protocol: the node has another version, or a bug.
    #[error(
        "cannot {what}: node {node} gave an invalid answer: {why}; check that client and nodes have the same version"
    )]
    BadAnswer {
        /// The call, as verb and object.
        what: String,
        /// The node's address.
        node: String,
        /// Why the answer is wrong.
        why: String,
        /// Whether the call may have happened.
        effect: Effect,
    },
    /// On every node that was asked, bytes are missing or do not match their checksum.
    #[error(
        "cannot {what}: no node returned intact bytes ({tried}); `dos-cluster status` shows which nodes have corrupt data"
    )]
    Verification {
        /// The call, as verb and object.
        what: String,
        /// The nodes that were asked, and what was wrong.
        tried: Tried,
    },
    /// A journal's bytes match their checksums, but are no records: its writer was faulty.
    #[error(
        "journal {journal} cannot be replayed: {source}; `dos-cluster journal dump` shows what can be read"
    )]
    MalformedJournal {
        /// The journal.
        journal: JournalName,
        /// The fault, and where it is.
        source: OpError,
    },
    /// The end of the journal was cut off during a read, so bytes that were read already may be gone.
    #[error(
        "journal {journal} was shortened or replaced during the read, for example by a rollback or \
         a takeover; read it again from the start"
    )]
    JournalCut {
        /// The journal.
        journal: JournalRef,
    },
    /// Confirmed bytes before a consumer's cursor were discarded, or may have been.
    #[error(
        "journal {journal} went back to offset {}, by a rewind of its job or a restore of the \
         cluster{}. Retract what you have read after that offset, and go on at {valid}",
        .valid.offset(),
        if *.is_certain { "" } else { ", and a plain offset does not tell whether it was read before or after that" }
    )]
    Rewound {
        /// The journal.
        journal: JournalRef,
        /// The bytes before this cursor are still the same.
        valid: crate::domain::Cursor,
        /// False if the consumer gave a plain offset, which may be from after the rewind.
        is_certain: bool,
    },
    /// A reopened append stream found a tail that its own bytes cannot explain: the cluster broke a promise, or somebody else
    /// wrote.
    #[error(
        "cannot append to journal {journal}: the cluster has {tail} bytes of it, but this writer \
         has sent {sent}, of which {durable} were acknowledged as durable. Keep the local files. \
         If the cluster was recovered or restored from a backup, restart the worker to resend the \
         missing data. Otherwise, find out who else writes to the journal"
    )]
    TailMismatch {
        /// The journal.
        journal: JournalRef,
        /// The tail when the stream was reopened.
        tail: Offset,
        /// The offset up to which bytes had been acknowledged as durable.
        durable: Offset,
        /// The end of all bytes that were sent.
        sent: Offset,
    },
    /// Somebody else opened the journal for appending, under the same epoch.
    #[error(
        "this writer ({held}) can no longer append to journal {journal}: {}", if .newest.writer.0 < .held.writer.0 {
            format!("a cluster rollback has returned the journal to an earlier state ({newest}). \
                 Keep the local files, and restart the worker to resend the missing data")
        } else {
            format!("it is fenced, because someone else ({newest}) has opened the journal. Only \
                 one process may write as this worker")
        }
    )]
    Superseded {
        /// The journal.
        journal: JournalRef,
        /// The token that this stream held.
        held: FencingToken,
        /// The current token.
        newest: FencingToken,
    },
    /// The append stream was closed or dropped; in the second case, bytes that it had sent may still arrive.
    #[error(
        "journal {journal} was closed; open it again to append more. Bytes that were already sent \
         may still reach the cluster"
    )]
    Closed {
        /// The journal.
        journal: JournalRef,
    },
    /// A local file operation failed.
    #[error("cannot {what} {}: {source}", .path.display())]
    Local {
        /// The operation, as a verb.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: Arc<io::Error>,
    },
    /// A local directory cannot be used as it is.
    #[error("cannot use {}: {why}; {next}", .path.display())]
    LocalState {
        /// The directory or file.
        path: PathBuf,
        /// The problem.
        why: String,
        /// What to do.
        next: String,
    },
    /// A legacy worker could not start from what its journals yield.
    #[error(
        "worker {worker} would not be able to start from the restored files, so they were not installed: {why}; {next}"
    )]
    NotStartable {
        /// The worker.
        worker: WorkerRef,
        /// The problem.
        why: String,
        /// What to do.
        next: String,
    },
    /// A restore failed after its takeover; the takeover stays in force.
    #[error("{source}; the restore had already taken over worker {worker} (now epoch {epoch}), so \
         its old instance is fenced{}", match **.source {
        // A second restore would fail in the same way, and this error has its own advice.
        Self::NotStartable { .. } => "",
        _ => ": restore again",
    })]
    AfterTakeover {
        /// The worker.
        worker: WorkerRef,
        /// The epoch of the takeover.
        epoch: Epoch,
        /// Why the restore failed.
        source: Box<ClientError>,
    },
}

impl ErrorKind {
    /// Whether waiting may help: the cluster cannot be reached, or does not serve.
    pub(crate) fn is_outage(self) -> bool {
        matches!(self, Self::CannotConnect | Self::Unhealthy | Self::Timeout)
    }
}

impl ClientError {
    /// Whether the call may have changed something.
    #[must_use]
    pub fn effect(&self) -> Effect {
        match self {
            Self::Rejected { effect, .. }
            | Self::NoQuorum { effect, .. }
            | Self::NotReady { effect, .. }
            | Self::Timeout { effect, .. }
            | Self::Failed { effect, .. }
            | Self::Denied { effect, .. }
            | Self::BadAnswer { effect, .. } => *effect,
            Self::CannotConnect { .. }
            | Self::Overloaded { .. }
            | Self::BadRequest { .. }
            | Self::Refused { .. }
            | Self::NoSuchWorker { .. }
            | Self::Verification { .. }
            | Self::MalformedJournal { .. }
            | Self::NotStartable { .. }
            | Self::JournalCut { .. }
            | Self::Rewound { .. }
            | Self::CheckpointDiscarded { .. }
            | Self::TooManyReaders { .. }
            | Self::NoRoom { .. }
            | Self::LocalState { .. } => Effect::None,
            Self::TailMismatch { .. }
            | Self::Superseded { .. }
            | Self::Closed { .. }
            | Self::Local { .. }
            | Self::AfterTakeover { .. } => Effect::Unknown,
        }
    }

    /// The kind of failure.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Rejected { .. }
            | Self::Denied { .. }
            | Self::CheckpointDiscarded { .. }
            | Self::TooManyReaders { .. }
            | Self::Refused { .. }
            | Self::NoSuchWorker { .. }
            | Self::Superseded { .. }
            | Self::Rewound { .. }
            | Self::Failed {
                effect: Effect::None,
                ..
            } => ErrorKind::Rejected,
            Self::CannotConnect { .. } => ErrorKind::CannotConnect,
            Self::NoQuorum { .. } | Self::NotReady { .. } | Self::Overloaded { .. } => {
                ErrorKind::Unhealthy
            }
            Self::Verification { .. }
            | Self::MalformedJournal { .. }
            | Self::NotStartable { .. }
            | Self::TailMismatch { .. } => ErrorKind::Verification,
            Self::Timeout { .. } => ErrorKind::Timeout,
            Self::BadRequest { .. }
            | Self::Failed { .. }
            | Self::BadAnswer { .. }
            | Self::JournalCut { .. }
            | Self::Closed { .. }
            | Self::Local { .. }
            | Self::NoRoom { .. }
            | Self::LocalState { .. } => ErrorKind::Other,
            Self::AfterTakeover { source, .. } => source.kind(),
        }
    }

    /// The reason, if the cluster refused.
    #[must_use]
    pub fn rejected(&self) -> Option<&Rejected> {
        match self {
            Self::Rejected { rejected, .. } | Self::NoSuchWorker { rejected, .. } => Some(rejected),
            Self::AfterTakeover { source, .. } => source.rejected(),
            _ => None,
        }
    }

    /// Whether the cluster has no job, worker or journal of the name in the call.
    pub(crate) fn is_unknown_name(&self) -> bool {
        matches!(
            self.rejected(),
            Some(
                Rejected::UnknownJob { .. }
                    | Rejected::UnknownWorker { .. }
                    | Rejected::UnknownJournal { .. }
            )
        )
    }

    /// Whether the certificate does not allow the call, whatever earlier attempts may have done.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Denied { .. })
    }

    /// A file or directory that cannot be used as it is, and what to do `next`.
    pub(crate) fn unusable(
        path: impl Into<PathBuf>,
        why: impl Into<String>,
        next: impl Into<String>,
    ) -> Self {
        Self::LocalState {
            path: path.into(),
            why: why.into(),
            next: next.into(),
        }
    }

    /// Makes the error of a local file operation.
    pub(crate) fn local(what: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Local {
            what,
            path: path.into(),
            source: Arc::new(source),
        }
    }
}
