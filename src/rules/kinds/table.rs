//! What each command may do to each kind of worker.

use crate::domain::WorkerKind::{self, Member, Mirror, Program, Wallaroo, Writer};

/// What a command is about to do to a worker that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// A caller of this kind opens the worker.
    OpenAs(WorkerKind),
    /// A mirror opens the worker with the epoch that it has recorded for it.
    ReopenMirror,
    /// A plain writer opens the worker, to append to one journal.
    Append {
        has_epoch: bool,
        /// The worker does not have that journal yet.
        is_new: bool,
    },
    /// A job of `job.resume` lists the worker.
    Resume,
    CommitCheckpoint,
    /// The servers find a checkpoint of Wallaroo in the worker's journals.
    FindCheckpoint,
    /// A takeover or a rollback returns the worker to a checkpoint.
    GoBack,
    /// A client opens another journal than that of a volume.
    AddJournal,
    /// A client removes the journal of a volume.
    RemoveJournal,
    /// A client compacts the journal of a volume.
    Compact,
    /// `worker stop`, `rewind`, `bookmark`, `switchover` and the other commands for programs.
    ControlProgram,
}

/// The facts besides the kind that some rules depend on.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Standing {
    /// The job's members resume through a library. They are fixed, and open all their journals themselves.
    pub(super) is_in_library_job: bool,
    pub(super) has_bytes: bool,
    pub(super) has_checkpoints: bool,
    /// The job has checkpoints, or other members that could complete one without this worker.
    pub(super) has_peers: bool,
    /// The upgrade to version 19 could not tell what the worker is, and it has made no checkpoint since.
    pub(super) is_in_doubt: bool,
    /// A mirror has written this member, or may have before the servers recorded that.
    pub(super) may_be_mirrored: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    Allow,
    /// Allowed, and the worker is of this kind from now on.
    Become(WorkerKind),
    /// Refused, with what to do instead.
    Refuse(&'static str),
}

const ONLY_RUN: &str = "only `run` writes it, and it has no other journal than its own; choose \
    another worker";
const NEVER_CUT: &str = "it is never truncated; `restore --copy --at` gives its earlier files, and \
    `worker rewind` restarts the program on them";
const HAS_ALL_FILES: &str = "the journal holds all its files. To free space, remove files in the \
    mount or lower `job set --keep-bytes`; `worker rm` removes the worker";
const SERVERS_COMPACT: &str = "only the servers compact its journal";
const NOT_FOR_LIBRARY: &str = "the library cannot resume it; give the job's workers other names";
const HAS_OWN_BYTES: &str = "`job.resume` would discard its journals, which no checkpoint covers. \
    Give the job's workers other names, or save the journals with `restore --copy` and delete the \
    worker with `worker rm --now`";
const OWN_JOURNALS: &str = "it resumes through a library, and none of its checkpoints would cover \
    the journal. Open that with the worker's `open_journal`, or under another worker's name";
const FIXED_MEMBERS: &str = "the members of its job are those that `job.resume` lists; make \
    checkpoints in another job";
const CUT_BY_ROLLBACK: &str = "a rollback of its job would cut the copies; give the mirror a \
    worker of its own. If this one is no member at all, say so with `worker open --kind writer`";
const IS_IN_CHECKPOINTS: &str = "it has checkpoints, so it cannot become a plain writer; choose \
    another worker";
const NOT_ITS_JOURNAL: &str = "a rollback of its job would empty this new journal, which no \
    checkpoint covers. Append under another worker's name. If you are that worker, give its epoch \
    with --epoch";
const MAKES_NO_CHECKPOINTS: &str = "it makes no checkpoints, and its job's rollbacks leave it \
    alone. `restore` without --at gives its files";
const GOES_BACK_WITH_JOB: &str = "this command is for the programs of `run`. Use `job stop`, `job \
    start`, `job bookmark` or `job rewind`";
const HAS_NO_PROGRAM: &str = "this command is for the programs of `run`. `job stop` holds the \
    worker still, and `restore --copy` gives its files";

