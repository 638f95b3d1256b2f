//! The servers' state machine: journals, workers, checkpoints, the replicated commands that change them, and their stored forms.
//!
//! Everything here is pure and deterministic: state and a command in, an answer and changes out. Every member applies the
//! same commands in the same order and so decides the same; nothing reads a clock, a disk or a random number.

#[cfg(test)]
mod bench;
pub mod checkpoint;
pub mod commands;
pub(crate) mod deploys;
pub(crate) mod fold;
#[cfg(test)]
mod golden;
pub(crate) mod history;
pub(crate) mod job;
pub mod journal;
pub mod key;
pub(crate) mod lease;
pub mod legacy;
pub mod member;
pub mod recovery_line;
pub mod retention;
#[cfg(test)]
mod samples;
pub mod state;
pub mod value;
#[cfg(test)]
mod wire_tests;
pub mod worker;

pub use checkpoint::Checkpoint;
pub use commands::*;
pub use journal::Journal;
pub use member::Member;
pub use recovery_line::Line;
pub use retention::JobRecord;
pub use state::{State, StoreChange};
pub use worker::Worker;
