//! Where backups or an archive are, and which of them.
//!
//! Plain backups lie directly below their prefix. Everything else lies in one folder whose name has its kind, format and key. So one
//! listing shows what a prefix holds, and earlier releases find nothing there that they could prune.

use std::{fmt, path::PathBuf, time::Duration};

use bytes::Bytes;

use super::{
    Error, Key,
    s3::{Address, Bucket, Folder, Object},
    shared_dir::SharedDir,
};
use crate::console::{Failure, arguments::looks_like_url};

const PLAIN: &str = "plain";
/// The format of an archive whose bases may be lists. Its objects stay in the folder of format 1, so an upgrade uploads nothing again.
const LISTS_FORMAT: u32 = 2;

/// A place as users name it.
#[derive(Debug, Clone)]
pub(crate) enum Location {
    Directory(PathBuf),
    Bucket(Address),
}

impl TryFrom<PathBuf> for Location {
    type Error = String;

    fn try_from(path: PathBuf) -> Result<Self, String> {
        match path.to_str() {
            Some(text) if text.starts_with("s3://") => text.parse().map(Self::Bucket),
            Some(text) if looks_like_url(text) => Err(format!(
                "expected s3://BUCKET/PREFIX; for a directory of this name, write ./{text}"
            )),
            _ => Ok(Self::Directory(path)),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Backups,
    Archive,
}

impl Kind {
    fn name_and_format(self) -> (&'static str, u32) {
        match self {
            Self::Backups => ("backups", 2),
            Self::Archive => ("archive", 1),
        }
    }

    pub(super) fn folder(self, key: Option<&Key>) -> String {
        let (name, format) = self.name_and_format();
        format!("dos-{name}-{format}-{}", key_id(key))
    }
}

/// The folder whose name says that an archive has [`LISTS_FORMAT`].
pub(super) fn lists_folder(key: Option<&Key>) -> String {
    format!("dos-archive-{LISTS_FORMAT}-{}", key_id(key))
}

fn key_id(key: Option<&Key>) -> String {
    key.map_or_else(|| PLAIN.into(), Key::id)
}

/// Folders of objects. Cheap to clone.
#[derive(Clone)]
pub(crate) enum Place {
    Directory(SharedDir),
    Bucket(Box<Bucket>),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(dir) => dir.root.display().fmt(f),
            Self::Bucket(bucket) => bucket.address.fmt(f),
        }
    }
}

impl Place {
    /// Checks the settings, and asks nothing yet.
    pub(crate) fn open(
        location: Location,
        instance_credentials: bool,
        timeout: Duration,
    ) -> Result<Self, Error> {
        Ok(match location {
            Location::Directory(root) => Self::Directory(SharedDir::new(root, timeout)),
            Location::Bucket(address) => {
                Self::Bucket(Bucket::open(address, instance_credentials, timeout)?.into())
            }
        })
    }

    /// What it holds, if anything. Refuses a key that does not fit; and for one who `writes`, anything of another kind or key.
    pub(crate) async fn kind(
        &self,
        key: Option<&Key>,
        writes: Option<Kind>,
    ) -> Result<Option<Kind>, Error> {
        let may_be_plain = key.is_none() && writes != Some(Kind::Archive);
        let mut found = match self.kinds().await {
            // The keys of plain backups need only the right to list their own folders, whose listings show any other refusal.
            // Some stores make the bucket at the first upload.
            Err(Error::Refused { code, .. })
                if may_be_plain && matches!(&*code, "AccessDenied" | "NoSuchBucket") =>
            {
                Vec::new()
            }
            found => found?,
        };
        if !(may_be_plain && found.is_empty()) && self.has_plain_backups().await? {
            found.push((Kind::Backups, PLAIN.into()));
        }
        let own = key_id(key);
        let fits = |(kind, id): &&(Kind, String)| *id == own && writes.is_none_or(|it| it == *kind);
        let fitting = found.iter().find(fits).map(|it| it.0);
        let Some((kind, id)) = found
            .iter()
            .find(|it| !fits(it))
            .filter(|_| writes.is_some() || fitting.is_none())
        else {
            return Ok(fitting);
        };
        let (why, cure) = match (kind, writes) {
            (Kind::Archive, Some(Kind::Backups)) => {
                ("holds an archive".into(), "another prefix for full backups")
            }
            (Kind::Backups, Some(Kind::Archive)) => (
                "holds full backups".into(),
                "another prefix for the archive",
            ),
            _ if id == PLAIN => (
                "has data that is not encrypted, but a key was given".into(),
                "a new prefix for encrypted data, or no key",
            ),
            _ if key.is_none() => (
                format!("is encrypted with key {id}, and no key was given"),
                "--key-file FILE, or for a server --archive-key-file",
            ),
            _ => (
                format!("is encrypted with key {id}, but key {own} was given"),
                "the key file whose first line has the id of the required key",
            ),
        };
        Err(Failure::refused(format!("{self} {why}"))
            .try_next(cure)
            .into())
    }

