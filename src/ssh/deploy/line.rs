//! What is deployed.

use std::{ffi::OsString, net::SocketAddr, path::PathBuf, time::Duration};

use crate::run::{APP, with_app};

/// Stands for each machine's name in the flags of [`PER_HOST`].
pub(crate) const HOST: &str = "{host}";
pub(crate) const PER_HOST: [&str; 3] = ["--address=", "--advertise=", "--host-name="];

/// A command line of `run`, and what it needs of a host.
#[derive(Debug)]
pub(crate) struct RunCommand {
    pub(crate) flags: Vec<OsString>,
    pub(crate) command: Vec<OsString>,
    pub(crate) dir: String,
    pub(crate) workdir: PathBuf,
    pub(crate) imports: bool,
    /// Whether `from=host` needs an IPv4 address.
    pub(crate) needs_ipv4: bool,
    pub(crate) published: Vec<SocketAddr>,
    /// Where the program and `--http-listen` listen.
    pub(crate) other_ports: Vec<SocketAddr>,
    pub(crate) has_low_port: bool,
    pub(crate) stops_within: Duration,
    pub(crate) kill_command: Option<String>,
    /// As `--check-start`, if that is given.
    pub(crate) starts_within: Option<Duration>,
}

impl RunCommand {
    /// Puts the path of the application's copy in place of `{app}`.
    pub(super) fn set_app(&mut self, app: &str) {
        for word in self.flags.iter_mut().chain(&mut self.command) {
            *word = with_app(word, app);
        }
        self.workdir = with_app(self.workdir.as_os_str(), app).into();
        self.kill_command = self.kill_command.take().map(|it| it.replace(APP, app));
    }

    /// Publishes for both families the ports that were given without an address, unless the line does so already.
    pub(super) fn publish_for_ipv6(&mut self) {
        for flag in &mut self.flags {
            let text = flag.to_string_lossy().into_owned();
            let given = text
                .strip_prefix("--publish=")
                .and_then(|it| it.split_once('='));
            let Some((Ok(port), rest)) = given.map(|(port, rest)| (port.parse::<u16>(), rest))
            else {
                continue;
            };
            if !self
                .published
                .iter()
                .any(|it| it.port() == port && it.is_ipv6())
            {
                *flag = format!("--publish=[::]:{port}={rest}").into();
                for public in self
                    .published
                    .iter_mut()
                    .filter(|it| it.port() == port && it.ip().is_unspecified())
                {
                    public.set_ip(std::net::Ipv6Addr::UNSPECIFIED.into());
                }
            }
        }
    }
}
