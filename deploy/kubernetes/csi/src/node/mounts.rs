//! The mounts of volumes. The mount table outlives the driver, so it is the only record of what is published.

use std::{
    collections::HashSet,
    ffi::OsString,
    fs::{self, DirBuilder},
    io,
    os::unix::{ffi::OsStringExt, fs::DirBuilderExt},
    path::{Path, PathBuf},
};

use dos_cluster::domain::WorkerRef;
use rustix::{
    io::Errno,
    mount::{MountFlags, UnmountFlags, mount_bind, mount_remount, unmount},
};

/// A mount of the files of a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mount {
    pub(super) worker: WorkerRef,
    pub(super) point: PathBuf,
    /// Differs for each time that `run` has mounted the files, as long as a mount of the earlier time is left.
    pub(super) device: String,
    pub(super) is_read_only: bool,
}

pub(super) fn all() -> io::Result<Vec<Mount>> {
    let table = fs::read("/proc/self/mountinfo")?;
    Ok(table.split(|it| *it == b'\n').filter_map(parse).collect())
}

/// Whether a process has one of these devices mounted outside the directories `except`, as a container has. Needs the host's `/proc`.
pub(super) fn is_any_used(devices: &[String], except: &[&Path]) -> io::Result<bool> {
    let mut namespaces = HashSet::new();
    let processes = fs::read_dir("/proc")?.flatten().map(|it| it.path());
    let mut tables = processes
        .filter(|it| fs::read_link(it.join("ns/mnt")).is_ok_and(|it| namespaces.insert(it)))
        .filter_map(|it| fs::read(it.join("mountinfo")).ok());
    let is_use = |it: Mount| {
        devices.contains(&it.device) && !except.iter().any(|dir| it.point.starts_with(dir))
    };
    Ok(tables.any(|table| table.split(|it| *it == b'\n').filter_map(parse).any(is_use)))
}

fn parse(line: &[u8]) -> Option<Mount> {
    let fields: Vec<_> = line.split(|it| *it == b' ').collect();
    let text = |at: usize| str::from_utf8(fields.get(at)?).ok();
    let dash = fields.iter().position(|it| *it == b"-")?;
    let worker = text(dash + 2)?.strip_prefix("dos-cluster:")?.parse().ok()?;
    text(dash + 1)?.starts_with("fuse").then_some(Mount {
        worker,
        point: unescape(fields.get(4)?),
        device: text(2)?.into(),
        is_read_only: text(5)?.starts_with("ro"),
    })
}

/// The table has a space, a tab, a newline and a backslash as three octal digits.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = field {
        let digits = rest.get(..3).filter(|_| *first == b'\\');
        let escaped = digits.and_then(|it| u8::from_str_radix(str::from_utf8(it).ok()?, 8).ok());
        bytes.push(escaped.unwrap_or(*first));
        field = &rest[if escaped.is_some() { 3 } else { 0 }..];
    }
    OsString::from_vec(bytes).into()
}

/// Makes `files` visible at `target`. A read-only mount is prepared at `scratch`, because a later change would not reach the host.
pub(super) fn bind(files: &Path, target: &Path, scratch: Option<&Path>) -> io::Result<()> {
    // Without the mount, nobody may take the directory for the volume.
    DirBuilder::new()
        .recursive(true)
        .mode(0o000)
        .create(target)?;
    let Some(scratch) = scratch else {
        return Ok(mount_bind(files, target)?);
    };
    fs::create_dir_all(scratch)?;
    mount_bind(files, scratch)?;
    let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    let bound = mount_remount(scratch, flags, "").and_then(|()| mount_bind(scratch, target));
    detach(scratch)?;
    Ok(bound?)
}

/// Removes all mounts at a path, also dead ones.
pub(super) fn detach(path: &Path) -> io::Result<()> {
    loop {
        match unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_of_run_are_read_from_the_table() {
        let found = parse(
            br"90 31 0:54 / /k/a\040b ro,nosuid shared:7 master:2 - fuse dos-cluster:shop/db-1 rw",
        );
        let found = found.expect("it is one of run");
        assert_eq!(
            (found.point.to_str(), &*found.device, found.is_read_only),
            (Some("/k/a b"), "0:54", true)
        );
        assert_eq!(found.worker.to_string(), "shop/db-1");
        assert_eq!(
            parse(b"91 31 0:55 / /k/c rw - tmpfs dos-cluster:shop/db-1 rw"),
            None
        );
        assert_eq!(parse(b""), None);
    }
}
