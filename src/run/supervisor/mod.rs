//! The steps of `run`.
//!
//! ```text
//! check       whatever can be known to fail: the directory, FUSE, the program, the worker
//! acquire     the lease; a standby's copy follows meanwhile
//! promote     take the worker over, and complete the local copy
//! serve       mount, and run the program until it exits, is fenced, or is without a lease for too long
//! end         kill what is left of the program, in the same way whatever the reason
//! hand over   wait until all is durable, release the lease, and only then unmount and sync; a standby that was ended begins again
//! ```

mod ending;
mod lapse;
mod maintenance;
mod turn;
mod wait;

use std::{
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use super::{
    Host, PendingKill, Ports, Run, Signals,
    directory::Directory,
    disk::Disk,
    exec::Commands,
    import::Creation,
    is_transient, kill,
    lease::{Handover, Held},
    live::Volume,
    mount::{self, Mounted},
    program::Program,
    seal::Seal,
    status::Role,
};
use crate::{
    client::{ClientError, lease::Tenure, restore::RestoreOptions, retry::Backoff},
    env::time::{self, Instant, uptime},
    volume::{LastTurn, LocalVolume, VolumeCopy, history::exact_time},
};
use turn::Ended;

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The pauses before a program that has failed is started again on this host. Each is between half and all of a doubling bound.
const RESTART_AFTER: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

const WENT_BACK: &str = "the cluster was restored or recovered, so the program was ended; the \
    local copy is kept, and the next start sends it to the cluster, unless an earlier state was \
    restored on purpose";

struct Supervisor<'a> {
    run: &'a Run,
    host: &'a Host,
    ports: &'a Ports,
    /// Dropped before the directory, which is removed if it is empty.
    seal: Seal,
    commands: Commands,
    mounted: Option<Mounted>,
    disk: Disk,
    directory: Directory,
    /// The program's working directory, if it cannot inherit that: it is another, or the mount hides it.
    workdir: Option<PathBuf>,
    signals: Signals,
    /// Whether the program was asked to stop, and so must not be started again.
    is_stopping: bool,
    /// The cluster in which this process has last held the lease.
    held_in: Option<String>,
    restarts: Backoff,
    /// The duty to run `--kill-command` for the last program of this directory.
    pending_kill: Option<PendingKill>,
    /// Since when the next start of the program has been waiting for the cluster.
    outage_since: Option<Instant>,
    /// Kept until the next copy is made: a rewind uses it, and a switchover does not wait while it is freed.
    last_turn: Option<LastTurn>,
}

/// Runs the program, or stands by. Returns its exit code, once all that it wrote is durable.
pub(crate) async fn supervise(
    run: &Run,
    host: &Host,
    ports: &Ports,
    mut signals: Signals,
) -> Result<u8, ClientError> {
    let working = std::env::current_dir().ok();
    let (directory, held) = tokio::select! {
        locked = wait::lock_directory(run, host) => locked?,
        code = signals.stop() => return Ok(code),
    };
    let hidden = working.filter(|path| path.starts_with(&directory.path));
    let disk = Disk::watch(&directory, run.disk_timeout)
        .map_err(|e| ClientError::local("write to", &directory.path, e))?;
    held.iter().for_each(|held| held.depend_on(&disk));
    let _reporting = super::space::report(host, directory.own());
    let _reporting_repairs = super::repairs::report(host);
    let _watching_app = super::app_writes::watch(run);
    let mut supervisor = Supervisor {
        run,
        host,
        ports,
        seal: Seal::new(&directory)?,
        commands: Commands::listen(run, host, &directory.path),
        mounted: None,
        disk,
        directory,
        workdir: run.workdir.clone().or(hidden),
        signals,
        is_stopping: false,
        held_in: None,
        restarts: Backoff::new(RESTART_AFTER.0, RESTART_AFTER.1),
        pending_kill: None,
        outage_since: None,
        last_turn: None,
    };
    let ended = Box::pin(supervisor.run(held)).await;
    supervisor.mounted = None;
    supervisor.park().await;
    ports.close(host).await;
    ended.map_err(|error| supervisor.directory.explain(error))
}

fn check_program(run: &Run, mount: &Path) -> Result<(), ClientError> {
    let name = Path::new(&run.command[0]);
    let base = run
        .workdir
        .clone()
        .filter(|_| name.components().count() > 1);
    Program::check(
        &base.unwrap_or_default().join(name),
        run.variables.path(),
        mount,
    )
    .map_err(|e| ClientError::local("start", &run.command[0], e))
}

