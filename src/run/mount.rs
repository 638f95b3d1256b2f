//! Mounts a file system, explains why that fails, and clears the dead mounts of earlier runs.

use std::{
    ffi::OsStr,
    io,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use fuser::{
    BackgroundSession, Config, Filesystem, INodeNo, MountOption, Notifier, Session, SessionACL,
};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{AtFlags, CWD, Mode, OFlags, StatxFlags},
    io::Errno,
    mount::UnmountFlags,
};

use crate::{
    client::{ClientError, restore::mounts},
    domain::WorkerRef,
    env::{fs, task, time},
};

const DEVICE: &str = "/dev/fuse";
/// A mount that does not answer in this time belongs to a process that is stopped.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Changes are made one at a time; more threads help only reads of cached pages.
const THREADS_MAX: usize = 4;
const CURES: &str = "`run` needs FUSE.
  On a host: `modprobe fuse`. A user who is not root also needs the package fuse3 and access to /dev/fuse (mode 666), and must own the directory.
  On Ubuntu 25.04 and later, if you are not root: allow the directory in \
   /etc/apparmor.d/local/fusermount3, or choose one in /mnt or in a home directory
  In Docker: --device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined
  In Kubernetes: a device plugin for /dev/fuse and the capability SYS_ADMIN, or `privileged: true`; a hostPath alone is not enough";

/// Unmounts when it is dropped, without waiting for processes that still use the mount.
#[derive(Debug)]
pub(super) struct Mounted {
    session: Option<BackgroundSession>,
    path: PathBuf,
    device: Option<(u32, u32)>,
}

impl Mounted {
    /// Whether its path still leads to it. After `umount -l` it lives on as long as a file is open.
    pub(super) fn is_in_place(&self) -> bool {
        device_at(&self.path) == self.device
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Whoever lets go of a mount last waits while the kernel drops its cache, file by file. That must not be in a program's pause.
        let mut last = None;
        if self.is_in_place() {
            last = rustix::fs::open(&self.path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok();
            if let Err(error) = detach(&self.path) {
                tracing::warn!(%error, directory = %self.path.display(), "cannot unmount");
            }
        }
        // Dropping a live session would unmount whatever is at the path by then.
        let session = self.session.take();
        std::thread::Builder::new()
            .spawn(move || {
                drop(last);
                session.map(BackgroundSession::join)
            })
            .ok();
    }
}

/// The kernel's side of a mount.
#[derive(Debug)]
pub(super) struct Kernel {
    device: OwnedFd,
    notifier: Notifier,
}

impl Kernel {
    /// Whether it has requests that no thread has taken yet.
    pub(super) fn has_requests(&self) -> bool {
        let mut polled = [PollFd::new(&self.device, PollFlags::IN)];
        poll(&mut polled, Some(&Timespec::default())).is_err()
            || polled[0].revents().contains(PollFlags::IN)
    }

    /// Makes it ask for an inode's attributes anew. Takes no lock.
    pub(super) fn forget_attributes(&self, inode: usize) {
        if let Err(error) = self.notifier.inval_inode(INodeNo(inode as u64), -1, 0) {
            tracing::debug!(%error, "the kernel keeps attributes in its cache");
        }
    }

    /// Blocks while somebody has locked the directory that has this name. At most, the kernel then looks the name up once more.
    pub(super) fn await_directory(&self, parent: usize, name: &OsStr) {
        let parent = INodeNo(parent as u64);
        let expired = self.notifier.expire_entry(parent, name);
        // Linux before 6.2 can only drop a name, but takes the lock even for one that cannot exist.
        if expired.is_err_and(|it| Errno::from_io_error(&it) == Some(Errno::NOTSUP)) {
            self.notifier.inval_entry(parent, "/".as_ref()).ok();
        }
    }
}

/// Sends no request to a mount.
fn device_at(path: &Path) -> Option<(u32, u32)> {
    let found = rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
    Some((found.stx_dev_major, found.stx_dev_minor))
}

fn detach(path: &Path) -> io::Result<()> {
    let Err(error) = rustix::mount::unmount(path, UnmountFlags::DETACH) else {
        return Ok(());
    };
    let helped = Command::new("fusermount3")
        .args(["-uzq", "--"])
        .arg(path)
        .status();
    match helped.is_ok_and(|status| status.success()) {
        true => Ok(()),
        false => Err(error.into()),
    }
}

/// Blocks.
pub(super) fn mount(
    requests: impl Filesystem,
    worker: &WorkerRef,
    path: &Path,
    is_private: bool,
) -> Result<(Mounted, Kernel), ClientError> {
    let failed = |why| ClientError::unusable(path, why, CURES);
    fs::metadata(DEVICE).map_err(|error| failed(format!("{DEVICE}: {error}")))?;
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(mounts::source_of(worker)),
        MountOption::DefaultPermissions,
        MountOption::NoAtime,
    ];
    if !is_private {
        config.acl = SessionACL::All;
    }
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    config.n_threads = Some((processors / 2).clamp(1, THREADS_MAX));
    let started = Session::new(requests, path, &config).and_then(|session| {
        let kernel = Kernel {
            device: session.as_fd().try_clone_to_owned()?,
            notifier: session.notifier(),
        };
        Ok((session.spawn()?, kernel))
    });
    let (session, kernel) = started.map_err(|error| {
        let why = format!("it cannot be mounted: {}", error.to_string().trim());
        // fusermount3 has one exit code for all errors.
        match why.contains("user_allow_other") {
            true => ClientError::unusable(
                path,
                why,
                "--allow-other needs a line `user_allow_other` in /etc/fuse.conf; add it as root",
            ),
            false => failed(why),
        }
    })?;
    let mounted = Mounted {
        session: Some(session),
        path: path.to_owned(),
        device: device_at(path),
    };
    Ok((mounted, kernel))
}

/// Mounts nothing, and unmounts it: a standby must not find out at its promotion that it cannot.
pub(super) fn try_out(
    worker: &WorkerRef,
    path: &Path,
    is_private: bool,
) -> Result<(), ClientError> {
    struct Nothing;
    impl Filesystem for Nothing {}
    mount(Nothing, worker, path, is_private).map(drop)
}

/// Detaches dead mounts of `run` at a path without links; returns the source of one that is alive.
pub(super) async fn clear_dead(path: &Path) -> io::Result<Option<String>> {
    while let Some(source) =
        mounts::source_at(path).filter(|source| source.starts_with(mounts::RUN_SOURCE))
    {
        let asked = path.to_owned();
        let answer = time::timeout(
            ANSWER_WITHIN,
            task::blocking(move || rustix::fs::statvfs(asked)),
        )
        .await;
        if !matches!(answer, Ok(Err(Errno::NOTCONN | Errno::CONNABORTED))) {
            return Ok(Some(source));
        }
        detach(path)?;
    }
    Ok(None)
}
