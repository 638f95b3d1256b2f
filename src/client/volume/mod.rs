//! A *volume*: the files of a worker of `dos-cluster run`. This is the client's half of `run`; the mount and the program are in `crate::run`.
//!
//! ```text
//! format   how a file system is kept in the plain files of a journal
//! local    one host's copy: whether it can be trusted, and how it is written or follows
//! copy     keeps that up to date, and promotes it
//! partial  fetches only some paths
//! seal     keeps other files out of its directory
//! ```
//!
//! Every restore reads the format. The rest is built with the command line only.

#[cfg(feature = "cli")]
mod copy;
#[cfg_attr(
    not(feature = "cli"),
    allow(unused, reason = "only `run` writes a volume")
)]
pub(crate) mod format;
#[cfg(feature = "cli")]
mod local;
#[cfg(feature = "cli")]
mod partial;
#[cfg(feature = "cli")]
pub(crate) mod seal;

#[cfg(feature = "cli")]
pub(super) use partial::PartialCopy;
#[cfg(feature = "cli")]
pub(crate) use {
    copy::{Promoted, VolumeCopy},
    local::{Affiliation, EPOCH_SHIFT, LastTurn, LocalVolume, Prefetched, VolumeJournal},
};
