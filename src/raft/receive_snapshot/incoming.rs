//! The image that is being received: which of its files are there, and which of them are checked.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use tonic::Status;

use super::io_failed;
use crate::{
    env::fs,
    pb,
    planted::{self, Bug},
    raft::snapshot::{OfferedImage, SnapshotDir, checksum, remove_dir_all},
};

/// The files of RocksDB that never change once they are written, by extension. Only these may have a second name in an image that
/// is to become the state: a write to one would change the other.
const UNCHANGING: [&str; 2] = ["sst", "blob"];

/// A partly received image. Its directory has one user at a time: whoever holds this.
#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) image: OfferedImage,
    dir: PathBuf,
    /// Files that are complete and match their checksum. They need not be durable yet.
    checked: BTreeSet<String>,
    /// Files that began with bytes from an earlier attempt, which may have been of another image.
    resumed: BTreeSet<String>,
    /// Whether the whole image was found to be one of a state.
    pub(super) is_verified: bool,
}

impl Incoming {
    /// Continues what was received of an image earlier, or begins.
    pub(super) fn open(snapshots: &SnapshotDir, image: OfferedImage) -> io::Result<Self> {
        let dir = snapshots.incoming_path(image);
        fs::create_private_dir_all(&dir)?;
        Ok(Self {
            image,
            dir,
            checked: BTreeSet::new(),
            resumed: BTreeSet::new(),
            is_verified: false,
        })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Takes over the files that this node has already: of its own images, and of images that it did not receive completely.
    pub(super) fn reuse(
        &mut self,
        files: &[pb::SnapshotFile],
        snapshots: &SnapshotDir,
    ) -> io::Result<()> {
        let own = snapshots.complete_images()?;
        let incoming = snapshots.incoming()?.into_iter();
        let others = incoming.filter(|(image, _)| *image != self.image);
        let others: Vec<_> = others.map(|(_, dir)| dir).collect();
        for file in files.iter().filter(|file| is_unchanging(&file.name)) {
            if fs::exists(&self.dir.join(&file.name))? {
                continue;
            }
            let found = own.iter().chain(&others).any(|dir| self.link(file, dir));
            if !found {
                // Half a file is continued. If it was another one, its checksum will tell.
                let half = others.iter().map(|dir| dir.join(&file.name));
                let mut half =
                    half.filter(|path| length(path).is_ok_and(|bytes| bytes < file.bytes));
                if let Some(path) = half.next_back() {
                    fs::rename(&path, &self.dir.join(&file.name))?;
                }
            }
        }
        others.iter().for_each(|dir| remove_dir_all(dir));
        Ok(())
    }

    /// Links a file from another image if it is the same one. A file that cannot be read there is simply sent.
    fn link(&mut self, file: &pb::SnapshotFile, from: &Path) -> bool {
        let from = from.join(&file.name);
        let is_same = length(&from).is_ok_and(|bytes| bytes == file.bytes)
            && checksum(&from).is_ok_and(|(bytes, crc)| (bytes, crc) == (file.bytes, file.crc32c));
        let linked = is_same && fs::hard_link(&from, self.dir.join(&file.name)).is_ok();
        if linked {
            self.checked.insert(file.name.clone());
        }
        linked
    }

    /// Size of what is still missing, in bytes.
    pub(super) fn missing_bytes(files: &[pb::SnapshotFile], wanted: &[pb::WantedFile]) -> u64 {
        let sizes: BTreeMap<_, _> = files.iter().map(|file| (&file.name, file.bytes)).collect();
        let missing = wanted.iter().map(|file| {
            let bytes = sizes.get(&file.name).copied().unwrap_or(0);
            bytes.saturating_sub(file.from)
        });
        missing.sum()
    }

    /// Returns the files, and parts of files, that are still missing.
    pub(super) fn wanted(&self, files: &[pb::SnapshotFile]) -> io::Result<Vec<pb::WantedFile>> {
        let mut wanted = Vec::new();
        for file in files {
            let path = self.dir.join(&file.name);
            let exists = fs::exists(&path)?;
            let mut from = if exists { length(&path)? } else { 0 };
            // IMPORTANT: appending to a linked file would change this node's own state too.
            if from > file.bytes || exists && from < file.bytes && fs::has_other_names(&path)? {
                // It is not the file that is offered.
                fs::remove_file(&path)?;
                from = 0;
            }
            if from < file.bytes {
                wanted.push(pb::WantedFile {
                    name: file.name.clone(),
                    from,
                });
            }
        }
        Ok(wanted)
    }

    /// The same at the beginning of an attempt.
    pub(super) fn resume(&mut self, files: &[pb::SnapshotFile]) -> io::Result<Vec<pb::WantedFile>> {
        let wanted = self.wanted(files)?;
        self.resumed = files.iter().map(|it| it.name.clone()).collect();
        for file in wanted.iter().filter(|it| it.from == 0) {
            self.resumed.remove(&file.name);
        }
        Ok(wanted)
    }

    /// Appends a part to its file.
    pub(super) fn write(&self, chunk: &pb::SnapshotChunk) -> io::Result<()> {
        let file = fs::open_or_create(&self.dir.join(&chunk.file))?;
        let there = file.metadata()?.len();
        // IMPORTANT: nothing is written over. A complete file may be part of this node's own images, too.
        if chunk.at != there {
            let why = format!(
                "file {:?} has {there} bytes so far, but the next chunk is for offset {}",
                chunk.file, chunk.at
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        fs::write_all_at(&file, &chunk.data, chunk.at)
    }

    /// Checks that every file is there, whole and undamaged, and durable. Files that are not as offered are removed, to be sent
    /// again.
    pub(super) fn check_files(&mut self, files: &[pb::SnapshotFile]) -> Result<(), Status> {
        let missing = self.wanted(files).map_err(io_failed)?;
        if let Some(file) = missing.first() {
            return Err(Status::unavailable(format!(
                "{} snapshot files are not complete yet: {:?} has {} bytes so far",
                missing.len(),
                file.name,
                file.from
            )));
        }
        let mut changed = Vec::new();
        for file in files {
            let is_checked = self.checked.remove(&file.name);
            if is_checked || self.check_file(file).map_err(io_failed)? {
                // IMPORTANT: a reused file may come from a transfer that ended before its sync.
                if !(is_checked && planted::has(Bug::ReusedFileNotSynced)) {
                    let path = self.dir.join(&file.name);
                    fs::open(&path)
                        .and_then(|open| fs::sync_or_remove(&open, &path))
                        .map_err(io_failed)?;
                }
                self.checked.insert(file.name.clone());
            } else {
                changed.push(file.name.as_str());
            }
        }
        if !changed.is_empty() {
            let why = format!(
                "snapshot files failed verification and must be resent: {}",
                changed.join(", ")
            );
            // `DataLoss` makes the sender read its whole image. Only a file that it has just sent
            // from the beginning is a reason for that.
            return Err(match changed.iter().all(|it| self.resumed.contains(*it)) {
                true => Status::unavailable(why),
                false => Status::data_loss(why),
            });
        }
        fs::sync_dir(&self.dir).map_err(io_failed)
    }

    /// Compares a file with its checksum. Removes a file that differs or cannot be read.
    fn check_file(&self, file: &pb::SnapshotFile) -> io::Result<bool> {
        let path = self.dir.join(&file.name);
        if file.bytes == 0 {
            fs::open_or_create(&path)?; // an empty file is not sent
        }

        match checksum(&path) {
            Ok(found) if found == (file.bytes, file.crc32c) => return Ok(true),
            Ok(_) => {}
            Err(error) => {
                let path = path.display();
                tracing::warn!(%path, %error, "cannot read a received file; it is sent again");
            }
        }
        fs::remove_file(&path)?;
        Ok(false)
    }

    /// Reads all files again, whatever was found before.
    pub(super) fn check_files_again(&mut self, files: &[pb::SnapshotFile]) -> Result<(), Status> {
        self.checked.clear();
        self.check_files(files)
    }
}

fn is_unchanging(name: &str) -> bool {
    let extension = Path::new(name).extension();
    extension.is_some_and(|extension| UNCHANGING.iter().any(|known| extension == *known))
}

fn length(path: &Path) -> io::Result<u64> {
    Ok(fs::metadata(path)?.len())
}
