//! Finds out who listens at the program's ports. Another process there would answer clients with data that the cluster never gets.
//!
//! All of this blocks.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr, TcpStream},
    path::PathBuf,
    time::Duration,
};

use rustix::process::Pid;

use super::{
    Publish,
    addresses::{self, is_own},
    sockets::{self, Socket},
};
use crate::{
    domain::WorkerRef,
    env::time::Instant,
    run::{engine, guard, processes},
};

const PROBE_WITHIN: Duration = Duration::from_millis(500);
/// Naming a stranger reads the open files of all processes, so it is not repeated sooner.
const JUDGE_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// What counts as the program beside the descendants of `run`.
#[derive(Debug, Clone)]
pub(in crate::run) struct Ownership {
    /// Any process that works in this directory.
    pub(in crate::run) mount: PathBuf,
    /// With `--kill-command`: whatever listens, because an engine's processes cannot be told from others.
    pub(in crate::run) has_engine: bool,
}

/// What was found out about each listener, and when.
#[derive(Debug, Default)]
pub(super) struct Judged(HashMap<PathBuf, (Instant, Result<(), String>)>);

impl Judged {
    /// Fails unless a connection to `local` would reach the program. A probe is made only where no socket shows that, and only if the
    /// port `is_doubted`: it might be the program's only client.
    pub(super) fn prove(
        &mut self,
        local: SocketAddr,
        listeners: &[Socket],
        ownership: &Ownership,
        is_doubted: bool,
    ) -> Result<(), String> {
        self.0.retain(|file, (at, verdict)| {
            listeners.iter().any(|it| it.file == *file)
                && (verdict.is_ok() || at.elapsed() < JUDGE_AGAIN_AFTER)
        });
        let mut there = listeners.iter().filter(|it| it.takes(local)).peekable();
        if there.peek().is_none() {
            // An engine may forward a port by the firewall alone.
            let is_reached = (!is_own(local.ip()) || ownership.is_with_engine())
                && (!is_doubted || accepts(local));
            return is_reached
                .then_some(())
                .ok_or_else(|| format!("the program does not listen at {local}"));
        }
        there.try_for_each(|listener| {
            let judge = || (Instant::now(), ownership.judge(listener));
            let (_, verdict) = self.0.entry(listener.file.clone()).or_insert_with(judge);
            verdict
                .clone()
                .map_err(|owner| format!("{owner} listens at {local} instead of the program"))
        })
    }
}

impl Ownership {
    fn is_with_engine(&self) -> bool {
        self.has_engine
            || processes::descendants(&[])
                .into_iter()
                .filter_map(processes::name)
                .any(|it| engine::is_client(&it))
    }

    /// Fails with the name of a listener's owner, unless that is the program.
    fn judge(&self, listener: &Socket) -> Result<(), String> {
        let descendants = processes::descendants(&[]);
        let own = descendants.iter().copied().map(processes::open_files);
        let own: Vec<_> = own.collect();
        if own
            .iter()
            .flatten()
            .any(|files| files.contains(&listener.file))
            || self.is_with_engine()
        {
            return Ok(());
        }
        // A process that has changed its user or gained a capability hides its files.
        let is_hidden = own.iter().any(|it| {
            it.as_ref()
                .is_err_and(|e| e.kind() == io::ErrorKind::PermissionDenied)
        }) || descendants.into_iter().any(processes::is_hidden);
        match owner_of(listener) {
            Some((_, files)) if files.iter().any(|it| it.starts_with(&self.mount)) => Ok(()),
            None if is_hidden => Ok(()),
            owner => Err(name(listener, owner.map(|(pid, _)| pid))),
        }
    }
}

/// Fails if the program could not serve at this port. A listener of the program of `ending` does not count: another `run` on this machine
/// has started that, and ends it first.
pub(super) fn check_free(
    port: &Publish,
    listeners: &[Socket],
    ending: Option<&WorkerRef>,
) -> Result<(), String> {
    let local = port.local;
    let taken = |by: &str| {
        Err(format!(
            "{by} listens at {local} already; stop that process, or give the program another port"
        ))
    };
    for listener in listeners.iter().filter(|it| it.takes(local)) {
        let owner = owner_of(listener).map(|(pid, _)| pid);
        if !owner.zip(ending).is_some_and(|(pid, worker)| {
            processes::is_guarded_with(pid, &guard::worker_flag(worker))
        }) {
            return taken(&name(listener, owner));
        }
    }
    if ending.is_none() && !is_own(local.ip()) && accepts(local) {
        return taken("another process");
    }
    source_for(port, None).map(drop)
}

/// The address from which the program is to be connected for a `client`; `None`: the kernel's choice.
pub(super) fn source_for(port: &Publish, client: Option<IpAddr>) -> Result<Option<IpAddr>, String> {
    if !port.avoids_loopback() {
        return Ok(None);
    }
    if let Some(source) = addresses::outer(port.local.ip(), None) {
        return Ok(Some(source));
    }

    // A host without a network has only local clients.
    let is_local = client.is_none_or(|it| it.to_canonical().is_loopback());
    if port.from.is_none() && is_local && !addresses::has_network() {
        return Ok(None);
    }
    let family = if port.local.is_ipv4() { "IPv4" } else { "IPv6" };
    Err(format!(
        "connections to {} need an {family} address other than loopback as their source (from=host), but this host has none; \
         give it one, or add ,from=loopback to --publish if the program does not trust local clients",
        port.local
    ))
}

/// Whether a client with this address is the program itself, or its check.
pub(super) fn is_descendant(client: SocketAddr) -> bool {
    let files: Vec<_> = processes::descendants(&[])
        .into_iter()
        .flat_map(processes::open_files)
        .flatten()
        .collect();
    sockets::bound_to(client).any(|it| files.contains(&it.file))
}

fn accepts(address: SocketAddr) -> bool {
    TcpStream::connect_timeout(&address, PROBE_WITHIN).is_ok()
}

/// The first process that has a socket, with all its files.
fn owner_of(socket: &Socket) -> Option<(Pid, Vec<PathBuf>)> {
    let mut all = processes::all().filter_map(|pid| Some((pid, processes::open_files(pid).ok()?)));
    all.find(|(_, files)| files.contains(&socket.file))
}

fn name(socket: &Socket, owner: Option<Pid>) -> String {
    processes::names(owner.as_slice()).unwrap_or_else(|| {
        format!(
            "a process of uid {} (`ss -ltnp` as root names it)",
            socket.user
        )
    })
}
