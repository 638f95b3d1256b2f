//! The replicated commands, one a file: what it asks and answers, when it is refused, what it changes, and its wire form.
//!
//! A new command is a file here, a line in each of the tables below, and a [`ClusterVersion`]: members of the last release do not
//! know it. The smallest one to copy is `truncate.rs`.

mod allocate_node;
mod announce_member;
mod append;
mod close_writers;
mod commit_checkpoint;
mod delete_journal;
mod expire;
mod fold_journal;
mod open_journal;
mod open_worker;
mod outcome;
mod prune_journal;
mod raise_version;
mod remove_worker;
mod reset_retention;
mod set_endpoint;
mod set_retention;
mod takeover;
mod truncate;

use bytes::Bytes;
use prost::Message;

pub use append::{Append, AppendBatch, Appended, answers_from_pb, answers_to_pb};
pub use commit_checkpoint::CommitCheckpoint;
pub use expire::Expire;
pub use fold_journal::FoldJournal;
pub use open_journal::{OpenJournal, OpenedJournal};
pub use open_worker::OpenWorker;
pub use outcome::{Outcome, outcome_from_pb, outcome_to_pb};
pub use prune_journal::PruneJournal;
pub use raise_version::RaiseVersion;
pub use remove_worker::RemoveWorker;
pub use set_endpoint::SetEndpoint;
pub use set_retention::SetRetention;
pub use takeover::{RestorePoint, TakenOver, Takeover};
pub use truncate::Truncate;

use super::{
    Change, ClusterVersion, FencingToken, JobName, JournalId, JournalRef, Member, Rejected, State,
};
use crate::{
    codec::{CodecError, wire::required},
    pb,
};

/// One entry of the replicated log. Every member decides it alike.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Appends from any number of streams, each decided by itself.
    Append(AppendBatch),
    /// Registers a worker, or attaches to it.
    OpenWorker(OpenWorker),
    /// Registers a journal, or opens it for a new writer.
    OpenJournal(OpenJournal),
    /// Marks writers as ended; ignores those that are not the newest of their journal.
    CloseWriters(Vec<(JournalId, FencingToken)>),
    /// Makes a checkpoint durable.
    CommitCheckpoint(CommitCheckpoint),
    /// Raises a worker's epoch and fixes its restore point.
    Takeover(Takeover),
    /// Cuts off the end of a journal.
    Truncate(Truncate),
    /// Removes a journal.
    DeleteJournal(JournalRef),
    /// Allocates the number of a node that will join.
    AllocateNode,
    /// Updates the addresses of a member.
    AnnounceMember(Member),
    /// Updates the addresses of a worker.
    SetEndpoint(SetEndpoint),
    /// Brings newer commands and rules into force.
    RaiseVersion(RaiseVersion),
    /// Takes a worker out of its job.
    RemoveWorker(RemoveWorker),
    /// Sets how long a job keeps what is not needed any more.
    SetRetention(SetRetention),
    /// Drops what jobs keep no longer.
    Expire(Expire),
    /// Replaces the beginning of a journal by a shorter one that makes the same files.
    FoldJournal(FoldJournal),
    /// Removes a journal that nobody needs any more.
    PruneJournal(PruneJournal),
    /// Returns a job to the default retention.
    ResetRetention(JobName),
}

impl Command {
    /// The version that brought the command. It is refused until the cluster has that version.
    #[must_use]
    pub fn since(&self) -> ClusterVersion {
        match self {
            Self::Append(_)
            | Self::OpenWorker(_)
            | Self::OpenJournal(_)
            | Self::CloseWriters(_)
            | Self::CommitCheckpoint(_)
            | Self::Takeover(_)
            | Self::Truncate(_)
            | Self::DeleteJournal(_)
            | Self::AllocateNode
            | Self::AnnounceMember(_)
            | Self::SetEndpoint(_)
            // Its proposer has asked every member.
            | Self::RaiseVersion(_) => ClusterVersion::FIRST,
            Self::RemoveWorker(_) | Self::SetRetention(_) | Self::Expire(_) => {
                ClusterVersion::RETENTION
            }
            Self::FoldJournal(_) => ClusterVersion::FOLDING,
            Self::PruneJournal(_) => ClusterVersion::PRUNING,
            Self::ResetRetention(_) => ClusterVersion::AGREED_TIME,
        }
    }

    /// The date from which what the command makes is kept for a time: checkpoints, also those in appended event logs, and retired workers.
    #[cfg(feature = "server")]
    pub(crate) fn date_mut(&mut self) -> Option<&mut u64> {
        match self {
            Self::Append(batch) => Some(&mut batch.at_unix_ms),
            Self::CommitCheckpoint(commit) => Some(&mut commit.at_unix_ms),
            Self::RemoveWorker(remove) => Some(&mut remove.at_unix_ms),
            _ => None,
        }
    }
}

