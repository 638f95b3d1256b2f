//! The report of a restore.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use super::fetch::Fetched;
use crate::{
    client::replay::Refusal,
    domain::{Addresses, CheckpointId, Epoch, JournalKind, JournalName, Offset, TakenOver},
};

/// Most refused paths that are reported.
pub(super) const REFUSED_MAX: usize = 1000;

/// A restored journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredJournal {
    /// Its name, which is also its file's name in the directory.
    pub name: JournalName,
    /// Decides how it was restored: `ops` journals were also replayed.
    pub kind: JournalKind,
    /// Its length here and in the cluster.
    pub bytes: u64,
    /// The worker has released the bytes before this offset. The file has zeros there.
    pub released: Offset,
    /// Bytes fetched from each member, by client address.
    pub members: BTreeMap<String, u64>,
    /// Records replayed.
    pub records: u64,
    /// Records of a newer version or with an unknown op, which were skipped.
    pub unknown_records: u64,
}

impl RestoredJournal {
    /// Reports on every journal of a takeover.
    pub(super) fn all(taken: &TakenOver, replayed: &Replayed) -> Vec<Self> {
        let journal = |(name, (_, kind, tail)): (&JournalName, &(_, JournalKind, Offset))| {
            let records = replayed.records.get(name).copied();
            let (records, unknown_records) = records.unwrap_or_default();
            Self {
                name: name.clone(),
                kind: *kind,
                bytes: tail.0,
                released: replayed
                    .released
                    .get(name)
                    .copied()
                    .unwrap_or_default()
                    .min(*tail),
                members: replayed.fetched.get(name).cloned().unwrap_or_default(),
                records,
                unknown_records,
            }
        };
        taken.journals.iter().map(journal).collect()
    }
}

/// A path of an operation that was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedPath {
    /// The journal.
    pub journal: JournalName,
    /// The path, as in the journal; bytes that are not UTF-8 are replaced.
    pub path: String,
    /// Offset of its first refused record.
    pub offset: Offset,
    /// The reason.
    pub why: RefusalReason,
    /// How many records have this path.
    pub records: u64,
}

/// Why a path was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RefusalReason {
    /// The path itself is not allowed.
    #[error(transparent)]
    Path(Refusal),
    /// The name is reserved.
    #[error(
        "the name is reserved for a journal's own file, or for the file in which dos-cluster \
        records the worker's identity"
    )]
    Reserved,
    /// The path is a journal whose own file could not be in the directory.
    #[error(
        "the journal has a name that dos-cluster reserves for the file with the worker's identity: \
         read the journal with `dos-cluster journal read`"
    )]
    ReservedJournal,
    /// The path is not one of this legacy worker's files, or is a journal beside the volume of `run`.
    #[error("it is not one of the files that belong in this worker's directory")]
    NotThisWorkers,
    /// The write would end beyond the longest possible file; with the replay's message.
    #[error("{0}")]
    Range(String),
}

/// A torn last record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    /// The journal.
    pub journal: JournalName,
    /// Offset of the record.
    pub at: Offset,
    /// How many bytes of it exist.
    pub bytes: u64,
    /// Whether it was cut off, here and in the cluster. It is not if a checkpoint covers it: then the journal ends here for good,
    /// and the worker continues in another one.
    pub cut: bool,
}

/// The report of a successful restore.
#[derive(Debug, Clone)]
pub struct RestoreReport {
    /// The directory.
    pub directory: PathBuf,
    /// The epoch of the new incarnation.
    pub epoch: Epoch,
    /// The restored checkpoint; `None` for the latest bytes.
    pub checkpoint: Option<CheckpointId>,
    /// The takeover's log index.
    pub log_index: u64,
    /// The journals, by name.
    pub journals: Vec<RestoredJournal>,
    /// Number of files that the operations have made, without those they removed again.
    pub files: u64,
    /// Refused paths; the first thousand. A journal whose own name is reserved is among them, and was not replayed.
    pub refused: Vec<RefusedPath>,
    /// Torn last records.
    pub torn: Vec<TornTail>,
    /// Directories beside `directory` that could not be removed; this restore or earlier ones have made them.
    pub left: Vec<PathBuf>,
    /// How long it took.
    pub elapsed: Duration,
    /// The part that only legacy workers have; `None` for any other.
    pub legacy: Option<LegacyReport>,
}

/// The part of a restore's report that only legacy workers have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LegacyReport {
    /// The prefix of its files' names: application and worker.
    pub prefix: String,
    /// The checkpoint that the worker rolls back to when it is started.
    pub rolls_back_to: CheckpointId,
    /// The names of all files that were put into the directory.
    pub files: Vec<String>,
    /// Paths in its journal that do not belong to its files, and were skipped; the first thousand.
    pub skipped: Vec<RefusedPath>,
    /// The worker's other journals, of other applications or of none: they stay in the cluster.
    pub others: Vec<JournalName>,
    /// Journals that were cut, here and in the cluster.
    pub cut: Vec<CutTail>,
    /// Warnings for the operator, to read before the worker is started.
    pub warnings: Vec<String>,
}

/// An end of a journal that was cut off.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CutTail {
    /// The journal.
    pub journal: JournalName,
    /// The new end of the journal.
    pub at: Offset,
    /// How many bytes were cut off.
    pub bytes: u64,
}

/// What a replay has made, and what it has passed over.
#[derive(Debug, Default)]
pub(crate) struct Replayed {
    /// Number of files that the operations have made.
    pub(super) files: u64,
    /// How many records of each journal were replayed, and how many skipped.
    pub(super) records: BTreeMap<JournalName, (u64, u64)>,
    pub(super) refused: Vec<RefusedPath>,
    pub(super) torn: Vec<TornTail>,
    pub(super) legacy: Option<LegacyReport>,
    /// What was fetched for it.
    pub(super) fetched: Fetched,
    pub(super) released: super::folds::Released,
}

/// The part of a plan that depends on the kind of worker.
#[derive(Debug, Default)]
pub(super) struct Planned {
    pub(super) prefix: Option<String>,
    pub(super) endpoint: Option<Addresses>,
    pub(super) warnings: Vec<String>,
}

/// Says that so many paths were refused, and why the first was.
pub(crate) fn refusal(count: usize, path: &str, why: &impl std::fmt::Display) -> String {
    let were = if count == 1 { "was" } else { "were" };
    format!("{count} of its paths {were} refused; the first is {path:?}: {why}")
}

/// Whether a path was refused for want of a path rule, which only whoever restores can give.
pub(crate) fn is_unmapped(why: &RefusalReason) -> bool {
    matches!(why, RefusalReason::Path(Refusal::Unmapped))
}
