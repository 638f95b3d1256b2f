//! Many idle workers in one process, for `bench`. Each has a holder and a standby with their own lease and copy, as under
//! `run`. They have neither mounts nor programs, and share one watch of the disk.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, watch},
};

use super::{
    Host, Run, Status, candidate::Candidate, directory::Directory, disk::Disk, lease::Held,
    live::Volume, standby::Standby, volume::now,
};
use crate::{
    client::{
        Client, ClientError,
        restore::RestoreOptions,
        volume::format::{Inode, ROOT, VOLUME_DIR},
    },
    domain::WorkerRef,
    env::{fs, time},
    volume::VolumeCopy,
};

/// How many workers are started at the same time.
const STARTING_MAX: usize = 8;

/// What has become of the workers.
#[derive(Debug, Default)]
pub(crate) struct Idlers {
    /// How many have a standby that has caught up, or has taken over.
    pub(crate) ready: watch::Sender<usize>,
    /// How many holders would have had their program frozen.
    pub(crate) expired: AtomicU64,
    /// How many have lost their worker to its standby.
    pub(crate) replaced: AtomicU64,
}

impl Idlers {
    /// Keeps the workers until this is cancelled, or one of them fails. Each host gets the next pair of `clients`, as [`Host`] has it. Blocks on the disk.
    pub(crate) async fn keep(
        &self,
        workers: Vec<WorkerRef>,
        clients: &[(Client, Client)],
        dir: &Path,
        renewals: &Handle,
    ) -> Result<(), ClientError> {
        let failed = |e| ClientError::local("use", dir, e);
        let directory = Directory::lock(dir).await?;
        let directory = directory.map_err(|_| failed(std::io::ErrorKind::ResourceBusy.into()))?;
        let disk = Disk::watch(&directory, Duration::from_secs(30)).map_err(failed)?;
        let starting = Semaphore::new(STARTING_MAX);
        let keep = async |(nth, worker): (usize, WorkerRef)| {
            let host = |which: usize| {
                let (dir, clients) = (
                    dir.join(format!("{nth}-{which}")),
                    &clients[(2 * nth + which) % clients.len()],
                );
                IdleHost::new(&worker, dir, clients.clone(), renewals)
            };
            let turn = starting.acquire().await;
            let (holder, standby) = (host(0)?, host(1)?);
            let (held, _volume) = Box::pin(holder.hold_empty(&disk)).await?;
            let (mut candidate, mut copy) = (
                Candidate::new(&standby.run, &standby.host, Some(disk.clone()), None),
                standby.copy(),
            );
            let waiting = Standby {
                run: &standby.run,
                host: &standby.host,
                disk: &disk,
                creation: None,
            };
            let mut is_counted = false;
            let watched = async {
                while !standby.host.status.is_ready() {
                    time::sleep(Duration::from_millis(5)).await;
                }
                drop(turn);
                is_counted = true;
                self.ready.send_modify(|ready| *ready += 1);
                held.tenure.lapsed().await;
                self.expired.fetch_add(1, Relaxed);
                std::future::pending().await
            };
            tokio::select! {
                promoted = Box::pin(waiting.stand_by(&mut candidate, &mut copy)) => drop(promoted?),
                () = watched => {}
            }
            self.ready
                .send_modify(|ready| *ready += usize::from(!is_counted));
            self.replaced.fetch_add(1, Relaxed);
            Ok::<_, ClientError>(())
        };
        let mut all: FuturesUnordered<_> = workers.into_iter().enumerate().map(keep).collect();
        while all.next().await.transpose()?.is_some() {}
        std::future::pending().await
    }
}

/// A host with the defaults of `run --standby`.
struct IdleHost {
    run: Run,
    host: Host,
}

impl IdleHost {
    fn new(
        worker: &WorkerRef,
        dir: PathBuf,
        (client, for_renewals): (Client, Client),
        renewals: &Handle,
    ) -> Result<Self, ClientError> {
        fs::create_dir_all(&dir).map_err(|e| ClientError::local("create", &dir, e))?;
        let run = Run {
            dir,
            standby: true,
            verify_every: Duration::from_hours(24),
            ..Run::default()
        };
        let host = Host {
            client,
            renewals: (for_renewals, renewals.clone()),
            worker: worker.clone(),
            whoami: super::whoami(None),
            status: Arc::new(Status::new(drop)),
        };
        Ok(Self { run, host })
    }

    fn copy(&self) -> VolumeCopy {
        let options = RestoreOptions::new(
            self.host.worker.clone(),
            self.run.dir.join(VOLUME_DIR),
            "bench",
        );
        VolumeCopy::new(self.host.client.clone(), options, self.host.whoami.clone())
    }

    /// Gets the lease of a new worker, and creates its volume.
    async fn hold_empty(&self, disk: &Disk) -> Result<(Held, Volume), ClientError> {
        let held = Candidate::new(&self.run, &self.host, Some(disk.clone()), None)
            .acquire()
            .await?;
        let promoted = Box::pin(self.copy().promote(held.runner(), &|_| {})).await?;
        held.bind_to(promoted.epoch);
        let mut volume = Volume::load(
            &self.run.dir.join(VOLUME_DIR),
            Arc::new(promoted.journal),
            promoted.tree,
        )?;
        let created = volume
            .set_inode(ROOT, Inode::new(0o040_700, now()))
            .and_then(|()| volume.finish_creation(""));
        created.map_err(|e| ClientError::local("write to", &self.run.dir, e))?;
        let journal = volume.journal();
        journal.mirror().wait_durable(journal.send()).await?;
        Ok((held, volume))
    }
}
