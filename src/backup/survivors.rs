//! Decides whether the workers that have outlived the lost cluster may upload what a restored one lacks.

use std::path::Path;

use super::{
    Source,
    s3::{Catalog, Condition},
};
use crate::{
    console::Failure,
    env::{fs, task},
    node::backup::{self, Manifest},
};

/// What becomes of the changes that surviving hosts and workers have beyond the restored state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Survivors {
    /// They upload them: the restore is to lose as little as possible
    Upload,
    /// The cluster refuses them: the restore is to undo them
    Refuse,
}

impl Survivors {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Upload => "upload",
            Self::Refuse => "refuse",
        }
    }

    /// What the operator is told after the restore.
    pub(crate) fn note(self) -> &'static str {
        match self {
            Self::Upload => {
                "note: hosts and workers that have later changes will upload them. To keep the \
                 restored state instead, restore again with --survivors refuse"
            }
            Self::Refuse => {
                "note: hosts and workers that have later changes keep them to themselves, and \
                 refuse to go on until you move their directories aside. To let all of them \
                 upload instead, restore again with --survivors upload"
            }
        }
    }
}

impl Source {
    /// Names a usable backup with a later state, in the same prefix or in a directory beside this one.
    pub(crate) async fn newer_backup(&self) -> Result<Option<String>, Failure> {
        match self {
            Self::Directory(dir, manifest) => {
                let (dir, manifest) = (dir.clone(), manifest.clone());
                Ok(task::blocking(move || newer_beside(&dir, &manifest)).await)
            }
            Self::Bucket(bucket, stored) => {
                let Catalog {
                    backups, inventory, ..
                } = Catalog::read(bucket).await?;
                let newer = backups.into_iter().find(|it| {
                    follows(&it.manifest, &stored.manifest)
                        && inventory.condition(it) != Condition::Damaged
                });
                Ok(newer.map(|it| it.name))
            }
        }
    }
}

/// A directory that cannot be read counts as no backup: it may be anything.
fn newer_beside(dir: &Path, manifest: &Manifest) -> Option<String> {
    let dir = fs::canonicalize(dir).ok()?;
    let parent = dir.parent()?;
    let mut others = fs::list_dir(parent)
        .ok()?
        .into_iter()
        .map(|it| parent.join(it));
    let newer = others.find(|it| backup::read_manifest(it).is_ok_and(|it| follows(&it, manifest)));
    Some(newer?.display().to_string())
}

/// Whether a backup has a later state of the same cluster. Nothing in a backup says which cluster it continues.
fn follows(backup: &Manifest, earlier: &Manifest) -> bool {
    backup.cluster == earlier.cluster && backup.last.log_id().index > earlier.last.log_id().index
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{domain::ClusterId, node::recover::Position, storage::crashsafe};

    fn manifest(cluster: u128, last: &str, made_at_unix_ms: u64) -> Manifest {
        let last = last.parse::<Position>().unwrap().log_id();
        Manifest::new(ClusterId(cluster), last, made_at_unix_ms, Vec::new())
    }

    #[test]
    fn only_a_later_state_of_the_same_cluster_is_newer() {
        let restored = manifest(1, "2.1.50", 100);
        for (other, is_newer) in [
            (manifest(1, "2.1.51", 200), true),
            (manifest(1, "2.1.51", 7), true),
            (manifest(2, "3.4.60", 200), false),
            (manifest(1, "2.1.50", 200), false),
            (manifest(1, "2.1.49", 7), false),
        ] {
            let parent = tempfile::tempdir().unwrap();
            let [own, beside] = ["own", "beside"].map(|it| parent.path().join(it));
            for (dir, manifest) in [(&own, &restored), (&beside, &other)] {
                fs::create_private_dir_all(dir).unwrap();
                crashsafe::replace(&dir.join(backup::MANIFEST), &manifest.encode_with("")).unwrap();
            }
            assert_eq!(
                newer_beside(&own, &restored).is_some(),
                is_newer,
                "{other:?}"
            );
        }
    }
}
