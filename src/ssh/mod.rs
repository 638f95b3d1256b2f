//! The work on machines through ssh. `init --ssh`, `join --ssh` and `deploy` look at all machines, report all problems, and only then take
//! their steps.
//!
//! ```text
//! machine   one connection by the system's ssh      helper    this program at its other end
//! checks    problems, ports and names               unit      systemd's units and their states
//! site      what the user's machine keeps           program   this program on a machine
//! server    what one server has, and lacks          cluster   forms, grows and upgrades a cluster
//! deploy    puts a program under `run`              archive   its settings and key for the servers
//! restore   the archive into a first server         report    what that restore has printed
//! transfer  copies an application                   remote    runs a command on a worker's host
//! logs      joins the output of all hosts
//! ```

mod archive;
mod checks;
pub(crate) mod cluster;
pub(crate) mod deploy;
mod helper;
mod logs;
mod machine;
mod program;
pub(crate) mod remote;
mod report;
mod restore;
mod server;
mod site;
mod transfer;
mod unit;

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use crate::console::{Column, Context, Failure, arguments::positive_duration, table};
pub(crate) use archive::ArchiveFlags;
pub(crate) use helper::SshHelper;
pub(crate) use logs::{Entry, Selection, logs};
pub(crate) use report::RestoredWorker;
pub(crate) use restore::RestoreFlags;
pub(crate) use site::suggest_variables;
pub(crate) use transfer::Application;

/// The machines that a command works on.
#[derive(Debug, Args)]
pub(crate) struct Targets {
    /// Machines to set up through ssh, as root or as a user with `sudo -n`
    #[arg(long, value_delimiter = ',', value_name = "[USER@]HOST,...", value_parser = destination)]
    pub(crate) ssh: Vec<String>,
    /// This machine's directory for the cluster's CA and environment variables [default: that of
    /// --identity, or ~/.config/dos-cluster]
    #[arg(long, value_name = "DIR", requires = "ssh")]
    ca_dir: Option<PathBuf>,
    /// Check the machines and print the steps, but change nothing
    #[arg(long, requires = "ssh")]
    pub(crate) dry_run: bool,
    /// How long new certificates last [default: 5 years]
    #[arg(long, value_name = "DURATION", requires = "ssh", value_parser = positive_duration)]
    valid_for: Option<std::time::Duration>,
}

impl Targets {
    pub(crate) fn are_given(&self) -> bool {
        !self.ssh.is_empty()
    }
}

/// Ssh may put a destination into the shell commands of its configuration.
fn destination(text: &str) -> Result<String, String> {
    let text = text.trim();
    let is_plain = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "@.-_:/[]".contains(c));
    let has_bare_port =
        !text.starts_with("ssh://") && (text.matches(':').count() == 1 || text.contains("]:"));
    if !is_plain
        || has_bare_port
        || text
            .split('@')
            .any(|part| part.is_empty() || part.trim_start_matches(['[', ']']).starts_with('-'))
    {
        return Err("expected HOST, USER@HOST or ssh://USER@HOST:PORT".into());
    }
    // Ssh takes the brackets of an IPv6 address only in a URL.
    match text.starts_with("ssh://") {
        true => Ok(text.into()),
        false => Ok(text.replace(['[', ']'], "")),
    }
}

/// The last arguments of `ssh` before its command. Some versions refuse an IPv6 address in a URL.
fn ssh_arguments(destination: &str) -> Vec<String> {
    let ipv6 = destination
        .strip_prefix("ssh://")
        .and_then(|it| it.split_once(']'));
    let Some((host, rest)) = ipv6 else {
        return vec!["--".into(), destination.into()];
    };
    let port = rest
        .trim_end_matches('/')
        .strip_prefix(':')
        .map(|it| format!("-oPort={it}"));
    port.into_iter()
        .chain(["--".into(), host.replace('[', "")])
        .collect()
}

fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

/// What `--dry-run` prints.
#[derive(Debug, Default, Serialize)]
struct Plan {
    steps: Vec<Planned>,
}

#[derive(Debug, Serialize)]
struct Planned {
    on: String,
    step: String,
}

impl Plan {
    const HERE: &str = "this machine";

    fn add(&mut self, on: &str, steps: impl IntoIterator<Item = impl ToString>) {
        self.steps.extend(steps.into_iter().map(|step| Planned {
            on: on.into(),
            step: step.to_string(),
        }));
    }

    fn show(&self, context: &Context) -> Result<(), Failure> {
        let columns: &[Column<Planned>] =
            &[("on", |it| it.on.clone()), ("step", |it| it.step.clone())];
        context.output.show(self, |it| table(&it.steps, columns))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_destination_is_neither_an_option_nor_a_command() {
        for good in ["n1", " root@n1.example", "ssh://a@n1:2222", "root@fd00::1"] {
            assert_eq!(super::destination(good).unwrap(), good.trim());
        }
        assert_eq!(super::destination("a@[fd00::1]").unwrap(), "a@fd00::1");
        assert_eq!(
            super::ssh_arguments("ssh://root@[fd85::3]:22"),
            ["-oPort=22", "--", "root@fd85::3"]
        );
        for bad in [
            "",
            "-oProxyCommand",
            "a@-b",
            "root@",
            "n1;id",
            "$(id)",
            "n1:22",
            "[fd00::1]:22",
            "[-o]",
            "a b",
        ] {
            assert!(super::destination(bad).is_err(), "{bad}");
        }
    }
}
