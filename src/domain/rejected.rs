//! Rejections: answers that refuse a command. Every member decides them alike, and they have no effect on the state.

use std::time::{Duration, UNIX_EPOCH};

use super::{
    CheckpointId, JournalKind, TakeoverInfo, WorkerKind,
    ids::{JobName, JournalId, JournalRef, NodeId, WorkerName, WorkerRef},
    offset::Offset,
    token::{Epoch, FencingToken, Writer},
};

/// The things that `TooLarge` and `TooMany` can be about. They travel as text, so each must be in [`what::ALL`].
pub(crate) mod what {
    /// One append.
    pub(crate) const APPEND: &str = "append";
    /// One command.
    pub(crate) const COMMAND: &str = "command";
    /// A member's address.
    pub(crate) const ADDRESS: &str = "address of a member";
    /// The workers of the cluster.
    pub(crate) const WORKERS: &str = "workers";
    /// The journals of one worker.
    pub(crate) const JOURNALS: &str = "journals of this worker";
    /// The append streams at one node.
    pub(crate) const APPEND_STREAMS: &str = "append streams at this server";
    /// The watches of endpoints at one node.
    pub(crate) const ENDPOINT_WATCHES: &str = "watches of endpoints at this server";
    /// The revoked certificates.
    pub(crate) const REVOKED: &str = "revoked certificates";
    /// The watches of workers at one node.
    pub(crate) const WORKER_WATCHES: &str = "watches of workers at this server";
    /// The two kinds of bookmarks.
    pub(crate) const BOOKMARKS: &str =
        "bookmarks of this worker (`worker bookmark --rm` removes one)";
    pub(crate) const UNDOS: &str =
        "bookmarks that undo rewinds of this worker (`worker bookmark --rm` removes one)";
    /// The jobs with a size limit of their own.
    pub(crate) const JOB_LIMITS: &str =
        "jobs with a limit of their own (`job set --max-bytes default` removes one)";
    /// The jobs of one name that `job rm` has removed, and that can still be brought back.
    pub(crate) const REMOVED_JOBS: &str = "removed jobs of this name (wait until one expires, or delete them all with `job rm --now`)";
    /// Something that a newer version names and this one does not know.
    pub(crate) const OTHER: &str = "items";
    /// All of them.
    pub(crate) const ALL: [&str; 14] = [
        APPEND,
        COMMAND,
        ADDRESS,
        WORKERS,
        JOURNALS,
        APPEND_STREAMS,
        ENDPOINT_WATCHES,
        REVOKED,
        WORKER_WATCHES,
        BOOKMARKS,
        UNDOS,
        JOB_LIMITS,
        REMOVED_JOBS,
        OTHER,
    ];
}

