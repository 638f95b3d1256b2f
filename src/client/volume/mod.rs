//! A *volume*: the files of a worker of `dos-cluster run`, or of a job's worker. This is what a restore needs of it; a host's copy is
//! in `crate::volume`.
//!
//! ```text
//! format   how a file system is kept in the plain files of a journal
//! resync   compares local files with the cluster's, and applies what differs
//! partial  fetches only some paths, or only what differs
//! reuse    makes a volume of the plain files that a job's worker has left
//! seal     keeps other files out of its directory
//! ```

pub(crate) mod format;
// These need real files.
#[cfg(not(sim))]
mod partial;
#[cfg(not(sim))]
pub(crate) mod resync;
#[cfg(not(sim))]
mod reuse;
#[cfg(not(sim))]
pub(crate) mod seal;

#[cfg(not(sim))]
pub(super) use {partial::PartialCopy, reuse::link_files};
