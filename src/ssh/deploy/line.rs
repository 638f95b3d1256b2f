//! What is deployed.

use std::{ffi::OsString, net::SocketAddr, path::PathBuf, time::Duration};

/// Stands for each machine's name in the flags of [`PER_HOST`].
pub(crate) const HOST: &str = "{host}";
pub(crate) const PER_HOST: [&str; 3] = ["--address=", "--advertise=", "--host-name="];

/// A command line of `run`, and what it needs of a host.
#[derive(Debug)]
pub(crate) struct Line {
    pub(crate) flags: Vec<OsString>,
    pub(crate) command: Vec<OsString>,
    pub(crate) dir: String,
    pub(crate) workdir: PathBuf,
    pub(crate) imports: bool,
    pub(crate) published: Vec<SocketAddr>,
    /// Where the program and `--http-listen` listen.
    pub(crate) other_ports: Vec<SocketAddr>,
    /// What `run` would only write into each host's journal.
    pub(crate) warnings: Vec<String>,
    pub(crate) has_low_port: bool,
    pub(crate) stops_within: Duration,
    pub(crate) kill_command: Option<String>,
    /// As `--check-start`, if that is given.
    pub(crate) starts_within: Option<Duration>,
}
