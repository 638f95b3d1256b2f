//! The steps of `run`.
//!
//! ```text
//! check       whatever can be known to fail: the directory, FUSE, the program, the worker
//! acquire     the lease; a standby's copy follows meanwhile
//! promote     take the worker over, and complete the local copy
//! serve       mount, and run the program until it exits, is fenced, or is without a lease for too long
//! hand over   wait until all is durable, release the lease, and only then unmount and sync; a standby that was ended begins again
//! ```

mod lapse;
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
    client::{
        ClientError,
        history::exact_time,
        lease::Tenure,
        restore::RestoreOptions,
        retry::Backoff,
        volume::{LocalVolume, VolumeCopy},
    },
    env::time::{self, uptime},
};
use turn::Ended;

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The pauses before a program that has failed is started again on this host. Each is between half and all of a doubling bound.
const RESTART_AFTER: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

const WENT_BACK: &str = "the cluster was restored or recovered, so the program was ended; the local copy is kept, and the next start sends it";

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
    Program::check(&base.unwrap_or_default().join(name), mount)
        .map_err(|e| ClientError::local("start", &run.command[0], e))
}

impl Supervisor<'_> {
    async fn run(&mut self, mut seized: Option<Held>) -> Result<u8, ClientError> {
        let (run, host) = (self.run, self.host);
        self.check()?;
        self.complete_kill().await?;
        let mut not_before = Duration::ZERO;
        loop {
            let mut copy = self.copy();
            let mut held = match seized.take() {
                Some(held) => held,
                None => match self.wait(&mut copy, not_before).await? {
                    ControlFlow::Continue(held) => held,
                    ControlFlow::Break(code) => return Ok(code),
                },
            };
            self.held_in = Some(host.client.cluster_id().unwrap_or_default());
            host.status.set(Role::Promoting);
            held.report_program(host, self.ports);
            let ended = Box::pin(self.hold(copy, &held)).await;
            self.complete_kill().await?;
            if self.starts_again(ended.as_ref().err()).await {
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
                Some(error) if !run.standby || self.is_stopping => return Err(error),
                Some(error) => host.note(format!("{error}; standing by")),
                None if tenure.answer().stopped => {}
                None => host.note("the lease was handed over; standing by".into()),
            }
            host.status.restarts.inc();
        }
    }

    /// Whether this host keeps the lease, and starts the program again at once.
    async fn starts_again(&self, ended: Option<&Ended>) -> bool {
        if let Some(Ended::Fenced) = ended
            && !self.is_stopping
            && let Some(to) = self.host.rewound_to().await
        {
            let (worker, to) = (&self.host.worker, exact_time(to));
            self.host.note(format!("worker {worker} was rewound to {to}; the program was ended, and starts again on those files"));
            return true;
        }
        matches!(ended, Some(Ended::HandedOver(Handover::Restart)))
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
            Ended::Failed(error) => return Err(error),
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
        VolumeCopy::new(host.client.clone(), options, host.whoami.clone())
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

    /// Waits until `--kill-command` has ended the last program of this directory. After an error the lease must not be released.
    async fn complete_kill(&mut self) -> Result<(), ClientError> {
        let Some(kill) = &self.run.kill else {
            return Ok(());
        };
        let pending = PendingKill::find(kill, &self.directory);
        let Some(pending) =
            pending.map_err(|e| ClientError::local("read", self.directory.own(), e))?
        else {
            return Ok(());
        };
        let warn = |text: &str| tracing::error!("{text}");
        tokio::select! {
            biased;
            () = pending.complete(|| false, &warn) => Ok(()),
            _ = self.signals.stop() => Err(self.host.refuse("--kill-command has not succeeded, so the program may still run on this host; end it by hand")),
        }
    }

    /// Checks the program and FUSE, and seals the directory.
    fn check(&mut self) -> Result<(), ClientError> {
        check_program(self.run, &self.directory.path)?;
        if let (Some(client), None) = (kill::engine_client_in(&self.run.command), &self.run.kill) {
            kill::warn_of_engine(client);
        }
        // Files that are not to be imported may be in use: they are refused later, without being hidden first.
        let creation = Creation {
            run: self.run,
            host: self.host,
            directory: &self.directory,
        };
        let has_files = !self.directory.plain_files()?.is_empty() && !creation.is_settled();
        if self.run.import || !has_files {
            mount::try_out(&self.host.worker, &self.directory.path)?;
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
                self.disk.sync().await?;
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
