//! One turn as the holder: from the promotion of the copy until the program is gone and all that it wrote is durable.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use super::{CHECK_EVERY, Supervisor};
use crate::{
    client::{ClientError, Effect, Tried, volume::VolumeCopy},
    domain::Offset,
    env::{
        sync::Mutex,
        task,
        time::{self, Instant},
    },
    pb::ProgramStage,
    run::{
        Event,
        fuse::Requests,
        gate::Gate,
        lease::{Held, uptime},
        live::{LiveVolume, Volume},
        mount::{self, Mounted},
        program::Program,
        stall::Stall,
        status::Role,
    },
};

/// How long a program that has failed its check gets to stop. It may well hang.
const FAILED_STOPS_WITHIN: Duration = Duration::from_secs(2);

/// Why a turn as the holder ended before the program did.
pub(super) enum Ended {
    /// A signal came while there was no program; with the exit code.
    Stopped(u8),
    /// The program was ended because of its check, and all that it wrote is durable.
    Unhealthy,
    /// The same for a switchover.
    SwitchedOver,
    Fenced,
    Expired,
    Failed(ClientError),
}

impl From<ClientError> for Ended {
    fn from(error: ClientError) -> Self {
        match error.rejected() {
            Some(crate::domain::Rejected::EpochFenced { .. }) => Self::Fenced,
            _ if matches!(error, ClientError::Superseded { held, newest, .. } if newest.writer.0 > held.writer.0) => {
                Self::Fenced
            }
            _ => Self::Failed(error),
        }
    }
}

/// How the program has ended, if nothing has gone wrong with its files or its lease.
enum Exit {
    Code(u8),
    Unhealthy(String),
    SwitchedOver,
}

/// The mounted volume.
struct Serving {
    live: Arc<LiveVolume>,
    gate: Gate,
    is_unmounted: Arc<AtomicBool>,
}

