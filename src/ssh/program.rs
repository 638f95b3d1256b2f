//! This program on a machine: from the package, or as a copy.

use std::{io, path::Path};

use super::{helper::Step, machine::Machine};
use crate::{console::Failure, env::fs};

pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");
pub(super) const INSTALLED: &str = "/usr/local/bin/dos-cluster";
/// The program that a deploy has replaced, until it is known to have succeeded.
pub(super) const PREVIOUS: &str = "/usr/local/bin/.dos-cluster.previous";
const RUNNING: &str = "/proc/self/exe";
const PACKAGED: &str = "/usr/bin/dos-cluster";
const NEEDRESTART: &str = "/etc/needrestart/conf.d/dos-cluster.conf";

/// The program that a machine's units start.
#[derive(Debug)]
pub(super) struct Installed {
    pub(super) path: &'static str,
    /// Empty if it does not run.
    pub(super) version: String,
    /// Whether it is this very build.
    pub(super) is_same: bool,
}

impl Installed {
    /// Looks in the order in which systemd does.
    pub(super) async fn find(machine: &Machine) -> Result<Option<Self>, Failure> {
        for path in [INSTALLED, PACKAGED] {
            if machine.has(path).await? {
                let version = machine
                    .output(&[path, "--version"])
                    .await?
                    .unwrap_or_default();
                // A helper that was uploaded has no name.
                let is_same = machine
                    .succeeds(&["sh", "-c", r#"test "$0" -ef /proc/$PPID/exe"#, path])
                    .await?;
                return Ok(Some(Self {
                    path,
                    version: version.trim_start_matches("dos-cluster ").into(),
                    is_same,
                }));
            }
        }
        Ok(None)
    }

    pub(super) fn is_packaged(&self) -> bool {
        self.path == PACKAGED
    }

    pub(super) fn is_older(&self) -> bool {
        numbers(&self.version) < numbers(VERSION)
    }

    /// Whether its servers cannot share a cluster with those of this program.
    pub(super) fn is_too_old(&self) -> bool {
        numbers(&self.version) < numbers("0.7.0")
    }

    pub(super) fn is_newer(&self) -> bool {
        numbers(&self.version) > numbers(VERSION)
    }

    /// The problem of a package that is too old.
    pub(super) fn outdated_package(&self) -> Option<String> {
        (self.is_packaged() && self.is_older()).then(|| {
            format!(
                "its package has version {}; install the package of {VERSION} with apt, one \
                 machine at a time",
                self.version
            )
        })
    }
}

fn numbers(version: &str) -> Vec<u64> {
    version
        .split(['.', '-', '+'])
        .map_while(|it| it.parse().ok())
        .collect()
}

/// This program as the machines get it.
pub(super) fn for_upload() -> io::Result<Vec<u8>> {
    fs::read(RUNNING)
}

/// Keeps needrestart from restarting the units unasked, if the machine has it.
pub(super) async fn plan_needrestart(machine: &Machine) -> Result<Option<Step>, Failure> {
    let is_due = machine.has("/etc/needrestart").await? && !machine.has(NEEDRESTART).await?;
    Ok(is_due.then(|| {
        Step::write(
            NEEDRESTART,
            include_str!("../../deploy/dos-cluster.needrestart"),
            None,
        )
    }))
}

/// Installs the running program on this machine. Processes of the previous one go on.
pub(super) fn install() -> io::Result<()> {
    let target = Path::new(INSTALLED);
    let (beside, folder) = (
        target.with_file_name(".dos-cluster.new"),
        target.with_file_name(""),
    );
    fs::create_dir_all_synced(&folder)?;
    let copy = || {
        std::fs::copy(RUNNING, &beside)?;
        fs::set_mode(&beside, 0o755)?;
        fs::put_in_place(&fs::open(&beside)?, &beside, target)
    };
    copy().or_else(|error| fs::unless_missing(fs::remove_file(&beside)).and(Err(error)))?;
    fs::sync_dir(&folder)
}
