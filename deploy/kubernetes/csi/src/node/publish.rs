//! Mounts a volume into a pod, and out of it. All pods of a node share one `run`.
//!
//! No `run` is started while a pod still has the dead mount of an earlier one. So if a node holds a lease, all its mounts of that volume
//! work, and the controller can tell from the lease alone which pods to replace.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use dos_cluster::{
    client::{ClientError, ErrorKind},
    domain::WorkerRef,
    pb::WorkerStat,
};
use tokio::time::{self, Instant, timeout};
use tonic::{Code, Status};

use super::{
    Node, Slot,
    copies::{LocalCopy, Note},
    mounts::{self, Mount},
    run::{Run, State},
};
use crate::{
    volume::{Holder, Volume},
    workers,
};

/// How long a call waits for a restore. The kubelet gives it two minutes, and then calls again.
const RESTORE_WITHIN: Duration = Duration::from_secs(90);
/// How long a call waits for other things, before the pod gets an event that says what is missing.
const PATIENCE: Duration = Duration::from_secs(10);
/// A live holder renews its lease twice within this time.
const RENEWS_WITHIN: Duration = Duration::from_millis(1200);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// A place at which the kubelet wants a volume.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) path: PathBuf,
    pub(super) is_read_only: bool,
    /// Whether no other pod may have the volume.
    pub(super) is_exclusive: bool,
}

impl Node {
    pub(super) fn copy(&self, worker: &WorkerRef) -> LocalCopy {
        LocalCopy::of(&self.options.copies_dir, worker)
    }

    /// The mounts of a volume that pods have.
    pub(super) fn published(&self, worker: &WorkerRef) -> io::Result<Vec<Mount>> {
        let mut mounts = mounts::all()?;
        mounts.retain(|it| it.worker == *worker && it.point.starts_with(&self.options.kubelet_dir));
        Ok(mounts)
    }

    /// The device of the volume's mount, if that works.
    pub(super) fn device(&self, worker: &WorkerRef, slot: &Slot) -> io::Result<Option<String>> {
        if !slot
            .as_ref()
            .is_some_and(|it| it.goes_on() && it.state() == State::Mounted)
        {
            return Ok(None);
        }
        let files = self.copy(worker).files();
        Ok(mounts::all()?
            .into_iter()
            .rfind(|it| it.point == files)
            .map(|it| it.device))
    }

    pub(super) async fn lock_for_call(&self, worker: &WorkerRef) -> Result<Slot, Status> {
        let locked = timeout(PATIENCE, self.lock(worker)).await;
        locked.map_err(|_| Status::aborted(format!("another operation on {worker} is under way")))
    }

    pub(super) async fn publish(&self, volume: &Volume, target: &Target) -> Result<(), Status> {
        let worker = &volume.worker;
        let mut slot = self.lock_for_call(worker).await?;
        let (published, device) = (
            self.published(worker).map_err(local)?,
            self.device(worker, &slot).map_err(local)?,
        );
        if let Some(dead) = published
            .iter()
            .find(|it| Some(&it.device) != device.as_ref())
        {
            return Err(Status::failed_precondition(format!(
                "a pod on this node still has a mount of {worker} that has ended, at {}; if that pod does not go by itself, delete it",
                dead.point.display()
            )));
        }
        match published.iter().find(|it| it.point == target.path) {
            Some(found) if found.is_read_only == target.is_read_only => return Ok(()),
            Some(_) => {
                return Err(Status::already_exists(format!(
                    "{worker} is mounted there with the other setting of readOnly"
                )));
            }
            None if target.is_exclusive && !published.is_empty() => {
                return Err(Status::failed_precondition(format!(
                    "another pod has {worker}, whose claim is ReadWriteOncePod"
                )));
            }
            None => {}
        }
        let mounted = self.mount(volume, &mut slot, target).await;
        // After any other code the kubelet takes the volume for unpublished, and would never have its lease released.
        if mounted
            .as_ref()
            .is_err_and(|it| it.code() != Code::Unavailable)
            && published.is_empty()
        {
            stop(worker, &mut slot).await?;
            if let Err(error) = self.free_own_lease(worker).await {
                tracing::warn!(%worker, "the lease is freed later: {error:#}");
            }
        }
        mounted
    }

    async fn mount(&self, volume: &Volume, slot: &mut Slot, target: &Target) -> Result<(), Status> {
        let (worker, copy) = (&volume.worker, self.copy(&volume.worker));
        let run = self.ensure_run(volume, slot).await?;
        match timeout(RESTORE_WITHIN, run.settled()).await {
            Ok(State::Ended(ended)) => {
                return Err(Status::internal(
                    ended
                        .err()
                        .unwrap_or_else(|| format!("the mount of {worker} has ended")),
                ));
            }
            Ok(_) => {}
            Err(_) => {
                return Err(Status::unavailable(format!(
                    "{worker} is still being restored on this node; the restore continues"
                )));
            }
        }
        if !run.is_noted {
            let epoch = self.stat(worker).await?.map_or(0, |it| it.epoch);
            let cluster = self.cluster.status().await.map_err(remote)?.cluster_id;
            copy.set_note(&Note {
                cluster,
                epoch,
                is_sent: false,
            })
            .map_err(local)?;
            run.is_noted = true;
        }
        self.bind(worker, slot, target).await
    }

