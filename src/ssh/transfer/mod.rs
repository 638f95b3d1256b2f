//! Copies the folder of an application to a machine, beside its earlier versions. Only the files that none of those has are sent.
//!
//! A copy gets its name when all files have their hashes and are synced. It belongs to root, so the program cannot change it.

mod incoming;
mod outside;
#[cfg(test)]
mod tests;

use std::{
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use ring::digest::{self, SHA256};
use serde::{Deserialize, Serialize};

use super::{helper::Request, hex, machine::Machine};
use crate::{
    ca::authority::CA_KEY,
    console::{Failure, Progress, cannot, counted},
    domain::ByteSize,
    env::fs,
};
pub(super) use incoming::{Incoming, prune, redate};

const ENTRIES_MAX: usize = 500_000;
const PART_BYTES: usize = 4 << 20;

/// A directory comes before what is in it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Entry {
    path: String,
    kind: Kind,
    /// In seconds. Caches and HTTP go by it, so it is the same on all hosts; but it makes no new version.
    modified: i64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    Directory,
    File {
        bytes: u64,
        sha256: String,
        is_executable: bool,
    },
    Link(String),
}

impl Kind {
    fn of(path: &Path, found: &fs::Metadata) -> io::Result<Self> {
        if found.is_dir() {
            return Ok(Self::Directory);
        }
        if found.is_symlink() {
            return text(fs::read_link(path)?).map(Self::Link);
        }
        if !found.is_file() {
            return Err(io::Error::other(
                "it is not a regular file, folder or symbolic link; move it out of the --copy \
                 folder",
            ));
        }
        let mut file = fs::open(path)?;
        let mut hash = digest::Context::new(&SHA256);
        let mut block = vec![0; 64 << 10];
        let mut bytes = 0;
        while let read @ 1.. = file.read(&mut block)? {
            hash.update(&block[..read]);
            bytes += read as u64;
        }
        Ok(Self::File {
            bytes,
            sha256: hex(hash.finish().as_ref()),
            is_executable: found.mode() & 0o100 != 0,
        })
    }
}

impl Entry {
    fn bytes(&self) -> u64 {
        match self.kind {
            Kind::File { bytes, .. } => bytes,
            _ => 0,
        }
    }

    /// Whether a version of the application has this entry as it is.
    fn is_in(&self, version: &Path) -> bool {
        let path = version.join(&self.path);
        let found = fs::symlink_metadata(&path)
            .ok()
            .filter(|it| !it.is_file() || it.len() == self.bytes());
        found.is_some_and(|it| Kind::of(&path, &it).is_ok_and(|kind| kind == self.kind))
    }
}

fn text(path: PathBuf) -> io::Result<String> {
    let text = path.into_os_string().into_string();
    text.map_err(|_| {
        io::Error::other("its name, or the target of its link, is not UTF-8; rename it")
    })
}

/// A folder on the user's machine.
#[derive(Debug)]
pub(crate) struct Application {
    pub(super) dir: PathBuf,
    entries: Vec<Entry>,
}

impl Application {
    /// Leaves out `.git` and the file with the `secrets`.
    pub(crate) fn read(dir: &Path, secrets: Option<&Path>) -> Result<Self, Failure> {
        let _progress = Progress::spinner(format!("reading {}", dir.display()));
        let identity = |it: &fs::Metadata| (it.dev(), it.ino());
        let secrets = secrets
            .and_then(|it| fs::metadata(it).ok())
            .as_ref()
            .map(identity);
        let mut entries = Vec::new();
        let mut folders = vec![PathBuf::new()];
        while let Some(folder) = folders.pop() {
            let path = dir.join(&folder);
            let names = fs::list_dir(&path).map_err(|error| unusable(&path, &error))?;
            if path.join(CA_KEY).exists() && path.join("issued").is_dir() {
                return Err(Failure::usage(format!(
                    "{} contains a cluster's CA, whose key must not be copied to the hosts",
                    path.display()
                ))
                .try_next("move the CA out of the --copy folder"));
            }
            for name in names
                .into_iter()
                .filter(|it| !folder.as_os_str().is_empty() || it != ".git")
            {
                let path = path.join(&name);
                let failed = |error| unusable(&path, &error);
                let found = fs::symlink_metadata(&path).map_err(failed)?;
                if Some(identity(&found)) == secrets {
                    continue;
                }
                folders.extend(found.is_dir().then(|| folder.join(&name)));
                entries.push(Entry {
                    path: text(folder.join(name)).map_err(failed)?,
                    kind: Kind::of(&path, &found).map_err(failed)?,
                    modified: found.mtime(),
                });
                if entries.len() > ENTRIES_MAX {
                    return Err(unusable(
                        dir,
                        &io::Error::other(format!("it has more than {ENTRIES_MAX} files")),
                    ));
                }
            }
        }
        Ok(Self {
            dir: dir.to_owned(),
            entries,
        })
    }

    /// The name of its copies.
    pub(super) fn version(&self) -> String {
        let mut hash = digest::Context::new(&SHA256);
        for entry in &self.entries {
            hash.update(
                serde_json::json!([entry.path, entry.kind])
                    .to_string()
                    .as_bytes(),
            );
        }
        hex(&hash.finish().as_ref()[..8])
    }

    /// Gives a machine the copy at `path`, or repairs the one that is there.
    pub(super) async fn send(&self, machine: &Machine, path: &str) -> Result<(), Failure> {
        let ask = async |request, data: &[u8]| {
            let reply = machine.ask_with(request, data).await?;
            reply.map_err(|why| {
                machine.failure(format!("cannot copy the application to {path}: {why}"))
            })
        };
        let progress = Progress::bytes(0, format!("copy to {}", machine.name));
        let lacking = ask(
            Request::BeginCopy {
                path: path.into(),
                entries: self.entries.clone(),
            },
            &[],
        )
        .await?;
        let lacking: Vec<usize> =
            serde_json::from_str(&lacking).map_err(|why| machine.failure(why))?;
        let lacking: Vec<_> = lacking
            .iter()
            .filter_map(|it| self.entries.get(*it))
            .collect();
        let total = lacking.iter().map(|it| it.bytes()).sum();
        progress.set_total(total);
        let mut part = Vec::new();
        let mut sent = 0;
        for entry in &lacking {
            let path = self.dir.join(&entry.path);
            let failed = |error| cannot("read", &path, &error);
            let mut rest = fs::open(&path).map_err(failed)?.take(entry.bytes());
            loop {
                let room = PART_BYTES - part.len();
                let read = (&mut rest)
                    .take(room as u64)
                    .read_to_end(&mut part)
                    .map_err(failed)?;
                if read < room {
                    break;
                }
                ask(Request::Content(part.len()), &part).await?;
                sent += part.len() as u64;
                progress.set(sent);
                part.clear();
            }
        }
        ask(Request::Content(part.len()), &part).await?;
        ask(Request::EndCopy, &[]).await?;
        drop(progress);
        machine.say(&format!(
            "has the application; sent {}, {}",
            counted(lacking.len() as u64, "file"),
            ByteSize(total)
        ));
        Ok(())
    }
}

fn unusable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot copy {}: {error}", path.display()))
}
