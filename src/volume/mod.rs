//! A host's copy of a [volume](crate::client::volume), and the volume's history. The mount and the program are in `crate::run`.
//!
//! ```text
//! local    one host's copy: whether it can be trusted, and how it is written or follows
//! copy     keeps that up to date, and promotes it
//! restore  fetches a whole copy
//! history  names earlier files, finds them, and makes them the newest again
//! ```

// The simulation has only the history.
#[cfg(not(sim))]
mod copy;
pub(crate) mod history;
#[cfg(not(sim))]
mod local;
#[cfg(not(sim))]
mod restore;

#[cfg(not(sim))]
pub(crate) use copy::{Promoted, VolumeCopy};
#[cfg(not(sim))]
pub(crate) use local::{
    Affiliation, EPOCH_SHIFT, LastTurn, LocalVolume, Prefetched, VolumeJournal, WriteBack,
};
