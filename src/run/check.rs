//! `--check`: finds out when the program serves, and when it has failed.

use std::{cell::Cell, convert::Infallible, io, process::Stdio, time::Duration};

use rustix::process::{self, Pid, Signal, WaitOptions};
use tokio::{io::AsyncReadExt, process::Command};

use super::{Run, gate::Gate};
use crate::{
    env::time::{self, Instant},
    pb::ProgramStage,
};

/// How often a starting program is looked at: at first, and after a second.
const STARTING_EVERY: (Duration, Duration) =
    (Duration::from_millis(20), Duration::from_millis(200));
/// A program is stable after so many good checks in a row.
const STABLE_AFTER: u32 = 10;
/// A change that is not durable after this time may be what the program waits for.
const SLOW: Duration = Duration::from_millis(100);
/// For so long after such a wait, a program may still be working off its queue.
const RECOVERY: Duration = Duration::from_secs(1);
const SAID_BYTES_MAX: u64 = 160;

/// The options that begin with `--check`.
#[derive(Debug, Clone)]
pub(crate) struct Check {
    pub(crate) command: String,
    pub(crate) every: Duration,
    pub(crate) timeout: Duration,
    pub(crate) failures: u32,
    pub(crate) start_within: Duration,
}

impl Run<'_> {
    /// Reports the stages of a program that was just started. Returns when it has failed, with the reason.
    pub(super) async fn watch_program(&self, gate: &Gate) -> String {
        let Some(check) = &self.check else {
            let began = Instant::now();
            while !self.ports.is_program_listening() {
                time::sleep(pause_while_starting(began)).await;
            }
            self.status.reach(ProgramStage::Stable);
            return std::future::pending().await;
        };
        let waited_at = Cell::new(None);
        tokio::select! {
            why = self.repeat(check, &waited_at) => why,
            never = note_waits(gate, &waited_at) => match never {},
        }
    }

    async fn repeat(&self, check: &Check, waited_at: &Cell<Option<Instant>>) -> String {
        let (started, mut verdict) = (Instant::now(), Verdict::default());
        let mut last = started;
        loop {
            let began = Instant::now();
            let result = check.once().await;
            let is_excused = waited_at.get().is_some_and(|at| at + RECOVERY >= began);
            let took = std::mem::replace(&mut last, Instant::now()).elapsed();
            match result {
                Ok(()) => self.status.reach(verdict.passed()),
                // Every other host would wait for the cluster, too.
                Err(why) if is_excused => tracing::info!(
                    "the check has failed while changes waited for the cluster: {why}"
                ),
                Err(why) => {
                    if let Some(verdict) = verdict.failed(check, took) {
                        return format!("{verdict} ({why})");
                    }
                    if verdict.has_served {
                        tracing::warn!("the check has failed: {why}");
                    }
                }
            }
            time::sleep(if verdict.has_served {
                check.every
            } else {
                pause_while_starting(started).min(check.every)
            })
            .await;
        }
    }
}

fn pause_while_starting(began: Instant) -> Duration {
    (began.elapsed() / 5).clamp(STARTING_EVERY.0, STARTING_EVERY.1)
}

/// Notes the last time at which a change had to wait for the cluster.
async fn note_waits(gate: &Gate, waited_at: &Cell<Option<Instant>>) -> Infallible {
    loop {
        let end = gate.end();
        time::sleep(SLOW).await;
        if gate.durable() < end {
            waited_at.set(Some(Instant::now()));
        }
    }
}

/// Counts the results of a program's checks.
#[derive(Debug, Default)]
struct Verdict {
    has_served: bool,
    /// The time that it has had to start, without the cluster's delays.
    starting_for: Duration,
    passes: u32,
    failures: u32,
}

impl Verdict {
    fn passed(&mut self) -> ProgramStage {
        (self.has_served, self.failures) = (true, 0);
        self.passes = self.passes.saturating_add(1);
        if self.passes >= STABLE_AFTER {
            ProgramStage::Stable
        } else {
            ProgramStage::Serving
        }
    }

    /// Counts a failure that came `after` the last result. Returns a reason if the program is to be ended.
    fn failed(&mut self, check: &Check, after: Duration) -> Option<String> {
        if !self.has_served {
            self.starting_for += after;
            let within = humantime::format_duration(check.start_within);
            return (self.starting_for >= check.start_within)
                .then(|| format!("its check has not passed within {within}"));
        }
        (self.passes, self.failures) = (0, self.failures + 1);
        (self.failures >= check.failures)
            .then(|| format!("its check has failed {} times", self.failures))
    }
}

impl Check {
    /// Runs the command; the error has the beginning of what it wrote to stderr.
    async fn once(&self) -> Result<(), String> {
        let mut said = Vec::new();
        let ended = time::timeout(self.timeout, self.run(&mut said)).await;
        let how = match ended {
            Ok(Ok(status)) if status.success() => return Ok(()),
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => format!("cannot start it: {error}"),
            Err(_) => format!(
                "no result within {}",
                humantime::format_duration(self.timeout)
            ),
        };
        Err(match String::from_utf8_lossy(&said).trim() {
            "" => how,
            said => format!("{how}: {said:?}"),
        })
    }

    async fn run(&self, said: &mut Vec<u8>) -> io::Result<std::process::ExitStatus> {
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", &self.command])
            .env_remove("NOTIFY_SOCKET")
            .process_group(0);
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let _group = Group(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
        let mut stderr = child.stderr.take().expect("it is piped");
        let listen = async {
            (&mut stderr).take(SAID_BYTES_MAX).read_to_end(said).await?;
            tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            failed = listen => failed,
            status = child.wait() => status,
        }
    }
}

/// The processes of one check. They are killed when this is dropped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        // This fails if all have exited. Those that the shell has left are children of `run`, which is a subreaper.
        if let Some(group) = self
            .0
            .filter(|it| process::kill_process_group(*it, Signal::KILL).is_ok())
        {
            crate::env::task::spawn(async move {
                while process::waitpgid(group, WaitOptions::NOHANG).is_ok() {
                    time::sleep(Duration::from_millis(10)).await;
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_in_a_row_or_a_start_that_takes_too_long_end_a_program() {
        let second = Duration::from_secs(1);
        let check = Check {
            command: String::new(),
            every: second,
            timeout: second,
            failures: 2,
            start_within: 4 * second,
        };
        for (results, is_ended) in [
            ("---", false),
            ("----", true),
            ("---+-", false),
            ("+--", true),
            ("+-+-+-+-", false),
        ] {
            let (mut verdict, mut ended) = (Verdict::default(), None);
            for result in results.chars() {
                assert_eq!(ended, None, "{results}");
                match result {
                    '+' => assert_eq!(verdict.passed(), ProgramStage::Serving),
                    _ => ended = verdict.failed(&check, second),
                }
            }
            assert_eq!(ended.is_some(), is_ended, "{results}");
        }
    }
}
