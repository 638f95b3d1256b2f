//! Notices a program that writes into the copy of its application, which is not replicated.

use std::{
    collections::BTreeSet,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use super::{APP_VARIABLE, Run, volume::now};
use crate::env::{
    fs,
    task::{self, JoinSet},
    time::{self, Duration, Instant},
};

/// The least pause between two scans. They take a thousandth of the time at most.
const SCAN_EVERY: Duration = Duration::from_secs(3);
const NAMED_MAX: usize = 20;

/// Warns until the result is dropped. Only root can write into the copy.
pub(super) fn watch(run: &Run) -> JoinSet<()> {
    let mut watching = JoinSet::new();
    if let Some(app) = std::env::var_os(APP_VARIABLE)
        && run.deploy.is_some()
        && rustix::process::geteuid().is_root()
    {
        watching.spawn(warn(app.into(), run.dir.clone()));
    }
    watching
}

async fn warn(app: PathBuf, mount: PathBuf) {
    let (since, mut named, mut pause) = (now(), BTreeSet::new(), SCAN_EVERY);
    while named.len() < NAMED_MAX {
        time::sleep(pause).await;
        let (began, app) = (Instant::now(), app.clone());
        let mut changed =
            task::blocking(move || changed_files(&app, (since.tv_sec, since.tv_nsec))).await;
        pause = SCAN_EVERY.max(1000 * began.elapsed());

        changed.retain(|it| named.insert(it.clone()));
        if !changed.is_empty() {
            tracing::warn!(
                "the program has written {changed:?}. Those files are not replicated, and stay behind at a switchover; move its data into {}",
                mount.display()
            );
        }
    }
}

/// Leaves out Python's caches, and files that vanish during the scan.
fn changed_files(app: &Path, since: (i64, i64)) -> Vec<PathBuf> {
    let (mut changed, mut left) = (Vec::new(), vec![app.to_owned()]);
    while changed.len() < NAMED_MAX
        && let Some(path) = left.pop()
    {
        match fs::symlink_metadata(&path) {
            Ok(found) if found.is_dir() && !path.ends_with("__pycache__") => {
                left.extend(fs::list_dir(&path).iter().flatten().map(|it| path.join(it)));
            }
            Ok(found) if found.is_file() && (found.ctime(), found.ctime_nsec()) > since => {
                changed.push(path)
            }
            _ => {}
        }
    }
    changed
}
