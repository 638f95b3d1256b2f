//! The mirror of a growing file: streams it into a journal of the cluster, and knows by content what it has sent.
//!
//! ```text
//! content   what was sent of a file: its checksum, and the comparison with the cluster's bytes
//! feed      reads the next bytes of the file, and appends them to the journal
//! journal   mirrors a file that this process writes: the journal of a `JournaledDir`
//! ```

pub(crate) mod content;
pub(crate) mod feed;
mod journal;

pub(crate) use content::{compare, stat};
pub use journal::{JournalMirror, MirrorHandle, MirrorStatus};