/// Why a command was refused. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    /// No worker was ever opened in this job.
    #[error(
        "job {job} is not known: no worker has been created in it (`dos-cluster worker list` \
         lists the jobs and their workers)"
    )]
    UnknownJob {
        /// The job asked for.
        job: JobName,
    },
    /// The worker was never opened.
    #[error(
        "worker {worker} is not known (`dos-cluster worker list` lists the workers, and \
         `dos-cluster worker open` creates one)"
    )]
    UnknownWorker {
        /// The worker asked for.
        worker: WorkerRef,
    },
    /// The journal was never opened, or was deleted.
    #[error("journal {journal} is not known (`dos-cluster journal list` lists the journals)")]
    UnknownJournal {
        /// The journal asked for.
        journal: JournalRef,
    },
    /// There is no journal with this number; only a stale stream can hold one.
    #[error("journal number {} is not known: open the journal again", .journal.0)]
    UnknownJournalId {
        /// The number.
        journal: JournalId,
    },
    /// The journal exists, but is of the other kind.
    #[error("journal {journal} is of kind {has}, not {wanted}, and a journal's kind cannot be changed", has = .has.as_str(), wanted = .wanted.as_str())]
    WrongKind {
        /// The journal.
        journal: JournalRef,
        /// The journal's kind.
        has: JournalKind,
        /// The kind asked for.
        wanted: JournalKind,
    },
    /// The worker was taken over.
    #[error("{}", fenced(.worker, *.held, *.current, .succession))]
    EpochFenced {
        /// The worker.
        worker: WorkerRef,
        /// The epoch that the caller holds.
        held: Epoch,
        /// The epoch in force.
        current: Epoch,
        /// Who took over, when, and at which log index.
        succession: TakeoverInfo,
    },
    /// A newer append stream of the journal was opened.
    #[error(
        "this writer ({held}) is fenced, and can no longer append to journal number {}: a newer \
         writer ({newest}) has opened the journal", .journal.0
    )]
    WriterFenced {
        /// The journal.
        journal: JournalId,
        /// The token that the caller holds.
        held: FencingToken,
        /// The token in force.
        newest: FencingToken,
    },
    /// Another writer was opened since the caller looked.
    #[error(
        "another writer has opened journal {journal} since this client read its status (the \
         newest writer is {newest}, not {over}): read the status again"
    )]
    OpenedMeanwhile {
        /// The journal.
        journal: JournalRef,
        /// The newest writer that the caller has seen.
        over: Writer,
        /// The newest writer.
        newest: Writer,
    },
    /// The append, or the open, does not begin at the journal's tail.
    #[error(
        "cannot append at offset {at}: journal number {} ends at offset {tail}, and an append \
         must begin there", .journal.0
    )]
    WrongOffset {
        /// The journal.
        journal: JournalId,
        /// The offset given.
        at: Offset,
        /// The tail.
        tail: Offset,
    },
    /// The append has no bytes.
    #[error("empty append to journal number {}: send at least one byte", .journal.0)]
    EmptyAppend {
        /// The journal.
        journal: JournalId,
    },
    /// Something is larger than allowed.
    #[error(
        "{what} of {bytes} bytes is too large: at most {bytes_max} are allowed; send it in parts"
    )]
    TooLarge {
        /// The thing that is too large.
        what: &'static str,
        /// Its size.
        bytes: u64,
        /// The bound.
        bytes_max: u64,
    },
    /// There are as many as allowed already.
    #[error("too many {what}: there are {count_max} already, which is the limit")]
    TooMany {
        /// The thing that there are too many of.
        what: &'static str,
        /// The bound.
        count_max: u64,
    },
    /// The checkpoint covers bytes that are not in the journal.
    #[error(
        "checkpoint {id} includes journal {journal} up to offset {offset}, but the journal ends \
         at offset {tail}: append the missing bytes first"
    )]
    CheckpointBeyondTail {
        /// The checkpoint.
        id: CheckpointId,
        /// The journal.
        journal: JournalRef,
        /// The end of the bytes that it would cover.
        offset: Offset,
        /// The tail.
        tail: Offset,
    },
    /// The checkpoint is not newer than the worker's last one.
    #[error(
        "checkpoint {id} of worker {worker} is not newer than its last, {last}: each checkpoint \
         id must be higher than the one before"
    )]
    CheckpointNotNewer {
        /// The worker.
        worker: WorkerRef,
        /// The id asked for.
        id: CheckpointId,
        /// The newest id.
        last: CheckpointId,
    },
    /// The worker has no checkpoint with this id.
    #[error(
        "worker {worker} has no checkpoint {id} (`dos-cluster checkpoint list` lists its \
         checkpoints)"
    )]
    UnknownCheckpoint {
        /// The worker.
        worker: WorkerRef,
        /// The id asked for.
        id: CheckpointId,
    },
    /// The workers of the job have no checkpoint in common yet.
    #[error("job {job} has no recovery line yet: {}", held_back_by(.late))]
    NoRecoveryLine {
        /// The job.
        job: JobName,
        /// The workers without any checkpoint, or all workers if every one has some; only the first
        /// `LATE_WORKERS_NAMED_MAX`.
        late: Vec<WorkerName>,
    },
    /// The truncation would remove bytes that a checkpoint covers.
    #[error(
        "cannot truncate journal {journal} at offset {at}: checkpoint {id} needs its bytes up to \
         offset {covered}. Restore the worker at an older checkpoint instead"
    )]
    CutBelowCheckpoint {
        /// The journal.
        journal: JournalRef,
        /// The offset to cut at.
        at: Offset,
        /// The newest checkpoint that covers bytes behind it.
        id: CheckpointId,
        /// The end of the bytes that the checkpoint covers.
        covered: Offset,
    },
    /// The member's number belongs to another disk.
    #[error(
        "node {node} joined the cluster with a different data directory, and cannot rejoin under \
         the same id with a wiped or replaced one. First run `dos-cluster member remove {node}`, \
         then join the node with an empty data directory"
    )]
    ForeignIncarnation {
        /// The member.
        node: NodeId,
    },
    /// The worker's addresses were changed since the caller read them.
    #[error(
        "the endpoint of worker {worker} is at generation {current}, not {expected} as the \
         request expected. Check it with `dos-cluster endpoint get {worker}`, then repeat the \
         request with the current generation"
    )]
    StaleEndpoint {
        /// The worker.
        worker: WorkerRef,
        /// The generation that the caller expected.
        expected: u64,
        /// The current generation; 0: no addresses yet.
        current: u64,
    },
    /// There is no such member.
    #[error("node {node} is not a member (`dos-cluster member list` shows them)")]
    UnknownMember {
        /// The node asked for.
        node: NodeId,
    },
    /// A takeover or a rollback lacks [`Consent::discard`](super::Consent::discard).
    #[error(
        "job {job} would lose {}, for good. `dos-cluster restore --copy` reads a checkpoint and \
         changes nothing. To discard them, give --yes, or `consent.discard` in a program", checkpoints_in_words(*.after, *.newest)
    )]
    DiscardsCheckpoints {
        /// The job.
        job: JobName,
        /// The checkpoint that the job would go back to; `None`: its beginning.
        after: Option<CheckpointId>,
        /// The newest checkpoint that would go.
        newest: CheckpointId,
    },
    /// One worker of several would go back to a checkpoint, while the others keep their later state.
    #[error(
        "worker {worker} cannot go back to checkpoint {id} alone: the job's other workers may have \
         results of its later work, so the next checkpoint would mix two runs. Roll the whole job \
         back with `dos-cluster job rollback {job}`, or read the checkpoint with `restore --copy`. \
         If the workers do not depend on each other, run `dos-cluster job set {job} --independent`",
        job = .worker.job
    )]
    RolledBackAlone {
        /// The worker.
        worker: WorkerRef,
        /// The checkpoint.
        id: CheckpointId,
    },
    /// A rollback lacks [`Consent::alone`](super::Consent::alone).
    #[error(
        "checkpoint {id} of job {job} is no longer whole: {deleted} of its workers had their data \
         deleted. To roll back without their state, give --yes to `dos-cluster job rollback`, or \
         `consent.alone` in a program"
    )]
    LacksDeletedWorkers {
        /// The job.
        job: JobName,
        /// The checkpoint.
        id: CheckpointId,
        /// How many of its workers are gone.
        deleted: u64,
    },
    /// A takeover lacks [`Consent::fence_primary`](super::Consent::fence_primary).
    #[error(
        "the program of worker {worker} is running on {host:?}, which holds its lease, and a takeover would kill it. \
         `dos-cluster restore --copy` gives its files and leaves it running. To kill it, give \
         --yes, or `consent.fence_primary` in a program"
    )]
    ProgramRuns {
        /// The worker.
        worker: WorkerRef,
        /// The primary's host and process.
        host: String,
        /// Changes whenever the primary renews its lease.
        revision: u64,
        /// How much of the lease is left, by the servers' clocks.
        remaining_ms: u64,
    },
    /// A request would fence another live writer than a program, and lacks [`Consent::fence_primary`](super::Consent::fence_primary).
    #[error(
        "worker {worker} is {kind}, and is running: this would fence it for good. \
         `dos-cluster restore --copy` gives its files and leaves it running. To replace it, end it \
         first, or give --yes, or `consent.fence_primary` in a program"
    )]
    WriterIsAlive {
        /// The worker.
        worker: WorkerRef,
        /// Its kind.
        kind: WorkerKind,
    },
    /// The command is for another kind of worker.
    #[error("worker {worker} is {kind}: {advice}")]
    WrongWorkerKind {
        /// The worker.
        worker: WorkerRef,
        /// Its kind.
        kind: WorkerKind,
        /// What to do instead, for people.
        advice: String,
    },
    /// An operator has removed the worker or its job.
    #[error(
        "worker {worker} was removed, and a restart does not undo that. `dos-cluster worker open \
         {worker} --revive` brings it back with its data. To start from scratch instead, delete \
         the data with `dos-cluster worker rm {worker} --now`"
    )]
    WorkerRemoved {
        /// The worker.
        worker: WorkerRef,
    },
    /// The job has a recovery line, but this worker has no part in it.
    #[error(
        "worker {worker} is not part of its job's recovery line: it has joined since, had left \
         before, or belongs to a removed job of that name. Name one of its own checkpoints, which \
         `dos-cluster checkpoint list {worker}` shows"
    )]
    NotInLine {
        /// The worker.
        worker: WorkerRef,
    },
    /// The worker would bring the checkpoints of a removed job into a new job of that name.
    #[error(
        "worker {worker} belongs to a removed job, and other workers have taken that job's name. \
         `dos-cluster restore --copy` gives its files. To let a new worker of this name join, \
         first delete the old one with `dos-cluster worker rm {worker} --now`"
    )]
    OfRemovedJob {
        /// The worker.
        worker: WorkerRef,
    },
    /// An operator has stopped the job.
    #[error("job {job} was stopped by {by}; `dos-cluster job start {job}` lets it go on")]
    JobStopped {
        /// The job.
        job: JobName,
        /// Who has stopped it, as free text.
        by: String,
    },
    /// A read begins before the first byte that a raw journal still has.
    #[error(
        "journal {journal} begins at offset {}, because its worker has released the bytes before \
         that. To go on without them, start at {first}",
        .first.offset()
    )]
    Released {
        /// The journal.
        journal: JournalRef,
        /// Its first byte.
        first: super::Cursor,
    },
    /// A worker that has joined late makes a checkpoint which the job has already passed.
    #[error(
        "checkpoint {id} of worker {worker} is older than the job's recovery line {line}, which \
         was confirmed without this worker. Begin with {line} or a later id, and open all workers \
         of a new job before its first checkpoint. A worker that counts on its own needs a job of its \
         own"
    )]
    CheckpointBeforeLine {
        /// The worker.
        worker: WorkerRef,
        /// The id asked for.
        id: CheckpointId,
        /// The recovery line.
        line: CheckpointId,
    },
    /// A rollback has discarded a checkpoint with this id, or has ended its rollback epoch.
    #[error(
        "worker {worker} cannot use the id {id}: a rollback has discarded a checkpoint with that id, \
         or writes that it may need. Make sure that the worker was restored since, and go on with an \
         id such as {next}"
    )]
    CheckpointDiscarded {
        /// The worker.
        worker: WorkerRef,
        /// The id asked for.
        id: CheckpointId,
        /// An id that the worker may use.
        next: CheckpointId,
    },
    /// The worker goes on after the loss of its cluster, and this cluster may lack its last writes.
    #[error(
        "cannot accept checkpoint {id} of worker {worker}: the cluster was restored or recovered, \
         and may lack what the worker wrote {}, or a checkpoint with this id. Roll the job back with \
         `dos-cluster job rollback {job}{}`, and use the rollback epoch that it prints. If nothing \
         is missing, give --complete to `dos-cluster checkpoint commit`",
        .known.map_or("to the lost cluster".into(), |it| format!("after checkpoint {it}")),
        .known.map_or(" --allow-empty", |_| ""),
        job = .worker.job
    )]
    MayLackWrites {
        /// The worker.
        worker: WorkerRef,
        /// The id asked for.
        id: CheckpointId,
        /// The newest checkpoint that this cluster has of the worker, or else of its job.
        known: Option<CheckpointId>,
    },
    /// The operator has given up the worker's later writes, and the caller may be about to send them again.
    #[error(
        "worker {worker} cannot write: the cluster was restored to an earlier state on purpose, \
         and a process that has survived may have later data. To go on with the restored state, end \
         that process, and run `dos-cluster restore` for the worker or its job. To accept what the \
         process sends, run `dos-cluster worker takeover {worker}`"
    )]
    Abandoned {
        /// The worker.
        worker: WorkerRef,
    },
}

