//! Every bound of the data model, checked against each other at compile time.

/// Longest job, worker or journal name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 255;
/// Most payload of one append, in bytes.
pub(crate) const APPEND_BYTES_MAX: usize = 1024 * 1024;
/// Most payload of one replicated batch of appends, in bytes.
pub(crate) const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Most appends in one replicated batch.
pub(crate) const BATCH_APPENDS_MAX: usize = 4096;
/// Longest encoded command, in bytes: one log entry.
pub(crate) const COMMAND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Longest message that a node takes from a client, in bytes: one command.
pub(crate) const REQUEST_BYTES_MAX: usize = COMMAND_BYTES_MAX;
/// Longest message between two processes, in bytes.
pub(crate) const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Longest `host:port` of a member, in bytes: a DNS name and a port.
pub(crate) const ADDRESS_BYTES_MAX: usize = 261;
/// Most addresses of one worker, each in another role.
pub(crate) const ROLES_PER_WORKER_MAX: usize = 16;
/// Longest name of a role, in bytes.
pub(crate) const ROLE_BYTES_MAX: usize = 64;
/// Most workers in one cluster.
pub(crate) const WORKERS_MAX: usize = 65_536;
/// Most journals of one worker.
pub(crate) const JOURNALS_PER_WORKER_MAX: usize = 1024;
/// Fewest bytes of padding behind the base of a folded journal: one record without content.
pub(crate) const PADDING_BYTES_MIN: u64 = 24;
/// Most checkpoints kept of one worker; beyond it the oldest is dropped, but never the recovery line.
pub(crate) const CHECKPOINTS_PER_WORKER_MAX: usize = 1024;
/// Most workers that one rejection names: it travels in the header of an answer.
pub(crate) const LATE_WORKERS_NAMED_MAX: usize = 16;
/// How long a server watches a worker's open writers at most, before it lets a takeover without consent fence them.
pub(crate) const WRITER_WATCH_MAX: std::time::Duration = std::time::Duration::from_secs(6);
/// Most append streams open at one node: several for each worker, since all may write through the same one.
pub(crate) const APPEND_STREAMS_MAX: usize = 4 * WORKERS_MAX;
/// Most watches of endpoints at one node: one for each worker.
pub(crate) const ENDPOINT_WATCHES_MAX: usize = WORKERS_MAX;
/// Most members of one cluster, learners included.
pub(crate) const MEMBERS_MAX: usize = 31;
/// Most standbys that are listed for one worker. More work all the same.
pub(crate) const STANDBYS_MAX: usize = 8;
/// Most ports that one `run` publishes.
pub(crate) const PUBLISHED_PORTS_MAX: usize = 16;
/// Most replaced beginnings that are kept of one journal. Beyond it two are merged, which shortens no reach.
pub(crate) const GENERATIONS_MAX: usize = 256;
/// Most bookmarks of one worker that people have made. Deploys can have as many again.
pub(crate) const BOOKMARKS_MAX: usize = 64;
/// Most bookmarks of one worker that undo rewinds.
pub(crate) const UNDOS_MAX: usize = 256;
/// Most entries in the record of a worker's deploys.
pub(crate) const DEPLOYS_MAX: usize = 10;
/// How many versions of a deployed program each host keeps.
pub(crate) const VERSIONS_KEPT: usize = 3;
const _: () = assert!(
    VERSIONS_KEPT + 1 < DEPLOYS_MAX && DEPLOYS_MAX < BOOKMARKS_MAX,
    "at each limit there is something that no rollback needs"
);
/// Most positions whose times one call asks for.
pub(crate) const POSITIONS_MAX: usize = 4096;
/// Most times of one worker that can be restored: two years of changes in every second.
pub(crate) const MARKS_MAX: usize = 1 << 16;
/// Most jobs with a size limit of their own.
pub(crate) const JOB_LIMITS_MAX: usize = 4096;
/// Most revoked certificates.
pub(crate) const REVOKED_MAX: usize = 100_000;

const _: () = assert!(
    APPEND_BYTES_MAX <= BATCH_BYTES_MAX,
    "one append fits a batch"
);
const _: () = assert!(
    BATCH_BYTES_MAX + BATCH_APPENDS_MAX * 64 < COMMAND_BYTES_MAX,
    "a full batch and its headers fit one log entry"
);
const _: () = assert!(
    COMMAND_BYTES_MAX * 2 < MESSAGE_BYTES_MAX,
    "several log entries fit one message"
);
const _: () = assert!(
    JOURNALS_PER_WORKER_MAX * (NAME_BYTES_MAX + 32) < COMMAND_BYTES_MAX,
    "a checkpoint of every journal fits one log entry"
);
const _: () = assert!(
    CHECKPOINTS_PER_WORKER_MAX > 2,
    "beside the newest checkpoint and the recovery line there is one to drop"
);

/// How fast a host's scrub has a server read its disk.
pub(crate) const SCRUB_BYTES_PER_SECOND: u64 = 32 << 20;

/// By default a worker asks for no fold of a shorter history.
pub(crate) const FOLD_BYTES_MIN: u64 = 64 << 20;

/// Most ranges of files in one request of `Journals/ReadFiles`.
pub(crate) const RANGES_MAX: usize = 30_000;

/// Most events that are kept of one job, or of the cluster itself.
pub(crate) const EVENTS_PER_JOB_MAX: usize = 500;
/// Most events in all. With the longest names they still fit one answer.
pub(crate) const EVENTS_MAX: usize = 5000;
