//! Remembers, in the state directory, under which epoch a worker's files are mirrored. So the mirror of an incarnation that was
//! taken over stays out when it is started again.
//!
//! ```text
//! # ...                      comments
//! format 1
//! cluster 0123456789abcdef   the cluster's id
//! worker JOB/WORKER
//! epoch 3
//! ```
//!
//! There is one file for each worker, because several workers may share a directory. It is written before the first byte goes to
//! the cluster. Where it cannot be written, only a worker that was never taken over is mirrored.

use std::{io, path::Path};

use super::{MirrorOptions, MirrorSettings, fault::MirrorError};
use crate::{
    client::{Client, ClientError, Effect, Floor, OpenOptions, Tried, small_file},
    domain::{Epoch, Rejected, RestorePoint, WorkerKind, WorkerRef, takeover::FIRST_OPEN},
    env::{fs, task},
    pb,
};

/// Prefix of the names of a mirror's own files, which are never mirrored.
const PREFIX: &str = ".dos-mirror-";
/// What follows it in the names of the files of [`sums`](super::sums). No worker's name is written so.
const SUMS: &str = "%sent-";
/// Suffix of the name while the file is being written.
pub(super) const NEW: &str = ".new";
/// Longest name, in bytes, without [`NEW`]: every file system accepts it even with the suffix.
const NAME_BYTES_MAX: usize = 250;
/// Longest file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 4096;
const FORMAT: &str = "1";
/// Who takes over a worker that the operator has restored to an earlier state.
const ADOPTED_BY: &str = "dos-cluster mirror --adopt";

/// Which worker and epoch a directory is mirrored for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MirroredEpoch {
    cluster: String,
    worker: WorkerRef,
    epoch: Epoch,
}

/// A worker that was opened.
#[derive(Debug)]
pub(super) struct OpenedWorker {
    pub(super) epoch: Epoch,
    pub(super) is_new: bool,
    /// The id of its cluster.
    pub(super) cluster: String,
    /// Why the epoch is not recorded, if it is not.
    pub(super) unrecorded: Option<ClientError>,
}

/// Opens the worker. If the directory was mirrored before, and is not adopted, only stops of the job may have raised the epoch since.
/// Records the epoch in the state directory, and in `own`, which a later call of the same mirror goes by.
///
/// # Errors
/// `TakenOverSince`, `OtherCluster` or `Abandoned`, with nothing changed; `JobStopped` from the cluster; or as any call, or a file
/// operation.
pub(super) async fn open_worker(
    client: &Client,
    options: &MirrorOptions,
    settings: &MirrorSettings,
    own: &mut Option<MirroredEpoch>,
) -> Result<OpenedWorker, MirrorError> {
    let (known, earlier) = read_records(options, settings).await?;
    let stat = client.stat_worker(&options.worker).await?;
    let stat = stat.unwrap_or_default();
    // A mirror that waits for the start adds nothing to the cluster's log.
    if own.as_ref().is_some_and(|it| it.epoch.0 == stat.epoch) {
        check_job_runs(&stat, &options.worker)?;
    }
    if stat.is_abandoned {
        if !options.adopt || own.is_some() {
            return Err(abandoned(options));
        }
        let (epoch, point) = (Some(Epoch(stat.epoch)), RestorePoint::Latest);
        client
            .takeover(&options.worker, epoch, point, ADOPTED_BY)
            .await?;
    }

    let recorded = known.as_ref().or(earlier.as_ref());
    let held = own.as_ref().or(recorded.filter(|_| !options.adopt));
    let (mirrored, is_new) = attach(client, options, held).await?;
    let mut unrecorded = None;
    if known.as_ref() != Some(&mirrored) {
        let (record, state_dir) = (mirrored.clone(), settings.state_dir(options).to_owned());
        match task::blocking(move || record.write(&state_dir)).await {
            Err(error) if settings.state_dir.is_none() && is_unwritable(&error) => {
                if !options.adopt && held.is_none() {
                    check_never_replaced(client, options, is_new).await?;
                }
                unrecorded = Some(error);
            }
            written => written?,
        }
    }
    *own = Some(mirrored.clone());
    check_job_runs(&stat, &options.worker)?;
    Ok(OpenedWorker {
        epoch: mirrored.epoch,
        is_new,
        cluster: mirrored.cluster,
        unrecorded,
    })
}

