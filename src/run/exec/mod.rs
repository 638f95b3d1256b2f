//! `dos-cluster exec`: a command beside the program.
//!
//! The command is a descendant of `exec`, so it has the caller's terminal and environment, and in addition the program's variables. It runs below a [guard](super::guard) of its own,
//! whose pipe comes from `run`. So it is frozen and killed as the program is, whatever becomes of `exec`.
//!
//! ```text
//! run   an Answer, as a line of JSON, with the pipe, and a nameless file that has the variables
//! exec  a byte for each signal; it shuts its side down when the command has ended
//! run   a byte, once all is durable
//! ```
//!
//! After the answer `Elsewhere`, `exec --stopped` sends a byte. If the worker is stopped, `run`
//! then takes the lease, mounts the files without the program, and answers again.

mod client;
mod server;

use std::{
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::{ffi::OsStrExt, fs::MetadataExt, net::SocketAddr},
    },
    path::Path,
};

use serde::{Deserialize, Serialize};

use crate::env::fs;
pub(crate) use client::{Executed, execute};
pub(super) use server::{Commands, Maintenance, Turn};

pub(crate) const WITHOUT_PROGRAM: &str = "`exec --stopped` after `worker stop`, to work on the files without the program; that host's `run` must still be running";

#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    Go {
        uid: u32,
        gid: u32,
        guard_flags: Vec<String>,
    },
    /// This host is the holder, but has no program at the moment.
    Starting,
    /// Says where the program is.
    Elsewhere(String),
    Refused(String),
}

/// The socket of a directory, given without links. It is abstract, because the mount hides all that `run` may write to. Anybody can use
/// such a name, so each side checks the other's user.
fn address(directory: &Path) -> io::Result<SocketAddr> {
    let parent = fs::metadata(directory.parent().unwrap_or(directory))?;
    let name = crc32c::crc32c(directory.file_name().unwrap_or_default().as_bytes());
    SocketAddr::from_abstract_name(format!(
        "dos-cluster/run/{:x}/{:x}/{name:x}",
        parent.dev(),
        parent.ino()
    ))
}
