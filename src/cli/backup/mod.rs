//! `dos-cluster backup`: copies of a whole cluster, for the day when no machine is left.

mod create;

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use indicatif::HumanBytes;
use serde::Serialize;

use super::{
    Context,
    exit::{Exit, Failure, cannot},
    output::{fields, moment},
    progress::Progress,
};
use crate::{
    env::task,
    node::backup::{self, BackupError, Manifest, OldCluster},
    storage::StorageError,
};

/// Make a backup of the running cluster, check one, or begin a new cluster with one
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster backup create /backups/monday
  dos-cluster backup verify /backups/monday
  dos-cluster backup restore /backups/monday --data-dir /var/lib/dos-cluster

A backup holds all journals, checkpoints and epochs as of one moment. To get back one worker's files use `dos-cluster restore`,
which needs no backup.")]
pub(super) struct Backup {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Copy everything that the running cluster holds into a directory, as of one moment
    #[command(after_help = "\
Examples:
  dos-cluster backup create /backups/monday
  dos-cluster --endpoints n1:7420 backup create /backups/2026-01-31

Has everything that was acknowledged before it began. Appends go on meanwhile. Reads every byte once more before it is complete. If it
is interrupted, or the disk is full, the same command goes on where it stopped.")]
    Create {
        /// Directory for the backup: new, empty, or that of an interrupted one
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Read every byte of a backup, and compare it with its checksums; exit code 6 if it is damaged
    #[command(after_help = "Example:\n  dos-cluster backup verify /backups/monday")]
    Verify {
        /// Directory of the backup
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Make the data directory of the first node of a new cluster from a backup
    #[command(after_help = "\
Example:
  dos-cluster backup restore /backups/monday --data-dir /var/lib/dos-cluster
  dos-cluster serve --data-dir /var/lib/dos-cluster --listen 0.0.0.0:7420 --advertise n1:7420 ...
  dos-cluster join n2:7420

The node that starts from the directory is the only member of a new cluster; the others join it with empty directories. Workers keep
the epochs that they had at the time of the backup. One whose own files are intact sends what the backup lacks when it is restarted.

Without --retire-old-cluster the cluster of the backup is left alone, so that a backup can be opened beside it. If its members come
back there are two clusters, and clients that have endpoints of both refuse to work.")]
    Restore {
        /// Directory of the backup
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Data directory to make: new, empty, or that of a stopped server that was never admitted
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Give the cluster of the backup up, as `recover` does: its members stop serving when they find this node at the peer
        /// address of one of them
        #[arg(long)]
        retire_old_cluster: bool,
    },
}

#[derive(Debug, Serialize)]
struct Summary {
    directory: String,
    /// The cluster that the backup was made of.
    cluster_id: String,
    /// Term, leader and index of the last log entry in it.
    last_entry: String,
    made_at_unix_ms: u64,
    /// The version of the program that made it.
    made_by: String,
    files: usize,
    bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    restored: Option<Restored>,
}

#[derive(Debug, Serialize)]
struct Restored {
    data_dir: String,
    new_cluster_id: String,
    node: String,
    old_cluster_retired: bool,
}

impl Summary {
    fn of(dir: &Path, manifest: &Manifest) -> Self {
        Self {
            directory: dir.display().to_string(),
            cluster_id: manifest.cluster.to_string(),
            last_entry: manifest.last.to_string(),
            made_at_unix_ms: manifest.made_at_unix_ms,
            made_by: manifest.made_by.clone(),
            files: manifest.files.len(),
            bytes: manifest.bytes(),
            restored: None,
        }
    }

    fn text(&self) -> String {
        let size = format!("{} in {} files", HumanBytes(self.bytes), self.files);
        let mut shown = vec![
            ("backup", self.directory.clone()),
            ("cluster", self.cluster_id.clone()),
            ("last entry", self.last_entry.clone()),
            ("made", moment(self.made_at_unix_ms)),
            ("size", size),
        ];
        if let Some(restored) = &self.restored {
            shown.push(("data directory", restored.data_dir.clone()));
            shown.push(("new cluster", restored.new_cluster_id.clone()));
            shown.push(("node", restored.node.clone()));
        }
        fields(&shown)
    }
}

impl Backup {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let summary = match self.verb {
            Verb::Create { dir } => {
                let manifest = create::create(context, &dir).await?;
                Summary::of(&dir, &manifest)
            }
            Verb::Verify { dir } => {
                let manifest = verify(dir.clone()).await.map_err(|error| failure(&error))?;
                Summary::of(&dir, &manifest)
            }
            Verb::Restore {
                dir,
                data_dir,
                retire_old_cluster,
            } => restore(dir, data_dir, retire_old_cluster).await?,
        };
        context.output.show(&summary, Summary::text)?;
        if let Some(restored) = &summary.restored {
            let old = &summary.cluster_id;
            context.output.talk(&if restored.old_cluster_retired {
                format!("note: cluster {old} is retired: its members stop serving when they find this node at the peer address of one of them")
            } else {
                format!(
                    "note: cluster {old} is left alone: if its members come back, there are two clusters. To give it up, empty \
                     the data directory and restore again with --retire-old-cluster"
                )
            });
            context.output.talk(
                "next: start the server, then admit the others, which start with empty directories: dos-cluster join HOST:PORT\n\
                 then restart the workers in their own directories, and restore only those whose directory is gone",
            );
        }
        Ok(Exit::Done)
    }
}

async fn verify(dir: PathBuf) -> Result<Manifest, BackupError> {
    let total = backup::read_manifest(&dir)?.bytes();
    let progress = Progress::bytes(total, format!("checking {}", dir.display()));
    let checked = task::blocking(move || {
        let mut done = 0;
        backup::verify(&dir, |bytes| {
            done += bytes;
            progress.set(done);
        })
    });
    checked.await
}

async fn restore(dir: PathBuf, data_dir: PathBuf, retires: bool) -> Result<Summary, Failure> {
    let failed = |error: BackupError| failure(&error);
    let manifest = backup::read_manifest(&dir).map_err(failed)?;
    let progress = Progress::bytes(manifest.bytes(), format!("restoring {}", dir.display()));
    let mut done = 0;
    let count = move |bytes| {
        done += bytes;
        progress.set(done);
    };
    let old = if retires {
        OldCluster::Retired
    } else {
        OldCluster::LeftAlone
    };
    let restored = backup::restore_with(dir.clone(), data_dir.clone(), old, count).await;
    let (cluster, node) = restored.map_err(failed)?;
    let mut summary = Summary::of(&dir, &manifest);
    summary.restored = Some(Restored {
        data_dir: data_dir.display().to_string(),
        new_cluster_id: cluster.to_string(),
        node: node.to_string(),
        old_cluster_retired: retires,
    });
    Ok(summary)
}

fn failure(error: &BackupError) -> Failure {
    let message = error.to_string();
    match error {
        BackupError::Incomplete(dir) if !dir.is_dir() => {
            cannot("read", dir, &io::ErrorKind::NotFound.into())
        }
        BackupError::Incomplete(dir) => {
            Failure::new(Exit::Verification, message).try_next(format!(
                "dos-cluster backup create {}, which completes it",
                dir.display()
            ))
        }
        BackupError::Damaged { .. } => {
            Failure::new(Exit::Verification, message).try_next("an earlier backup")
        }
        BackupError::NotEmpty(_) => Failure::refused(message).try_next("another --data-dir"),
        BackupError::NoSpace { .. } => Failure::error(message),
        BackupError::Storage(StorageError::Io {
            operation,
            path,
            source,
        }) => cannot(operation, path, source),
        BackupError::Storage(StorageError::InUse { .. }) => {
            Failure::refused(message).try_next("systemctl stop dos-cluster, or SIGTERM")
        }
        BackupError::Storage(_) => Failure::error(message),
    }
}
