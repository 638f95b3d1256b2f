//! One `dos-cluster run`. Its program only says that the files are mounted, and waits for the end of its input. Its guard freezes
//! the pods while the lease is expired, and kills their processes when the mount ends.

use std::{collections::VecDeque, io, process::Stdio};

use dos_cluster::client::Client;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    sync::watch,
};

use super::{Options, copies::LocalCopy};
use crate::volume::Volume;

/// How many of the last lines of `run` explain its exit.
const LINES_KEPT: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum State {
    /// It waits for the lease, or restores the files.
    Starting,
    Mounted,
    Stopping,
    /// With its last lines, unless all changes are durable.
    Ended(Result<(), String>),
}

/// Dropping this stops the process.
#[derive(Debug)]
pub(super) struct Run {
    state: watch::Receiver<State>,
    is_wanted: watch::Sender<bool>,
    /// Whether the copy has its note, so that pods may have the files.
    pub(super) is_noted: bool,
}

impl Run {
    pub(super) fn start(
        cluster: &Client,
        options: &Options,
        volume: &Volume,
        copy: &LocalCopy,
    ) -> io::Result<Self> {
        let worker = volume.worker.clone();
        let child = Command::new("dos-cluster")
            .arg("run")
            .arg(format!(
                "--endpoints={}",
                cluster.options().endpoints.join(",")
            ))
            .args([
                format!("--job={}", worker.job),
                format!("--worker={}", worker.worker),
                format!("--host-name={}", options.name),
            ])
            .args(
                volume
                    .settings
                    .lease
                    .map(|it| format!("--lease={}ms", it.as_millis())),
            )
            .arg("--pods-dir")
            .arg(options.kubelet_dir.join("pods"))
            .arg("--dir")
            .arg(copy.files())
            .arg("--max-size-file")
            .arg(copy.size())
            .args(["--", "sh", "-c", "echo; read -r _; exit 0"])
            .envs([dos_cluster::internals::env::net::known_names()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let ((told, state), (is_wanted, wanted)) =
            (watch::channel(State::Starting), watch::channel(true));
        let copy = copy.clone();
        tokio::spawn(async move {
            let ended = follow(child, &worker.to_string(), &told, wanted).await;
            if let Err(error) = ended.as_ref().map_or(Ok(()), |()| note_as_sent(&copy)) {
                tracing::warn!(%worker, %error, "the local copy stays until the volume is mounted again");
            }
            if let Err(error) = copy.touch() {
                tracing::warn!(%worker, %error, "a restore that is unfinished may have to begin anew");
            }
            told.send_replace(State::Ended(ended));
        });
        Ok(Self {
            state,
            is_wanted,
            is_noted: false,
        })
    }

    pub(super) fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// Waits until it is mounted, or has ended.
    pub(super) async fn settled(&mut self) -> State {
        self.state
            .wait_for(|it| matches!(it, State::Mounted | State::Ended(_)))
            .await
            .ok();
        self.state()
    }

    /// Waits until all changes are durable and the lease is released. If this is cancelled, the process stops all the same.
    pub(super) async fn stop(&mut self) {
        self.is_wanted.send_replace(false);
        self.state
            .wait_for(|it| matches!(it, State::Ended(_)))
            .await
            .ok();
    }

    /// Whether it is mounted or on its way there, and stays so.
    pub(super) fn goes_on(&self) -> bool {
        *self.is_wanted.borrow() && matches!(self.state(), State::Starting | State::Mounted)
    }
}

fn note_as_sent(copy: &LocalCopy) -> io::Result<()> {
    let Some((mut note, _)) = copy.note()? else {
        return Ok(());
    };
    note.is_sent = true;
    copy.set_note(&note)
}

async fn follow(
    mut child: Child,
    worker: &str,
    state: &watch::Sender<State>,
    mut wanted: watch::Receiver<bool>,
) -> Result<(), String> {
    let mut input = child.stdin.take();
    let mut starts = BufReader::new(child.stdout.take().expect("it is piped")).lines();
    let mut lines = BufReader::new(child.stderr.take().expect("it is piped")).split(b'\n');
    let mut said = VecDeque::new();
    let status = loop {
        let is_starting = *state.borrow() == State::Starting;
        let goes_on = tokio::select! {
            biased;
            Ok(Some(line)) = lines.next_segment() => {
                let line = String::from_utf8_lossy(&line).trim().to_owned();
                tracing::info!(worker, "run: {line}");
                said.push_back(line);
                said.drain(..said.len().saturating_sub(LINES_KEPT));
                continue;
            }
            status = child.wait() => break status,
            // A second start follows a rewind. The pods have the earlier mount, and are replaced once the lease is free.
            Ok(Some(_)) = starts.next_line(), if input.is_some() => is_starting,
            _ = wanted.wait_for(|it| !it), if input.is_some() => false,
        };
        state.send_replace(if goes_on {
            State::Mounted
        } else {
            State::Stopping
        });
        if !goes_on {
            input = None;
            if let Some(pid) = child
                .id()
                .filter(|_| is_starting)
                .and_then(|it| Pid::from_raw(it.cast_signed()))
            {
                // It fails only if the process is gone.
                kill_process(pid, Signal::TERM).ok();
            }
        }
    };
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) if said.is_empty() => Err(format!("`dos-cluster run` has ended with {status}")),
        Ok(_) => Err(Vec::from(said).join(" ")),
        Err(error) => Err(format!("cannot wait for `dos-cluster run`: {error}")),
    }
}
