//! Removes what a run has made: processes, mounts, namespaces. Whatever ended the run, also `kill -9`.
//!
//! A run never removes anything by itself. It starts a process that waits until its end of a pipe closes, and then does that. If
//! both were killed, the next run does. Everything carries the run's number: namespaces are named `dos-jepsen-RUN-...`, disks
//! are mounted below `/run/dos-jepsen/RUN`. A run that lives holds a lock on the file `lock` there.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::Read,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use rustix::{
    fs::{FlockOperation, flock},
    process::{Pid, Signal, kill_process},
};

use super::node::await_some;
use crate::{shell::sh, verdict::Verdict};

const RUNS: &str = "/run/dos-jepsen";
const GONE_WITHIN: Duration = Duration::from_secs(20);

/// Where a run has its disks.
pub fn dir_of(run: u32) -> PathBuf {
    Path::new(RUNS).join(run.to_string())
}

/// What the names of a run's namespaces begin with.
pub fn prefix_of(run: u32) -> String {
    format!("dos-jepsen-{run}-")
}

/// What removes everything of this run once it is dropped, or this process is gone.
#[derive(Debug)]
pub struct CleanUp {
    process: Child,
    _lock: File,
}

impl CleanUp {
    /// To be called before anything is made. Also removes what dead runs have left.
    pub fn prepare() -> Result<Self> {
        fs::create_dir_all(RUNS).with_context(|| format!("cannot create {RUNS}"))?;
        remove_dead_runs()?;
        let run = std::process::id();
        let dir = dir_of(run);
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        // Under its name only once it is locked: without a lock the run counts as dead.
        let (new, path) = (dir.join("lock.new"), dir.join("lock"));
        let lock = File::create(&new)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        fs::rename(new, path)?;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["clean-up", &run.to_string()])
            .stdin(Stdio::piped());
        // A group of its own: Ctrl-C in a terminal goes to the whole group of the run.
        let process = command
            .process_group(0)
            .spawn()
            .context("cannot start the process that cleans up")?;
        Ok(Self {
            process,
            _lock: lock,
        })
    }
}

impl CleanUp {
    /// Leaves everything as it is until this process has ended.
    pub fn after_this_process(self) {
        std::mem::forget(self);
    }
}

impl Drop for CleanUp {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        match self.process.wait() {
            Ok(status) if status.success() => {}
            ended => {
                eprintln!("something of this run may be left: the next run removes it ({ended:?})")
            }
        }
    }
}

/// The process that cleans up: waits until the run is over.
pub fn clean_up_after(run: u32) -> Result<Verdict> {
    std::io::stdin().read_to_end(&mut Vec::new())?;
    // Either the run lives, and waits with its lock, or this takes the lock over: another run must not clean up too.
    let lock = File::open(dir_of(run).join("lock"))?;
    let _ = flock(&lock, FlockOperation::NonBlockingLockExclusive);
    remove(run)?;
    Ok(Verdict::Valid)
}

fn remove_dead_runs() -> Result<()> {
    for entry in fs::read_dir(RUNS)? {
        let entry = entry?;
        let Some(run) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        // No lock yet: it is just being made.
        let Ok(lock) = File::open(entry.path().join("lock")) else {
            continue;
        };
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok() {
            eprintln!("removing what run {run} has left");
            remove(run)?;
        }
    }
    Ok(())
}

/// Removes everything that carries the run's number.
fn remove(run: u32) -> Result<()> {
    let disks = disks_of(run)?;
    for (mounted_at, _) in &disks {
        // A frozen disk would hold its processes for ever. Most are not frozen, and say so.
        let _ = sh(&format!("fsfreeze --unfreeze {}", mounted_at.display()));
    }
    let namespaces = namespaces_of(run)?;
    await_some("the run's processes are gone", GONE_WITHIN, || {
        let mut alive = 0;
        for namespace in &namespaces {
            alive += kill_all_in(namespace, run)?;
        }
        Ok((alive == 0).then_some(()))
    })?;
    // A mount of `run` goes before its disk.
    for (mounted_at, image) in disks.into_iter().rev() {
        let unmount = format!("umount {}", mounted_at.display());
        await_some("a disk is unmounted", GONE_WITHIN, || Ok(sh(&unmount).ok()))?;
        if let Some(image) = image {
            fs::remove_file(&image)
                .with_context(|| format!("cannot remove {}", image.display()))?;
        }
    }
    for namespace in &namespaces {
        sh(&format!("ip netns del {namespace}"))?;
    }
    // A `run` that was killed with all its processes has left its directory sealed. Most files have no such flag, and say so.
    let _ = sh(&format!("chattr -R -f -i {}", dir_of(run).display()));
    match fs::remove_dir_all(dir_of(run)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            bail!("cannot remove {}: {error}", dir_of(run).display())
        }
        _ => Ok(()),
    }
}

fn namespaces_of(run: u32) -> Result<Vec<String>> {
    let all = sh("ip netns list")?;
    let names = all
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    Ok(names
        .filter(|name| name.starts_with(&prefix_of(run)))
        .map(str::to_owned)
        .collect())
}

/// Kills what runs in a namespace, but the run itself, which may wait for this; returns how many there were.
fn kill_all_in(namespace: &str, run: u32) -> Result<usize> {
    let all = sh(&format!("ip netns pids {namespace}"))?;
    let all: BTreeSet<i32> = all
        .split_whitespace()
        .filter_map(|pid| pid.parse().ok())
        .collect();
    let mut killed = 0;
    for pid in all.into_iter().filter(|pid| u32::try_from(*pid) != Ok(run)) {
        if let Some(pid) = Pid::from_raw(pid) {
            let _ = kill_process(pid, Signal::KILL); // it may be gone by now
            killed += 1;
        }
    }
    Ok(killed)
}

/// Where the run's disks are mounted, and the files that they are in.
fn disks_of(run: u32) -> Result<Vec<(PathBuf, Option<PathBuf>)>> {
    let mounts =
        fs::read_to_string("/proc/self/mounts").context("cannot read the list of mounts")?;
    let mut disks = Vec::new();
    for line in mounts.lines() {
        let mut words = line.split_whitespace();
        let (Some(device), Some(mounted_at)) = (words.next(), words.next()) else {
            continue;
        };
        if Path::new(mounted_at).starts_with(dir_of(run)) {
            let device = device.rsplit('/').next().unwrap_or_default();
            let image = fs::read_to_string(format!("/sys/block/{device}/loop/backing_file"));
            disks.push((
                mounted_at.into(),
                image.ok().map(|path| path.trim_end().into()),
            ));
        }
    }
    Ok(disks)
}
