//! Makes the bare directory of `run` refuse new files, which the cluster would not get.

use std::{
    io,
    os::fd::{AsFd, AsRawFd},
    path::Path,
};

use rustix::{
    fs::{IFlags, Mode, fchmod, fstat, ioctl_getflags, ioctl_setflags},
    mount::{MountFlags, UnmountFlags, mount, mount_bind, mount_remount, unmount},
};

use crate::{
    client::{restore::mounts, volume::format::RUN_DIR},
    env::fs,
};

/// The name under which `mount` shows a [`cover`].
const COVER: &str = "dos-cluster-seal";

/// Stops root too, as `chattr +i` does. Only root can do this, and not on every file system.
pub(crate) fn make_immutable(directory: impl AsFd) -> io::Result<()> {
    Ok(ioctl_setflags(
        &directory,
        ioctl_getflags(&directory)? | IFlags::IMMUTABLE,
    )?)
}

/// Stops the directory's owner, unless that is root.
pub(crate) fn make_read_only(directory: impl AsFd) -> io::Result<()> {
    let mode = Mode::from_raw_mode(fstat(&directory)?.st_mode);
    Ok(fchmod(directory, mode - Mode::WUSR)?)
}

/// Undoes the two above, as far as they were done.
pub(crate) fn lift(directory: impl AsFd) -> io::Result<()> {
    // A file system without flags fails the first call.
    if let Some(flags) = ioctl_getflags(&directory)
        .ok()
        .filter(|it| it.contains(IFlags::IMMUTABLE))
    {
        return Ok(ioctl_setflags(directory, flags - IFlags::IMMUTABLE)?);
    }
    let mode = Mode::from_raw_mode(fstat(&directory)?.st_mode);
    if !mode.contains(Mode::WUSR) {
        fchmod(directory, mode | Mode::WUSR)?;
    }
    Ok(())
}

/// Stops root without changing the directory: mounts a read-only file system on it that has nothing but `own`, the directory's `.dos`.
pub(crate) fn cover(directory: &Path, own: impl AsFd) -> io::Result<()> {
    if is_covered(directory) {
        return Ok(());
    }
    mount(COVER, directory, "tmpfs", MountFlags::empty(), c"mode=755")?;
    let fill = || {
        let inside = directory.join(RUN_DIR);
        fs::create_private_dir_all(&inside)?;
        mount_bind(format!("/proc/self/fd/{}", own.as_fd().as_raw_fd()), inside)?;
        Ok(mount_remount(directory, MountFlags::RDONLY, "")?)
    };
    fill().or_else(|error| uncover(directory).and(Err(error)))
}

/// Removes a cover unless something is mounted on it; returns whether there was one.
pub(crate) fn uncover(directory: &Path) -> io::Result<bool> {
    let is_covered = is_covered(directory);
    if is_covered {
        unmount(directory, UnmountFlags::DETACH)?;
    }
    Ok(is_covered)
}

/// Lifts any seal from a directory on which `run` has not mounted its files.
pub(crate) fn lift_all(directory: &Path) -> io::Result<()> {
    uncover(directory)?;
    lift(fs::open(directory)?)
}

fn is_covered(directory: &Path) -> bool {
    let directory = fs::canonicalize(directory).unwrap_or_default();
    mounts::source_at(&directory).is_some_and(|source| source == COVER)
}
