//! The certificates of a run, which go with its other leftovers.

use std::{
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use dos_jepsen::nodes::IDENTITY_VARIABLE;

use super::{Host, leftovers, network};
use crate::shell::run;

/// Older than any host's clock is ever behind.
const AGE_SECONDS: i64 = 60 * 24 * 3600;

fn dir() -> PathBuf {
    leftovers::dir_of(std::process::id()).join("certs")
}

/// Starts this program anew unless its variable is right, which all clients and their processes read. No safe code can set it.
pub fn set_identity(is_secured: bool) -> Result<()> {
    let identity = is_secured.then(|| dir().join("admin.pem").into_os_string());
    if std::env::var_os(IDENTITY_VARIABLE) == identity {
        return Ok(());
    }
    let mut again = Command::new(std::env::current_exe()?);
    again
        .args(std::env::args_os().skip(1))
        .env_remove(IDENTITY_VARIABLE);
    Err(again
        .envs(identity.map(|path| (IDENTITY_VARIABLE, path)))
        .exec())
    .context("cannot start again")
}

/// Creates them, for every address that a host may move to.
pub fn create(program: &Path, hosts: &[Host]) -> Result<()> {
    let mut command = Command::new(program);
    command
        .args(["certs", "create", "--dir"])
        .arg(dir())
        .args(hosts.iter().map(|host| &host.name));
    command.args((1..=210).map(|number| format!("--also={}", network::address(number))));
    let clock = &hosts[0].preload;
    clock.apply(&mut command);
    clock.shift_clock(-AGE_SECONDS)?;
    run(&mut command)?;
    clock.shift_clock(0)
}

/// A host's folder, if the run has certificates.
pub fn folder_of(host: &str) -> Option<PathBuf> {
    Some(dir().join(host)).filter(|folder| folder.exists())
}
