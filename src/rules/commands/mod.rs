//! The replicated commands, one a file: what it asks and answers, when it is refused, what it changes, and its wire form.
//!
//! A new command is a file here, its message in `log.proto`, a row of the table below, and a [`ClusterVersion`]: members of
//! the last release do not know it. The smallest one to copy is `prune_journal.rs`.

mod allocate_node;
mod announce_member;
mod append;
mod begin_fold;
mod change_job;
mod change_lease;
mod change_leases;
mod change_timeline;
mod close_writers;
mod commit_checkpoint;
mod control_program;
mod delete_journal;
mod expire;
mod fence_past;
mod fold_journal;
mod free_released;
mod join_rollback;
mod limit_job;
mod note_deploy;
mod note_restore;
mod open_journal;
mod open_worker;
mod outcome;
mod prune_journal;
mod raise_version;
mod record_backup;
mod record_deploy;
mod record_event;
mod remove_worker;
mod report_copy;
mod report_repair;
mod report_usage;
mod reset_retention;
mod revoke_certificate;
mod set_endpoint;
mod set_keep_bytes;
mod set_retention;
mod takeover;
mod tend_history;
mod tend_pieces;
mod truncate;

use bytes::Bytes;
use prost::Message;

pub use append::{Append, AppendBatch};
pub(crate) use append::{Appended, answers_from_pb, answers_to_pb};
pub(crate) use begin_fold::BeginFold;
pub(crate) use change_job::ChangeJob;
pub(crate) use change_lease::ChangeLease;
pub(crate) use change_leases::ChangeLeases;
pub(crate) use change_timeline::ChangeTimeline;
pub(crate) use commit_checkpoint::CommitCheckpoint;
pub(crate) use control_program::ControlProgram;
pub(crate) use delete_journal::DeleteJournal;
pub(crate) use expire::Expire;
pub(crate) use fence_past::FencePast;
pub(crate) use fold_journal::FoldJournal;
pub(crate) use free_released::FreeReleased;
pub(crate) use join_rollback::JoinRollback;
pub(crate) use limit_job::{HoldBackJob, SetMaxBytes};
pub(crate) use note_deploy::NoteDeploy;
pub(crate) use note_restore::NoteRestore;
pub use open_journal::OpenJournal;
pub(crate) use open_journal::OpenedJournal;
pub use open_worker::OpenWorker;
pub(crate) use outcome::{Outcome, outcome_from_pb, outcome_to_pb};
pub(crate) use prune_journal::PruneJournal;
pub(crate) use raise_version::RaiseVersion;
pub(crate) use record_backup::RecordBackup;
pub(crate) use record_deploy::RecordDeploy;
pub(crate) use record_event::RecordEvent;
pub(crate) use remove_worker::RemoveWorker;
pub(crate) use report_copy::ReportCopy;
pub(crate) use report_repair::ReportRepair;
pub(crate) use report_usage::ReportUsage;
pub(crate) use revoke_certificate::RevokeCertificate;
pub(crate) use set_endpoint::SetEndpoint;
pub(in crate::rules) use set_endpoint::bounded;
pub(crate) use set_keep_bytes::SetKeepBytes;
pub(crate) use set_retention::SetRetention;
pub(crate) use takeover::Takeover;
pub(crate) use tend_history::TendHistory;
pub(crate) use tend_pieces::CHOSEN_CRC32C;
pub(crate) use tend_pieces::TendPieces;
pub(crate) use truncate::Truncate;

use super::{Member, State, StoreChange};
use crate::{
    domain::{
        ClusterVersion, FencingToken, JobName, JournalId, Rejected,
        wire::{CodecError, required},
    },
    pb::{self, change_job::Step},
    rules::value::changes::hash_of_changes,
};