impl Supervisor<'_> {
    async fn run(&mut self, mut seized: Option<Held>) -> Result<u8, ClientError> {
        let (run, host) = (self.run, self.host);
        self.check()?;
        self.find_pending_kill()?;
        self.complete_kill().await?;
        let mut not_before = Duration::ZERO;
        loop {
            let mut copy = self.copy();
            self.pass_last_turn(&mut copy, seized.is_some());
            let mut held = match seized.take() {
                Some(held) => held,
                None => match self.wait(&mut copy, not_before).await {
                    Ok(ControlFlow::Continue(held)) => held,
                    Ok(ControlFlow::Break(code)) => return Ok(code),
                    Err(error) => {
                        self.outwait(error).await?;
                        continue;
                    }
                },
            };
            self.held_in = Some(host.client.cluster_id().unwrap_or_default());
            host.status.set(Role::Promoting);
            held.report_program(host, self.ports);
            let ended = Box::pin(self.hold(copy, &held)).await;
            if let Err(Ended::Unkilled(error)) = ended {
                return Err(error);
            }
            self.complete_kill().await?;
            if !held.is_for_maintenance && self.starts_again(ended.as_ref().err()).await {
                host.status.restarts.inc();
                (self.mounted, seized) = (None, held.resume(host).await);
                continue;
            }
            if let Err(Ended::Unhealthy) = ended {
                not_before = uptime() + self.restarts.pause();
                if !run.standby {
                    match self.pause(held, not_before).await {
                        ControlFlow::Continue(held) => seized = held,
                        ControlFlow::Break(code) => return Ok(code),
                    }
                    continue;
                }
            }
            let tenure = held.tenure.clone();
            held.release().await;
            self.mounted = None;
            let goes_on = run.standby || run.is_service && matches!(ended, Err(Ended::Expired));
            let error = match ended {
                Ok((code, volume)) => {
                    let _following = self.ports.follow(host);
                    self.close(volume).await;
                    return Ok(code);
                }
                Err(Ended::Stopped(code)) => return Ok(code),
                Err(ended) => self.explain(ended, &tenure).await?,
            };
            match error {
                Some(error) if !goes_on || self.is_stopping => self.outwait(error).await?,
                Some(error) => host.note(format!("{error}; standing by")),
                None if tenure.answer().stopped => {}
                None => host.note("the lease was handed over; standing by".into()),
            }
            host.status.restarts.inc();
        }
    }

    /// Gives the copy what the last turn as primary has left. It needs the tables only if this host has seized the lease again.
    fn pass_last_turn(&mut self, copy: &mut VolumeCopy, is_seized: bool) {
        match self.last_turn.take() {
            // Freeing the tables takes long with many files, and clients wait until this host forwards them.
            Some(mut turn) if !is_seized => {
                copy.last_checksums = turn.take_checksums();
                drop(std::thread::Builder::new().spawn(|| drop(turn)))
            }
            turn => copy.last_turn = turn,
        }
    }

    /// Returns the error, unless it is an outage and this process has held the lease: then only `--sync-timeout` or a signal ends the wait.
    async fn outwait(&mut self, error: ClientError) -> Result<(), ClientError> {
        if !error.kind().is_outage() || self.held_in.is_none() || self.is_stopping {
            return Err(error);
        }
        let is_first = self.outage_since.is_none();
        let since = *self.outage_since.get_or_insert_with(Instant::now);
        let waited = since.elapsed() + self.host.client.options().timeout;
        if self.run.sync_timeout.is_some_and(|it| waited >= it) {
            return Err(error);
        }
        if is_first {
            self.host.note(format!("waiting for the cluster: {error}"));
        }
        time::sleep(CHECK_EVERY).await;
        Ok(())
    }

    /// Whether this host keeps the lease, and starts the program again at once.
    async fn starts_again(&mut self, ended: Option<&Ended>) -> bool {
        if let Some(Ended::Fenced) = ended
            && let Some(to) = self.rewound_to().await
        {
            let (worker, to) = (&self.host.worker, exact_time(to));
            self.host.note(format!("worker {worker} was rewound to {to}; the program was ended, and starts again on those files"));
            return true;
        }
        matches!(ended, Some(Ended::HandedOver(Handover::Restart)))
    }

    /// The time of the rewind that has fenced this host, if it was one. A standby can do without the answer, but any other host would exit.
    async fn rewound_to(&mut self) -> Option<u64> {
        while !self.is_stopping {
            tokio::select! {
                rewound = self.host.rewound_to() => match rewound {
                    Err(error) if !self.run.standby => self.outwait(error).await.ok()?,
                    rewound => return rewound.ok()?,
                },
                _ = self.signals.stop() => self.is_stopping = true,
            }
        }
        None
    }

    /// What has gone wrong in a turn, if anything. Fails with an error after which a standby cannot go on either.
    async fn explain(
        &self,
        ended: Ended,
        tenure: &Tenure,
    ) -> Result<Option<ClientError>, ClientError> {
        let host = self.host;
        Ok(match ended {
            Ended::Stopped(_) | Ended::Unhealthy | Ended::HandedOver(_) => None,
            Ended::Failed(_) | Ended::Fenced
                if tenure.is_outlived() || host.is_restored_since(self.held_in.as_ref()).await =>
            {
                Some(host.refuse(WENT_BACK))
            }
            Ended::Fenced => Some(host.fenced().await),
            Ended::Expired => Some(host.refuse(format!(
                "its lease ran out, and the program was ended ({})",
                tenure.why_late()
            ))),
            Ended::Failed(error) if is_transient(&error) => Some(error),
            Ended::Failed(error) | Ended::Unkilled(error) => return Err(error),
        })
    }

    fn copy(&self) -> VolumeCopy {
        let (run, host) = (self.run, self.host);
        let mut options = RestoreOptions::new(
            host.worker.clone(),
            self.directory.volume(),
            format!("dos-cluster run on {}", host.whoami),
        );
        options.endpoint = run.addresses.clone();
        let mut copy = VolumeCopy::new(host.client.clone(), options, host.whoami.clone());
        copy.write_back = self.disk.write_back();
        copy
    }

    /// Keeps the lease until the uptime at which a failed program is started again. A signal ends that with an exit code.
    async fn pause(&mut self, held: Held, until: Duration) -> ControlFlow<u8, Option<Held>> {
        let (host, pause) = (self.host, until.saturating_sub(uptime()));
        host.note(format!(
            "starting the program again in {:.1} s",
            pause.as_secs_f64()
        ));
        host.status.restarts.inc();
        self.mounted = None;
        tokio::select! {
            () = time::sleep(pause) => ControlFlow::Continue(held.resume(host).await),
            code = self.signals.stop() => {
                held.release().await;
                ControlFlow::Break(code)
            }
        }
    }

    /// Checks the program and FUSE, and seals the directory.
    fn check(&mut self) -> Result<(), ClientError> {
        check_program(self.run, &self.directory.path)?;
        if let Some(client) = self.run.engine_client() {
            kill::warn_of_engine(self.run, client);
        }
        // Files that are not to be imported may be in use: they are refused later, without being hidden first.
        let creation = Creation {
            run: self.run,
            host: self.host,
            directory: &self.directory,
        };
        let has_files = !self.directory.plain_files()?.is_empty() && !creation.is_settled();
        if self.run.import || !has_files {
            mount::try_out(
                &self.host.worker,
                &self.directory.path,
                self.run.is_private(),
            )?;
        }
        if !has_files {
            creation.move_strays(&mut self.seal)?;
            self.seal.set();
        }
        Ok(())
    }

    /// Syncs a copy that is still in use: the cluster may be gone, and this copy the only one. If that fails, it is restored when in doubt.
    async fn park(&self) {
        let volume = self.directory.volume();
        if LocalVolume::is_in_use(&volume) {
            let parked = async {
                // A repair that ended just as the disk failed may have trusted the copy again.
                let synced = self.disk.sync().await;
                synced.inspect_err(|error| self.disk.distrust(error))?;
                LocalVolume::park(&volume).await
            };
            if let Err(error) = parked.await {
                tracing::warn!(error = %self.directory.explain(error), "the local copy was not synced");
            }
        }
    }

    /// Syncs the local copy, which spares a restore after a reboot. The cluster has everything, so a failure only costs that restore.
    async fn close(&self, volume: Volume) {
        let journal = volume.journal().clone();
        drop(volume);
        if self.disk.sync().await.is_ok()
            && let Some(journal) = Arc::into_inner(journal)
            && let Err(error @ ClientError::Local { .. }) = journal.close().await
        {
            self.disk.distrust(&error);
            let error = self.directory.explain(error);
            self.host
                .note(format!("{error}; the next start restores the local copy"));
        }
    }
}
