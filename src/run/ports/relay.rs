//! Copies the bytes of one connection in both directions.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf, split};

use super::link::Link;
use crate::{env::time, run::gate::Gate};

/// The most that is read of one direction before it is written.
const BUFFER_BYTES: usize = 32 << 10;
/// How often an idle connection to a frozen program is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(super) struct Relay {
    /// `None`: the destination is the holder.
    gate: Option<Gate>,
    is_gated: bool,
    /// Whether the client has spoken last, or an answer is held back.
    is_awaited: AtomicBool,
}

/// Which side has made a copy fail.
enum Broken {
    Source,
    Other,
}

impl Relay {
    pub(super) fn new(gate: Option<Gate>, is_gated: bool) -> Self {
        Self {
            gate,
            is_gated,
            is_awaited: AtomicBool::new(false),
        }
    }

    /// Returns when both directions have ended, or the connection is broken.
    pub(super) async fn copy(&self, client: &mut Link, program: &mut Link) {
        let ((requests, answers), (from_program, to_program)) = (split(client), split(program));
        // A program may stop reading a request, and still answer it.
        let asking = async {
            match self.copy_one(requests, to_program, false).await {
                Err(Broken::Other) => Ok(()),
                copied => copied,
            }
        };
        futures::future::try_join(asking, self.copy_one(from_program, answers, true))
            .await
            .ok();
    }

    /// Copies one direction to its end, and passes that end on. At the gate, the end waits like any answer.
    async fn copy_one(
        &self,
        mut from: ReadHalf<&mut Link>,
        mut to: WriteHalf<&mut Link>,
        are_answers: bool,
    ) -> Result<(), Broken> {
        let (mut buffer, gate) = (
            Vec::with_capacity(BUFFER_BYTES),
            self.gate.as_ref().filter(|_| are_answers),
        );
        loop {
            buffer.clear();
            let read = from
                .read_buf(&mut buffer)
                .await
                .map_err(|_| Broken::Source)?;
            // Without a lease, the guard may kill the program before `run` has cut anything. So only a program that goes on has
            // certainly ended its answer itself.
            if let Some(gate) = gate.filter(|_| read == 0) {
                gate.thawed().await;
            }
            if let Some(gate) = gate.filter(|_| self.is_gated) {
                self.is_awaited.store(true, Relaxed);
                gate.pass().await.map_err(|_| Broken::Other)?;
            }
            self.is_awaited.store(!are_answers, Relaxed);
            if read == 0 {
                return to.shutdown().await.map_err(|_| Broken::Other);
            }
            gate.inspect(|it| it.usage.note_answer());
            to.write_all(&buffer).await.map_err(|_| Broken::Other)?;
            to.flush().await.map_err(|_| Broken::Other)?;
        }
    }

    /// Returns when the client has waited so long for a frozen program. A holder that is cut off cannot know that it was replaced.
    pub(super) async fn frozen_for(&self, wait: Duration) {
        let Some(gate) = &self.gate else {
            return std::future::pending().await;
        };
        loop {
            gate.frozen().await;
            if !self.is_awaited.load(Relaxed) {
                time::sleep(LOOK_EVERY).await;
            } else if time::timeout(wait, gate.thawed()).await.is_err() {
                return;
            }
        }
    }
}