/// Names the checkpoints after `after`, up to `newest`.
pub(crate) fn checkpoints_in_words(after: Option<CheckpointId>, newest: CheckpointId) -> String {
    match after.filter(|after| *after < newest) {
        Some(after) => format!("the confirmed checkpoints after {after}, up to {newest}"),
        None => format!("the confirmed checkpoints up to {newest}"),
    }
}

/// The message of `EpochFenced`. If `held` is newer than `current`, that epoch was never given out.
fn fenced(worker: &WorkerRef, held: Epoch, current: Epoch, succession: &TakeoverInfo) -> String {
    if held > current {
        return format!("worker {worker} is at epoch {current}, not {held}");
    }
    let TakeoverInfo {
        by,
        at_unix_ms,
        log_index,
    } = succession;
    let at = moment(*at_unix_ms);
    let cure = match held.era() < current.era() {
        true => {
            "the cluster was restored or recovered since, and may lack the worker's last writes: \
             restart the worker if it has a local journal, or else roll its job back"
        }
        false => "stop this instance, or restore it into a new directory",
    };
    format!(
        "worker {worker} is fenced: this instance has epoch {held}, but epoch {current} took over \
         (by {by:?}, at {at}, log index {log_index}); {cure}"
    )
}

/// Formats a time for people, in UTC; as plain milliseconds when its year has more than four digits.
fn moment(unix_ms: u64) -> String {
    const LAST: u64 = 253_402_300_799_000;
    if unix_ms > LAST {
        return format!("unix ms {unix_ms}");
    }
    let since = Duration::from_millis(unix_ms);
    humantime::format_rfc3339_seconds(UNIX_EPOCH + since).to_string()
}

