//! Keeps files out of the bare directory while `run` has it: on a standby, and after somebody has unmounted it.
//!
//! A small process lifts the seal when `run` is killed, so that the directory can be removed as usual. If that is killed too, the next
//! `run`, `export` or `restore` there does it.

use std::{
    io::{self, Read},
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    sync::Arc,
};

use rustix::process::{geteuid, setsid};

use super::{directory::Directory, guard, processes::is_in_a_container, signals::passed_on};
use crate::{
    client::{ClientError, volume::seal},
    env::fs::{self, File},
};

/// Lifted when it is dropped.
#[derive(Debug)]
pub(super) struct Seal {
    path: PathBuf,
    bare: File,
    own: File,
    keeper: Child,
    is_set: bool,
    has_warned: bool,
}

impl Seal {
    /// It is not set yet.
    pub(super) fn new(directory: &Directory) -> Result<Self, ClientError> {
        let new = || {
            let (bare, own) = directory.descriptors()?;
            // The keeper shares the lock, so it never lifts the seal of the next `run`.
            let mut keeper = guard::command(&["--unseal".into()], &[]);
            let keeper = keeper
                .stdin(Stdio::piped())
                .stdout(bare.try_clone()?)
                .stderr(own.try_clone()?)
                .spawn()?;
            Ok(Self {
                path: directory.path.clone(),
                bare,
                own,
                keeper,
                is_set: false,
                has_warned: false,
            })
        };
        new().map_err(|e| ClientError::local("seal", &directory.path, e))
    }

    /// Where this fails, `run` still notices within a moment that its mount is gone.
    pub(super) fn set(&mut self) {
        let cover = || seal::cover(&self.path, &self.own);
        let set = match geteuid().is_root() {
            // The keeper ends with its container, and an immutable volume could not be deleted then.
            true if is_in_a_container() => cover(),
            true => seal::make_immutable(&self.bare).or_else(|_| cover()),
            false => seal::make_read_only(&self.bare),
        };
        self.is_set = set.is_ok();
        if let Some(error) = set
            .err()
            .filter(|_| !std::mem::replace(&mut self.has_warned, true))
        {
            tracing::warn!(%error, "the directory cannot be sealed against writes; files that are \
                written there while it is not mounted are not replicated");
        }
    }

    pub(super) fn lift(&mut self) {
        if std::mem::take(&mut self.is_set)
            && let Err(error) = lift(&self.path, &self.bare)
        {
            tracing::warn!(%error, "the directory stays sealed against writes until the next start");
        }
    }

    /// Mounts on the seal. `fusermount3` needs a directory that it may write to, so another user than root seals it afterwards.
    pub(super) fn for_mounting<T>(&mut self, mount: impl FnOnce() -> T) -> T {
        if geteuid().is_root() {
            self.set();
            return mount();
        }
        self.lift();
        let mounted = mount();
        self.set();
        mounted
    }
}

impl Drop for Seal {
    fn drop(&mut self) {
        self.lift();
        // Both fail only if it is gone already.
        self.keeper.kill().ok();
        self.keeper.wait().ok();
    }
}

/// The keeper: waits for the end of its input, and lifts the seal of the directory that is its output.
pub(crate) fn keep() -> io::Result<()> {
    rustix::thread::set_name(c"dos-seal")?;
    setsid()?;
    for signal in passed_on() {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    io::stdin().read_to_end(&mut Vec::new())?;
    lift(&fs::read_link(Path::new("/proc/self/fd/1"))?, io::stdout())
}

fn lift(path: &Path, bare: impl AsFd) -> io::Result<()> {
    seal::uncover(path)?;
    seal::lift(bare)
}