/// From a row follow the variant, its version, its effect and both conversions. The variant has the name of its field in `log.proto`.
macro_rules! commands {
    (|$state:ident, $log_index:ident, $it:ident, $changes:ident|
        $($(#[$doc:meta])* $variant:ident($type:ty) since $version:ident => $apply:expr;)*
    ) => {
        /// One entry of the replicated log. Every member decides it alike.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Command {
            $($(#[$doc])* $variant($type),)*
            /// Allocates the number of a node that will join.
            AllocateNode,
        }

        impl Command {
            /// The version that brought the command. It is refused until the cluster has that version.
            #[must_use]
            pub fn since(&self) -> ClusterVersion {
                match self {
                    Self::ChangeJob(ChangeJob { step: Step::Independent(_) | Step::Stopped(_) | Step::ResumesItself(_), .. }) => ClusterVersion::CONSENT,
                    Self::ChangeJob(ChangeJob { step: Step::Finished(_), .. })
                    | Self::ReportCopy(ReportCopy { report: pb::report_copy::Report::Freeze(_), .. }) => ClusterVersion::EVENTS,
                    Self::ChangeJob(ChangeJob { step: Step::Members(_), .. }) => ClusterVersion::KINDS,
                    $(Self::$variant(_) => ClusterVersion::$version,)*
                    Self::AllocateNode => ClusterVersion::FIRST,
                }
            }

            fn apply(&self, $state: &mut State, $log_index: u64, $changes: &mut Vec<StoreChange>) -> Result<Outcome, Rejected> {
                match self {
                    $(Self::$variant($it) => $apply.map(Into::into),)*
                    Self::AllocateNode => Ok($state.allocate_node()),
                }
            }
        }

        impl From<Command> for pb::Command {
            fn from(command: Command) -> Self {
                let command = match command {
                    $(Command::$variant(it) => pb::command::Command::$variant(it.into()),)*
                    Command::AllocateNode => pb::command::Command::AllocateNode(pb::AllocateNode {}),
                };
                Self { command: Some(command) }
            }
        }

        impl TryFrom<pb::Command> for Command {
            type Error = CodecError;
            fn try_from(command: pb::Command) -> Result<Self, CodecError> {
                Ok(match required("command", command.command)? {
                    $(pb::command::Command::$variant(it) => Self::$variant(it.try_into()?),)*
                    pb::command::Command::AllocateNode(_) => Self::AllocateNode,
                })
            }
        }
    };
}

commands! { |state, log_index, it, changes|
    /// Appends from any number of streams, each decided by itself.
    Append(AppendBatch) since FIRST => Ok(Outcome::Appended(state.append_all(log_index, it, changes)));
    /// Registers a worker, or attaches to it.
    OpenWorker(OpenWorker) since FIRST => state.open_worker(log_index, it, changes);
    /// Registers a journal, or opens it for a new writer.
    OpenJournal(OpenJournal) since FIRST => state.open_journal(it, changes);
    /// Marks writers as ended; ignores those that are not the newest of their journal.
    CloseWriters(Vec<(JournalId, FencingToken)>) since FIRST => Ok(state.close_writers(it, changes));
    /// Makes a checkpoint durable.
    CommitCheckpoint(CommitCheckpoint) since FIRST => state.commit_checkpoint(log_index, it, changes);
    /// Raises a worker's epoch and fixes its restore point.
    Takeover(Takeover) since FIRST => state.take_over_on_request(log_index, it, changes);
    /// Cuts off the end of a journal.
    Truncate(Truncate) since FIRST => state.truncate(it, changes);
    /// Removes a journal.
    DeleteJournal(DeleteJournal) since FIRST => state.delete_on_request(it, changes);
    /// Updates the addresses of a member.
    AnnounceMember(Member) since FIRST => state.announce_member(it, changes);
    /// Updates the addresses of a worker.
    SetEndpoint(SetEndpoint) since FIRST => state.set_endpoint(it, changes);
    /// Brings newer commands and rules into force. Its proposer has asked every member whether it knows them.
    RaiseVersion(RaiseVersion) since FIRST => Ok(state.raise_version(it, changes));
    /// Takes a worker out of its job.
    RemoveWorker(RemoveWorker) since RETENTION => state.remove_worker(log_index, it, changes);
    /// Sets how long a job keeps what is not needed any more.
    SetRetention(SetRetention) since RETENTION => state.set_retention(it, changes);
    /// Drops what jobs keep no longer.
    Expire(Expire) since RETENTION => Ok(state.expire(it, changes));
    /// Replaces the beginning of a journal by a shorter one that makes the same files.
    FoldJournal(FoldJournal) since FOLDING => state.fold_journal(it, changes);
    /// Removes a journal that nobody needs any more.
    PruneJournal(PruneJournal) since PRUNING => state.prune_journal(it, changes);
    /// Returns a job to the default retention.
    ResetRetention(JobName) since AGREED_TIME => state.reset_retention(it, changes);
    /// Acquires, renews or releases a worker's lease.
    ChangeLease(ChangeLease) since LEASES => state.change_lease(log_index, it, changes);
    /// Revokes a certificate.
    RevokeCertificate(RevokeCertificate) since LEASES => state.revoke_certificate(it, changes);
    /// Records a backup.
    RecordBackup(RecordBackup) since LEASES => Ok(state.record_backup(it, changes));
    /// Has the servers fold a journal, or rewind a worker.
    BeginFold(BeginFold) since HISTORY => state.begin_fold(it, changes);
    /// One step of the servers' work on a journal's history.
    TendHistory(TendHistory) since HISTORY => state.tend_history(log_index, it, changes);
    /// Bounds the old history of a job's workers.
    SetKeepBytes(SetKeepBytes) since HISTORY => state.set_keep_bytes(it, changes);
    /// Records what a host of `run` says about its local copy.
    ReportCopy(ReportCopy) since HISTORY => state.report_copy(log_index, it, changes);
    /// Changes the leases of several workers.
    ChangeLeases(ChangeLeases) since HISTORY => Ok(state.change_leases(log_index, it, changes));
    /// Changes the bookmarks and whole states of a worker of `run`.
    ChangeTimeline(ChangeTimeline) since BOOKMARKS => state.change_timeline(it, changes);
    /// Stops, starts or restarts the program of a worker of `run`.
    ControlProgram(ControlProgram) since CONTROL => state.control_program(it, changes);
    /// Notes in each history that the cluster was restored or recovered.
    NoteRestore(NoteRestore) since DATING => Ok(state.note_restore(it, changes));
    /// One step of the servers' work on the pieces of a journal.
    TendPieces(TendPieces) since PIECES => state.tend_pieces(it, changes);
    /// How far a host is with the repair of its copy.
    ReportRepair(ReportRepair) since PIECES => state.report_repair(it, changes);
    /// Notes the deploy of a host of `run`, or which one is current.
    NoteDeploy(NoteDeploy) since DEPLOYS => state.note_deploy(it, changes);
    /// Whether a program under `run` uses its files.
    ReportUsage(ReportUsage) since XATTRS => state.report_usage(it, changes);
    /// Rolls a job back, or changes its savepoints.
    ChangeJob(ChangeJob) since JOBS => state.change_job(log_index, it, changes);
    /// Fences the cluster that this one was restored or recovered from.
    FencePast(FencePast) since ROLLBACKS => Ok(state.fence_past(log_index, it, changes));
    /// Takes a worker over for its restore after a rollback.
    JoinRollback(JoinRollback) since ROLLBACKS => state.join_rollback(log_index, it, changes);
    /// Records a step of a deploy, or of its rollback.
    RecordDeploy(RecordDeploy) since DEPLOY_RECORDS => state.record_deploy(it, changes);
    /// Limits the bytes of a job.
    SetMaxBytes(SetMaxBytes) since JOB_LIMITS => state.set_max_bytes(it, changes);
    /// Stops or resumes the appends of a job that is filling the disks.
    HoldBackJob(HoldBackJob) since JOB_LIMITS => state.hold_back_job(it, changes);
    /// Frees the released beginnings of raw journals.
    FreeReleased(FreeReleased) since CONSENT => Ok(state.free_released(it, changes));
    /// Lists an event that no other command shows.
    RecordEvent(RecordEvent) since EVENTS => Ok(state.record_event(it, changes));
}

impl Command {
    /// When the command was given. Servers set it, because checkpoints and retired workers are kept for a time from then on.
    pub(crate) fn date_mut(&mut self) -> Option<&mut u64> {
        match self {
            Self::Append(AppendBatch { at_unix_ms, .. })
            | Self::OpenWorker(OpenWorker { at_unix_ms, .. })
            | Self::CommitCheckpoint(CommitCheckpoint { at_unix_ms, .. })
            | Self::Takeover(Takeover { at_unix_ms, .. })
            | Self::SetEndpoint(SetEndpoint { at_unix_ms, .. })
            | Self::RecordBackup(RecordBackup { at_unix_ms, .. })
            | Self::RecordDeploy(RecordDeploy { at_unix_ms, .. })
            | Self::TendHistory(TendHistory { at_unix_ms, .. })
            | Self::ChangeTimeline(ChangeTimeline { at_unix_ms, .. })
            | Self::ControlProgram(ControlProgram { at_unix_ms, .. })
            | Self::ChangeJob(ChangeJob { at_unix_ms, .. })
            | Self::JoinRollback(JoinRollback { at_unix_ms, .. })
            | Self::ReportCopy(ReportCopy { at_unix_ms, .. })
            | Self::ChangeLeases(ChangeLeases { at_unix_ms, .. })
            | Self::RemoveWorker(RemoveWorker { at_unix_ms, .. }) => Some(at_unix_ms),
            Self::ReportRepair(it) => Some(&mut it.repair.at_unix_ms),
            Self::ChangeLease(change) => Some(&mut change.runner.seen_unix_ms),
            _ => None,
        }
    }
}

impl State {
    /// Applies one command, and adds its changes to `changes`. Every member gets the same answer.
    /// `digest` is a checksum of the encoded command, and is chained into the state's hash, as are the changes.
    ///
    /// # Errors
    /// The rejection; then only the hash has changed.
    pub fn execute(
        &mut self,
        log_index: u64,
        digest: u32,
        command: &Command,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        self.counters.chain(log_index, digest);
        let (earlier, version) = (changes.len(), self.version());
        // A savepoint may have been added after the proposer's own check.
        let outcome = match self.harm_to_savepoints(command) {
            Some(_) => Ok(Outcome::JobUnchanged),
            None => command.apply(self, log_index, changes),
        };
        if version >= ClusterVersion::HASHED_CHANGES {
            self.counters.hash = hash_of_changes(self, &changes[earlier..]);
        }
        outcome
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
