//! The kinds of journals, and the names that have a meaning.

use super::ids::JournalName;

/// The journal of a worker of `run`.
pub(crate) const VOLUME_JOURNAL: &str = "dos-run.store";
/// Two files of a volume: its table of names, and the one that is written last when it is created.
pub(crate) const NAMES_FILE: &str = "names";
pub(crate) const FORMAT_FILE: &str = "format";

const FOLD_PREFIX: &str = ".dos-fold.";

/// Whether a journal is the copy of another one's files that a worker of an earlier release makes to fold it. Until that is done nobody needs it.
#[must_use]
pub(crate) fn is_fold_copy(name: &[u8]) -> bool {
    name.starts_with(FOLD_PREFIX.as_bytes())
}

/// The name of the copy of a journal's files. It sorts before the journal, so that a restore replays it first; `None` if that cannot be.
#[must_use]
pub(crate) fn fold_copy(journal: &JournalName) -> Option<JournalName> {
    let name = format!("{FOLD_PREFIX}{journal}");
    let sorts_before = name.as_str() < journal.as_str();
    JournalName::new(&name).ok().filter(|_| sorts_before)
}

/// How a restore treats a journal's bytes. The cluster itself looks only into those of legacy workers, for their checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum JournalKind {
    /// Length-prefixed file operations; a restore replays them into files.
    Ops,
    /// Opaque bytes; a restore writes them to one file.
    Raw,
}

impl JournalKind {
    /// `ops` or `raw`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ops => "ops",
            Self::Raw => "raw",
        }
    }
}
