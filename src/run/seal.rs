//! Keeps files out of the bare directory while `run` has it: on a standby, and after somebody has unmounted it.
//!
//! A small process lifts the seal when `run` is killed, so that the directory can be removed as usual. If that is killed too, the next
//! `run`, `export` or `restore` there does it.

use std::{
    io::{self, Read},
    process::{Child, Stdio},
    sync::Arc,
};

use rustix::process::{geteuid, setsid};

use super::{directory::Directory, guard, processes::is_in_a_container, signals::passed_on};
use crate::{
    client::{ClientError, tree::seal},
    env::fs::File,
};

/// Lifted when it is dropped.
#[derive(Debug)]
pub(super) struct Seal {
    bare: File,
    keeper: Child,
    is_set: bool,
    has_warned: bool,
}

impl Seal {
    /// It is not set yet.
    pub(super) fn new(directory: &Directory) -> Result<Self, ClientError> {
        let new = || {
            let (bare, lock) = directory.descriptors()?;
            // The keeper shares the lock, so it never lifts the seal of the next `run`.
            let mut keeper = guard::command(&["--unseal".into()], &[]);
            let keeper = keeper
                .stdin(Stdio::piped())
                .stdout(bare.try_clone()?)
                .stderr(lock)
                .spawn()?;
            Ok(Self {
                bare,
                keeper,
                is_set: false,
                has_warned: false,
            })
        };
        new().map_err(|e| ClientError::local("seal", &directory.path, e))
    }

    /// Where this fails, `run` still notices within a moment that its mount is gone.
    pub(super) fn set(&mut self) {
        // A container ends with its keeper, and its volume could not be deleted then.
        let set = match geteuid().is_root() && !is_in_a_container() {
            true => seal::make_immutable(&self.bare),
            false => seal::make_read_only(&self.bare),
        };
        self.is_set = set.is_ok();
        if let Some(error) = set
            .err()
            .filter(|_| !std::mem::replace(&mut self.has_warned, true))
        {
            tracing::warn!(%error, "the directory cannot be sealed, so it takes files that the cluster does not get while it is not mounted");
        }
    }

    pub(super) fn lift(&mut self) {
        if std::mem::take(&mut self.is_set)
            && let Err(error) = seal::lift(&self.bare)
        {
            tracing::warn!(%error, "the directory stays sealed until the next start");
        }
    }

    /// Mounts with the seal lifted if `fusermount3` needs that.
    pub(super) fn for_mounting<T>(&mut self, mount: impl FnOnce() -> T) -> T {
        if !geteuid().is_root() {
            self.lift();
        }
        let mounted = mount();
        if !self.is_set {
            self.set();
        }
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
    seal::lift(io::stdout())
}
