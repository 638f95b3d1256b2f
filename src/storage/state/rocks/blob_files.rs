//! RocksDB's blob files, in which releases before 0.5.0 kept small chunks. They are only read and
//! [drained](super::drain). They can still arrive with a backup, or with an older leader's snapshot.
//!
//! ```text
//! file:   header (30 bytes) | records | footer (32 bytes)
//! record: key length u64 | value length u64 | expiry and checksums (16 bytes) | key | value
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Buf;

use super::super::batch::chunk_key;
use super::super::read::chunk_of;
use super::database::Database;
use super::engine;
use super::errors::rocks;
use super::walk::{FIRST, Position, after};
use crate::env::fs;
use crate::storage::StorageError;

const HEADER_BYTES: u64 = 30;
const FOOTER_BYTES: u64 = 32;
const RECORD_HEADER_BYTES: usize = 32;

/// A blob file that the database refers to.
pub(super) struct BlobFile {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    /// Its length according to the manifest.
    pub(super) bytes: u64,
}

impl Database {
    /// The blob files, oldest first. `None` if they are unknown, as while one is being removed.
    pub(super) fn blob_files(&self) -> Result<Option<Vec<BlobFile>>, StorageError> {
        let listed = engine::blob_files(&self.db, self.chunks()?);
        let file = |(number, record_bytes)| BlobFile {
            number,
            path: self.path.join(format!("{number:06}.blob")),
            bytes: HEADER_BYTES + record_bytes + FOOTER_BYTES,
        };
        let listed = listed.map_err(rocks("inspect", &self.path))?;
        Ok(listed.map(|files| files.into_iter().map(file).collect()))
    }
}

impl BlobFile {
    /// For each journal, the range of its keys in this file.
    ///
    /// The ranges only decide the order in which chunks are drained, so nothing is verified here.
    /// If the file is corrupt, they end early, and the last pass of the drain finds the rest.
    pub(super) fn key_ranges(&self) -> Vec<(Position, Position)> {
        let Ok(file) = fs::open(&self.path) else {
            return Vec::new();
        };
        let mut head = vec![0; RECORD_HEADER_BYTES + chunk_key(FIRST.0, FIRST.1).len()];
        let (mut ranges, mut at) = (BTreeMap::new(), HEADER_BYTES);
        while at < self.bytes - FOOTER_BYTES
            && fs::read_exact_at(&file, &mut head, at).is_ok()
            && let Ok(key) = chunk_of(&self.path, &head[RECORD_HEADER_BYTES..])
        {
            let (_, end) = ranges.entry(key.0).or_insert((key, key));
            *end = after(key).max(*end);

            let value_bytes = (&head[8..]).get_u64_le();
            at = (at + head.len() as u64).saturating_add(value_bytes);
        }
        ranges.into_values().collect()
    }
}

/// Removes the blob files of a closed database that its manifest does not name. A kill or a full
/// disk leaves such a file without a footer, and RocksDB never deletes those.
pub(super) fn remove_unfinished(dir: &Path) -> Result<(), StorageError> {
    let names = fs::list_dir(dir).map_err(StorageError::io("list", dir))?;
    let numbered = names.iter().filter_map(|name| {
        let number: u64 = name.to_str()?.strip_suffix(".blob")?.parse().ok()?;
        Some((number, dir.join(name)))
    });
    let mut unknown: BTreeMap<_, _> = numbered.collect();
    if unknown.is_empty() {
        return Ok(());
    }

    let Some(known) = Database::open_image(dir)?.blob_files()? else {
        return Ok(());
    };
    for file in known {
        unknown.remove(&file.number);
    }

    // IMPORTANT: a killed process may not have synced the manifest. A power cut would then bring
    // back an older state of it, which still names the files.
    for name in names
        .iter()
        .filter(|it| it.to_string_lossy().starts_with("MANIFEST-"))
    {
        let path = dir.join(name);
        let synced = fs::open(&path).and_then(|file| file.sync_all());
        synced.map_err(StorageError::io("sync", &path))?;
    }
    fs::sync_dir(dir).map_err(StorageError::io("sync directory", dir))?;

    for path in unknown.values() {
        tracing::info!(path = %path.display(), "removing an unfinished blob file");
        fs::remove_file(path).map_err(StorageError::io("remove", path))?;
    }
    Ok(())
}
