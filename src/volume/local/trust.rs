//! Whether a volume has all that was written to it. Nothing in it is synced while it is in use, so it is whole only as long as the
//! kernel keeps its pages: in the same boot, while its file system stays mounted, and until a write to the disk fails.
//!
//! A file in the volume names the mounted file system. It needs no sync, because a lost or older one matches no later mount.

use std::{os::unix::fs::MetadataExt, path::Path};

use rustix::fs::{AtFlags, CWD, StatxFlags, major, minor};

use super::{has_text, remove, repair, write};
use crate::{
    client::{ClientError, WorkerIdentity, identity::this_boot},
    env::fs,
};

const FILE: &str = "file-system";
/// `STATX_MNT_ID_UNIQUE`, since Linux 6.8.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

pub(super) fn is_intact(identity: &WorkerIdentity, directory: &Path) -> bool {
    let has_its_pages =
        identity.in_use.is_none() || identity.in_use == this_boot() && is_noted(directory);
    has_its_pages && !repair::is_under_way(directory)
}

pub(super) fn is_noted(directory: &Path) -> bool {
    has_text(directory, FILE, &file_system(directory))
}

/// Notes that the volume is whole now.
pub(super) fn note(directory: &Path) -> Result<(), ClientError> {
    match is_noted(directory) {
        true => Ok(()),
        false => write(directory, FILE, &file_system(directory)),
    }
}

/// This works on a full disk, too.
pub(super) fn withdraw(directory: &Path) -> Result<(), ClientError> {
    remove(directory, FILE)
}

/// A text that changes when the file system of a directory is mounted anew. Where the kernel does not tell, it changes with the process.
fn file_system(directory: &Path) -> String {
    static PROCESS: std::sync::LazyLock<u64> = std::sync::LazyLock::new(crate::env::rng::u64);
    let id = superblock(directory).or_else(|| mount(directory));
    let id = id.unwrap_or_else(|| format!("process {:x}", *PROCESS));
    format!("{} {id}\n", this_boot().unwrap_or_default())
}

/// These file systems have a directory in sysfs while they are mounted, with a new inode each time. Unlike a mount's id, that is the
/// same in every container.
fn superblock(directory: &Path) -> Option<String> {
    let device = fs::metadata(directory).ok()?.dev();
    let link = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    let disk = fs::read_link(Path::new(&link)).ok()?;
    ["ext4", "xfs", "f2fs"].into_iter().find_map(|kind| {
        let path = Path::new("/sys/fs").join(kind).join(disk.file_name()?);
        Some(format!(
            "{kind} {device} {}",
            fs::metadata(path).ok()?.ino()
        ))
    })
}

fn mount(directory: &Path) -> Option<String> {
    let found = rustix::fs::statx(CWD, directory, AtFlags::empty(), UNIQUE_MOUNT_ID).ok()?;
    (found.stx_mask & UNIQUE_MOUNT_ID.bits() != 0).then(|| format!("mount {}", found.stx_mnt_id))
}
