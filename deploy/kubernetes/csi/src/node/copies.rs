//! The directory of a volume on this node.
//!
//! ```text
//! JOB/WORKER/files   the --dir of `run`, with the local copy
//! JOB/WORKER/size    its --max-size-file, with the time at which a `run` was last at work
//! JOB/WORKER/note    what the copy is worth
//! ```

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use dos_cluster::{domain::WorkerRef, pb::WorkerStat};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use serde::{Deserialize, Serialize};

use super::mounts;

#[derive(Debug, Clone)]
pub(super) struct LocalCopy(PathBuf);

/// Written when the files are mounted, before any pod sees them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Note {
    /// The id of the cluster, which a restore from a backup changes.
    pub(super) cluster: String,
    pub(super) epoch: u64,
    /// Whether `run` has exited with all changes durable.
    pub(super) is_sent: bool,
}

impl Note {
    /// Whether the copy is of no more use, and has nothing acknowledged that the cluster lacks. If the cluster went back, it may have.
    pub(super) fn is_spent(&self, now: &Present<'_>, is_old: bool) -> bool {
        self.cluster == now.cluster
            && now.worker.map_or(!now.has_volume, |it| {
                let is_idle = self.is_sent && it.epoch == self.epoch && !it.went_back;
                it.retired_at_unix_ms.is_some() || is_old && (it.epoch > self.epoch || is_idle)
            })
    }
}

/// What the cluster and Kubernetes say of a volume.
#[derive(Debug)]
pub(super) struct Present<'a> {
    pub(super) cluster: &'a str,
    pub(super) worker: Option<&'a WorkerStat>,
    /// Whether it has a PersistentVolume.
    pub(super) has_volume: bool,
}

impl LocalCopy {
    pub(super) fn of(root: &Path, worker: &WorkerRef) -> Self {
        Self(root.join(worker.job.as_str()).join(worker.worker.as_str()))
    }

    /// The workers that have a directory.
    pub(super) fn list(root: &Path) -> io::Result<Vec<WorkerRef>> {
        let mut workers = Vec::new();
        for job in fs::read_dir(root)? {
            let job = job?;
            if !job.file_type()?.is_dir() {
                continue;
            }
            for worker in fs::read_dir(job.path())? {
                let name = format!(
                    "{}/{}",
                    job.file_name().display(),
                    worker?.file_name().display()
                );
                workers.extend(
                    name.parse()
                        .ok()
                        .filter(|it| Self::of(root, it).size().exists()),
                );
            }
        }
        Ok(workers)
    }

    pub(super) fn files(&self) -> PathBuf {
        self.0.join("files")
    }

    pub(super) fn size(&self) -> PathBuf {
        self.0.join("size")
    }

    pub(super) fn scratch(&self) -> PathBuf {
        self.0.join("read-only")
    }

    pub(super) fn create(&self, bytes: u64) -> io::Result<()> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)?;
        self.set_size(bytes)?;
        // A `run` that was killed has left its mount, which hides whether the directory exists.
        mounts::detach(&self.files())?;
        if !self.files().try_exists()? {
            // A new volume takes this mode, so that a pod without fsGroup can write to it.
            fs::create_dir(self.files())?;
            fs::set_permissions(self.files(), Permissions::from_mode(0o777))?;
        }
        Ok(())
    }

    pub(super) fn set_size(&self, bytes: u64) -> io::Result<()> {
        let text = bytes.to_string();
        match fs::read_to_string(self.size()) {
            Ok(found) if found == text => Ok(()),
            _ => replace(&self.size(), text.as_bytes()),
        }
    }

    /// Notes that a `run` is at work on the copy, or just was.
    pub(super) fn touch(&self) -> io::Result<()> {
        File::open(self.size())?.set_modified(SystemTime::now())
    }

    pub(super) fn untouched_for(&self) -> io::Result<Duration> {
        Ok(self
            .size()
            .metadata()?
            .modified()?
            .elapsed()
            .unwrap_or_default())
    }

    /// The note and its age; `None` if no pod has had these files.
    pub(super) fn note(&self) -> io::Result<Option<(Note, Duration)>> {
        match File::open(self.0.join("note")) {
            Ok(file) => Ok(Some((
                serde_json::from_reader(&file)?,
                file.metadata()?.modified()?.elapsed().unwrap_or_default(),
            ))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn set_note(&self, note: &Note) -> io::Result<()> {
        replace(&self.0.join("note"), &serde_json::to_vec(note)?)
    }

    /// Blocks. An interrupted removal is found again, because `size` goes last.
    pub(super) fn remove(&self) -> io::Result<()> {
        let files = self.files();
        // A `run` that was killed has left its mount, and its seal.
        mounts::detach(&files)?;
        if files.exists() {
            let directory = File::open(&files)?;
            if let Some(flags) = ioctl_getflags(&directory)
                .ok()
                .filter(|it| it.contains(IFlags::IMMUTABLE))
            {
                ioctl_setflags(&directory, flags - IFlags::IMMUTABLE)?;
            }
            fs::remove_dir_all(files)?;
        }
        fs::remove_dir_all(&self.0)
    }
}

fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(new, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_stays_while_it_may_have_more_than_the_cluster() {
        let is_spent = |is_sent, is_old, (cluster, epoch, has_volume): (_, Option<u64>, _)| {
            let worker = epoch.map(|epoch| WorkerStat {
                epoch,
                ..WorkerStat::default()
            });
            let note = Note {
                cluster: "first".into(),
                epoch: 3,
                is_sent,
            };
            note.is_spent(
                &Present {
                    cluster,
                    worker: worker.as_ref(),
                    has_volume,
                },
                is_old,
            )
        };
        let same = ("first", Some(3), true);
        assert!(!is_spent(false, true, same), "its run was killed");
        assert!(!is_spent(true, false, same), "its pod may come back");
        assert!(is_spent(true, true, same));
        let moved = ("first", Some(4), true);
        assert!(
            !is_spent(false, false, moved),
            "it can be repaired if its pod returns"
        );
        assert!(is_spent(false, true, moved));
        assert!(is_spent(false, false, ("first", None, false)), "it is gone");
        for went_back in [
            ("restored", Some(1_000_001), true),
            ("first", None, true),
            ("first", Some(2), true),
        ] {
            assert!(!is_spent(true, true, went_back), "{went_back:?}");
        }
    }
}