/// The record in the state directory; or, if there is none, the one beside the files.
async fn read_records(
    options: &MirrorOptions,
    settings: &MirrorSettings,
) -> Result<(Option<MirroredEpoch>, Option<MirroredEpoch>), ClientError> {
    let (directory, worker) = (options.directory.clone(), options.worker.clone());
    let state_dir = settings.state_dir(options).to_owned();
    task::blocking(move || {
        if state_dir != directory {
            fs::create_dir_all_synced(&state_dir)
                .map_err(|error| ClientError::local("create", &state_dir, error))?;
        }
        Ok(match MirroredEpoch::read(&state_dir, &worker)? {
            // A new state directory does not lift the fence that an earlier mirror has recorded beside the files.
            None => (None, MirroredEpoch::read(&directory, &worker)?),
            known => (known, None),
        })
    })
    .await
}

/// Returns the epoch that follows from `held`, and whether the worker is new.
async fn attach(
    client: &Client,
    options: &MirrorOptions,
    held: Option<&MirroredEpoch>,
) -> Result<(MirroredEpoch, bool), MirrorError> {
    let open = OpenOptions {
        epoch: held.map(|it| it.epoch),
        kind: Some(WorkerKind::Mirror),
        ..OpenOptions::default()
    };
    let opened = client.reopen_worker(&options.worker, open).await;
    let current = match &opened {
        Ok((epoch, _)) => Some(*epoch),
        Err(error) => match error.rejected() {
            Some(Rejected::EpochFenced { current, .. }) => Some(*current),
            Some(Rejected::UnknownWorker { .. }) => None,
            _ => return Err(error.clone().into()),
        },
    };
    // This comes after the open, which has found a node of a cluster. An epoch of another cluster has changed nothing there.
    let cluster = cluster_id(client).await?;
    if let Some(held) = held.filter(|held| held.cluster != cluster) {
        return Err(MirrorError::OtherCluster {
            directory: options.directory.clone(),
            worker: options.worker.clone(),
            held: held.epoch,
            held_cluster: held.cluster.as_str().into(),
            current,
            current_cluster: cluster.into(),
        });
    }
    let (epoch, is_new) = opened.map_err(|error| taken_over(error, &options.directory))?;
    let mirrored = MirroredEpoch {
        cluster,
        worker: options.worker.clone(),
        epoch,
    };
    Ok((mirrored, is_new))
}

fn check_job_runs(stat: &pb::WorkerStat, worker: &WorkerRef) -> Result<(), ClientError> {
    stat.stopped_by.clone().map_or(Ok(()), |by| {
        let job = worker.job.clone();
        Err(ClientError::Rejected {
            rejected: Box::new(Rejected::JobStopped { job, by }),
            effect: Effect::None,
        })
    })
}

/// Whether stops of the job may be all that has fenced this epoch. In an outage, the next open of the worker decides.
pub(super) async fn may_be_stopped(client: &Client, worker: &WorkerRef, held: Epoch) -> bool {
    match client.stat_worker(worker).await {
        Ok(stat) => stat.is_some_and(|it| it.was_only_stopped_since(held)),
        Err(error) => error.kind().is_outage(),
    }
}

fn abandoned(options: &MirrorOptions) -> MirrorError {
    MirrorError::Abandoned {
        directory: options.directory.clone(),
        worker: options.worker.clone(),
    }
}

fn is_unwritable(error: &ClientError) -> bool {
    use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    matches!(error, ClientError::Local { source, .. }
        if matches!(source.kind(), PermissionDenied | ReadOnlyFilesystem) || fs::is_full(source))
}

