//! Makes a backup in a directory: fetches an image of the cluster from one member, file by file.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    client::{BackupPart, BackupSource, Client},
    console::{Context, Exit, Failure, Progress, cannot},
    domain::ClusterId,
    env::{fs, task, time},
    node::backup::{self, BackupError, FileEntry, Manifest, is_plain},
    raft::checksum,
    storage::crashsafe,
};

/// Names the image that an unfinished backup is made of.
pub(super) const UNFINISHED: &str = "UNFINISHED";
/// How often fetching is tried again without any progress in between.
pub(super) const ATTEMPTS_MAX: u32 = 5;
pub(super) const PAUSE: Duration = Duration::from_secs(1);

/// An image that a backup was begun with.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Begun {
    address: String,
    id: u64,
    at_unix_ms: u64,
}

impl Begun {
    fn encode(&self) -> String {
        format!("{} {:016x} {}\n", self.address, self.id, self.at_unix_ms)
    }

    /// An image that cannot be read is none: a new one is made.
    fn decode(text: &str) -> Option<Self> {
        let mut parts = text.split_whitespace();
        Some(Self {
            address: parts.next()?.to_owned(),
            id: u64::from_str_radix(parts.next()?, 16).ok()?,
            at_unix_ms: parts.next()?.parse().ok()?,
        })
    }
}

/// Makes a backup in `dir`.
pub(crate) async fn create(context: &Context, dir: &Path) -> Result<Manifest, Failure> {
    let client = context.client()?;
    let _lock = prepare(dir)?;
    let mut fetch = Fetch {
        progress: Progress::bytes(0, format!("backup to {}", dir.display())),
        client,
        dir: dir.to_owned(),
        fetched: 0,
    };
    let (mut attempts, mut before, mut moved_at) = (0, 0, time::Instant::now());
    let (begun, source, files) = loop {
        let failure = match fetch.image().await {
            Ok(fetched) => break fetched,
            Err(failure) => failure,
        };
        attempts += 1;
        if fetch.fetched > before {
            (attempts, before, moved_at) = (0, fetch.fetched, time::Instant::now());
        }
        let is_over = attempts >= ATTEMPTS_MAX || moved_at.elapsed() >= context.timeout;
        if !failure.is_outage && failure.exit == Exit::Refused {
            return Err(failure);
        }
        if !failure.is_outage || is_over {
            let step = format!(
                "{}, which continues the unfinished backup",
                super::command("create", dir.display())
            );
            return Err(failure.try_next(step));
        }
        fetch
            .progress
            .say(format!("trying again: {}", failure.message));
        time::sleep(PAUSE).await;
    };
    drop(fetch.progress);
    let checking = Progress::spinner(format!("checking {}", dir.display()));
    let cluster = check_image(&source)?;
    let at = dir.to_owned();
    let completed = task::blocking(move || backup::complete(&at, cluster, begun.at_unix_ms, files));
    let completed = completed.await;
    if let Err(BackupError::Damaged { .. }) = completed
        && let Err(error) = fetch.client.end_backup_with(&source, true).await
    {
        context.output.talk(&format!(
            "note: the server was not told of the corruption: {error}"
        ));
    }
    let manifest = completed.map_err(|error| match error {
        // It has just been fetched: what is damaged is what the member has.
        BackupError::Damaged { .. } => Failure::new(Exit::Verification, error.to_string())
            .try_next("dos-cluster status, which shows what is corrupt in the cluster"),
        error => error.into(),
    })?;
    drop(checking);
    let mark = dir.join(UNFINISHED);
    fs::remove_file(&mark).map_err(|error| cannot("remove", &mark, &error))?;
    // Otherwise the member does it by itself after a while.
    let _ = fetch.client.end_backup(&source).await;
    Ok(manifest)
}

