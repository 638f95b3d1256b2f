//! The machine's side of a copy.

use std::{
    cmp::Reverse,
    collections::VecDeque,
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};

use super::{Entry, Kind};
use crate::env::fs;

/// The names of a copy that is being made, and of one that is being removed.
const NEW: &str = ".new";
const OLD: &str = ".old";

/// Dropping it removes what was received.
pub(in crate::ssh) struct Incoming {
    target: PathBuf,
    /// `None`: the target has all entries already.
    staging: Option<PathBuf>,
    entries: Vec<Entry>,
    /// The places of the entries whose content is still to come.
    lacking: VecDeque<usize>,
    /// How much the first of them has.
    written: u64,
}

impl Incoming {
    /// Takes from the other versions beside `target` whatever they have at the same path.
    pub(in crate::ssh) fn begin(target: PathBuf, entries: Vec<Entry>) -> anyhow::Result<Self> {
        let is_whole = target.is_dir() && entries.iter().all(|it| it.is_in(&target));
        let mut incoming = Self {
            staging: (!is_whole).then(|| target.with_file_name(NEW)),
            target,
            entries,
            lacking: VecDeque::new(),
            written: 0,
        };
        if let Some(staging) = &incoming.staging {
            remove(staging)?;
            let versions = newest_first(&staging.with_file_name(""))?;
            fs::create_dir(staging)?;
            for (place, entry) in incoming.entries.iter().enumerate() {
                if !create(entry, staging, &versions).with_context(|| entry.path.clone())? {
                    incoming.lacking.push_back(place);
                }
            }
        }
        Ok(incoming)
    }

    pub(in crate::ssh) fn lacking(&self) -> &VecDeque<usize> {
        &self.lacking
    }

    /// Takes the next bytes of the lacking files.
    pub(in crate::ssh) fn write(&mut self, mut data: &[u8]) -> anyhow::Result<()> {
        while !data.is_empty() {
            let (place, staging) = self
                .lacking
                .front()
                .zip(self.staging.as_ref())
                .context("received more data than the total size of the files being copied")?;
            let entry = &self.entries[*place];
            let rest = usize::try_from(entry.bytes() - self.written).unwrap_or(usize::MAX);
            let own;
            (own, data) = data.split_at(rest.min(data.len()));
            let file = fs::OpenOptions::new()
                .append(true)
                .open(staging.join(&entry.path));
            file.and_then(|mut it| it.write_all(own))
                .with_context(|| entry.path.clone())?;
            self.written += own.len() as u64;
            if self.written == entry.bytes() {
                self.lacking.pop_front();
                self.written = 0;
            }
        }
        Ok(())
    }

    pub(in crate::ssh) fn end(self) -> anyhow::Result<()> {
        let Some(staging) = &self.staging else {
            return Ok(());
        };
        for entry in &self.entries {
            if !entry.is_in(staging) {
                bail!(
                    "{} has changed while it was copied; repeat the command",
                    entry.path
                );
            }
            set_time(
                &staging.join(&entry.path),
                Timespec {
                    tv_sec: entry.modified,
                    tv_nsec: 0,
                },
            )?;
        }
        rustix::fs::syncfs(fs::open(staging)?)?;
        remove(&self.target)?;
        fs::rename(staging, &self.target)?;
        Ok(fs::sync_dir(&staging.with_file_name(""))?)
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if let Some(staging) = &self.staging {
            // The next copy tries again, and reports it.
            remove(staging).ok();
        }
    }
}

/// Returns whether the entry is complete. A file that no version has is left empty.
fn create(entry: &Entry, staging: &Path, versions: &[PathBuf]) -> io::Result<bool> {
    let path = staging.join(&entry.path);
    let mut is_complete = true;
    match &entry.kind {
        Kind::Directory => {
            fs::create_dir(&path)?;
            fs::set_mode(&path, 0o755)?;
        }
        Kind::Link(target) => std::os::unix::fs::symlink(target, &path)?,
        Kind::File {
            bytes,
            is_executable,
            ..
        } => {
            let mut file = fs::open_or_create(&path)?;
            fs::set_mode(&path, if *is_executable { 0o755 } else { 0o644 })?;
            match versions.iter().find(|it| entry.is_in(it)) {
                Some(version) => drop(io::copy(
                    &mut fs::open(&version.join(&entry.path))?,
                    &mut file,
                )?),
                None => is_complete = *bytes == 0,
            }
        }
    }
    Ok(is_complete)
}

fn set_time(path: &Path, time: Timespec) -> io::Result<()> {
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// The entries of a directory, which may be missing, without the hidden ones.
fn newest_first(dir: &Path) -> io::Result<Vec<PathBuf>> {
    if !fs::exists(dir)? {
        return Ok(Vec::new());
    }
    let mut found = Vec::new();
    for name in fs::list_dir(dir)?
        .iter()
        .filter(|it| !it.as_encoded_bytes().starts_with(b"."))
    {
        let path = dir.join(name);
        let metadata = fs::symlink_metadata(&path)?;
        found.push((Reverse((metadata.mtime(), metadata.mtime_nsec())), path));
    }
    found.sort();
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

/// Removes a file or a tree, unless it is missing. No half of it keeps its name.
fn remove(path: &Path) -> io::Result<()> {
    if !path.is_dir() {
        return fs::unless_missing(fs::remove_file(path));
    }
    let old = path.with_file_name(OLD);
    fs::unless_missing(fs::remove_dir_all(&old))?;
    fs::rename(path, &old)?;
    fs::remove_dir_all(&old)
}

/// See [`Step::Redate`](crate::ssh::helper::Step::Redate).
pub(in crate::ssh) fn redate(app: &Path, unix_s: i64) -> io::Result<()> {
    let mut others = newest_first(&app.with_file_name(""))?;
    others.retain(|it| it != app);

    let mut left = vec![PathBuf::new()];
    while let Some(name) = left.pop() {
        let path = app.join(&name);
        let own = fs::symlink_metadata(&path)?;
        if own.is_dir() {
            left.extend(fs::list_dir(&path)?.iter().map(|it| name.join(it)));
        }

        let mut date = own.mtime();
        for other in others
            .iter()
            .map(|it| it.join(&name))
            .filter(|_| own.is_file())
        {
            let found = fs::symlink_metadata(&other).ok();
            if let Some(found) = found.filter(|it| it.is_file() && it.mtime() >= date) {
                // Unchanged content keeps the date that an earlier deploy has given it.
                let is_same = Kind::of(&other, &found)? == Kind::of(&path, &own)?;
                date = if is_same {
                    found.mtime()
                } else {
                    unix_s.max(found.mtime() + 1)
                };
            }
        }
        if date != own.mtime() {
            set_time(
                &path,
                Timespec {
                    tv_sec: date,
                    tv_nsec: 0,
                },
            )?;
        }
    }
    Ok(())
}

/// See [`Step::Prune`](crate::ssh::helper::Step::Prune).
pub(in crate::ssh) fn prune(
    dir: &Path,
    needed: &[impl AsRef<Path>],
    keep: usize,
) -> io::Result<()> {
    let others = newest_first(dir)?
        .into_iter()
        .filter(|it| needed.iter().all(|needed| needed.as_ref() != it));
    others.skip(keep).try_for_each(|it| remove(&it))
}
