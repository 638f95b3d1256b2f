//! The only door to files, sockets, clocks, threads and randomness.
//!
//! A node is built in two ways from the same source. In the normal build this module uses the operating system. With `--cfg sim`
//! it uses turmoil: simulated time, a simulated network, and a disk that loses whatever was not synced. Everything a node does to
//! the outside world goes through here, so that a whole cluster can run in one thread from one seed.
//!
//! | module | owns |
//! | --- | --- |
//! | [`fs`] | files and directories, the lock on a file, syncing a directory |
//! | [`limits`] | what the system lets the process have |
//! | [`net`] | listeners, connections, gRPC channels over them |
//! | `observe` | reading files that other code writes; never simulated |
//! | `tls` | certificates, and whom they trust |
//! | `sync` | locks |
//! | `sys` | the system calls that no library wraps |
//! | [`time`] | clocks and timers |
//! | [`rng`] | randomness |
//! | [`task`] | spawning, blocking work, the single writer behind a bounded queue |
//! | `watch` | wake-ups when a directory changes; for the command line only, never simulated |

pub mod fs;
pub mod limits;
#[cfg(sim)]
mod linked;
pub mod net;
pub(crate) mod observe;
mod private;
mod read_only;
pub mod rng;
#[cfg(feature = "server")]
mod room;
pub(crate) mod sync;
#[cfg(not(sim))]
pub(crate) mod sys;
pub mod task;
pub mod time;
pub(crate) mod tls;
#[cfg(feature = "cli")]
pub(crate) mod watch;
