//! Mounts a file system, explains why that fails, and clears the dead mounts of earlier runs.

use std::{io, path::Path, process::Command, time::Duration};

use fuser::{BackgroundSession, Config, Filesystem, MountOption, SessionACL};
use rustix::{io::Errno, mount::UnmountFlags};

use crate::{
    client::{ClientError, restore::mounts},
    domain::WorkerRef,
    env::{fs, task, time},
};

const DEVICE: &str = "/dev/fuse";
/// A mount that does not answer in this time belongs to a process that is stopped.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Changes are made one at a time; more threads help only reads from the disk.
const THREADS_MAX: usize = 4;
const CURES: &str = "`run` needs FUSE.
  On a host: `modprobe fuse`. A user who is not root also needs the package fuse3 and access to /dev/fuse (mode 666), and must own the directory.
  In Docker: --device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined
  In Kubernetes: a device plugin for /dev/fuse and the capability SYS_ADMIN, or `privileged: true`; a hostPath alone is not enough";

/// Dropping the result unmounts. Both block.
pub(super) fn mount(
    requests: impl Filesystem,
    worker: &WorkerRef,
    path: &Path,
) -> Result<BackgroundSession, ClientError> {
    let failed = |why| ClientError::LocalState {
        path: path.to_owned(),
        why,
        next: CURES.into(),
    };
    fs::metadata(DEVICE).map_err(|error| failed(format!("{DEVICE}: {error}")))?;
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(mounts::source_of(worker)),
        MountOption::DefaultPermissions,
        MountOption::NoAtime,
    ];
    // Root's program may become another user. Other users may allow that only if /etc/fuse.conf says so.
    if rustix::process::geteuid().is_root() {
        config.acl = SessionACL::All;
    }
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    config.n_threads = Some((processors / 2).clamp(1, THREADS_MAX));
    fuser::spawn_mount(requests, path, &config).map_err(|error| {
        failed(format!(
            "it cannot be mounted: {}",
            error.to_string().trim()
        ))
    })
}

/// Mounts nothing, and unmounts it: a standby must not find out at its promotion that it cannot.
pub(super) fn rehearse(worker: &WorkerRef, path: &Path) -> Result<(), ClientError> {
    struct Nothing;
    impl Filesystem for Nothing {}
    mount(Nothing, worker, path).map(drop)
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
        if let Err(error) = rustix::mount::unmount(path, UnmountFlags::DETACH) {
            let helped = Command::new("fusermount3")
                .args(["-uzq", "--"])
                .arg(path)
                .status();
            if !helped.is_ok_and(|status| status.success()) {
                return Err(error.into());
            }
        }
    }
    Ok(None)
}
