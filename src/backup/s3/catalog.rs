//! What a bucket holds, and in which condition.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, stream};

use super::{
    TRANSFERS_MAX,
    bucket::{Bucket, Folder},
    stored::{Hash, Stored},
};
use crate::console::{Context, Exit, Failure};
use crate::domain::ByteSize;

/// What is known of a backup, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    Damaged,
    /// The store must restore some of its pieces before they can be read.
    Archived,
    /// All its pieces are there.
    Complete,
    Verified,
    Restored,
}

impl Condition {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Damaged => "damaged",
            Self::Archived => "archived",
            Self::Complete => "complete",
            Self::Verified => "verified",
            Self::Restored => "restored",
        }
    }

    /// The name of the object that says this of a backup or a piece.
    pub(crate) fn of(self, what: &impl std::fmt::Display) -> String {
        format!("{what}.{}", self.as_str())
    }
}

/// The name of the object that says that the member found no corruption in a backup's image.
pub(super) fn sound(backup: &Stored) -> String {
    format!("{}.sound", backup.name)
}

/// Stores the result of a check. Keys that may only read cannot, which is no reason to fail.
pub(crate) async fn note(context: &Context, bucket: &Bucket, what: &str, found: Condition) {
    let name = found.of(&what);
    if let Err(error) = bucket.put(Folder::Checks, &name, Bytes::new()).await {
        let note = format!("note: the result of the check is not stored in the bucket: {error}");
        context.output.talk(&note);
    }
}

/// The pieces of a bucket, and the results of checks.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// The length of each.
    pub(crate) pieces: BTreeMap<Hash, u64>,
    pub(crate) archived: BTreeSet<Hash>,
    pub(crate) checks: BTreeSet<String>,
    /// Whether pieces are compressed, so that their lengths are not known.
    is_sealed: bool,
}

impl Inventory {
    pub(crate) async fn read(bucket: &Bucket) -> Result<Self, Failure> {
        let mut inventory = Self {
            is_sealed: bucket.key.is_some(),
            ..Self::default()
        };
        for piece in bucket.list(Folder::Data).await? {
            if let Some(hash) = Hash::parse(&piece.name) {
                inventory.pieces.insert(hash, piece.bytes);
                inventory.archived.extend(piece.is_archived.then_some(hash));
            }
        }
        inventory.checks = Self::checks(bucket).await?;
        Ok(inventory)
    }

    /// The results of checks that were not withdrawn.
    pub(crate) async fn checks(bucket: &Bucket) -> Result<BTreeSet<String>, Failure> {
        let checks = bucket.list(Folder::Checks).await?.into_iter();
        Ok(checks
            .filter(|check| check.bytes == 0)
            .map(|check| check.name)
            .collect())
    }

    pub(crate) fn has(&self, hash: Hash, bytes: u64) -> bool {
        self.pieces
            .get(&hash)
            .is_some_and(|it| *it == bytes || self.is_sealed && *it > 0)
            && !self.checks.contains(&Condition::Damaged.of(&hash))
    }

    /// Whether a backup can be read, and somebody has checked the records and journals in it.
    pub(super) fn is_sound(&self, backup: &Stored) -> bool {
        match self.condition(backup) {
            Condition::Damaged | Condition::Archived => false,
            Condition::Complete => self.checks.contains(&sound(backup)),
            Condition::Verified | Condition::Restored => true,
        }
    }

    pub(crate) fn condition(&self, backup: &Stored) -> Condition {
        if !backup
            .pieces()
            .all(|piece| self.has(piece.hash, piece.bytes))
        {
            return Condition::Damaged;
        }
        let is_noted = |condition: Condition| self.checks.contains(&condition.of(&backup.name));
        let is_archived = backup
            .hashes
            .iter()
            .any(|hash| self.archived.contains(hash));
        match () {
            () if is_noted(Condition::Damaged) => Condition::Damaged,
            () if is_archived => Condition::Archived,
            () if is_noted(Condition::Restored) => Condition::Restored,
            () if is_noted(Condition::Verified) => Condition::Verified,
            () => Condition::Complete,
        }
    }
}

/// Everything below a prefix.
#[derive(Debug)]
pub(crate) struct Catalog {
    /// The newest first.
    pub(crate) backups: Vec<Stored>,
    /// Why other manifests cannot be used.
    pub(crate) unreadable: Vec<Failure>,
    pub(crate) inventory: Inventory,
}

impl Catalog {
    pub(crate) fn is_empty(&self) -> bool {
        self.backups.is_empty() && self.unreadable.is_empty()
    }

    pub(crate) async fn read(bucket: &Bucket) -> Result<Self, Failure> {
        // IMPORTANT: manifests before pieces, or a backup that is completed in between would look damaged.
        let names = Stored::names(bucket).await?;
        let reads = stream::iter(&names).map(|name| Stored::read(bucket, name));
        let mut reads = reads.buffered(TRANSFERS_MAX);
        let (mut backups, mut unreadable) = (Vec::new(), Vec::new());
        while let Some(read) = reads.next().await {
            match read {
                Ok(backup) => backups.extend(backup),
                Err(failure) if failure.exit == Exit::Verification => unreadable.push(failure),
                Err(failure) => return Err(failure),
            }
        }
        Ok(Self {
            backups,
            unreadable,
            inventory: Inventory::read(bucket).await?,
        })
    }
}

/// Refuses a prefix with backups of several clusters: after a disaster, the newest may be that of a new, empty one.
pub(crate) async fn require_one_cluster(bucket: &Bucket) -> Result<(), Failure> {
    let mut newest = Catalog::read(bucket).await?.backups;
    let mut clusters = BTreeSet::new();
    newest.retain(|backup| clusters.insert(backup.manifest.cluster));
    if newest.len() < 2 {
        return Ok(());
    }
    let message = format!(
        "{} has backups of {} clusters: choose one",
        bucket.address,
        newest.len()
    );
    let choices = newest.iter().map(|Stored { name, manifest, .. }| {
        let (cluster, size) = (manifest.cluster, ByteSize(manifest.bytes()));
        format!("--backup {name}, the newest of cluster {cluster} ({size})")
    });
    Err(choices.fold(Failure::refused(message), Failure::try_next))
}