/// Checks what a member says of its image; returns the cluster.
pub(super) fn check_image(
    BackupSource { address, image }: &BackupSource,
) -> Result<ClusterId, Failure> {
    if let Some(file) = image.files.iter().find(|file| !is_plain(&file.name)) {
        let message = format!("{address} sent a bad file name, {:?}", file.name);
        return Err(Failure::new(Exit::Verification, message));
    }
    let id = &image.cluster_id;
    let bad = |_| {
        Failure::error(format!(
            "server {address} sent an invalid cluster id, {id:?}"
        ))
    };
    id.parse().map_err(bad)
}

/// Refuses a directory that holds anything but an unfinished backup; makes it if it is missing. Locks it until the file is dropped.
fn prepare(dir: &Path) -> Result<fs::File, Failure> {
    // An interrupted command may have written the manifest, and is then refused as complete.
    fs::create_private_dir_all_synced(dir)
        .and_then(|()| fs::sync_found_dir(dir))
        .map_err(|error| cannot("create", dir, &error))?;
    let lock = fs::open(dir).map_err(|error| cannot("open", dir, &error))?;
    // Some shares cannot lock a directory. The check at the end still finds files that two commands have mixed.
    if !fs::lock_exclusive(&lock).unwrap_or(true) {
        let message = format!("another command is making a backup in {}", dir.display());
        return Err(Failure::refused(message));
    }
    let names = fs::list_content(dir).map_err(|error| cannot("list", dir, &error))?;
    let is_there = |wanted: &str| names.iter().any(|name| name == wanted);
    let is_begun = is_there(UNFINISHED) && !is_there(backup::MANIFEST);
    // A command that was killed at once leaves the temporary file of its mark.
    let is_empty = names
        .iter()
        .all(|name| name.to_string_lossy().starts_with(UNFINISHED));
    if is_begun || is_empty {
        return Ok(lock);
    }
    let message = format!(
        "{} is not empty: each backup needs a directory of its own",
        dir.display()
    );
    Err(Failure::refused(message).try_next("a new directory, such as one named after the day"))
}

struct Fetch {
    client: Client,
    dir: PathBuf,
    progress: Progress,
    /// Bytes that have arrived so far, in all attempts.
    fetched: u64,
}

impl Fetch {
    /// Fetches what is still missing of an image: the one that was begun with, or a new one if that is gone.
    async fn image(&mut self) -> Result<(Begun, BackupSource, Vec<FileEntry>), Failure> {
        let mark = self.dir.join(UNFINISHED);
        let known = crashsafe::read(&mark).map_err(|error| Failure::error(error.to_string()))?;
        let known = known.and_then(|text| Begun::decode(&String::from_utf8_lossy(&text)));
        let at_unix_ms = time::unix_millis();
        let earlier = known
            .as_ref()
            .map(|known| (known.address.clone(), known.id));
        let source = self.client.begin_backup(earlier).await?;
        let begun = match known {
            Some(known) if known.id == source.image.id => known,
            _ => Begun {
                address: source.address.clone(),
                id: source.image.id,
                at_unix_ms,
            },
        };
        let written = crashsafe::replace(&mark, begun.encode().as_bytes());
        written.map_err(|error| Failure::error(error.to_string()))?;
        let image = backup::image_dir(&self.dir);
        fs::create_private_dir_all(&image).map_err(|error| cannot("create", &image, &error))?;
        self.remove_others(&source)?;
        let total = source.image.files.iter().map(|file| file.bytes).sum();
        self.progress.set_total(total);
        let (mut files, mut done) = (Vec::new(), 0);
        for file in &source.image.files {
            self.progress.set(done);
            let path = backup::image_dir(&self.dir).join(&file.name);
            let crc32c = self
                .file(&source, &file.name, file.bytes, &path, done)
                .await?;
            done += file.bytes;
            files.push(FileEntry {
                name: file.name.clone(),
                bytes: file.bytes,
                crc32c,
            });
        }
        Ok((begun, source, files))
    }

