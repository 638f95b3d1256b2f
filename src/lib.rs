//! dos-cluster keeps a program's files alive when its machine dies. Every change of them is streamed to a small cluster of servers, and
//! acknowledged once a majority of the servers has fsynced it.
//!
//! The command `dos-cluster run` does that for an unmodified program, and needs nothing of this library. A program in Rust can also
//! link the library, with `default-features = false`. This one counts how often it was started, on whichever machine:
//!
//! ```ignore
#![doc = include_str!("docs/example.rs")]
//! ```
//!
//! | to | use |
//! | --- | --- |
//! | connect | [`Client`](client::Client) |
//! | make checkpoints of several workers' directories, and resume them together | [`Job`](client::Job) |
//! | write the files of one worker | [`JournaledDir`](client::JournaledDir) |
//! | write and read a journal without files | [`AppendStream`](client::AppendStream), [`Consumer`](client::Consumer) |
//!
//! The manual is in [`docs`]; begin with [the concepts](docs::concepts).

#![cfg_attr(
    not(feature = "cli"),
    allow(
        dead_code,
        unused_imports,
        unused_macros,
        unreachable_pub,
        reason = "folders are compiled whole, also with what only the command line uses"
    )
)]

// Only `make one` sets `without_*`, to compile no layer above the one that it tests.

// What everybody shares.
mod codec;
pub mod domain;
mod env;
pub mod pb;
mod planted;
mod quote;

// The library.
#[cfg(not(without_client))]
pub mod client;
// Pages for rustdoc. In a build they would compile the crate again whenever one of them changes.
#[cfg(doc)]
pub mod docs;
#[doc(hidden)]
pub mod internals;

// A server.
#[cfg(all(feature = "server", not(without_server)))]
mod health;
#[cfg(all(feature = "server", not(without_server)))]
mod node;
#[cfg(all(feature = "server", not(without_server)))]
mod raft;
#[cfg(feature = "server")]
mod rules;
#[cfg(all(feature = "server", not(without_server)))]
mod storage;

// A worker's host. A server has a gateway too, and the simulation rewinds volumes.
#[cfg(all(feature = "server", not(without_client)))]
mod gateway;
#[cfg(all(feature = "cli", not(without_client)))]
mod mirror;
#[cfg(all(feature = "cli", not(without_cli)))]
mod run;
#[cfg(all(any(feature = "cli", sim), not(without_client)))]
mod volume;

// The operator's commands.
#[cfg(all(feature = "cli", not(without_cli)))]
mod backup;
#[cfg(all(feature = "cli", not(without_cli)))]
mod ca;
#[cfg(all(feature = "cli", not(without_cli)))]
mod cli;
#[cfg(all(feature = "cli", not(without_cli)))]
mod console;
#[cfg(all(feature = "cli", not(without_cli)))]
mod operations;
#[cfg(all(feature = "cli", not(without_cli)))]
mod ssh;
#[cfg(all(feature = "cli", not(without_cli)))]
mod tools;