/// Without a record, the files of a worker that was taken over may be those of the incarnation that was fenced. And a worker that a
/// chosen earlier state lacks may have had these files later.
async fn check_never_replaced(
    client: &Client,
    options: &MirrorOptions,
    is_new: bool,
) -> Result<(), MirrorError> {
    let worker = &options.worker;
    let listed = client
        .list_workers(Some(&worker.job), Floor::Linearizable)
        .await?;
    if listed.is_of_chosen_state() {
        return Err(abandoned(options));
    }
    let found = listed.workers.into_iter().find(|stat| {
        stat.worker
            .as_ref()
            .is_some_and(|name| name.worker == worker.worker.as_str())
    });
    let found = found.filter(|stat| !is_new && !stat.stops.is_some_and(|it| it.is_first_epoch));
    match found.and_then(|stat| stat.succession) {
        Some(succession) if succession.by != FIRST_OPEN => Err(ClientError::unusable(
            options.directory.clone(),
            format!(
                "worker {worker} was taken over (by {:?}), so these files may be outdated. The \
                 mirror must record their epoch, but cannot write to this directory",
                succession.by
            ),
            "if these are the worker's current files, name a writable directory with --state-dir",
        )
        .into()),
        _ => Ok(()),
    }
}

/// The id of the cluster; fails when the node that answers is in none.
pub(super) async fn cluster_id(client: &Client) -> Result<String, ClientError> {
    let status = client.status().await?;
    if !status.cluster_id.is_empty() {
        return Ok(status.cluster_id);
    }
    Err(ClientError::NotReady {
        what: "read the id of the cluster".into(),
        reason: format!(
            "node {} is not a member of a cluster yet",
            status.client_address
        ),
        tried: Tried::default(),
        effect: Effect::None,
    })
}

/// Explains the refusal of an epoch that was recorded in the directory.
fn taken_over(error: ClientError, directory: &Path) -> MirrorError {
    match error.rejected() {
        Some(Rejected::EpochFenced {
            worker,
            held,
            current,
            succession,
        }) => MirrorError::TakenOverSince {
            directory: directory.to_owned(),
            worker: worker.clone(),
            held: *held,
            current: *current,
            by: succession.by.clone(),
            log_index: succession.log_index,
        },
        _ => error.into(),
    }
}

/// Whether this is the name of one of a mirror's own files.
pub(super) fn is_epoch_file(name: &[u8]) -> bool {
    name.starts_with(PREFIX.as_bytes())
}

/// Forgets under which epoch a worker's files in a directory were mirrored, because they have been restored there.
///
/// # Errors
/// When the file cannot be removed.
pub(crate) fn forget(directory: &Path, worker: &WorkerRef) -> Result<(), ClientError> {
    for name in [file_name(worker), sums_file_name(worker)] {
        let path = directory.join(name);
        fs::unless_missing(fs::remove_file(&path))
            .map_err(|error| ClientError::local("remove", path, error))?;
    }
    Ok(())
}

fn file_name(worker: &WorkerRef) -> String {
    name_for(PREFIX, worker)
}

pub(super) fn sums_file_name(worker: &WorkerRef) -> String {
    name_for(&format!("{PREFIX}{SUMS}"), worker)
}

/// The name of a worker's file, made from worker and job so that no two pairs share it.
fn name_for(prefix: &str, worker: &WorkerRef) -> String {
    let escaped = |name: &str| name.replace('%', "%25").replace('@', "%40");
    let (job, name) = (worker.job.as_str(), worker.worker.as_str());
    let mut text = format!("{prefix}{}@{}", escaped(name), escaped(job));
    if text.len() > NAME_BYTES_MAX {
        // Two names may still share a checksum, but then the worker in the file differs, and that is reported.
        let sum = format!("%{:08x}", crc32c::crc32c(text.as_bytes()));
        text.truncate(text.floor_char_boundary(NAME_BYTES_MAX - sum.len()));
        text.push_str(&sum);
    }
    text
}

impl MirroredEpoch {
    /// Reads what is recorded for the worker; `None` if there is nothing.
    fn read(directory: &Path, worker: &WorkerRef) -> Result<Option<Self>, ClientError> {
        let path = directory.join(file_name(worker));
        let next = "check that no other host has taken the worker over, then remove this file";
        let Some(text) = small_file::read(&path, FILE_BYTES_MAX, next)? else {
            return Ok(None);
        };
        let mirrored = Self::parse(&text).and_then(|mirrored| {
            let same = mirrored.worker == *worker;
            same.then_some(mirrored)
                .ok_or_else(|| "it belongs to another worker".to_owned())
        });
        mirrored
            .map(Some)
            .map_err(|why| ClientError::unusable(path, why, next))
    }

