//! Makes the bare directory of `run` refuse new files, which the cluster would not get.

use std::{io, os::fd::AsFd};

use rustix::fs::{IFlags, Mode, fchmod, fstat, ioctl_getflags, ioctl_setflags};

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

/// Undoes both, as far as they were done.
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
