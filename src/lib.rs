//! dos-cluster keeps a program's files alive when its machine dies. Every change of them is streamed to a small cluster of servers, and
//! acknowledged once a majority of the servers has fsynced it.
//!
//! The command `dos-cluster run` does that for an unmodified program, and needs nothing of this library. A program in Rust can also
//! link the [`client`], with `default-features = false`, and write its files through a [`client::JournaledDir`].
//!
//! The manual is in [`docs`]; begin with [the concepts](docs::concepts). The other modules are the server and its formats, which
//! `src/README.md` explains.

#[cfg(feature = "cli")]
mod backup;
#[cfg(feature = "cli")]
mod ca;
#[cfg(feature = "cli")]
pub mod cli;
pub mod client;
pub mod codec;
#[cfg(feature = "cli")]
mod console;
// Pages for rustdoc. In a build they would compile the crate again whenever one of them changes.
#[cfg(doc)]
pub mod docs;
pub mod domain;
pub mod env;
#[cfg(feature = "server")]
pub mod gateway;
#[cfg(feature = "server")]
mod health;
#[cfg(feature = "server")]
pub mod node;
#[cfg(feature = "cli")]
mod operations;
pub mod pb;
mod planted;
mod quote;
#[cfg(feature = "server")]
pub mod raft;
#[cfg(feature = "cli")]
mod rehearsal;
#[cfg(feature = "cli")]
mod run;
#[cfg(feature = "cli")]
mod ssh;
#[cfg(feature = "server")]
pub mod storage;
#[cfg(feature = "cli")]
mod tools;
