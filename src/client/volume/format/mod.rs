//! The format of a *volume*: the file system of `dos-cluster run`, kept in the files of a [`JournaledDir`](crate::client::JournaledDir).
//!
//! ```text
//! format    the version; written last when a volume is created. It becomes 2 before the first extended attribute
//! inodes    slot N: type, mode, owner and times of inode N, and the inode that has its extended attributes
//! names     slots: directory, name, inode, sequence number
//! data/N    the content of inode N, the target of a symbolic link, or a set of attributes; missing if it is empty
//! ```
//!
//! Data never changes its path, so folds and restores need not know of renames. One write of a slot commits each change of the tree,
//! so every prefix of the journal is a valid tree: of two equal names the higher sequence number counts, and an inode that nothing
//! refers to does not exist.
//!
//! The journal of a job's worker has a volume too, below [`JOB_VOLUME`].

pub(crate) mod acl;
mod checksums;
mod export;
mod plain_xattrs;
mod slots;
mod tree;
mod xattrs;

use std::path::{Path, PathBuf};

pub(crate) use checksums::TableChecksums;
pub(crate) use export::read_data;
pub(crate) use export::{Content, LOSSES, close_like, copy_permissions, copy_xattrs, export};
pub(crate) use plain_xattrs::{Dropped, has_acl};
pub(crate) use slots::Slot;
pub(crate) use slots::{Inode, Name};
pub(crate) use slots::{check_range, leaves_valid_slot};
pub(crate) use tree::Tree;
pub(crate) use xattrs::Xattrs;

pub(crate) use crate::codec::volume::{DATA_DIR, inode_of, slot_body};
use crate::{
    client::{ClientError, small_file},
    domain::JournalName,
    env::fs,
};

/// The name of a volume's journal, by which a volume is recognised.
pub(crate) const JOURNAL: &str = crate::domain::journal::VOLUME_JOURNAL;
/// What `run` keeps below its mount, and locks.
pub(crate) const RUN_DIR: &str = ".dos";
/// The volume in that.
pub(crate) const VOLUME_DIR: &str = "store";
/// Where the journal of a job's worker has its volume. The worker's directory has only the tables there.
pub(crate) const JOB_VOLUME: &str = ".dos-volume";
/// What such a journal had instead before release 0.7.0, beside the files under their own names.
pub(crate) const OLD_ATTRIBUTES_FILE: &str = ".dos-attributes";
pub(crate) const FORMAT_FILE: &str = crate::domain::journal::FORMAT_FILE;
const FORMAT_BYTES_MAX: usize = 4096;
/// All files of a volume but those in [`DATA_DIR`].
pub(crate) const TABLE_FILES: [&str; 3] = [FORMAT_FILE, Inode::FILE, Name::FILE];
/// The inode of the top directory.
pub(crate) const ROOT: usize = 1;

pub(crate) fn journal_name() -> JournalName {
    JournalName::new(JOURNAL).expect("a valid name")
}

pub(crate) fn is_volume(journal: &JournalName) -> bool {
    journal.as_str() == JOURNAL
}

/// The first line of the format's file.
pub(crate) fn version_line(has_xattrs: bool) -> &'static str {
    match has_xattrs {
        false => "dos-cluster store 1\n",
        true => "dos-cluster store 2\n",
    }
}

/// What has made a volume; `None` until it is complete.
pub(crate) fn origin_of(volume: &Path) -> Result<Option<String>, ClientError> {
    Ok(read_format(volume, None)?.0)
}

/// The origin, and whether the volume may have extended attributes.
fn read_format(
    volume: &Path,
    expected: Option<&TableChecksums>,
) -> Result<(Option<String>, bool), ClientError> {
    let next = "use the version of dos-cluster that wrote it";
    let text = small_file::read(&volume.join(FORMAT_FILE), FORMAT_BYTES_MAX as u64, next)?
        .unwrap_or_default();
    if expected.is_some_and(|it| it.format() != text.as_bytes()) {
        let why = format!("its file {FORMAT_FILE} differs from the cluster's");
        return Err(ClientError::unusable(volume, why, "check this host's disk"));
    }

    for has_xattrs in [false, true] {
        if let Some(origin) = text.strip_prefix(version_line(has_xattrs)) {
            return Ok((Some(origin.into()), has_xattrs));
        }
    }
    match text.lines().next() {
        None => Ok((None, false)),
        Some(line) => Err(ClientError::unusable(
            volume,
            format!("its format is {line:?}, which this version of dos-cluster cannot read"),
            next,
        )),
    }
}

/// The volume in a directory that `run` was given, if it has one.
pub(crate) fn volume_in(directory: &Path) -> Option<PathBuf> {
    let volume = directory.join(RUN_DIR).join(VOLUME_DIR);
    fs::exists(&volume.join(JOURNAL)).ok()?.then_some(volume)
}

/// Where a directory has its worker's identity and journals.
pub(crate) fn home_in(directory: &Path) -> PathBuf {
    volume_in(directory).unwrap_or_else(|| directory.to_owned())
}

pub(crate) fn data_path(inode: usize) -> String {
    format!("{DATA_DIR}/{inode}")
}

/// The number of a slot in half the space. Tables are far shorter than the largest.
pub(crate) fn short(number: usize) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}
