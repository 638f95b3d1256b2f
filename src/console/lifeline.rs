//! Ends a process together with the process that started it. A killed parent sends no signal, but its end of a pipe closes.

use std::os::fd::AsFd;

use clap::Args;
use tokio::{io::AsyncReadExt, net::unix::pipe};

use super::exit::Failure;

/// The flag of [`UntilStdinCloses`].
pub(crate) const UNTIL_STDIN_CLOSES: &str = "--until-stdin-closes";
/// The text before the address in the output for people.
pub(crate) const LISTENING_ON: &str = "listening on ";

/// Whether the process must end when stdin does.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct UntilStdinCloses {
    /// Stop, as at SIGTERM, when the pipe at stdin closes, and so together with the process that started this one
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
}

impl UntilStdinCloses {
    /// Starts to watch stdin, if that was asked for.
    pub(crate) fn watch(self) -> Result<Lifeline, Failure> {
        if !self.until_stdin_closes {
            return Ok(Lifeline(None));
        }
        // Reads through an async pipe: a thread that reads stdin would delay the exit.
        let pipe = std::io::stdin().as_fd().try_clone_to_owned();
        let pipe = pipe.and_then(pipe::Receiver::from_owned_fd);
        pipe.map(|pipe| Lifeline(Some(pipe))).map_err(|error| {
            Failure::usage(format!(
                "{UNTIL_STDIN_CLOSES} needs stdin to be a pipe, and cannot watch it: {error}"
            ))
        })
    }
}

/// The pipe at stdin, if it is watched.
#[derive(Debug)]
pub(crate) struct Lifeline(Option<pipe::Receiver>);

impl Lifeline {
    /// Waits until the pipe is closed; for ever, if it is not watched. Cancelling this loses nothing.
    pub(crate) async fn closed(&mut self) {
        let Some(pipe) = &mut self.0 else {
            return std::future::pending().await;
        };
        // Whatever is written there is ignored.
        let mut buffer = [0; 64];
        while matches!(pipe.read(&mut buffer).await, Ok(1..)) {}
    }
}
