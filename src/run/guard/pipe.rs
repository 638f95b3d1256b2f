//! The pipe through which `run` gives a guard the lease's deadlines, and signals.

use std::{
    io::{self, PipeReader, PipeWriter, Read, Write},
    sync::Arc,
    time::Duration,
};

use rustix::io::ioctl_fionbio;
use tokio::runtime::Handle;

use crate::{
    client::lease::Tenure,
    env::{fs::File, task::JoinSet},
};

/// What `run` writes to the pipe. The first one is a deadline.
#[derive(Debug, Clone, Copy)]
pub(super) enum Message {
    /// The uptime at which the lease runs out. Zero: the program is killed now.
    Deadline(Duration),
    /// A signal for the program.
    Signal(i32),
}

impl Message {
    /// Milliseconds, or a negated signal.
    fn encode(self) -> [u8; 8] {
        match self {
            Self::Deadline(at) => at.as_millis().try_into().unwrap_or(i64::MAX),
            Self::Signal(number) => -i64::from(number),
        }
        .to_ne_bytes()
    }

    pub(super) fn read(mut pipe: &File) -> io::Result<Self> {
        let mut bytes = [0; 8];
        pipe.read_exact(&mut bytes)?;
        Ok(match i64::from_ne_bytes(bytes) {
            at @ 0.. => Self::Deadline(Duration::from_millis(at.unsigned_abs())),
            number => Self::Signal(number.unsigned_abs().try_into().unwrap_or(0)),
        })
    }
}

/// The end that `run` has. Dropping it has the guard kill its program.
#[derive(Debug)]
pub(in crate::run) struct GuardPipe {
    pipe: Arc<PipeWriter>,
    deadlines: JoinSet<()>,
}

impl GuardPipe {
    /// Also returns the guard's end. Passes the deadlines of a `tenure` on, from the thread of the `renewals`.
    pub(in crate::run) fn open(
        mut tenure: Tenure,
        renewals: &Handle,
    ) -> io::Result<(Self, PipeReader)> {
        let (reader, pipe) = io::pipe()?;
        ioctl_fionbio(&pipe, true)?;
        let (pipe, mut deadlines) = (Arc::new(pipe), JoinSet::new());
        send(&pipe, Message::Deadline(tenure.deadline()));
        let passed_to = pipe.clone();
        let passing = async move {
            while tenure.changed().await {
                send(&passed_to, Message::Deadline(tenure.deadline()));
            }
        };
        deadlines.spawn_on(passing, renewals);
        Ok((Self { pipe, deadlines }, reader))
    }

    pub(in crate::run) fn signal(&self, number: i32) {
        send(&self.pipe, Message::Signal(number));
    }

    /// Has the guard kill its program. Returns false once both are gone.
    pub(in crate::run) fn expire(&mut self) -> bool {
        self.deadlines.abort_all();
        send(&self.pipe, Message::Deadline(Duration::ZERO))
    }
}

/// Returns whether the guard exists. If it does not read, it is stopped, which the supervisor handles.
fn send(mut pipe: &PipeWriter, message: Message) -> bool {
    !pipe
        .write_all(&message.encode())
        .is_err_and(|it| it.kind() == io::ErrorKind::BrokenPipe)
}
