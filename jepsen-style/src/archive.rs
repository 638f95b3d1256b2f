//! The nodes' archive, a directory that they share. After a round it must have the same files as the cluster.

use std::{ffi::OsString, fs, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};

use crate::{cluster::Cluster, hosts::node::await_some, shell};

const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(60);

pub fn create(program: &Path, dir: &Path) -> Result<()> {
    fs::create_dir(dir.join("archive"))?;
    shell::run(
        Command::new(program)
            .args(["backup", "keygen"])
            .arg(dir.join("archive.key")),
    )
    .map(drop)
}

/// For `serve`, whose log is in the run's directory.
pub fn flags(log: &Path) -> [OsString; 5] {
    let [dir, key] = ["archive", "archive.key"].map(|name| log.with_file_name(name).into());
    [
        "--archive-every=1s".into(),
        "--archive".into(),
        dir,
        "--archive-key-file".into(),
        key,
    ]
}

/// Compares each worker's restore from the archive with that from the cluster.
pub fn check(program: &Path, dir: &Path, cluster: &Cluster, workers: &[String]) -> Result<()> {
    let mut applied = None;
    await_some("the archive catches up", CAUGHT_UP_WITHIN, || {
        let status = cluster.wait(async { cluster.status(&cluster.leader().await?).await.ok() });
        applied = applied.or(status.as_ref().map(|it| it.applied_index));
        let uploads = status.and_then(|it| it.archive?.uploads);
        Ok(uploads.filter(|it| it.behind_workers == 0 && Some(it.applied_index) >= applied))
    })?;
    let endpoints = cluster
        .addresses()
        .into_values()
        .collect::<Vec<_>>()
        .join(",");
    let dos =
        |line: String| shell::run(Command::new(program).current_dir(dir).args(line.split(' ')));
    let listed = dos("backup list archive --key-file archive.key".into())?;
    ensure!(!listed.contains("damaged"), "{listed}");
    for worker in workers {
        dos(format!(
            "backup restore archive {worker} --key-file archive.key --to of-archive"
        ))?;
        dos(format!(
            "--endpoints {endpoints} restore {worker} --copy --to of-cluster"
        ))?;
        let copies = ["of-archive", "of-cluster"].map(|name| dir.join(name));
        shell::run(Command::new("diff").arg("-r").args(&copies))?;
        copies.iter().try_for_each(fs::remove_dir_all)?;
    }
    Ok(())
}
