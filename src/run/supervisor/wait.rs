//! The time before a turn: waits for the directory, and then for the lease.

use std::{ops::ControlFlow, time::Duration};

use super::{CHECK_EVERY, Supervisor, check_program};
use crate::{
    client::{ClientError, restore::mounts},
    env::time::{self, Instant},
    run::{
        Host, Run,
        candidate::Candidate,
        directory::{Busy, Directory},
        engine,
        health::Obstacle,
        import::Creation,
        is_transient,
        lease::Held,
        standby::Standby,
        status::Role,
    },
    volume::{LocalVolume, VolumeCopy},
};

/// How long a process that was just killed may keep its directory.
const EXIT_WITHIN: Duration = Duration::from_secs(1);
/// How often a standby looks whether it could start the program.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Refuses a command that could run twice, before anything changes. With `--take-over`, gets the directory from the worker's holder, by
/// taking its lease.
pub(super) async fn lock_directory(
    run: &Run,
    host: &Host,
) -> Result<(Directory, Option<Held>), ClientError> {
    if let Some(why) = engine::objection_here(run, run.workdir.as_deref()) {
        return Err(host.refuse(why));
    }
    let (mut held, mut deadline) = (None, time::deadline(EXIT_WITHIN));
    loop {
        let source = match Directory::lock(&run.dir).await? {
            Ok(directory) => return Ok((directory, held)),
            Err(Busy(source)) => source,
        };
        if Instant::now() < deadline {
            time::sleep(CHECK_EVERY).await;
            continue;
        }
        let is_ours = held.is_none() && source == Some(mounts::source_of(&host.worker));
        let stat = if is_ours { host.stat().await? } else { None };
        match stat.and_then(|stat| stat.lease?.holder) {
            Some(holder) if !run.take_over => return Err(host.held_by(&holder)),
            // One with --standby would keep the directory.
            Some(holder) if !holder.guarded => {
                check_program(run, &run.dir)?;
                held = Some(Candidate::new(run, host, None, None).acquire().await?);
            }
            _ => {
                let dir = run.dir.display();
                return Err(host.refuse(format!(
                    "another `dos-cluster run` uses {dir}; stop it, or choose another directory"
                )));
            }
        }
        deadline = time::deadline(host.client.options().timeout);
    }
}

impl Supervisor<'_> {
    /// Waits for the lease, and forwards clients to its holder meanwhile. A signal ends that with an exit code.
    pub(super) async fn wait(
        &mut self,
        copy: &mut VolumeCopy,
        not_before: Duration,
    ) -> Result<ControlFlow<u8, Held>, ClientError> {
        let (run, host, directory) = (self.run, self.host, &self.directory);
        let mut candidate =
            Candidate::new(run, host, Some(self.disk.clone()), self.held_in.clone());
        candidate.not_before = not_before;
        candidate.maintenance = self.commands.maintenance().clone();
        host.status.set(Role::Standby(None));
        let following = self.ports.follow(host);
        let mut obstacle = Obstacle::default();
        let mut look = async || {
            let why = match check_program(run, &directory.path) {
                Ok(()) => self.ports.find_obstacle(Some(&host.worker)).await,
                Err(error) => Some(error.to_string()),
            };
            if host.status.set_blocked(why.is_some()) {
                host.status.stand_by();
            }
            obstacle.note(
                why.map(|why| format!("this host cannot take the program over: {why}")),
                Duration::ZERO,
            );
        };
        if run.standby {
            look().await;
        } else {
            host.status.set_blocked(false);
        }
        let looking = async {
            loop {
                time::sleep(LOOK_EVERY).await;
                look().await;
            }
        };
        let creation = Creation {
            run,
            host,
            directory,
        };
        let acquired = async {
            if self.held_in.is_none() {
                creation
                    .check_plain_files(host.stat().await?.is_some_and(|stat| stat.bytes > 0))?;
            }
            let standby = Standby {
                run,
                host,
                disk: &self.disk,
                creation: Some(creation),
            };
            acquire(&standby, directory, &mut candidate, copy).await
        };
        let held = tokio::select! {
            held = Box::pin(acquired) => held?,
            never = looking, if run.standby => never,
            failure = self.disk.failed() => return Err(failure),
            code = self.signals.stop() => {
                // A lease that may just have been seized must run out.
                if !run.take_over {
                    candidate.claim.release().await;
                }
                return Ok(ControlFlow::Break(if run.standby { 0 } else { code }));
            }
        };
        following.stop(held.was_released).await;
        Ok(ControlFlow::Continue(held))
    }
}

async fn acquire(
    standby: &Standby<'_>,
    directory: &Directory,
    candidate: &mut Candidate<'_>,
    copy: &mut VolumeCopy,
) -> Result<Held, ClientError> {
    // A fold at this moment only puts the comparison off.
    let is_of_former = match copy.examine().await {
        Ok(found) => found.former.is_some() && found.backup.is_some(),
        Err(error) if is_transient(&error) => false,
        Err(error) => return Err(error),
    };
    // Files that replace the cluster's must do so now or never: not after another holder has worked for weeks.
    if standby.run.standby && (is_of_former || !LocalVolume::begins_anew(&directory.volume())?) {
        copy.download_as_standby(true);
        let held = standby.stand_by(candidate, copy).await;
        copy.download_as_standby(false);
        return held;
    }
    // The holder goes on while the files are fetched, and if they do not fit.
    if standby.run.take_over
        && let Err(error) = standby.host.refresh(copy).await
        && !is_transient(&error)
    {
        return Err(error);
    }
    standby.disk.note_rewrite(copy);
    standby.wait_alone(candidate, copy).await
}
