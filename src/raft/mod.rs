//! The only place that spells openraft: one replicated group of this node.
//!
//! Floor 3 sees [`Group`]: commands go in, answers come out, and the applied state is read through a [`StateView`]. What
//! openraft calls vote, log id or membership stays in here, so that a new version of it is a change of this folder.
//!
//! ```text
//! propose -> openraft core -> log_store (write-ahead log) ----> fsync here
//!                          -> network -> follower's service --> fsync there
//!            commit (a majority) -> state_machine (core) -> answer
//!                                                        -> state store
//! ```
//! The order of the log's marks: `purged <= snapshot <= applied <= commit`, and `purged <= synced`; a commit may be ahead of this
//! node's own sync, never of a majority's.

#![expect(
    unreachable_pub,
    reason = "openraft's associated types must be pub, in modules that nobody else sees"
)]

mod build_snapshot;
mod clocks;
mod compaction;
mod connection;
mod disks;
mod fast_election;
mod findings;
mod greetings;
mod group;
mod history;
mod image;
mod lag;
mod leader_contact;
mod log_store;
mod network;
mod peers;
mod pings;
mod promises;
mod read_ahead;
mod receive_snapshot;
mod recent;
mod replicate;
mod retention;
mod send_snapshot;
mod service;
#[cfg(sim)]
mod simulated_runtime;
mod snapshot;
mod spares;
mod state_check;
mod state_machine;
mod status;
mod status_changes;
mod stopped;
mod timers;
mod transfers;
mod types;
mod worker_changes;

pub use connection::{FIRST_BYTE, Handshake};
pub use disks::{Disks, NoNewData};
pub use group::{Group, GroupOptions, ProposeError, Proposed, StartError};
#[cfg(feature = "cli")]
pub(crate) use image::mark_of_image;
pub use image::{end_of_image, make_image};
pub use peers::{PeerIdentity, replaced};
pub(crate) use promises::{give_up_log, last_lost, remembered_members, remembers_others};
pub use service::RaftService;
pub use snapshot::checksum;
pub use state_check::StateVerdict;
pub use state_machine::StateView;
pub use status::{GroupStatus, MemberProgress, Role};
pub(crate) use stopped::begin_restored;
pub use stopped::{StoppedGroup, prepare_refill};

use state_machine::StateMachine;
use types::TypeConfig;

type RaftHandle = openraft::Raft<TypeConfig, StateMachine>;

#[cfg(test)]
mod tests;