/// The first row that matches counts.
#[rustfmt::skip]
pub(super) fn rule(action: Action, kind: WorkerKind, it: Standing) -> Rule {
    use Action::{
        AddJournal, Append, CommitCheckpoint, Compact, ControlProgram, FindCheckpoint, GoBack,
        OpenAs, RemoveJournal, ReopenMirror, Resume,
    };
    use Rule::{Allow, Become, Refuse};
    let library = it.is_in_library_job;
    let is_unused = !it.has_bytes && !it.has_checkpoints;

    match (kind, action) {
        (Program, OpenAs(Program) | ControlProgram | CommitCheckpoint | FindCheckpoint) => Allow,
        (Program, OpenAs(_) | ReopenMirror | Append { .. } | AddJournal) => Refuse(ONLY_RUN),
        (Program, Resume) => Refuse(NOT_FOR_LIBRARY),
        (Program, GoBack) => Refuse(NEVER_CUT),
        (Program, RemoveJournal) => Refuse(HAS_ALL_FILES),
        (Program, Compact) => Refuse(SERVERS_COMPACT),
        (_, AddJournal | RemoveJournal | Compact) => Allow,
        (Member | Wallaroo, ControlProgram | OpenAs(Program)) => Refuse(GOES_BACK_WITH_JOB),
        (Mirror | Writer, ControlProgram | OpenAs(Program)) => Refuse(HAS_NO_PROGRAM),

        (Member, Append { .. } | OpenAs(Writer | Wallaroo)) if library => Refuse(OWN_JOURNALS),
        (Member, Append { has_epoch: false, .. }) if it.is_in_doubt => Become(Writer),
        (Member, Append { has_epoch: false, is_new: true }) if it.has_checkpoints => Refuse(NOT_ITS_JOURNAL),
        (Member, OpenAs(Mirror) | ReopenMirror) if library => Refuse(CUT_BY_ROLLBACK),
        (Member, OpenAs(Mirror) | ReopenMirror) if it.is_in_doubt || !it.has_peers => Become(Mirror),
        // A script makes the checkpoints of such a member, with `checkpoint commit`.
        (Member, OpenAs(Mirror)) if it.may_be_mirrored || is_unused => Allow,
        (Member, OpenAs(Mirror)) => Refuse(CUT_BY_ROLLBACK),
        (Member, ReopenMirror) if it.may_be_mirrored || it.has_checkpoints => Allow,
        // A mirror of 0.7.0 has not said what it is.
        (Member | Writer, ReopenMirror) | (Writer, OpenAs(Mirror)) => Become(Mirror),
        (Member | Wallaroo, OpenAs(Writer)) if it.has_checkpoints => Refuse(IS_IN_CHECKPOINTS),
        (_, OpenAs(Writer)) => Become(Writer),
        (Member, FindCheckpoint) if !library => Become(Wallaroo),
        (Member, _) => Allow,

        (Wallaroo | Mirror, Resume) => Refuse(NOT_FOR_LIBRARY),
        (Wallaroo, _) => Allow,

        (Writer, Resume) if it.has_bytes => Refuse(HAS_OWN_BYTES),
        (Mirror | Writer, OpenAs(Member) | CommitCheckpoint) if library => Refuse(FIXED_MEMBERS),
        (Writer, Resume) | (Mirror | Writer, OpenAs(Member) | CommitCheckpoint) => Become(Member),
        (Mirror | Writer, GoBack) => Refuse(MAKES_NO_CHECKPOINTS),
        (Mirror | Writer, OpenAs(Wallaroo) | FindCheckpoint) if !library => Become(Wallaroo),
        (Mirror | Writer, OpenAs(_) | ReopenMirror | Append { .. } | FindCheckpoint) => Allow,
    }
}

/// Why a command for the programs of `run` is not for this kind, and what is. `None` for a program.
pub(crate) fn advice_for_program_command(kind: WorkerKind) -> Option<String> {
    match rule(Action::ControlProgram, kind, Standing::default()) {
        Rule::Refuse(advice) => Some(format!("it is {kind}, and {advice}")),
        _ => None,
    }
}