    /// Removes files of an earlier image that this one does not have, and checks that the rest has room.
    fn remove_others(&self, source: &BackupSource) -> Result<(), Failure> {
        let dir = backup::image_dir(&self.dir);
        let files = &source.image.files;
        check_image(source)?;
        let mut missing: u64 = files.iter().map(|file| file.bytes).sum();
        for name in fs::list_dir(&dir).map_err(|error| cannot("list", &dir, &error))? {
            let path = dir.join(&name);
            if files.iter().any(|file| name == *file.name) {
                let there =
                    fs::metadata(&path).map_err(|error| cannot("inspect", &path, &error))?;
                missing = missing.saturating_sub(there.len());
            } else {
                fs::remove_file(&path).map_err(|error| cannot("remove", &path, &error))?;
            }
        }
        Ok(backup::check_space(&dir, missing)?)
    }

    /// Fetches a file, unless the same one is there; returns its checksum. Durable on return.
    async fn file(
        &mut self,
        source: &BackupSource,
        name: &str,
        bytes: u64,
        path: &Path,
        done: u64,
    ) -> Result<u32, Failure> {
        let there = fs::metadata(path).is_ok_and(|there| there.len() == bytes);
        let have = if there {
            let path = path.to_owned();
            task::blocking(move || checksum(&path)).await.ok()
        } else {
            None
        };
        let have = have.map(|(_, crc32c)| crc32c);
        let mut parts = self.client.read_backup(source, name, have).await?;
        let cannot_write = |error: &io::Error| cannot("write", path, error);
        let file = fs::open_or_create(path).map_err(|error| cannot_write(&error))?;
        let (mut at, mut crc) = (0, 0);
        while let Some(part) = parts.next().await? {
            let data = match (part, have) {
                (BackupPart::Same, Some(have)) => {
                    fs::sync_or_remove(&file, path).map_err(|error| cannot_write(&error))?;
                    return Ok(have);
                }
                (BackupPart::Same, None) => continue,
                (BackupPart::Data(data), _) => data,
            };
            crc = crc32c::crc32c_append(crc, &data);
            let length = data.len() as u64;
            let written = fs::write_all_at(&file, &data, at);
            written.map_err(|error| cannot_write(&error))?;
            at += length;
            self.fetched += length;
            self.progress.set(done + at);
        }
        if at != bytes {
            let why = format!("the download of {name} ended after {at} of {bytes} bytes");
            return Err(Failure {
                is_outage: true,
                ..Failure::new(Exit::Timeout, why)
            });
        }
        let synced = file
            .set_len(bytes)
            .and_then(|()| fs::sync_or_remove(&file, path));
        synced.map_err(|error| cannot_write(&error))?;
        Ok(crc)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_other_files_is_refused_and_an_unfinished_backup_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("a/b");
        let lock = prepare(&at).unwrap();
        let busy = prepare(&at).unwrap_err();
        assert!(busy.message.contains("another command"), "{busy:?}");
        drop(lock);
        crashsafe::replace(&at.join(UNFINISHED), b"x").unwrap();
        prepare(&at).unwrap();
        crashsafe::replace(&at.join(backup::MANIFEST), b"x").unwrap();
        assert!(
            prepare(&at).is_err(),
            "it was completed before it was killed"
        );
        let refused = prepare(dir.path()).unwrap_err();
        assert_eq!(refused.exit, Exit::Refused, "{refused:?}");
    }

    #[test]
    fn the_image_of_an_unfinished_backup_is_read_as_it_was_written() {
        let begun = Begun {
            address: "n1:7420".to_owned(),
            id: u64::MAX,
            at_unix_ms: 7,
        };
        assert_eq!(Begun::decode(&begun.encode()), Some(begun));
        for bad in ["", "n1:7420", "n1:7420 x 7"] {
            assert_eq!(Begun::decode(bad), None, "{bad}");
        }
    }
}
