//! What 55a07e0 offered, held against what is built now.

#![expect(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests: a failure is a panic, and nothing is simulated"
)]

mod archive;
mod commands;
mod data;
mod interfaces;
mod settings;
mod upgrade;
