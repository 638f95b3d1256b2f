//! One turn as the holder: from the promotion of the copy until the program is gone and all that it wrote is durable.

use std::{
    path::Path,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rustix::process::Pid;
use signal_hook::consts::{SIGKILL, SIGQUIT, SIGTERM};
use tokio::sync::Notify;

use super::{CHECK_EVERY, Supervisor, lapse::Lapse};
use crate::{
    client::{
        ClientError,
        volume::format::{ROOT, Tree},
    },
    env::{
        fs,
        sync::Mutex,
        task,
        time::{self, Instant},
    },
    pb::ProgramStage,
    run::{
        Condition, Event, PendingKill, Ports, engine,
        exec::Turn,
        fuse::{Opens, Reads, Requests, Unanswered},
        gate::Gate,
        health::{Health, Obstacle, SAY_AFTER},
        import::Creation,
        lease::{Handover, Held},
        live::{LiveVolume, Volume},
        mount::{self, Mounted},
        ports::Ownership,
        program::Program,
        repairs,
        signals::exit_code,
        stall::Stall,
        status::Role,
    },
    volume::{LastTurn, Promoted, VolumeCopy},
};

/// How long a program that has failed its check gets to stop. It may well hang.
const FAILED_STOPS_WITHIN: Duration = Duration::from_secs(2);

/// Why a turn as the holder ended before the program did.
pub(super) enum Ended {
    /// A signal came while there was no program; with the exit code.
    Stopped(u8),
    /// The program could not start, or was ended because of its check, and all that it wrote is durable.
    Unhealthy,
    /// The same, because the operator has asked for it.
    HandedOver(Handover),
    Fenced,
    Expired,
    /// A signal came before `--kill-command` had succeeded, so the lease must run out.
    Unkilled(ClientError),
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
#[derive(Clone)]
enum Exit {
    Code(u8),
    /// `run` has got SIGTERM, and the program has not exited.
    Terminated,
    Unhealthy(String),
    /// It must not be started again with these flags.
    Refused(String),
    HandedOver(Handover),
}

/// The mounted volume.
pub(super) struct Serving {
    pub(super) live: Arc<LiveVolume>,
    pub(super) gate: Gate,
    is_unmounted: Arc<AtomicBool>,
}

/// The working directory may be inside the mount, so it cannot be checked before mounting.
fn check_workdir(workdir: Option<&Path>) -> Result<(), ClientError> {
    if let Some(path) = workdir {
        fs::metadata(path).map_err(|e| ClientError::local("enter the --workdir", path, e))?;
    }
    Ok(())
}

/// Stops the volume if a step of its start has failed. A running volume locks the local copy, which
/// `run` syncs before it exits.
async fn stop_on_error<T>(
    live: &Arc<LiveVolume>,
    step: Result<T, ClientError>,
) -> Result<T, ClientError> {
    if step.is_err() {
        let live = live.clone();
        task::blocking(move || live.stop()).await;
    }
    step
}

impl Supervisor<'_> {
    /// Returns the program's exit code and the volume, in which all is durable.
    pub(super) async fn hold(
        &mut self,
        copy: VolumeCopy,
        held: &Held,
    ) -> Result<(u8, Volume), Ended> {
        let volume = self.prepare(copy, held).await?;
        let _changing = self.disk.changing();
        warn_of_other_owner(&volume);
        match held.is_for_maintenance {
            true => Err(Ended::HandedOver(self.maintain(volume, held).await?)),
            false => Box::pin(self.run_program(volume, held)).await,
        }
    }

    async fn run_program(&mut self, volume: Volume, held: &Held) -> Result<(u8, Volume), Ended> {
        let (run, host) = (self.run, self.host);
        let journal = volume.journal().clone();
        let (serving, mut program) = self.start(volume, held).await?;
        self.outage_since = None;
        let connections = self.ports.lead_to_program(serving.gate.clone());
        host.status
            .set(Role::Holder(serving.gate.clone(), held.tenure.clone()));
        host.status.tell(Event::Ready(Condition::Running));
        let mut stall = Stall::new(host, serving.live.mirror());
        let mut prefetched = None;
        let ports = self.ports;
        let exit = tokio::select! {
            biased;
            exit = self.serve(&mut program, held, &serving, &mut stall) => exit,
            never = Box::pin(repairs::prepare_rewinds(host, held, journal, &mut prefetched)) => match never {},
            never = Box::pin(serving.gate.usage.watch(run, host, ports, held.epoch())) => match never {},
        };
        let was_stable = self.stop_serving();
        host.status.set(Role::Promoting);
        match exit.is_ok() && program.has_exited() {
            true => connections.soon(),
            false => connections.now(),
        }
        let mut volume = self
            .end_program(program, serving.live.clone(), held)
            .await?;
        self.held_in = volume
            .journal()
            .affiliation()
            .cluster()
            .or(self.held_in.take());
        let keep = |volume: Volume| {
            let (journal, tree) = volume.unload();
            Some(LastTurn::new(Arc::into_inner(journal)?, tree, prefetched))
        };
        if let Err(Ended::Fenced) = exit {
            self.last_turn = keep(volume);
            return Err(Ended::Fenced);
        }
        let (exit, is_asked) = (exit?, self.is_stopping);
        self.is_stopping |= matches!(exit, Exit::Code(_));
        self.drain(&mut volume, stall).await?;
        match exit {
            Exit::Code(code) if is_asked => Ok((code, volume)),
            Exit::Code(code) => {
                match code != 0 || run.is_service && !was_stable {
                    true => {
                        held.report_failure(format!("it has exited with code {code}"))
                            .await
                    }
                    false => held.report_success().await,
                }
                Ok((code, volume))
            }
            Exit::Terminated => Ok((exit_code(SIGKILL), volume)),
            Exit::Refused(why) => Err(host.refuse(why).into()),
            _ if self.is_stopping => Ok((0, volume)),
            Exit::HandedOver(why) => {
                self.last_turn = keep(volume);
                Err(Ended::HandedOver(why))
            }
            Exit::Unhealthy(why) => {
                held.report_failure(why).await;
                Err(Ended::Unhealthy)
            }
        }
    }

    /// Mounts the volume, and starts the program.
    async fn start(
        &mut self,
        volume: Volume,
        held: &Held,
    ) -> Result<(Serving, Program), ClientError> {
        let (run, host) = (self.run, self.host);
        run.variables.reload();
        let kill = run
            .kill
            .as_ref()
            .map(|kill| PendingKill::begin(kill, &self.directory));
        let kill = kill
            .transpose()
            .map_err(|e| ClientError::local("write to", self.directory.own(), e))?;
        self.find_pending_kill()?;
        let serving = self.mount(volume, held).await?;

        let program = check_workdir(run.workdir.as_deref()).and_then(|()| {
            // Only now can a script in the mount be read.
            if let Some(why) = engine::objection_here(run, self.workdir.as_deref()) {
                return Err(host.refuse(why));
            }
            Program::start(run, host, held, kill, self.workdir.as_deref())
                .map_err(|e| ClientError::local("start", &run.command[0], e))
        });
        let program = stop_on_error(&serving.live, program).await?;

        self.commands.admit(Turn {
            guard: program.guard(),
            is_maintenance: false,
            gate: serving.gate.clone(),
            tenure: held.tenure.clone(),
        });
        Ok((serving, program))
    }

    /// Promotes the copy, and waits until the program may start.
    async fn prepare(&mut self, mut copy: VolumeCopy, held: &Held) -> Result<Volume, Ended> {
        let (run, host) = (self.run, self.host);
        let creation = Creation {
            run,
            host,
            directory: &self.directory,
        };
        let prepare = async {
            self.disk.prove_copy().await?;
            let mut volume = promote(creation, &mut copy, held).await?;
            self.disk.note_rewrite(&mut copy);
            drop(copy);
            self.disk.prove_copy().await?;

            if let Some(bytes) = run.max_size.clone() {
                volume
                    .limit(bytes)
                    .map_err(|e| ClientError::local("measure the files of", &run.dir, e))?;
            }
            let volume = creation.complete(&mut self.seal, volume).await?;
            await_ports(self.ports, held, run.standby).await?;
            if let Some(deploy) = run.deploy {
                match Box::pin(host.client.start_version(&host.worker, deploy)).await {
                    Err(error) if crate::run::is_transient(&error) => return Err(error.into()),
                    Err(error) => {
                        let cure = "to start without a bookmark, remove the pending bookmark with \
                            `worker bookmark --rm`";
                        return Err(host
                            .refuse(format!(
                                "the bookmark for rolling this deploy back cannot be made: \
                                 {error}; {cure}"
                            ))
                            .into());
                    }
                    Ok(()) => {}
                }
            }
            match held.await_start(host).await {
                true if held.tenure.answer().stopped && !held.is_for_maintenance => {
                    Err(Ended::HandedOver(Handover::Stop))
                }
                true => Ok(volume),
                false => Err(Ended::Fenced),
            }
        };
        tokio::select! {
            volume = prepare => volume,
            failure = self.disk.failed() => Err(failure.into()),
            code = self.signals.stop() => Err(Ended::Stopped(code)),
        }
    }

    pub(super) async fn mount(
        &mut self,
        volume: Volume,
        held: &Held,
    ) -> Result<Serving, ClientError> {
        let (run, waits) = (self.run, &self.host.status.waits);
        let journal = volume.journal().clone();
        let live = LiveVolume::start(volume, run.sync_timeout, waits.clone());
        let live = live.map_err(|e| ClientError::local("serve", &run.dir, e))?;
        let gate = Gate::new(
            &journal,
            live.intake.clone(),
            held.tenure.clone(),
            run.sync_timeout,
            waits.clone(),
        );
        let is_unmounted = Arc::<AtomicBool>::default();
        let requests = Requests {
            live: live.clone(),
            syncs_at_gate: run.syncs_at_gate,
            opens: Opens::new(run),
            is_unmounted: is_unmounted.clone(),
            rhythm: Mutex::default(),
            unanswered: Unanswered::default(),
            reads: Reads::default(),
            usage: gate.usage.clone(),
            confines_links_to: run.checks_new_links().then(|| self.directory.path.clone()),
        };

        stop_on_error(&live, self.attach(requests, &live)).await?;
        Ok(Serving {
            live,
            gate,
            is_unmounted,
        })
    }

    /// Makes the kernel send the directory's requests to the volume.
    fn attach(&mut self, requests: Requests, live: &LiveVolume) -> Result<(), ClientError> {
        let run = self.run;
        let mount = || {
            mount::mount(
                requests,
                &self.host.worker,
                &self.directory.path,
                run.is_private(),
            )
        };
        let (mounted, kernel) = self.seal.for_mounting(mount)?;
        self.mounted = Some(mounted);
        live.intake.kernel.get_or_init(|| kernel);

        // Until the kernel has asked for its attributes, it takes root for the top directory's owner.
        fs::metadata(&self.directory.path)
            .map_err(|e| ClientError::local("read the attributes of", &run.dir, e))?;
        Ok(())
    }

    /// Runs the program until it exits, or has had its time to.
    async fn serve(
        &mut self,
        program: &mut Program,
        held: &Held,
        serving: &Serving,
        stall: &mut Stall<'_>,
    ) -> Result<Exit, Ended> {
        let (run, host) = (self.run, self.host);
        let stop_signal = run.stop_signal.unwrap_or(SIGTERM);
        let (own, terminated) = (program.processes(), Notify::new());
        let ownership = Ownership {
            mount: self.directory.path.clone(),
            has_engine: run.kill.is_some(),
        };
        let health = Health {
            run,
            host,
            ports: self.ports,
            ownership,
        };
        let mut reason_to_stop = pin!(reason_to_stop(
            &health,
            held,
            (&serving.gate, &own),
            &terminated
        ));
        let mut affiliation = pin!(serving.live.affiliation.keep_up_to_date());
        let mut lapse = Lapse::new(run, host, held);
        let (mut stopping, mut is_watched) = (None, true);
        loop {
            let mut exited = None;
            tokio::select! {
                code = program.wait() => exited = Some(code.ok_or(Ended::Expired)),
                signal = self.signals.next() => {
                    // Some programs go on after SIGQUIT, as a JVM does.
                    let stops = signal.asks_to_stop() && signal.number != SIGQUIT;
                    let is_orderly = signal.number == SIGTERM && (run.standby || run.stop_signal.is_some());
                    self.is_stopping |= stops;
                    if is_orderly && is_watched {
                        terminated.notify_one();
                        continue;
                    }
                    if stops {
                        is_watched = false;
                        host.status.stop_serving();
                    }
                    if !signal.is_typed {
                        program.signal(if is_orderly { stop_signal } else { signal.number });
                    }
                }
                (exit, within) = &mut reason_to_stop, if is_watched => {
                    self.stop_serving();
                    program.signal(stop_signal);
                    (stopping, is_watched) = (Some((exit, time::deadline(within))), false);
                }
                never = &mut affiliation => match never {},
                () = time::sleep(CHECK_EVERY) => {
                    stall.check();
                    host.status.set_gate_stuck(stall.lacks_room() && self.ports.has_gate());
                }
            }
            // This comes before the exit code, which may only be the program's reaction to EIO.
            self.check_turn(held, serving)?;
            match (exited.transpose()?, &stopping) {
                (None, _) => {}
                // A service manager knows only the signal that it has sent.
                (Some(code), Some((Exit::Terminated, _))) if code == exit_code(stop_signal) => {
                    return Ok(Exit::Code(exit_code(SIGTERM)));
                }
                (Some(code), Some((Exit::Terminated, _)) | None) => return Ok(Exit::Code(code)),
                (Some(_), Some((exit, _))) => return Ok(exit.clone()),
            }
            lapse.check(|| is_watched && !self.is_stopping && program.can_be_frozen())?;
            if let Some((exit, _)) = stopping.take_if(|(_, until)| Instant::now() >= *until) {
                host.note("killing the program, which has not stopped".into());
                return Ok(exit);
            }
        }
    }

    /// Makes new clients wait, or go elsewhere. Returns whether the program was stable.
    fn stop_serving(&mut self) -> bool {
        let was_stable = *self.host.status.stage.borrow() == ProgramStage::Stable;
        if was_stable {
            self.restarts.reset();
        }
        self.host.status.stop_serving();
        self.ports.hold_back();
        was_stable
    }

    /// Fails if the program must not go on.
    pub(super) fn check_turn(&self, held: &Held, serving: &Serving) -> Result<(), Ended> {
        if held.tenure.is_lost() {
            return Err(Ended::Fenced);
        }
        self.disk.check()?;
        if let Some(failure) = serving.live.failure() {
            return Err(failure.into());
        }
        if let Some(error) = serving.live.disagreement() {
            return Err(ClientError::local(
                "undo a failed file operation in",
                &self.run.dir,
                error,
            )
            .into());
        }
        if serving.is_unmounted.load(Ordering::Relaxed)
            || !self.mounted.as_ref().is_some_and(Mounted::is_in_place)
        {
            return Err(self
                .host
                .refuse("its directory was unmounted, so the program was ended")
                .into());
        }
        Ok(())
    }
}

/// The cluster stores the owners of files by number, and a user may have another one on a new host.
fn warn_of_other_owner(volume: &Volume) {
    let own = rustix::process::geteuid().as_raw();
    let top = [ROOT]
        .into_iter()
        .chain(volume.list(ROOT, 0).take(100).map(|(_, it)| it.inode));
    let mut owners = top.filter_map(|it| Some(volume.inode(it).ok()?.user));
    if own != 0
        && let Some(other) = owners.find(|it| ![0, own].contains(it))
    {
        tracing::warn!(
            "the worker's files belong to uid {other}, but this user has uid {own}, and may be \
             denied access; on each host, first run `usermod --uid {other} USER` for the user of \
             `run`, then `chown -R {other}` on the unmounted --dir"
        );
    }
}

/// Makes the local copy the worker's volume. If its tables are damaged, restores it first.
async fn promote(
    Creation {
        run,
        host,
        directory,
    }: Creation<'_>,
    copy: &mut VolumeCopy,
    held: &Held,
) -> Result<Volume, ClientError> {
    let mut is_restored = false;
    loop {
        let promoted = Box::pin(copy.promote(held.runner(), &|progress| {
            host.status.tell(Event::Restoring(Some(progress)))
        }))
        .await;
        host.status.tell(Event::Restoring(None));
        let Promoted {
            journal,
            epoch,
            tree,
        } = promoted?;
        run.fold.inspect(|options| journal.fold_when(*options));
        match Volume::load(&directory.volume(), Arc::new(journal), tree) {
            Ok(volume) => {
                held.bind_to(epoch);
                tracing::info!(worker = %host.worker, %epoch, "took the worker over");
                return Ok(volume);
            }
            Err(error) if std::mem::replace(&mut is_restored, true) => return Err(error),
            Err(error) => copy.give_up(Tree::damage(&error))?,
        }
    }
}

/// Waits until the program's ports are free. A host that `may_give_way` soon leaves the program to another one.
async fn await_ports(ports: &Ports, held: &Held, may_give_way: bool) -> Result<(), Ended> {
    held.await_predecessor().await;
    let (began, mut obstacle) = (Instant::now(), Obstacle::default());
    while let Some(why) = ports.find_obstacle(None).await
        && !held.tenure.is_lost()
        && !held.tenure.answer().stopped
    {
        if may_give_way && began.elapsed() >= SAY_AFTER {
            held.report_failure(why).await;
            return Err(Ended::Unhealthy);
        }
        obstacle.note(
            Some(format!("the program is not started yet: {why}")),
            Duration::ZERO,
        );
        time::sleep((began.elapsed() / 5).clamp(CHECK_EVERY, 10 * CHECK_EVERY)).await;
    }
    Ok(())
}

/// Returns when the program is to get the stop signal, with the time that it has to exit.
async fn reason_to_stop(
    health: &Health<'_>,
    held: &Held,
    (gate, own): (&Gate, &[Pid]),
    terminated: &Notify,
) -> (Exit, Duration) {
    let Health {
        run, host, ports, ..
    } = health;
    let planned = tokio::select! {
        why = health.watch(gate, own) => {
            host.note(format!("ending the program: {why}"));
            return (Exit::Unhealthy(why), FAILED_STOPS_WITHIN.min(run.stop_timeout));
        }
        why = health.find_engine(own) => return (Exit::Refused(why), run.stop_timeout),
        to = held.await_switchover(), if run.standby => {
            host.note(format!("stopping the program for a switchover to {to}"));
            (Exit::HandedOver(Handover::Switchover), run.stop_timeout)
        }
        order = held.await_order() => {
            let verb = if order == Handover::Stop { "stop" } else { "restart" };
            host.note(format!("stopping the program for `worker {verb}`"));
            host.status.stop_serving();
            (Exit::HandedOver(order), run.stop_timeout)
        }
        () = terminated.notified() => {
            host.status.stop_serving();
            (Exit::Terminated, run.stop_signal.map_or(Duration::MAX, |_| run.stop_timeout))
        }
    };
    host.status.set_blocked(true);
    ports.drain().await;
    planned
}
