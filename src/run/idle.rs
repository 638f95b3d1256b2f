//! Many idle workers in one process, for `bench`. Each has a holder and a standby with their own lease and copy, as under
//! `run`. They have neither mounts nor programs, and share one watch of the disk.

use std::{
    path::Path,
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
    Ports, Run, Status,
    candidate::Candidate,
    directory::Directory,
    disk::Disk,
    lease::{Held, uptime},
    live::Volume,
    volume::now,
};
use crate::{
    client::{
        Client, ClientError,
        restore::RestoreOptions,
        volume::{
            VolumeCopy,
            format::{Inode, ROOT, VOLUME_DIR},
        },
    },
    domain::WorkerRef,
    env::{fs, time},
};

/// How many workers are started at the same time.
const STARTING_MAX: usize = 8;

/// What has become of the workers.
#[derive(Debug, Default)]
pub(crate) struct Idlers {
    /// How many have a standby that has caught up.
    pub(crate) ready: watch::Sender<usize>,
    /// How many holders would have had their program ended.
    pub(crate) expired: AtomicU64,
}

impl Idlers {
    /// Keeps the workers until this is cancelled, or one of them fails. Each host gets the next pair of `clients`, as [`Run`] has it. Blocks on the disk.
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
                idle_host(&worker, &dir, clients.clone(), renewals)
            };
            let turn = starting.acquire().await;
            let (holder, standby) = (host(0)?, host(1)?);
            let (held, _volume) = Box::pin(holder.hold_empty(&disk)).await?;
            let (mut candidate, mut copy) = (
                Candidate::new(&standby, Some(disk.clone()), None),
                standby.idle_copy(),
            );
            let watched = async {
                while !standby.status.is_ready() {
                    time::sleep(Duration::from_millis(5)).await;
                }
                drop(turn);
                self.ready.send_modify(|ready| *ready += 1);
                expiry(&held).await;
            };
            tokio::select! {
                promoted = Box::pin(standby.stand_by(&mut candidate, &mut copy, &disk)) => drop(promoted?),
                () = watched => {}
            }
            self.expired.fetch_add(1, Relaxed);
            Ok::<_, ClientError>(())
        };
        let mut all: FuturesUnordered<_> = workers.into_iter().enumerate().map(keep).collect();
        while all.next().await.transpose()?.is_some() {}
        std::future::pending().await
    }
}

/// Returns when a guard would end the program.
async fn expiry(held: &Held) {
    while !held.is_lost() {
        let Some(left) = held.deadline.borrow().checked_sub(uptime()) else {
            return;
        };
        time::sleep(left).await;
    }
}

/// A host with the defaults of `run --standby`.
fn idle_host(
    worker: &WorkerRef,
    dir: &Path,
    (client, for_renewals): (Client, Client),
    renewals: &Handle,
) -> Result<Run<'static>, ClientError> {
    fs::create_dir_all(dir).map_err(|e| ClientError::local("create", dir, e))?;
    let status = Arc::<Status>::default();
    Ok(Run {
        client,
        renewals: (for_renewals, renewals.clone()),
        report: &|_| {},
        worker: worker.clone(),
        whoami: super::whoami(None),
        dir: dir.to_owned(),
        command: Vec::new(),
        addresses: None,
        import: false,
        take_over: false,
        standby: true,
        lease: None,
        sync_timeout: None,
        sync_writes: Vec::new(),
        max_size: None,
        disk_timeout: Duration::MAX,
        verify_every: Duration::from_hours(24),
        ports: Ports::open(Vec::new(), None, Duration::ZERO, status.clone()),
        check: None,
        status,
        stop: Default::default(),
        guard_flags: Vec::new(),
        fold: None,
    })
}

impl Run<'_> {
    fn idle_copy(&self) -> VolumeCopy {
        let options = RestoreOptions::new(self.worker.clone(), self.dir.join(VOLUME_DIR), "bench");
        VolumeCopy::new(self.client.clone(), options, self.whoami.clone())
    }

    /// Gets the lease of a new worker, and creates its volume.
    async fn hold_empty(&self, disk: &Disk) -> Result<(Held, Volume), ClientError> {
        let held = Candidate::new(self, Some(disk.clone()), None)
            .acquire()
            .await?;
        let (journal, epoch) = Box::pin(self.idle_copy().promote(&|_| {})).await?;
        held.bind_to(epoch);
        let mut volume = Volume::load(&self.dir.join(VOLUME_DIR), Arc::new(journal))?;
        let created = volume
            .set_inode(ROOT, Inode::new(0o040_700, now()))
            .and_then(|()| volume.finish_creation(""));
        created.map_err(|e| ClientError::local("write to", &self.dir, e))?;
        let journal = volume.journal();
        journal.mirror().wait_durable(journal.send()).await?;
        Ok((held, volume))
    }
}
