//! Finds the hosts of a deployed worker, and runs a command there. Unlike the helper it takes no lock, so it works beside a deploy.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io::{self, IsTerminal},
    os::unix::ffi::OsStrExt,
    path::PathBuf,
};

use clap::Args;
use tokio::process::Command;

use super::{checks, deploy::Service, destination, helper, machine, site::Site, unit};
use crate::{
    console::{Context, Failure, cannot},
    domain::{WorkerRef, runner::host_of},
    env::time::{self, Duration, Instant},
    pb,
    quote::argument,
};

const POLL_EVERY: Duration = Duration::from_millis(200);

/// How the hosts of a worker are reached.
#[derive(Debug, Args)]
pub(crate) struct Route {
    /// How ssh reaches the hosts [default: as in the last deploy]
    #[arg(long, value_delimiter = ',', value_name = "[USER@]HOST,...", value_parser = destination)]
    ssh: Vec<String>,
    /// This machine's directory for the cluster's CA and environment variables [default: that of
    /// --identity, or ~/.config/dos-cluster]
    #[arg(long, value_name = "DIR")]
    ca_dir: Option<PathBuf>,
}

impl Route {
    /// The destinations that were given, by their machines' names.
    async fn given(&self) -> Result<BTreeMap<String, String>, Failure> {
        let mut given = BTreeMap::new();
        for destination in &self.ssh {
            let (name, _) = machine::configure(destination, machine::CONNECT_WITHIN).await?;
            given.insert(name, destination.clone());
        }
        Ok(given)
    }

    /// The destinations of a worker's hosts, by their names: those of its last deploy, and those in its lease.
    pub(super) async fn all(
        &self,
        context: &Context,
        worker: &WorkerRef,
    ) -> Result<BTreeMap<String, String>, Failure> {
        if !self.ssh.is_empty() {
            return self.given().await;
        }
        let site = Site::find(context, self.ca_dir.as_deref())?;
        let mut hosts = site.hosts()?;
        let mut names = BTreeSet::from_iter(
            hosts
                .workers
                .remove(&worker.to_string())
                .unwrap_or_default(),
        );
        // The output is needed most when the cluster is not well.
        match find(&site, context, worker).await {
            Ok((lease, _)) => names.extend(
                lease
                    .holder
                    .iter()
                    .chain(&lease.standbys)
                    .map(|it| host_of(&it.host).into()),
            ),
            Err(failure) if names.is_empty() => return Err(failure),
            Err(failure) => context.output.warn(&format!(
                "note: these are the hosts of the last deploy, because the cluster cannot tell the \
                 current ones: {}",
                failure.message
            )),
        }
        if names.is_empty() {
            return Err(
                Failure::refused(format!("no host of worker {worker} is known"))
                    .try_next("--ssh HOST,HOST, to name the worker's hosts"),
            );
        }
        names
            .into_iter()
            .map(|name| Ok((name.clone(), reach(&hosts.destinations, &name)?)))
            .collect()
    }

    /// The `ssh` that runs a command beside the worker's program, on its holder. If the worker
    /// `may_be_stopped`, and is, one of its standbys runs the command.
    pub(crate) async fn exec(
        &self,
        context: &Context,
        worker: &WorkerRef,
        command: &[OsString],
        may_be_stopped: bool,
    ) -> Result<std::process::Command, Failure> {
        let site = Site::find(context, self.ca_dir.as_deref())?;
        let holder = await_holder(&site, context, worker, may_be_stopped).await?;
        let mut known = site.hosts()?.destinations;
        known.extend(self.given().await?);
        let destination = match &self.ssh[..] {
            [only] => only.clone(),
            _ => reach(&known, &holder)?,
        };
        let own = [
            "dos-cluster".into(),
            "exec".into(),
            format!("--timeout={}", humantime::format_duration(context.timeout)),
            format!(
                "--output={}",
                if context.output.is_json() {
                    "json"
                } else {
                    "table"
                }
            ),
            format!("--through-ssh={worker}"),
        ];
        let mut words = Vec::from(own.map(OsString::from));
        words.extend(may_be_stopped.then(|| "--stopped".into()));
        words.extend([&["--".into()], command].concat());
        // A terminal there would join stderr to stdout.
        let has_terminal =
            io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal();
        Ok(
            ssh(&destination, &words, has_terminal, machine::CONNECT_WITHIN)
                .await?
                .into_std(),
        )
    }
}