fn held_back_by(workers: &[WorkerName]) -> String {
    let names: Vec<_> = workers.iter().map(WorkerName::as_str).collect();
    match names.is_empty() {
        true => "it has no worker that makes checkpoints".to_owned(),
        false => format!(
            "it needs a checkpoint that all workers have, and is waiting for {}",
            names.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fenced(held: u64) -> String {
        let rejected = Rejected::EpochFenced {
            worker: "tour/w1".parse().unwrap(),
            held: Epoch(held),
            current: Epoch(2),
            succession: TakeoverInfo {
                by: "restore by ann".to_owned(),
                at_unix_ms: 1_735_689_600_123,
                log_index: 7,
            },
        };
        rejected.to_string()
    }

    #[test]
    fn an_epoch_that_was_never_given_out_is_not_said_to_be_fenced() {
        assert_eq!(fenced(9), "worker tour/w1 is at epoch 2, not 9");
    }

    #[test]
    fn a_fenced_worker_is_told_who_took_over_and_when_in_words_for_people() {
        let said = fenced(1);
        assert!(
            said.contains("(by \"restore by ann\", at 2025-01-01T00:00:00Z, log index 7)"),
            "{said}"
        );
        assert_eq!(moment(u64::MAX), format!("unix ms {}", u64::MAX));
    }

    #[test]
    fn workers_and_journals_are_not_shown_as_debug_output() {
        let late = ["w1", "w2"].map(|name| WorkerName::new(name).unwrap());
        let rejected = Rejected::NoRecoveryLine {
            job: JobName::new("tour").unwrap(),
            late: late.to_vec(),
        };
        let said = rejected.to_string();
        assert!(said.ends_with("and is waiting for w1, w2"), "{said}");
        let rejected = Rejected::WrongOffset {
            journal: JournalId(1),
            at: Offset(9),
            tail: Offset(6),
        };
        let said = rejected.to_string();
        assert!(
            said.starts_with("cannot append at offset 9: journal number 1 ends at offset 6"),
            "{said}"
        );
    }
}
