//! dos-cluster keeps a program's files alive when its machine dies. Every change of them is streamed to a small cluster of servers, and
//! acknowledged once a majority of the servers has fsynced it.
//!
//! The command `dos-cluster run` does that for an unmodified program, and needs nothing of this library. A program in Rust can also
//! link the [`client`], with `default-features = false`, and write its files through a [`client::JournaledDir`].
//!
//! The manual is in [`docs`]; begin with [the concepts](docs::concepts). The other modules are the server and its formats, which
//! `src/README.md` explains.

// Only `make one` sets `without_*`, to compile no layer above the one that it tests.
#[cfg(all(feature = "cli", not(without_cli)))]
mod backup;
#[cfg(all(feature = "cli", not(without_cli)))]
mod ca;
#[cfg(all(feature = "cli", not(without_cli)))]
pub mod cli;
#[cfg(not(without_client))]
pub mod client;
pub mod codec;
#[cfg(all(feature = "cli", not(without_cli)))]
mod console;
// Pages for rustdoc. In a build they would compile the crate again whenever one of them changes.
#[cfg(doc)]
pub mod docs;
pub mod domain;
pub mod env;
#[cfg(all(feature = "server", not(without_client)))]
pub mod gateway;
#[cfg(all(feature = "server", not(without_server)))]
mod health;
#[cfg(all(feature = "cli", not(without_cli)))]
mod mirror;
#[cfg(all(feature = "server", not(without_server)))]
pub mod node;
#[cfg(all(feature = "cli", not(without_cli)))]
mod operations;
pub mod pb;
mod planted;
mod quote;
#[cfg(all(feature = "server", not(without_server)))]
pub mod raft;
#[cfg(feature = "server")]
pub mod rules;
#[cfg(all(feature = "cli", not(without_cli)))]
mod run;
#[cfg(all(feature = "cli", not(without_cli)))]
mod ssh;
#[cfg(all(feature = "server", not(without_server)))]
pub mod storage;
#[cfg(all(feature = "cli", not(without_cli)))]
mod tools;
#[cfg(all(feature = "server", not(without_client)))]
mod volume;
