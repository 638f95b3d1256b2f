//! The manifest of a backup in a bucket: that of a directory, with the member and the hashes of the files' pieces.

use std::{
    fmt,
    time::{Duration, UNIX_EPOCH},
};

use super::bucket::{Bucket, Folder};
use crate::{
    backup::command,
    console::{Exit, Failure},
    env::rng,
    node::backup::{FileEntry, Manifest, NotRead},
};
use data_encoding::HEXLOWER;

/// Files are cut into pieces of this size; part of the format. A piece fits into memory, so its hash is known before it is sent, and
/// an interrupted backup leaves no multipart upload behind.
pub(super) const PIECE_BYTES: usize = 8 << 20;
/// Enough for 6 TiB.
const MANIFEST_BYTES_MAX: u64 = 64 << 20;

/// The SHA-256 of a piece, or with a key its HMAC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Hash(pub(in crate::backup) [u8; 32]);

impl Hash {
    pub(in crate::backup) fn of(data: &[u8]) -> Self {
        let mut hash = [0; 32];
        hash.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, data).as_ref());
        Self(hash)
    }

    pub(in crate::backup) fn parse(text: &str) -> Option<Self> {
        Some(Self(
            HEXLOWER.decode(text.as_bytes()).ok()?.try_into().ok()?,
        ))
    }
}

impl fmt::Display for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, f)
    }
}

/// A range of a file, stored as one object.
#[derive(Debug, Clone, Copy)]
pub(super) struct Piece<'a> {
    pub(super) file: &'a FileEntry,
    pub(super) at: u64,
    pub(super) bytes: u64,
    pub(super) hash: Hash,
}

/// A backup in a bucket.
#[derive(Debug)]
pub(crate) struct Stored {
    /// Its time and a random part, so that names sort by age.
    pub(crate) name: String,
    pub(crate) manifest: Manifest,
    /// The node that it was read from.
    pub(crate) member: u64,
    /// Those of all files, in order.
    pub(super) hashes: Vec<Hash>,
}

impl Stored {
    pub(super) fn new(manifest: Manifest, member: u64, hashes: Vec<Hash>) -> Self {
        let at = UNIX_EPOCH + Duration::from_millis(manifest.made_at_unix_ms);
        let at = humantime::format_rfc3339_millis(at).to_string();
        Self {
            name: format!("{}-{:04x}", at.replace([':', '-'], ""), rng::u64() >> 48),
            manifest,
            member,
            hashes,
        }
    }

    /// Whether an object is named like a backup. Others are left alone.
    pub(super) fn is_name(name: &str) -> bool {
        name.replace(|c: char| c.is_ascii_hexdigit(), "0") == "00000000T000000.000Z-0000"
    }

    /// The names of all backups, the newest first.
    pub(super) async fn names(bucket: &Bucket) -> Result<Vec<String>, Failure> {
        let objects = bucket.list(Folder::Backups).await?.into_iter();
        let mut names: Vec<_> = objects.map(|object| object.name).collect();
        names.retain(|name| Self::is_name(name));
        names.sort_by(|a, b| b.cmp(a));
        Ok(names)
    }

    /// The backup with this name, or else the newest.
    pub(crate) async fn find(bucket: &Bucket, name: Option<&str>) -> Result<Self, Failure> {
        let mut names = Self::names(bucket).await?.into_iter();
        let found = match names.find(|there| name.is_none_or(|name| name == there)) {
            Some(name) => Self::read(bucket, &name).await?,
            None => None,
        };
        found.ok_or_else(|| {
            let name = name.map(|name| format!(" {name:?}")).unwrap_or_default();
            Failure::refused(format!("{} has no backup{name}", bucket.address))
                .try_next(command("list", &bucket.address))
        })
    }

    /// `None` if it was removed. Fails with [`Exit::Verification`] if the manifest cannot be used.
    pub(super) async fn read(bucket: &Bucket, name: &str) -> Result<Option<Self>, Failure> {
        let read = bucket.read(Folder::Backups, name, MANIFEST_BYTES_MAX, |raw| {
            Self::decode(name, &raw)
        });
        let decoded = read.await?;
        if decoded.is_none()
            && Self::names(bucket)
                .await?
                .iter()
                .any(|listed| listed == name)
        {
            let message = format!(
                "the manifest {} is listed, but the store says that it does not exist",
                bucket.url(Folder::Backups, name)
            );
            return Err(
                Failure::new(Exit::Verification, message).try_next("the same command later")
            );
        }
        decoded.transpose().map_err(|error| {
            let (why, cure) = match error {
                NotRead::Newer(format) => (
                    format!("has format {format}, which this release cannot read"),
                    "a newer dos-cluster",
                ),
                NotRead::Damaged(why) => (
                    format!("is corrupt: {why}"),
                    "if the error persists, delete that object",
                ),
            };
            let message = format!("the manifest {} {why}", bucket.url(Folder::Backups, name));
            Failure::new(Exit::Verification, message).try_next(cure)
        })
    }

    fn decode(name: &str, raw: &[u8]) -> Result<Self, NotRead> {
        let manifest = Manifest::decode(raw)?;
        let text = String::from_utf8_lossy(raw);
        let values =
            |key: &'static str| text.lines().filter_map(move |line| line.strip_prefix(key));
        let hashes: Vec<_> = values("piece = ").filter_map(Hash::parse).collect();
        let counts = manifest.files.iter();
        let counts = counts.map(|file| file.bytes.div_ceil(PIECE_BYTES as u64));
        if counts.fold(0, u64::saturating_add) != hashes.len() as u64 {
            return Err(NotRead::Damaged(
                "the number of data objects that it lists does not match the sizes of its files"
                    .into(),
            ));
        }
        let member = values("member = ").find_map(|member| member.parse().ok());
        Ok(Self {
            name: name.to_owned(),
            manifest,
            member: member.unwrap_or_default(),
            hashes,
        })
    }

    /// Writes the manifest, and reads it back.
    pub(super) async fn write(&self, bucket: &Bucket) -> Result<(), Failure> {
        let mut more = format!("member = {}\n", self.member);
        more.extend(self.hashes.iter().map(|hash| format!("piece = {hash}\n")));
        let raw = self.manifest.encode_with(&more);
        if raw.len() as u64 > MANIFEST_BYTES_MAX {
            return Err(Failure::error(
                "the backup is too large: a backup in S3 holds 6 TiB at most",
            ));
        }
        let object = bucket.seal(Folder::Backups, &self.name, raw.into()).await;
        bucket.put(Folder::Backups, &self.name, object).await?;
        Self::find(bucket, Some(&self.name)).await.map(drop)
    }

    pub(super) fn pieces(&self) -> impl Iterator<Item = Piece<'_>> {
        let starts = self.manifest.files.iter().flat_map(|file| {
            let starts = (0..file.bytes).step_by(PIECE_BYTES);
            starts.map(move |at| (file, at))
        });
        starts.zip(&self.hashes).map(|((file, at), &hash)| Piece {
            file,
            at,
            bytes: (file.bytes - at).min(PIECE_BYTES as u64),
            hash,
        })
    }
}
