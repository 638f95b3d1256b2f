//! The mounts of volumes. The mount table outlives the driver, so it is the only record of what is published.

use std::{
    collections::HashSet,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use dos_cluster::{domain::WorkerRef, internals::MountEntry};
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
    Ok(parse(&table))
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
    Ok(tables.any(|table| parse(&table).into_iter().any(is_use)))
}

fn parse(table: &[u8]) -> Vec<Mount> {
    let of_run = |it: MountEntry| {
        Some(Mount {
            worker: it.source.strip_prefix("dos-cluster:")?.parse().ok()?,
            point: it.point,
            device: it.device,
            is_read_only: it.is_read_only,
        })
    };
    let all = MountEntry::all_in(table).into_iter();
    all.filter(|it| it.kind.starts_with("fuse"))
        .filter_map(of_run)
        .collect()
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
        let found = &found[0];
        assert_eq!(
            (found.point.to_str(), &*found.device, found.is_read_only),
            (Some("/k/a b"), "0:54", true)
        );
        assert_eq!(found.worker.to_string(), "shop/db-1");
        assert_eq!(
            parse(b"91 31 0:55 / /k/c rw - tmpfs dos-cluster:shop/db-1 rw"),
            []
        );
        assert_eq!(parse(b""), []);
    }
}
