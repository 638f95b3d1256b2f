//! The servers' state machine: journals, workers, checkpoints, the replicated commands that change them, and their stored forms.
//!
//! Everything here is pure and deterministic: state and a command in, an answer and changes out. Every member applies the
//! same commands in the same order and so decides the same; nothing reads a clock, a disk or a random number.

#[cfg(test)]
mod bench;
pub(crate) mod checkpoint;
pub(crate) mod commands;
pub(crate) mod deploys;
pub(crate) mod events;
pub(crate) mod fold;
#[cfg(test)]
mod golden;
pub(crate) mod history;
pub(crate) mod job;
pub(crate) mod journal;
pub(crate) mod key;
pub(crate) mod kinds;
pub(crate) mod lease;
pub(crate) mod legacy;
pub(crate) mod member;
pub(crate) mod recovery_line;
pub(crate) mod retention;
#[cfg(test)]
mod samples;
pub(crate) mod state;
pub(crate) mod value;
#[cfg(test)]
mod wire_tests;
pub(crate) mod worker;

pub(crate) use checkpoint::Checkpoint;
pub use commands::*;
pub(crate) use journal::Journal;
pub(crate) use member::Member;
pub(crate) use recovery_line::Line;
pub(crate) use retention::JobRecord;
pub use state::State;
pub(crate) use state::StoreChange;
pub(crate) use worker::Worker;