    async fn bind(&self, worker: &WorkerRef, slot: &Slot, target: &Target) -> Result<(), Status> {
        let copy = self.copy(worker);
        let (path, scratch) = (
            target.path.clone(),
            target.is_read_only.then(|| copy.scratch()),
        );
        blocking(move || mounts::bind(&copy.files(), &path, scratch.as_deref()))
            .await
            .map_err(local)?;
        // If `run` has ended meanwhile, what was bound is the plain directory below its mount.
        let device = self.device(worker, slot).map_err(local)?;
        let published = self.published(worker).map_err(local)?;
        if !published
            .iter()
            .any(|it| it.point == target.path && Some(&it.device) == device.as_ref())
        {
            mounts::detach(&target.path).map_err(local)?;
            return Err(Status::unavailable(format!(
                "the mount of {worker} has just ended, and is made again"
            )));
        }
        tracing::info!(%worker, path = %target.path.display(), "published");
        Ok(())
    }

    async fn ensure_run<'a>(
        &self,
        volume: &Volume,
        slot: &'a mut Slot,
    ) -> Result<&'a mut Run, Status> {
        if !slot.as_ref().is_some_and(Run::goes_on) {
            stop(&volume.worker, slot).await?;
            self.await_lease(&volume.worker).await?;
            let copy = self.copy(&volume.worker);
            copy.create(volume.bytes).map_err(local)?;
            let run = Run::start(&self.cluster, &self.options, volume, &copy);
            **slot = Some(run.map_err(|error| {
                Status::internal(format!("cannot start `dos-cluster run`: {error}"))
            })?);
        }
        Ok(slot.as_mut().expect("it was just started"))
    }

    async fn stat(&self, worker: &WorkerRef) -> Result<Option<WorkerStat>, Status> {
        Ok(workers(&self.cluster, Some(&worker.job))
            .await
            .map_err(remote)?
            .remove(worker))
    }

    /// Waits until no live holder has the lease. `run` itself waits for a dead holder's lease to run out.
    async fn await_lease(&self, worker: &WorkerRef) -> Result<(), Status> {
        let began = Instant::now();
        let (mut seen, mut since) = (None, began);
        loop {
            let stat = self.stat(worker).await?;
            // `run` would begin with no files. A copy here, though, may be newer than a cluster that was restored from a backup.
            if stat.is_none() && self.copy(worker).note().map_err(local)?.is_none() {
                return Err(Status::not_found(format!(
                    "the cluster has no worker {worker}; restore it from a backup, or begin without files: dos-cluster worker open {worker}"
                )));
            }
            let Some(holder) = Holder::of(stat.as_ref()) else {
                return Ok(());
            };
            if seen.replace(holder.revision) != Some(holder.revision) {
                since = Instant::now();
                if began.elapsed() > PATIENCE {
                    return Err(Status::failed_precondition(format!(
                        "{} holds {worker}, and a volume is mounted on one node at a time; this pod waits until the pod there has ended. \
                         A Deployment needs the strategy Recreate",
                        holder.node
                    )));
                }
            } else if since.elapsed() > RENEWS_WITHIN {
                return Ok(());
            }
            time::sleep(LOOK_EVERY).await;
        }
    }

    pub(super) async fn unpublish(&self, worker: &WorkerRef, target: &Path) -> Result<(), Status> {
        let mut slot = self.lock_for_call(worker).await?;
        let path = target.to_owned();
        blocking(move || mounts::detach(&path))
            .await
            .map_err(local)?;
        tracing::info!(%worker, path = %target.display(), "unpublished");
        if self.published(worker).map_err(local)?.is_empty() {
            stop(worker, &mut slot).await?;
        }
        match std::fs::remove_dir(target) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(local(error)),
            _ => Ok(()),
        }
    }
}

/// Ends the volume's `run`, if it has one.
async fn stop(worker: &WorkerRef, slot: &mut Slot) -> Result<(), Status> {
    if let Some(run) = &mut **slot {
        timeout(PATIENCE, run.stop()).await.map_err(|_| {
            Status::unavailable(format!("the last changes of {worker} are not durable yet; `dos-cluster status` says what the cluster lacks"))
        })?;
    }
    **slot = None;
    Ok(())
}

/// Does what may wait for a mount or a disk, beside the other volumes' work.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

pub(super) fn local(error: io::Error) -> Status {
    Status::internal(format!("the node's file system has failed: {error}"))
}

fn remote(error: ClientError) -> Status {
    match error.kind() {
        ErrorKind::Rejected => Status::permission_denied(format!(
            "{error}; the driver needs a certificate with the role admin"
        )),
        _ => Status::unavailable(format!(
            "{error}; check that the servers of dos-cluster run"
        )),
    }
}
