//! The processes of the demo: workers, the gateways beside them, and the restore command.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::Context as _;
use serde::Deserialize;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use super::{
    super::stage::STEP_WITHIN,
    talk::{Order, Said},
};
use crate::{
    console::{Exit, Failure, exit, lifeline::UNTIL_STDIN_CLOSES},
    env::{fs, time},
};

/// The application's name; it contains blanks, like the original's.
pub(super) const APP: &str = "Multi Partition Detector";

/// A worker's process, its host, and the gateway beside it.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) name: String,
    /// A directory that serves as its host.
    pub(super) host: PathBuf,
    /// The number, from 0, of the node that its gateway prefers.
    pub(super) node: usize,
    pub(super) gateway: Gateway,
    /// Its index in the list of children.
    child: usize,
    orders: ChildStdin,
    said: Lines<BufReader<ChildStdout>>,
}

/// A gateway process, and the address that its worker is given.
#[derive(Debug)]
pub(super) struct Gateway {
    pub(super) address: String,
    child: usize,
    /// The gateway stops when this pipe closes, which happens however this process ends.
    _lifeline: Option<ChildStdin>,
}

/// The output of `restore -o json`.
#[derive(Debug, Deserialize)]
pub(super) struct Restored {
    pub(super) epoch: u64,
    pub(super) legacy: RestoredLegacy,
    pub(super) journals: Vec<RestoredJournal>,
}

#[derive(Debug, Deserialize)]
pub(super) struct RestoredLegacy {
    pub(super) rolls_back_to: String,
}

/// The output of `restore --all -o json`.
#[derive(Debug, Deserialize)]
pub(super) struct RestoredJob {
    pub(super) workers: Vec<Restored>,
}

#[derive(Debug, Deserialize)]
pub(super) struct RestoredJournal {
    pub(super) bytes: u64,
    pub(super) members: std::collections::BTreeMap<String, u64>,
}

/// How to start a worker.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) name: &'a str,
    /// The names of all workers of the job.
    pub(super) workers: &'a [String],
    pub(super) host: &'a Path,
    /// The directory for its logs.
    pub(super) logs: &'a Path,
}

fn program() -> anyhow::Result<Command> {
    let program = std::env::current_exe()
        .context("cannot find the path of the running dos-cluster executable")?;
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("DOS_CLUSTER_") {
            command.env_remove(name);
        }
    }
    command.process_group(0).kill_on_drop(true);
    Ok(command)
}

fn log(path: &Path) -> Result<fs::File, Failure> {
    let log = fs::OpenOptions::new().append(true).create(true).open(path);
    log.map_err(|error| exit::cannot("open", path, &error))
}

fn start(mut command: Command) -> anyhow::Result<Child> {
    command
        .spawn()
        .with_context(|| format!("cannot start {command:?}"))
}

/// Addresses for other workers. Nobody listens there, because only the store is being demonstrated.
pub(super) fn addresses(host: &Path) -> [String; 2] {
    let host = host.file_name().unwrap_or_default().to_string_lossy();
    [3131, 3132].map(|port| format!("{host}:{port}"))
}

impl Gateway {
    /// Starts `dos-cluster gateway` for a job on any free port; it prefers the first endpoint.
    pub(super) async fn start(
        children: &mut Vec<Child>,
        endpoints: &[String],
        job: &str,
        logs: &Path,
    ) -> Result<Self, Failure> {
        let errors = log(&logs.join("gateways.log"))?;
        let mut command = program()?;
        command
            .args(["gateway", "--endpoints", &endpoints.join(",")])
            .args(["--listen", "127.0.0.1:0", "--job", job])
            .arg(UNTIL_STDIN_CLOSES)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors);
        let mut child = start(command)?;
        let (lifeline, said) = (child.stdin.take(), child.stdout.take());
        children.push(child);
        let said = said.context("cannot connect to the stdout of a gateway process")?;
        let mut said = BufReader::new(said).lines();
        let line = time::timeout(STEP_WITHIN, said.next_line()).await;
        let line = line.ok().and_then(Result::ok).flatten();
        let address = line
            .as_deref()
            .and_then(|line| line.strip_prefix(crate::console::lifeline::LISTENING_ON));
        let silent = || {
            Failure::error("a gateway exited or hung before it reported its address")
                .try_next("see gateways.log")
        };
        Ok(Self {
            address: address.ok_or_else(silent)?.to_owned(),
            child: children.len() - 1,
            _lifeline: lifeline,
        })
    }

    /// Kills the gateway with `kill -9`.
    pub(super) async fn kill(&self, children: &mut [Child]) {
        kill(children, self.child).await;
    }
}

