//! The counters for new numbers, and the hash by which members compare their states.

use crate::domain::{ClusterVersion, Epoch, Writer};

/// The next numbers to allocate, and the chained hash of all applied commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counters {
    /// The next worker's number.
    pub next_worker: u64,
    /// The next journal's number.
    pub next_journal: u64,
    /// The next node's number.
    pub next_node: u64,
    /// The highest writer number of any deleted journal. A new journal's writers get higher ones, so that nobody takes it for a
    /// deleted journal of the same name.
    pub last_deleted_writer: Writer,
    /// Equal on two members that have applied the same log, and have changed the same records in the same way.
    pub hash: u64,
    /// The version of the commands and rules in force.
    pub version: ClusterVersion,
    /// Smaller epochs are not given any more.
    pub first_epoch: Epoch,
    /// The operator has given up what was written under smaller epochs and is not in this cluster. 0 if nothing was given up.
    pub abandoned_below: Epoch,
    /// The generations of the removed workers' endpoints, plus 1 for each worker: keeps [`State::endpoint_changes`] growing.
    ///
    /// [`State::endpoint_changes`]: super::State::endpoint_changes
    pub removed_generations: u64,
}

impl Default for Counters {
    fn default() -> Self {
        Self {
            next_worker: 1,
            next_journal: 1,
            next_node: 1,
            last_deleted_writer: Writer(0),
            hash: 0,
            version: ClusterVersion::FIRST,
            first_epoch: Epoch(1),
            abandoned_below: Epoch(0),
            removed_generations: 0,
        }
    }
}

impl Counters {
    /// Chains an applied entry into the hash of all earlier ones.
    pub(in crate::rules) fn chain(&mut self, log_index: u64, digest: u32) {
        self.hash = chain(self.hash, log_index, digest);
    }
}

/// splitmix64's finaliser (Steele, Lea, Flood 2014) over the three.
fn chain(hash: u64, log_index: u64, digest: u32) -> u64 {
    let mut x =
        hash ^ log_index.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ u64::from(digest).rotate_left(17);
    x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}