impl Supervisor<'_> {
    /// Returns the program's exit code and the volume, in which all is durable.
    pub(super) async fn hold(
        &mut self,
        copy: VolumeCopy,
        held: &Held,
    ) -> Result<(u8, Volume), Ended> {
        let run = self.run;
        let volume = self.prepare(copy, held).await?;
        let serving = self.mount(volume)?;
        let program = Program::start(run, held, self.hidden.as_deref());
        let mut program = program.map_err(|e| ClientError::local("start", &run.command[0], e))?;
        let deadline = run.standby.then(|| held.deadline.clone());
        let connections = run.ports.lead_to_program(serving.gate.clone(), deadline);
        run.status
            .set(Role::Holder(serving.gate.clone(), held.deadline.clone()));
        (run.report)(Event::Ready("running the program"));
        let mut stall = Stall::new(run, serving.live.mirror());
        let exit = self.serve(&mut program, held, &serving, &mut stall).await;
        self.stop_serving();
        run.status.set(Role::Promoting);
        match exit.is_ok() && program.has_exited() {
            true => connections.soon(),
            false => connections.now(),
        }
        // The kill comes first. A process that is exiting may wait for the volume.
        let live = serving.live.clone();
        let ((), volume) = futures::join!(program.end(), task::blocking(move || live.stop()));

        let (exit, mut volume) = (exit?, volume.expect("a volume is stopped once"));
        self.is_stopping |= matches!(exit, Exit::Code(_));
        volume.tidy().ok();
        self.drain(volume.journal().send(), stall).await?;
        match exit {
            Exit::Code(code) => Ok((code, volume)),
            _ if self.is_stopping => Ok((0, volume)),
            Exit::SwitchedOver => Err(Ended::SwitchedOver),
            Exit::Unhealthy(why) => {
                held.report_failure(why).await;
                Err(Ended::Unhealthy)
            }
        }
    }

    /// Promotes the copy, and waits until the program may start.
    async fn prepare(&mut self, copy: VolumeCopy, held: &Held) -> Result<Volume, Ended> {
        let (run, directory) = (self.run, &self.directory);
        let prepare = async {
            self.disk.settled().await;
            let mut volume = run.promote(directory, copy, held).await?;
            if let Some(bytes) = run.max_size.clone() {
                volume
                    .limit(bytes)
                    .map_err(|e| ClientError::local("measure the files of", &run.dir, e))?;
            }
            let volume = run.complete(directory, &mut self.seal, volume).await?;
            held.await_start(run)
                .await
                .then_some(volume)
                .ok_or(Ended::Fenced)
        };
        tokio::select! {
            volume = prepare => volume,
            failure = self.disk.failed() => Err(failure.into()),
            code = self.signals.stop() => Err(Ended::Stopped(code)),
        }
    }

    fn mount(&mut self, volume: Volume) -> Result<Serving, ClientError> {
        let (run, waits) = (self.run, &self.run.status.waits);
        let gate = Gate::new(volume.journal(), run.sync_timeout, waits.clone());
        let live = LiveVolume::start(volume, run.sync_timeout, waits.clone());
        let live = live.map_err(|e| ClientError::local("serve", &run.dir, e))?;
        let is_unmounted = Arc::<AtomicBool>::default();
        let requests = Requests {
            live: live.clone(),
            sync_writes: run.sync_writes.clone(),
            is_unmounted: is_unmounted.clone(),
            rhythm: Mutex::default(),
        };
        let mount = || mount::mount(requests, &run.worker, &self.directory.path);
        self.mounted = Some(self.seal.for_mounting(mount)?);
        Ok(Serving {
            live,
            gate,
            is_unmounted,
        })
    }

    /// Runs the program until it exits. If its check fails or a switchover is due, asks it to.
    async fn serve(
        &mut self,
        program: &mut Program,
        held: &Held,
        serving: &Serving,
        stall: &mut Stall<'_>,
    ) -> Result<Exit, Ended> {
        let run = self.run;
        let own = program.processes();
        let mut reason_to_stop = pin!(async {
            tokio::select! {
                why = run.watch_program(&serving.gate, &own) => {
                    run.note(format!("ending the program: {why}"));
                    (Exit::Unhealthy(why), FAILED_STOPS_WITHIN.min(run.stop.1))
                }
                to = held.await_switchover(), if run.standby => {
                    run.note(format!("stopping the program for a switchover to {to}"));
                    run.ports.drain().await;
                    (Exit::SwitchedOver, run.stop.1)
                }
            }
        });
        let mut stopping = None;
        loop {
            let mut exited = None;
            tokio::select! {
                code = program.wait() => exited = Some(code.ok_or(Ended::Expired)),
                signal = self.signals.next() => {
                    // Some programs go on after SIGQUIT, as a JVM does.
                    if signal.asks_to_stop() && signal.number != signal_hook::consts::SIGQUIT {
                        self.is_stopping = true;
                        run.status.stop_serving();
                    }
                    if !signal.is_typed {
                        program.signal(signal.number);
                    }
                }
                (exit, within) = &mut reason_to_stop, if stopping.is_none() && !self.is_stopping => {
                    self.stop_serving();
                    program.signal(run.stop.0);
                    stopping = Some((exit, time::deadline(within)));
                }
                () = time::sleep(CHECK_EVERY) => stall.check(),
            }
            // This comes before the exit code, which may only be the program's reaction to EIO.
            self.check_turn(held, serving)?;
            if let Some(code) = exited {
                let code = code?;
                return Ok(stopping.map_or(Exit::Code(code), |(exit, _)| exit));
            }
            if run.standby && uptime() >= *held.deadline.borrow() {
                return Err(Ended::Expired);
            }
            if let Some((exit, _)) = stopping.take_if(|(_, until)| Instant::now() >= *until) {
                run.note("killing the program, which has not stopped".into());
                return Ok(exit);
            }
        }
    }

    /// Makes new clients wait, or go elsewhere.
    fn stop_serving(&mut self) {
        if *self.run.status.stage.borrow() == ProgramStage::Stable {
            self.restarts.reset();
        }
        self.run.status.stop_serving();
        self.run.ports.hold_back();
    }

    /// Fails if the program must not go on.
    fn check_turn(&self, held: &Held, serving: &Serving) -> Result<(), Ended> {
        if held.is_lost() {
            return Err(Ended::Fenced);
        }
        self.disk.check()?;
        if let Some(failure) = serving.live.failure() {
            return Err(failure.into());
        }
        if serving.is_unmounted.load(Ordering::Relaxed)
            || !self.mounted.as_ref().is_some_and(Mounted::is_in_place)
        {
            return Err(self
                .run
                .refuse("its directory was unmounted, so the program was ended")
                .into());
        }
        Ok(())
    }

    /// Waits until `end` is durable. `--sync-timeout` ends that wait, and so does a signal once the user was told of it.
    async fn drain(&mut self, end: Offset, mut stall: Stall<'_>) -> Result<(), ClientError> {
        let (began, mirror) = (Instant::now(), stall.mirror);
        while self
            .run
            .sync_timeout
            .is_none_or(|timeout| began.elapsed() < timeout)
        {
            tokio::select! {
                durable = mirror.wait_durable(end) => return durable.map(drop),
                _ = self.signals.stop(), if stall.is_reported => break,
                () = time::sleep(CHECK_EVERY) => stall.check(),
            }
        }
        let kept = "it has the changes, and the next run there sends them";
        Err(ClientError::Timeout {
            what: format!(
                "make the last changes of worker {} durable",
                self.run.worker
            ),
            after: began.elapsed(),
            tried: Tried(vec![(self.run.dir.display().to_string(), kept.into())]),
            effect: Effect::Unknown,
        })
    }
}