    /// Records this in the directory. Durable, and all or nothing.
    fn write(&self, directory: &Path) -> Result<(), ClientError> {
        let name = file_name(&self.worker);
        let (path, new) = (
            directory.join(&name),
            directory.join(format!("{name}{NEW}")),
        );
        small_file::replace(&path, &new, self.to_text().as_bytes())
    }

    fn to_text(&self) -> String {
        let Self {
            cluster,
            worker,
            epoch,
        } = self;
        format!(
            "# Which worker and epoch the files here are mirrored for. Written by dos-cluster mirror; do not edit, and do not copy.\n\
             format {FORMAT}\ncluster {cluster}\nworker {worker}\nepoch {epoch}\n"
        )
    }

    fn parse(text: &str) -> Result<Self, String> {
        let (mut format, mut cluster, mut worker, mut epoch) = (None, None, None, None);
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (key, value) = line.split_once(' ').unwrap_or((line, ""));
            match key {
                "format" => format = Some(value),
                "cluster" if !value.is_empty() => cluster = Some(value.to_owned()),
                "worker" => worker = Some(value.parse().map_err(|e| format!("{e}"))?),
                "epoch" => {
                    let number = value
                        .parse()
                        .map_err(|_| format!("it contains an invalid epoch, {value:?}"))?;
                    epoch = Some(Epoch(number));
                }
                _ => return Err(format!("it contains an unexpected line, {line:?}")),
            }
        }
        let format = format.ok_or("its `format` line is missing")?;
        if format != FORMAT {
            return Err(format!(
                "it has format {format:?}, but this release reads only format {FORMAT}"
            ));
        }
        Ok(Self {
            cluster: cluster.ok_or("its `cluster` line is missing")?,
            worker: worker.ok_or("its `worker` line is missing")?,
            epoch: epoch.ok_or("its `epoch` line is missing")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mirrored(worker: &str, epoch: u64) -> MirroredEpoch {
        MirroredEpoch {
            cluster: "0123".into(),
            worker: worker.parse().unwrap(),
            epoch: Epoch(epoch),
        }
    }

    #[test]
    fn a_claim_reads_as_it_was_written_and_each_worker_has_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let long = format!("{}/{}", "j".repeat(255), "ö".repeat(127));
        let workers = ["a/b@c", "c@a/b", "c/a%40b", "job/worker 1", &long];
        for (epoch, worker) in workers.iter().enumerate() {
            let mirrored = mirrored(worker, epoch as u64);
            assert_eq!(
                MirroredEpoch::read(dir.path(), &mirrored.worker).unwrap(),
                None
            );
            mirrored.write(dir.path()).unwrap();
            mirrored.write(dir.path()).unwrap();
        }
        for (epoch, worker) in workers.iter().enumerate() {
            let mirrored = mirrored(worker, epoch as u64);
            let read = MirroredEpoch::read(dir.path(), &mirrored.worker).unwrap();
            assert_eq!(read, Some(mirrored));
        }
        for entry in std::fs::read_dir(dir.path()).unwrap() {
            let name = entry.unwrap().file_name();
            assert!(is_epoch_file(name.as_encoded_bytes()), "{name:?}");
            assert!(
                !name.as_encoded_bytes().ends_with(NEW.as_bytes()),
                "{name:?}"
            );
        }
    }

    #[test]
    fn a_damaged_claim_and_one_of_another_worker_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let own = mirrored("a/b", 1);
        let text = mirrored("a/c", 1).to_text();
        for bad in [
            "",
            "format 2\ncluster x\nworker a/b\nepoch 1\n",
            "format 1\nworker a/b\nepoch 1\n",
            "format 1\ncluster \nworker a/b\nepoch 1\n",
            "format 1\ncluster x\nepoch 1\n",
            "format 1\ncluster x\nworker a/b\nepoch -1\n",
            "format 1\ncluster x\nworker a/b\n",
            &text,
            &"#".repeat(5000),
        ] {
            let path = dir.path().join(file_name(&own.worker));
            small_file::replace(&path, &path.with_extension("x"), bad.as_bytes()).unwrap();
            let refused = MirroredEpoch::read(dir.path(), &own.worker).unwrap_err();
            assert!(
                matches!(refused, ClientError::LocalState { .. }),
                "{refused}"
            );
        }
    }
}
