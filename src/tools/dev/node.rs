//! A process of a dev cluster.

use std::{
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, ChildStdin, Command};

use super::ports::{Layout, write_file};
use crate::{
    console::{Context, Failure, exit, lifeline::UNTIL_STDIN_CLOSES},
    env::{fs, time},
    quote::quoted,
};

/// How long a node may take to stop in order.
const STOP_WITHIN: Duration = Duration::from_secs(15);

/// A node's process, running or ended. Dropping this kills it, so that no process is ever left behind.
#[derive(Debug)]
pub(crate) struct DevNode {
    number: usize,
    child: Child,
    log: PathBuf,
    pid_file: PathBuf,
    /// The command that starts it by hand.
    command: String,
    /// The node stops when this pipe closes, which happens however this process ends.
    _lifeline: Option<ChildStdin>,
    ended: Option<ExitStatus>,
}

impl DevNode {
    /// Starts node `number` of the cluster.
    pub(crate) fn start(layout: &Layout, number: usize) -> Result<Self, Failure> {
        let program = std::env::current_exe()
            .context("cannot find the path of the running dos-cluster executable")?;
        let (log, pid_file) = (layout.path(number, ".log"), layout.path(number, ".pid"));
        let ports = layout.ports(number);
        let data_dir = layout.path(number, "");
        let mut arguments = vec![
            "serve".into(),
            "--dev".into(),
            "--data-dir".into(),
            data_dir.into_os_string(),
            "--listen".into(),
            ports.client().into(),
            "--peer-listen".into(),
            ports.peer().into(),
            "--http-listen".into(),
            ports.http().into(),
            "--legacy-listen".into(),
            ports.legacy().into(),
        ];
        arguments.extend_from_slice(&layout.flags);
        if let Some(certs) = &layout.certs {
            arguments.extend(["--certs".into(), certs.into()]);
        }
        let words = std::iter::once(program.as_os_str())
            .chain(arguments.iter().map(|word| word.as_os_str()));
        let words: Vec<_> = words.map(|word| quoted(&word.to_string_lossy())).collect();
        let output = fs::OpenOptions::new().append(true).create(true).open(&log);
        let output = output.map_err(|error| exit::cannot("open", &log, &error))?;
        let errors = output
            .try_clone()
            .map_err(|error| exit::cannot("open", &log, &error))?;
        let mut command = Command::new(&program);
        command
            .args(&arguments)
            .arg(UNTIL_STDIN_CLOSES)
            .stdin(Stdio::piped())
            .stdout(output)
            .stderr(errors)
            // In its own group, so that Ctrl-C does not reach it: this process stops the nodes in order.
            .process_group(0)
            .kill_on_drop(true);
        for (name, _) in std::env::vars_os() {
            let is_setting = name.to_string_lossy().starts_with("DOS_CLUSTER_");
            if is_setting && name != "DOS_CLUSTER_LOG" && name != "DOS_CLUSTER_LOG_FORMAT" {
                command.env_remove(name);
            }
        }
        let mut child = command
            .spawn()
            .map_err(|error| exit::cannot("start", &program, &error))?;
        let node = Self {
            number,
            _lifeline: child.stdin.take(),
            child,
            log,
            pid_file,
            command: words.join(" "),
            ended: None,
        };
        if let Some(pid) = node.pid() {
            write_file(&node.pid_file, format!("{pid}\n").as_bytes())?;
        }
        Ok(node)
    }

    /// Its process id; `None` once it has ended.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Whether it has ended and that was reported.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended.is_some()
    }

    /// Fails if the node has ended by itself, with the end of its log.
    pub(crate) fn check_alive(&mut self) -> Result<(), Failure> {
        let Some(status) = self.poll() else {
            return Ok(());
        };
        let message = format!(
            "node n{} has ended ({status}): {}",
            self.number,
            self.last_words()
        );
        Err(Failure::error(message).try_next(format!("see its log, {}", self.log.display())))
    }

    /// Reports that the node has ended; only once.
    pub(crate) fn news_of_its_end(&mut self) -> Option<String> {
        if self.ended.is_some() {
            return None;
        }
        let status = self.poll()?;
        Some(format!(
            "node n{} has ended ({status}); its log is {}; to start it again:\n  {}",
            self.number,
            self.log.display(),
            self.command
        ))
    }

    /// How it ended; `None` while it runs.
    fn poll(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.child.try_wait().ok().flatten();
        }
        self.ended
    }

    /// The last lines of its log, for an error message.
    fn last_words(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        let tail = &log[log.len().saturating_sub(2_000)..];
        let tail = String::from_utf8_lossy(tail);
        let lines: Vec<_> = tail
            .lines()
            .rev()
            .filter(|line| !line.is_empty())
            .take(3)
            .collect();
        lines.into_iter().rev().collect::<Vec<_>>().join("\n")
    }

    /// Kills the process with `kill -9`.
    pub(crate) async fn kill_9(&mut self) {
        // It may have ended already.
        self.child.kill().await.ok();
        self.poll();
    }

    /// Asks the node to stop in order.
    fn ask_to_stop(&self) {
        // `id` is `None` after the child was waited for, so the pid cannot belong to another process.
        let pid = self
            .pid()
            .and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        if let Some(pid) = pid {
            kill_process(pid, Signal::TERM).ok();
        }
    }

    async fn wait_for_its_end(&mut self, context: &Context) {
        if time::timeout(STOP_WITHIN, self.child.wait()).await.is_err() {
            let line = format!(
                "node n{} did not stop within {STOP_WITHIN:?}, and was killed",
                self.number
            );
            context.output.talk(&line);
            self.child.kill().await.ok();
        }
        fs::remove_file(&self.pid_file).ok();
    }
}

/// Stops all nodes in order; asks all of them at once, so that none waits for another.
pub(crate) async fn stop_all(nodes: &mut [DevNode], context: &Context) {
    for node in nodes.iter() {
        node.ask_to_stop();
    }
    for node in nodes {
        node.wait_for_its_end(context).await;
    }
}