    /// Whether it is a prefix in a bucket that has nothing of this kind yet without a key.
    pub(crate) async fn is_new_prefix(&self, kind: Kind) -> Result<bool, Error> {
        let has_any = match (self, kind) {
            (Self::Directory(_), _) => return Ok(false),
            (_, Kind::Backups) => self.has_plain_backups().await,
            (_, Kind::Archive) => self.kinds().await.map(|it| !it.is_empty()),
        };
        match has_any {
            Err(Error::Refused { code, .. }) if code == "NoSuchBucket" => Ok(true),
            has_any => has_any.map(|it| !it),
        }
    }

    /// The refusal to begin such a prefix. `flag` names a key.
    pub(crate) fn lacks_key(&self, flag: &str) -> Failure {
        Failure::usage(format!(
            "{self} is a new prefix, and no key was given: whoever reads the bucket could read all data"
        ))
        .try_next(format!("`dos-cluster backup keygen backup.key`, and then add {flag} backup.key; keep a copy of that file"))
        .try_next("add --no-encryption, if the bucket is protected well enough")
    }

    /// The kind and the key of each folder of ours.
    async fn kinds(&self) -> Result<Vec<(Kind, String)>, Error> {
        let mut found = Vec::new();
        for folder in self.folders("dos-").await? {
            let [_, name, format, id] = folder.split('-').collect::<Vec<_>>()[..] else {
                continue;
            };
            let kind = [Kind::Backups, Kind::Archive]
                .into_iter()
                .find(|it| it.name_and_format().0 == name);
            let (Some(kind), Ok(format), true) =
                (kind, format.parse::<u32>(), id == PLAIN || id.len() == 16)
            else {
                continue;
            };
            if format != kind.name_and_format().1 && (kind, format) != (Kind::Archive, LISTS_FORMAT)
            {
                return Err(Failure::refused(format!(
                    "{self} has format {format}, which this release cannot read"
                ))
                .try_next("a newer dos-cluster")
                .into());
            }
            found.push((kind, id.into()));
        }
        Ok(found)
    }

    async fn has_plain_backups(&self) -> Result<bool, Error> {
        match self {
            Self::Directory(dir) => dir.has(crate::node::backup::MANIFEST).await,
            Self::Bucket(_) => Ok(!self.list(Folder::Data, "", |_| true).await?.is_empty()),
        }
    }

    pub(super) fn below(&self, folder: &str) -> Self {
        match self {
            Self::Directory(dir) => Self::Directory(dir.below(folder)),
            Self::Bucket(bucket) => Self::Bucket(bucket.below(folder).into()),
        }
    }

    pub(super) fn url(&self, folder: Folder, name: &str) -> String {
        match self {
            Self::Directory(dir) => dir.path(folder).join(name).display().to_string(),
            Self::Bucket(bucket) => bucket.url(folder, name),
        }
    }

    pub(super) async fn put(&self, folder: Folder, name: &str, data: Bytes) -> Result<(), Error> {
        match self {
            Self::Directory(dir) => dir.put(folder, name, data).await,
            Self::Bucket(bucket) => Box::pin(bucket.put(folder, name, data)).await,
        }
    }

    /// As [`Bucket::get`].
    pub(super) async fn get(
        &self,
        folder: Folder,
        name: &str,
        bytes_max: u64,
    ) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Directory(dir) => dir.get(folder, name, bytes_max).await,
            Self::Bucket(bucket) => Box::pin(bucket.get(folder, name, bytes_max)).await,
        }
    }

    /// The objects whose names begin with `start`, in order, at least up to the one that `is_last`.
    pub(super) async fn list(
        &self,
        folder: Folder,
        start: &str,
        is_last: impl FnMut(&str) -> bool + Send,
    ) -> Result<Vec<Object>, Error> {
        match self {
            Self::Directory(dir) => dir.list(folder, start, is_last).await,
            Self::Bucket(bucket) => Box::pin(bucket.list_until(folder, start, is_last)).await,
        }
    }

    /// The subfolders whose names begin with `start`.
    pub(super) async fn folders(&self, start: &str) -> Result<Vec<String>, Error> {
        match self {
            Self::Directory(dir) => dir.folders(start).await,
            Self::Bucket(bucket) => Box::pin(bucket.folders(start)).await,
        }
    }

    /// Removes a chain's folder if it has no objects left. In a bucket it is gone already.
    pub(super) async fn remove_empty(&self) -> Result<(), Error> {
        match self {
            Self::Directory(dir) => dir.remove_empty().await,
            Self::Bucket(_) => Ok(()),
        }
    }

    pub(super) async fn remove(&self, folder: Folder, names: &[String]) -> Result<(), Error> {
        for names in names.chunks(super::s3::REMOVED_AT_ONCE) {
            match self {
                Self::Directory(dir) => dir.remove(folder, names).await?,
                Self::Bucket(bucket) => Box::pin(bucket.remove(folder, names)).await?,
            }
        }
        Ok(())
    }
}
