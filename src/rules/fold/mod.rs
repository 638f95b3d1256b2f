//! Makes a base: records that give the same files as a journal, from that journal alone and in bounded memory.
//!
//! ```text
//! journal   | piece 1 | piece 2 | piece 3 | piece 4 |      most of pieces 2 and 3 was overwritten
//! base      | piece 1 | piece 4 | patch |                  only the patch is written
//! ```
//!
//! | file | job |
//! | --- | --- |
//! | `walk.rs`, `index.rs` | divide a journal into pieces, each with an index |
//! | `sweep.rs` | merges the indexes |
//! | `usage.rs` | counts what the files need of each piece |
//! | `choice.rs` | chooses the pieces to keep |
//! | `patch.rs` | supplies what the others had |
//! | `whole.rs` | copies everything instead |
//! | `extract.rs` | gives parts of the files, such as all that differs between two positions |
//! | `excerpt.rs`, `sought.rs` | give the records of one file, and the times at which the files of one name were written |
//! | `edit.rs`, `live.rs`, `window.rs` | what both ways use to read records, note their effect, and write new ones |

mod choice;
mod edit;
mod excerpt;
mod extract;
mod index;
mod live;
mod patch;
mod sought;
mod sweep;
#[cfg(test)]
pub(crate) mod tests;
mod usage;
mod walk;
mod whole;
mod window;

use bytes::Bytes;

#[cfg(test)]
pub(crate) use self::tests::fold_whole;
pub(crate) use self::{
    choice::{Choice, Purpose, Rules, Urgency},
    excerpt::{Excerpt, Writes},
    extract::Extract,
    patch::Patch,
    sought::Sought,
    usage::{Count, Usage},
    walk::Walk,
    whole::Compactor,
};
use crate::{
    codec::ops::OpError,
    domain::{Offset, OffsetRange},
};

/// A journal with its indexes. Both methods work like [`Read`].
pub(crate) trait Source {
    type Error: From<Unfoldable>;
    fn records(&mut self, range: OffsetRange) -> Result<Vec<Bytes>, Self::Error>;
    fn indexes(&mut self, range: OffsetRange) -> Result<Vec<Bytes>, Self::Error>;
}

/// Reads the first bytes of a range of the journal: at least one, in order.
pub(crate) type Read<'a, E> = &'a mut dyn FnMut(OffsetRange) -> Result<Vec<Bytes>, E>;

/// Why a journal cannot be folded. A fold drops nothing that it does not understand.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unfoldable {
    #[error(transparent)]
    Malformed(#[from] OpError),
    #[error(
        "the record at offset {0} has a version or an operation that this release does not know"
    )]
    Unknown(u64),
    #[error(
        "the record at offset {0} has a path that is not a valid file path inside the worker's \
        directory, or writes beyond the largest file size"
    )]
    Outside(u64),
    #[error(
        "the record at offset {0} is incomplete: it extends beyond the part of the journal \
        that is being read"
    )]
    Torn(u64),
    #[error("the compaction index for the records from offset {0} on is malformed")]
    Index(u64),
}

/// How much memory a fold may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    /// Most ranges of files that are noted at a time; each takes about 64 bytes.
    pub(crate) ranges: usize,
    /// About how many bytes are sorted at a time.
    pub(crate) window_bytes: usize,
}

impl Bounds {
    /// IMPORTANT: members with other bounds make other bytes, and so must begin each other's folds anew.
    pub(crate) const DEFAULT: Self = Self {
        ranges: 1 << 21,
        window_bytes: 8 << 20,
    };
    /// Those of a [`Patch`], whose further passes scan nothing again.
    pub(crate) const PATCH: Self = Self {
        ranges: 1 << 18,
        window_bytes: 4 << 20,
    };

    /// Those of an [`Extract`] that may take so much memory for its ranges.
    pub(crate) fn of_extract(memory_bytes: usize) -> Self {
        Self {
            ranges: memory_bytes / window::PART_MEMORY_BYTES,
            ..Self::PATCH
        }
    }
}

/// What a step of a fold has made.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Scanned,
    /// The next records of the base.
    Records(Bytes),
    /// They make the files that the journal makes up to this offset.
    Done(Offset),
}
