//! The images that backups are read from. A node keeps few of them, and none for long after the last read: an image holds on to
//! the disk space of everything that is removed meanwhile. When appends need that space, the images are removed.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use super::status::NodeError;
use crate::{
    domain::ByteSize,
    env::{
        fs, rng,
        sync::Mutex,
        task,
        time::{self, Instant},
    },
    pb,
    raft::{Group, make_image},
    storage::{StorageError, state, wal::LogId},
};

/// Most images that a node keeps.
const IMAGES_MAX: usize = 2;
/// How long an image stays after the last read, so that an interrupted backup can go on.
const KEEP: Duration = Duration::from_mins(1);
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Begins the name of an image's directory in `snapshots/`, of which a start removes what it does not know.
const PREFIX: &str = "backup-";

/// An image; its directory goes with the last handle.
#[derive(Debug)]
pub(super) struct HeldImage {
    pub(super) id: u64,
    /// The last log entry in it.
    pub(super) last: LogId,
    pub(super) files: Vec<pb::BackupFile>,
    dir: PathBuf,
    used: Mutex<Instant>,
}

impl HeldImage {
    /// The path of a file of the image.
    pub(super) fn file(&self, name: &str) -> Option<PathBuf> {
        let known = self.files.iter().any(|file| file.name == name);
        known.then(|| self.dir.join(name))
    }

    /// Reads all records and journals, as a restore would. Returns what is corrupt, if anything. Blocks.
    pub(super) fn find_corruption(&self) -> Result<Option<String>, StorageError> {
        match state::verify(&self.dir) {
            Ok(_) => Ok(None),
            // The files of an image that was removed to make room are missing, and not corrupt.
            Err(error) if !fs::exists(&self.dir).unwrap_or(true) => Err(error),
            Err(
                error @ (StorageError::StateDamaged { .. } | StorageError::JournalDamaged { .. }),
            ) => Ok(Some(error.to_string())),
            Err(error) => Err(error),
        }
    }

    /// Keeps the image for a while from now on.
    pub(super) fn touch(&self) {
        *self.used.lock() = Instant::now();
    }

    fn is_idle(&self) -> bool {
        self.used.lock().elapsed() >= KEEP
    }
}

impl Drop for HeldImage {
    fn drop(&mut self) {
        remove(&self.dir);
    }
}

fn remove(dir: &Path) {
    if let Err(error) = fs::unless_missing(fs::remove_dir_all(dir)) {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove the image of a backup; it is removed at this node's next start");
    }
}

/// The images of a node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct BackupImages {
    held: Arc<Mutex<Vec<Arc<HeldImage>>>>,
    /// Locked while an image is made.
    making: Arc<tokio::sync::Mutex<()>>,
}

impl BackupImages {
    /// The image with this id, if it is still there.
    pub(super) fn get(&self, id: u64) -> Option<Arc<HeldImage>> {
        let image = self
            .held
            .lock()
            .iter()
            .find(|image| image.id == id)
            .cloned()?;
        image.touch();
        Some(image)
    }

    /// Removes an image as soon as nobody reads from it.
    pub(super) fn end(&self, id: u64) {
        self.held.lock().retain(|image| image.id != id);
    }

    /// Ends the backups if the disk is about to be full, and their images alone hold space that matters. An image of data that is
    /// still in use takes none, so a full cluster can be backed up. Blocks while the disk does.
    pub(super) fn make_room(&self, room: &pb::DiskRoom) {
        let images = self.held.lock().clone();
        if room.free_bytes / 2 >= room.full_below_bytes {
            return;
        }
        let files = images
            .iter()
            .flat_map(|image| image.files.iter().map(|file| image.dir.join(&file.name)));
        let bytes = fs::taken_only_by(files);
        if bytes > room.full_below_bytes / 8 {
            tracing::warn!(held = %ByteSize(bytes), "a backup is interrupted: its image holds removed data, and appends need the space");
            for image in images {
                self.end(image.id);
                remove(&image.dir); // now: a reader that hangs would keep it
            }
        }
    }

    /// Makes an image of what the group has applied, below `snapshots`.
    ///
    /// # Errors
    /// `Overloaded` when there are too many; `Storage`.
    pub(super) async fn make(
        &self,
        group: &Group,
        snapshots: &Path,
    ) -> Result<Arc<HeldImage>, NodeError> {
        let _one_at_a_time = self.making.lock().await;
        if self.held.lock().len() >= IMAGES_MAX {
            return Err(NodeError::Overloaded {
                what: "too many backups under way",
            });
        }
        let id = rng::u64().max(1); // 0 means none
        let dir = snapshots.join(format!("{PREFIX}{id:016x}"));
        let failed = |source| {
            remove(&dir);
            StorageError::io("copy this server's database for a backup into", &dir)(source)
        };
        let last = make_image(group, &dir).await.map_err(failed)?;
        let listed = dir.clone();
        let files = task::blocking(move || files_of(&listed)).await;
        let image = Arc::new(HeldImage {
            id,
            last,
            files: files.map_err(failed)?,
            dir,
            used: Mutex::new(Instant::now()),
        });
        self.held.lock().push(image.clone());
        self.expire(id);
        Ok(image)
    }

    /// Removes the image when it has not been read from for long.
    fn expire(&self, id: u64) {
        let images = self.clone();
        task::spawn(async move {
            loop {
                time::sleep(LOOK_EVERY).await;
                let mut held = images.held.lock();
                let Some(place) = held.iter().position(|image| image.id == id) else {
                    return;
                };
                // A slow reader may take long for a part.
                if held[place].is_idle() && Arc::strong_count(&held[place]) == 1 {
                    held.remove(place);
                    return;
                }
            }
        });
    }
}

fn files_of(dir: &Path) -> io::Result<Vec<pb::BackupFile>> {
    let names = fs::list_dir(dir)?.into_iter();
    let files = names.map(|name| {
        let bytes = fs::metadata(dir.join(&name))?.len();
        let name = name.into_string();
        let name =
            name.map_err(|_| io::Error::other("a file in the copy has a name that is not UTF-8"))?;
        Ok(pb::BackupFile { name, bytes })
    });
    files.collect()
}