/// A host may call itself anything, so its name is checked like a user's `--ssh`.
fn reach(known: &BTreeMap<String, String>, name: &str) -> Result<String, Failure> {
    let found = known.get(name).map_or(name, String::as_str);
    destination(found).map_err(|_| {
        Failure::refused(format!("no ssh destination is known for the host {name}"))
            .try_next("--ssh USER@HOST")
    })
}

/// A worker's lease, and the cluster's time.
async fn find(
    site: &Site,
    context: &Context,
    worker: &WorkerRef,
) -> Result<(pb::Lease, u64), Failure> {
    let client = site.cluster(context)?.client()?;
    checks::require_reachable(&client.addresses()).await?;
    let lease = client.stat_worker(worker).await?.and_then(|it| it.lease);
    let lease = lease.ok_or_else(|| {
        Failure::refused(format!(
            "the cluster has no program that runs as worker {worker}"
        ))
        .try_next("dos-cluster worker list")
    })?;
    Ok((lease, client.status().await?.now_unix_ms))
}

/// Waits through a failover.
async fn await_holder(
    site: &Site,
    context: &Context,
    worker: &WorkerRef,
    may_be_stopped: bool,
) -> Result<String, Failure> {
    let deadline = time::deadline(context.timeout);
    loop {
        let (lease, now) = find(site, context, worker).await?;
        let standbys = lease
            .standbys
            .iter()
            .filter(|it| lease.stop().is_some() && !lease.is_outdated(it));
        let standby = standbys.max_by_key(|it| (it.caught_up, it.seen_unix_ms));
        let (why, verb) = match lease.live_holder(now).or(standby) {
            _ if lease.stop().is_some() && !may_be_stopped => ("it is stopped", "start"),
            Some(holder) => return Ok(host_of(&holder.host).into()),
            None if Instant::now() >= deadline => ("no host runs its program", "show"),
            None => {
                time::sleep(POLL_EVERY).await;
                continue;
            }
        };
        let name = argument(&worker.to_string());
        return Err(Failure::refused(format!(
            "cannot run a command on the files of worker {worker}: {why}"
        ))
        .try_next(format!("dos-cluster worker {verb} {name}"))
        .try_next(match may_be_stopped {
            true => "deploy the stopped worker first, so that a host can mount its files",
            false => crate::run::exec::WITHOUT_PROGRAM,
        }));
    }
}

/// The directory that `deploy` has given a worker on this machine.
pub(crate) fn deployed_dir(worker: &WorkerRef) -> Result<PathBuf, Failure> {
    let path = Service::of(worker.clone()).unit.path();
    let text = helper::read(&path).map_err(|error| cannot("read", path.as_ref(), &error))?;
    let dir = unit::values(&text, "--dir").pop().ok_or_else(|| {
        Failure::refused(format!(
            "worker {worker} was not installed on that host by `deploy`, so \
             its directory is unknown"
        ))
        .try_next("dos-cluster exec --dir DIR, on the primary")
    })?;
    Ok(dir.into())
}

/// An `ssh` that runs a command as root.
pub(super) async fn ssh(
    destination: &str,
    words: &[OsString],
    has_terminal: bool,
    within: Duration,
) -> anyhow::Result<Command> {
    let (_, mut ssh) = machine::configure(destination, within).await?;
    // The level spares the line that says that the connection was closed.
    ssh.args([if has_terminal { "-t" } else { "-T" }, "-oLogLevel=ERROR"]);
    ssh.args(super::ssh_arguments(destination));
    let mut script =
        b"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin; set --".to_vec();
    for word in words {
        let parts: Vec<_> = word.as_bytes().split(|it| *it == b'\'').collect();
        script.extend([b" '", &parts.join(&br"'\''"[..])[..], b"'"].concat());
    }
    // The PATH of sudo may lack /usr/local/bin.
    script.extend(br#"; p=$(command -v "$1") || p=$1; shift; [ "$(id -u)" = 0 ] && exec "$p" "$@"; exec sudo -n "$p" "$@""#);
    ssh.arg(for_any_shell(&script));
    Ok(ssh)
}

/// A command that every login shell reads alike, and that has `sh` run a script.
fn for_any_shell(script: &[u8]) -> String {
    let escaped = script
        .iter()
        .map(|byte| match byte.is_ascii_alphanumeric() {
            true => char::from(*byte).to_string(),
            false => format!("\\{byte:03o}"),
        });
    format!(
        r#"exec sh -c 'eval "$(printf "$0")"' '{}'"#,
        String::from_iter(escaped)
    )
}
