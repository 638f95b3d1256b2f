//! dos-cluster: a replicated, fsynced store for the journals of stream-processing workers.
//!
//! Five floors; a module uses its own floor and the floors below it, never one above. The client stands beside those of the server:
//!
//! | floor | modules | what it owns |
//! | --- | --- | --- |
//! | 0 | [`domain`], [`codec`], [`pb`], `health` | the words and the rules: pure, deterministic, no I/O |
//! | 1 | [`mod@env`], `storage` | the only door to the outside world; the write-ahead log and the state store |
//! | 2 | `raft` | the only place that spells openraft |
//! | 3 | `node` | one server: configuration, append path, services, health |
//! | 4 | `gateway`, `run`, `cli` | what an old worker speaks, and a file system for any program, in front of the client; what an operator types |
//! | beside 1 to 3 | [`client`] | what a worker links: on floor 0 and [`mod@env`], without RocksDB or Raft (`default-features = false`) |
//!
//! The manual is in [`docs`].

#[cfg(feature = "cli")]
mod backup;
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
pub mod pb;
mod planted;
#[cfg(feature = "server")]
pub mod raft;
#[cfg(feature = "cli")]
mod rehearsal;
#[cfg(feature = "cli")]
mod run;
#[cfg(feature = "server")]
pub mod storage;
#[cfg(feature = "cli")]
mod tools;