/// It may have ended already.
async fn kill(children: &mut [Child], index: usize) {
    if let Some(child) = children.get_mut(index) {
        child.kill().await.ok();
    }
}

impl Member {
    /// Starts a worker on its files, and waits until it has opened them; also returns the last checkpoint that it knows to be
    /// complete.
    pub(super) async fn start(
        children: &mut Vec<Child>,
        place: Place<'_>,
        gateway: Gateway,
        node: usize,
    ) -> Result<(Self, u64), Failure> {
        let host = place.host;
        fs::create_dir_all(host).map_err(|error| exit::cannot("create", host, &error))?;
        let errors = log(&place.logs.join(format!("{}.log", place.name)))?;
        let [control, data] = addresses(host);
        let mut command = program()?;
        command
            .args(["demo-legacy-worker", "--app", APP, "--name", place.name])
            .args(["--workers", &place.workers.join(",")])
            .arg("--resilience-dir")
            .arg(host)
            .args(["--resilience-dos-server", &gateway.address])
            .args(["--my-control", &control, "--my-data", &data])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors);
        let mut child = start(command)?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        children.push(child);
        let (orders, said) =
            pipes.context("cannot connect to the stdin and stdout of a worker process")?;
        let mut member = Self {
            name: place.name.to_owned(),
            host: host.to_owned(),
            node,
            gateway,
            child: children.len() - 1,
            orders,
            said: BufReader::new(said).lines(),
        };
        match member.heard().await? {
            Said::Started { complete, .. } => Ok((member, complete)),
            other => Err(member.unexpected(&other)),
        }
    }

    /// Gives an order, and waits for the answer.
    pub(super) async fn order(&mut self, order: &Order) -> Result<Said, Failure> {
        let mut line =
            serde_json::to_vec(order).map_err(|error| Failure::error(error.to_string()))?;
        line.push(b'\n');
        // If the worker is gone, its missing answer shows that.
        self.orders.write_all(&line).await.ok();
        self.heard().await
    }

    async fn heard(&mut self) -> Result<Said, Failure> {
        let line = time::timeout(STEP_WITHIN, self.said.next_line()).await;
        let said = line.ok().and_then(Result::ok).flatten();
        let said = said.and_then(|line| serde_json::from_str(&line).ok());
        said.ok_or_else(|| {
            let message = format!("worker {} has exited or does not answer", self.name);
            Failure::error(message).try_next(format!("see {}.log", self.name))
        })
    }

    pub(super) fn unexpected(&self, said: &Said) -> Failure {
        Failure::error(format!(
            "worker {} gave an unexpected answer: {said:?}",
            self.name
        ))
    }

    /// Kills the worker with `kill -9`.
    pub(super) async fn kill(&self, children: &mut [Child]) {
        kill(children, self.child).await;
    }
}

/// Runs `dos-cluster restore` for a worker, into a new host, through `endpoints`; with `from`, only from that member.
pub(super) async fn restore(
    endpoints: &[String],
    from: Option<&str>,
    job: &str,
    name: &str,
    host: &Path,
) -> Result<Restored, Failure> {
    let [control, data] = addresses(host);
    let worker = ["--worker", name, "--control", &control, "--data", &data];
    let from = from.map(|from| ["--from", from]);
    let flags = worker.into_iter().chain(from.into_iter().flatten());
    run_restore(endpoints, job, host, &flags.collect::<Vec<_>>()).await
}

/// Runs `dos-cluster restore` for all workers of a job.
pub(super) async fn restore_all(
    endpoints: &[String],
    job: &str,
    host: &Path,
) -> Result<RestoredJob, Failure> {
    run_restore(endpoints, job, host, &["--all"]).await
}

async fn run_restore<T: serde::de::DeserializeOwned>(
    endpoints: &[String],
    job: &str,
    host: &Path,
    flags: &[&str],
) -> Result<T, Failure> {
    let mut command = program()?;
    command
        .args(["restore", "-o", "json", "--timeout", "60s"])
        .args(["--endpoints", &endpoints.join(","), "--job", job, "--to"])
        .arg(host)
        .args(flags)
        .stdin(Stdio::null());
    let output = time::timeout(STEP_WITHIN, command.output()).await;
    let output = output
        .map_err(|_| Failure::new(Exit::Timeout, format!("the restore of job {job} timed out")))?
        .with_context(|| format!("cannot start {command:?}"))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(Failure::error(format!(
            "the restore of job {job} failed: {}",
            message.trim()
        )));
    }
    let report = serde_json::from_slice(&output.stdout);
    Ok(report.with_context(|| format!("the restore of job {job} printed no valid JSON report"))?)
}
