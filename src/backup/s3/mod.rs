//! Backups in an S3 bucket, which share the data that they have in common.
//!
//! ```text
//! PREFIX/sha256/HASH         a piece of a file, named by its content
//! PREFIX/backups/NAME        a manifest; written last, so that an interrupted backup is none
//! PREFIX/checks/WHAT.RESULT  empty: what a check found out about a backup or a piece
//! PREFIX/locks/VERB-ID       empty: a running `create` or `prune`
//! ```
//!
//! With a key, all of this lies in [a subfolder](super::place), and pieces and manifests are [sealed](super::sealing).
//!
//! Keys that may not delete withdraw a check or a lock by writing a word into it.

mod address;
mod answers;
mod bucket;
mod catalog;
mod connection;
mod download;
mod lock;
mod prune;
mod refusal;
mod role;
mod self_signed;
mod settings;
mod stored;
mod upload;

pub(crate) use address::Address;
pub(crate) use bucket::Bucket;
pub(crate) use catalog::{Catalog, Condition, note, require_one_cluster};
pub(crate) use download::download;
pub(crate) use prune::{Decision, Keep, Pruned, prune};
pub(crate) use stored::Stored;
pub(crate) use upload::create;
pub(super) use {
    bucket::{Folder, Object},
    prune::REMOVED_AT_ONCE,
    stored::Hash,
};

/// Pieces under way at a time. With their size this bounds the memory.
const TRANSFERS_MAX: usize = 4;

pub(crate) const ARCHIVE_ADVICE: &str = "take this prefix out of the bucket's rule that moves objects to an archive class, and have the store restore them";
