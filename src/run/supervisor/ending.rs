//! The end of a turn, whatever has caused it: the program is gone first, and then all that it wrote becomes durable.

use std::{sync::Arc, time::Duration};

use super::{CHECK_EVERY, Supervisor, turn::Ended};
use crate::{
    client::{ClientError, Effect, Tried},
    env::{
        task,
        time::{self, Instant},
    },
    run::{
        Host, PendingKill, Signals,
        lease::Held,
        live::{LiveVolume, Volume},
        program::Program,
        stall::Stall,
    },
};

/// A stream that a full cluster has refused asks again within this time, which `--sync-timeout` does not count.
const ASKS_AGAIN_WITHIN: Duration = Duration::from_secs(5);

impl Supervisor<'_> {
    /// Ends the program, its containers and the commands beside it, and takes the volume from the mount.
    pub(super) async fn end_program(
        &mut self,
        mut program: Program,
        live: Arc<LiveVolume>,
        held: &Held,
    ) -> Result<Volume, Ended> {
        let pending = self.pending_kill.take();
        held.set_unkilled(pending.is_some());
        let killing = async {
            program.kill().await;
            let killed = repeat_kill(pending.as_ref(), self.host, &mut self.signals).await;
            held.set_unkilled(false);
            program.await_end().await;
            killed
        };
        // The kill comes first, and waits for no disk. A process that is exiting may wait for the volume.
        let ((), killed, volume) = futures::join!(
            self.commands.end(),
            killing,
            task::blocking(move || live.stop())
        );
        killed.map_err(Ended::Unkilled)?;
        if let Some(pending) = pending {
            pending.settle().await;
        }
        Ok(volume.expect("a volume is stopped once"))
    }

    /// Waits until the volume is durable. `--sync-timeout` ends that wait, and so does a signal once the user was told of it.
    pub(super) async fn drain(
        &mut self,
        volume: &mut Volume,
        mut stall: Stall<'_>,
    ) -> Result<(), ClientError> {
        // The kernel forgets a removed file some time after the removal, maybe after the stop.
        volume.forget_removed();
        volume.tidy().ok();
        let end = volume.journal().send();
        // Otherwise a full cluster would keep every host from mounting the files, and so from removing any.
        volume.journal().insist(end);
        let began = Instant::now();
        let mirror = stall.mirror;
        let waited = || match mirror.is_full() {
            true => began.elapsed().saturating_sub(ASKS_AGAIN_WITHIN),
            false => began.elapsed(),
        };
        while self.run.sync_timeout.is_none_or(|it| waited() < it) {
            tokio::select! {
                durable = mirror.wait_durable(end) => {
                    durable?;
                    volume.journal().affiliation().update().await;
                    return Ok(());
                }
                _ = self.signals.stop(), if stall.is_reported() => {
                    self.is_stopping = true;
                    break;
                }
                () = time::sleep(CHECK_EVERY) => stall.check(),
            }
        }
        self.outage_since = Some(began);
        let kept =
            "this directory keeps the changes, and the next `run` in it sends them to the cluster";
        Err(ClientError::Timeout {
            what: format!(
                "make the last changes of worker {} durable",
                self.host.worker
            ),
            after: began.elapsed(),
            tried: Tried(vec![(self.run.dir.display().to_string(), kept.into())]),
            effect: Effect::Unknown,
        })
    }

    /// Opens the file of `--kill-command` now, because the disk may hang when it is needed.
    pub(super) fn find_pending_kill(&mut self) -> Result<(), ClientError> {
        if let Some(kill) = &self.run.kill {
            self.pending_kill = PendingKill::find(kill, &self.directory)
                .map_err(|e| ClientError::local("read", self.directory.own(), e))?;
        }
        Ok(())
    }

    /// Runs `--kill-command` for a program that this process has not seen running. After an error the lease must not be released.
    pub(super) async fn complete_kill(&mut self) -> Result<(), ClientError> {
        if let Some(pending) = self.pending_kill.take() {
            repeat_kill(Some(&pending), self.host, &mut self.signals).await?;
            pending.settle().await;
        }
        Ok(())
    }
}

/// Waits until `--kill-command` has succeeded. Fails at a signal.
async fn repeat_kill(
    pending: Option<&PendingKill>,
    host: &Host,
    signals: &mut Signals,
) -> Result<(), ClientError> {
    let Some(pending) = pending else {
        return Ok(());
    };
    let warn = |text: &str| tracing::error!("{text}");
    tokio::select! {
        biased;
        _ = pending.repeat(|| false, &warn) => Ok(()),
        _ = signals.stop() => Err(host.refuse("--kill-command has not succeeded, so the program may still run on this host; end it by hand")),
    }
}