impl State {
    /// Applies one command; every member gets the same answer. `digest` is a checksum of the encoded command, and is chained into
    /// [`Counters::hash`](super::state::Counters::hash). Adds to `changes` what has changed; nothing if the command is refused.
    ///
    /// # Errors
    /// The rejection; then only the hash has changed.
    pub fn apply(
        &mut self,
        log_index: u64,
        digest: u32,
        command: &Command,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome, Rejected> {
        self.counters.chain(log_index, digest);
        match command {
            Command::Append(batch) => Ok(Outcome::Appended(
                self.append_all(log_index, batch, changes),
            )),
            Command::OpenWorker(open) => self.open_worker(log_index, open, changes),
            Command::OpenJournal(open) => self.open_journal(open, changes),
            Command::CommitCheckpoint(commit) => self.commit_checkpoint(log_index, commit, changes),
            Command::Takeover(takeover) => self.take_over(log_index, takeover, changes),
            Command::CloseWriters(writers) => Ok(self.close_writers(writers, changes)),
            Command::Truncate(truncate) => self.truncate(truncate, changes),
            Command::DeleteJournal(journal) => self.delete_journal(journal, changes),
            Command::AllocateNode => Ok(self.allocate_node()),
            Command::AnnounceMember(member) => self.announce_member(member, changes),
            Command::SetEndpoint(set) => self.set_endpoint(set, changes),
            Command::RaiseVersion(raise) => Ok(self.raise_version(raise, changes)),
            Command::RemoveWorker(remove) => self.remove_worker(log_index, remove, changes),
            Command::SetRetention(set) => self.set_retention(set, changes),
            Command::Expire(expire) => Ok(self.expire(expire, changes)),
            Command::FoldJournal(fold) => self.fold_journal(fold, changes),
            Command::PruneJournal(prune) => self.prune_journal(prune, changes),
            Command::ResetRetention(job) => self.reset_retention(job, changes),
        }
    }
}

impl From<Command> for pb::Command {
    fn from(command: Command) -> Self {
        use pb::command::Command as Wire;
        let command = match command {
            Command::Append(batch) => Wire::Append(batch.into()),
            Command::OpenWorker(open) => Wire::OpenWorker(open.into()),
            Command::OpenJournal(open) => Wire::OpenJournal(open.into()),
            Command::CloseWriters(writers) => Wire::CloseWriters(writers.into()),
            Command::CommitCheckpoint(commit) => Wire::CommitCheckpoint(commit.into()),
            Command::Takeover(takeover) => Wire::Takeover(takeover.into()),
            Command::Truncate(truncate) => Wire::Truncate(truncate.into()),
            Command::DeleteJournal(journal) => Wire::DeleteJournal(journal.into()),
            Command::AllocateNode => Wire::AllocateNode(pb::AllocateNode {}),
            Command::AnnounceMember(member) => Wire::AnnounceMember((&member).into()),
            Command::SetEndpoint(set) => Wire::SetEndpoint(set.into()),
            Command::RaiseVersion(raise) => Wire::RaiseVersion(raise.into()),
            Command::RemoveWorker(remove) => Wire::RemoveWorker(remove.into()),
            Command::SetRetention(set) => Wire::SetRetention(set.into()),
            Command::Expire(expire) => Wire::Expire(expire.into()),
            Command::FoldJournal(fold) => Wire::FoldJournal(fold.into()),
            Command::PruneJournal(prune) => Wire::PruneJournal(prune.into()),
            Command::ResetRetention(job) => Wire::ResetRetention(job.into()),
        };
        Self {
            command: Some(command),
        }
    }
}

impl TryFrom<pb::Command> for Command {
    type Error = CodecError;
    fn try_from(command: pb::Command) -> Result<Self, CodecError> {
        use pb::command::Command as Wire;
        Ok(match required("command", command.command)? {
            Wire::Append(batch) => Self::Append(batch.into()),
            Wire::OpenWorker(open) => Self::OpenWorker(open.try_into()?),
            Wire::OpenJournal(open) => Self::OpenJournal(open.try_into()?),
            Wire::CloseWriters(close) => Self::CloseWriters(close.try_into()?),
            Wire::CommitCheckpoint(commit) => Self::CommitCheckpoint(commit.try_into()?),
            Wire::Takeover(takeover) => Self::Takeover(takeover.try_into()?),
            Wire::Truncate(truncate) => Self::Truncate(truncate.try_into()?),
            Wire::DeleteJournal(delete) => Self::DeleteJournal(delete.try_into()?),
            Wire::AllocateNode(_) => Self::AllocateNode,
            Wire::AnnounceMember(member) => Self::AnnounceMember(member.into()),
            Wire::SetEndpoint(set) => Self::SetEndpoint(set.try_into()?),
            Wire::RaiseVersion(raise) => Self::RaiseVersion(raise.try_into()?),
            Wire::RemoveWorker(remove) => Self::RemoveWorker(remove.try_into()?),
            Wire::SetRetention(set) => Self::SetRetention(set.try_into()?),
            Wire::Expire(expire) => Self::Expire(expire.into()),
            Wire::FoldJournal(fold) => Self::FoldJournal(fold.try_into()?),
            Wire::PruneJournal(prune) => Self::PruneJournal(prune.try_into()?),
            Wire::ResetRetention(reset) => Self::ResetRetention(reset.try_into()?),
        })
    }
}

/// Encodes a command as the payload of a log entry.
#[must_use]
pub fn encode_command(command: Command) -> Bytes {
    pb::Command::from(command).encode_to_vec().into()
}

/// Decodes the payload of a log entry; appended bytes are slices of it, not copies.
///
/// # Errors
/// When it is not a command of this version.
pub fn decode_command(payload: Bytes) -> Result<Command, CodecError> {
    let command = pb::Command::decode(payload).map_err(|e| CodecError::damaged("command", e))?;
    command.try_into()
}
