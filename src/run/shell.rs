//! Runs a command of the user's in a shell, within a time limit.

use std::{
    io,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::AsyncReadExt,
    process::{Child, Command},
};

use super::Variables;
use crate::env::time;

const SAID_BYTES_MAX: u64 = 160;

/// A shell that is killed with its process group if it is dropped before its exit.
struct Shell(Child);

impl Drop for Shell {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // This fails if the group has just ended.
            kill_process_group(group, Signal::KILL).ok();
        }
    }
}

/// The error has the beginning of what the command wrote to stderr.
pub(super) async fn run(
    command: &str,
    variables: &Variables,
    within: Duration,
) -> Result<(), String> {
    let mut said = Vec::new();
    let how = match time::timeout(within, wait_for(command, variables, &mut said)).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => status.to_string(),
        Ok(Err(error)) => format!("cannot start it: {error}"),
        Err(_) => format!("no result within {}", humantime::format_duration(within)),
    };
    Err(match String::from_utf8_lossy(&said).trim() {
        "" => how,
        said => format!("{how}: {said:?}"),
    })
}

async fn wait_for(
    command: &str,
    variables: &Variables,
    said: &mut Vec<u8>,
) -> io::Result<ExitStatus> {
    let child = Command::new("/bin/sh")
        .args(["-c", command])
        .envs(variables.all())
        .env_remove("NOTIFY_SOCKET")
        // A shell compares this path with its working directory, and would wait for the mount.
        .env_remove("PWD")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn();
    let mut shell = Shell(child?);
    let mut stderr = shell.0.stderr.take().expect("it is piped");
    let listen = async {
        (&mut stderr).take(SAID_BYTES_MAX).read_to_end(said).await?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        failed = listen => failed,
        status = shell.0.wait() => status,
    }
}
