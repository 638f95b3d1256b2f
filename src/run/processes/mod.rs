//! What `/proc` says of processes. Finds, names and kills the descendants of this one.
//!
//! With `hidepid`, `/proc` hides a process that has changed its user or gained a capability. Its parent still lists it, so a descendant
//! never counts as gone only because it is not seen.

mod status;

use std::{
    collections::{HashMap, HashSet},
    ffi::OsString,
    io,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use rustix::{
    io::Errno,
    process::{self, Pid, Signal, WaitOptions},
};

use crate::env::{fs, time};
pub(super) use status::{Activity, Status};

/// Most processes that a message names.
const NAMED_MAX: usize = 8;
/// In a container the program's id is the next multiple of this.
const ID_STEP: i32 = 256;

/// All processes that this one can see.
pub(super) fn all() -> impl Iterator<Item = Pid> {
    ids_in("/proc".into())
}

pub(super) fn threads(process: Pid) -> impl Iterator<Item = Pid> {
    ids_in(format!("/proc/{}/task", process.as_raw_pid()).into())
}

fn ids_in(directory: PathBuf) -> impl Iterator<Item = Pid> {
    let names = fs::list_dir(&directory).unwrap_or_default();
    names
        .into_iter()
        .filter_map(|name| Pid::from_raw(name.to_str()?.parse().ok()?))
}

pub(super) fn name(pid: Pid) -> Option<String> {
    Status::of(pid).map(|it| it.name().to_owned())
}

/// This may wait for a process that is inside `execve`.
pub(super) fn command_line(pid: Pid) -> Vec<OsString> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let words = line.split(|byte| *byte == 0);
    words.map(|it| OsString::from_vec(it.to_vec())).collect()
}

/// What a process has open, and its working directory. Fails if this user may not know.
pub(super) fn open_files(pid: Pid) -> io::Result<Vec<PathBuf>> {
    let proc = Path::new("/proc").join(pid.as_raw_pid().to_string());
    let mut files = vec![fs::read_link(&proc.join("cwd"))?];
    let descriptors = proc.join("fd");
    let names = fs::list_dir(&descriptors)?;
    files.extend(
        names
            .iter()
            .filter_map(|name| fs::read_link(&descriptors.join(name)).ok()),
    );
    Ok(files)
}

/// Whether a process descends from a guard with this argument.
pub(super) fn is_guarded_with(pid: Pid, argument: &str) -> bool {
    std::iter::successors(Some(pid), |pid| Status::of(*pid)?.parent()).any(|pid| {
        let line = fs::read(format!("/proc/{}/cmdline", pid.as_raw_pid())).unwrap_or_default();
        line.starts_with(b"dos-guard\0")
            && line
                .split(|byte| *byte == 0)
                .any(|it| it == argument.as_bytes())
    })
}

pub(super) fn is_runnable(pid: Pid) -> bool {
    Status::of(pid).is_some_and(|it| it.is_in_state('R'))
}

pub(super) fn is_stopped(pid: Pid) -> bool {
    Status::of(pid).is_some_and(|it| it.is_in_state('T'))
}

/// Whether a process exists, although `/proc` does not show it.
pub(super) fn is_hidden(pid: Pid) -> bool {
    let exists = || process::test_kill_process(pid) != Err(Errno::SRCH);
    // A process that is just being reaped is in neither list for long.
    (0..2).all(|_| Status::of(pid).is_none() && exists())
}

/// What a thread does; its process must not be [hidden](is_hidden).
pub(super) fn activity(process: Pid, thread: Pid) -> Activity {
    let look = || Status::of_thread(process, thread).map_or(Activity::Ended, |it| it.activity());
    // The kernel reports the state before the signals, so a thread that is just stopping shows neither once.
    match look() {
        Activity::Running => look(),
        activity => activity,
    }
}

/// Such as `redis-server (pid 12), sh (pid 9)`; `None` if all have exited.
pub(super) fn names(pids: &[Pid]) -> Option<String> {
    let name = |pid: &Pid| match Status::of(*pid) {
        Some(status) if status.is_in_state('Z') => None,
        Some(status) => Some(format!("{} (pid {pid})", status.name().escape_debug())),
        None => is_hidden(*pid).then(|| format!("pid {pid}")),
    };
    let mut names: Vec<_> = pids.iter().filter_map(name).collect();
    if let Some(more @ 1..) = names.len().checked_sub(NAMED_MAX) {
        names.splice(NAMED_MAX.., [format!("{more} more")]);
    }
    (!names.is_empty()).then(|| names.join(", "))
}

/// Whether a process stops its own children at this signal, as far as that shows: it catches or awaits the signal, and is no shell.
/// This may wait for a process that is inside `execve`.
fn handles(pid: Pid, signal: Signal) -> bool {
    const SHELLS: [&str; 8] = ["sh", "ash", "bash", "busybox", "dash", "ksh", "mksh", "zsh"];
    let proc = Path::new("/proc").join(pid.as_raw_pid().to_string());
    let program = fs::read_link(&proc.join("exe")).unwrap_or_default();
    let name = program
        .file_name()
        .and_then(|it| it.to_str())
        .unwrap_or_default();
    let is_shell = SHELLS.contains(&name.trim_end_matches(" (deleted)"));
    let is_caught =
        Status::of(pid).is_some_and(|it| it.has("SigCgt", signal) || it.has("SigBlk", signal));
    // The masks do not show what `sigwait` is waiting for.
    let awaits = || {
        fs::read(proc.join("wchan"))
            .is_ok_and(|it| String::from_utf8_lossy(&it).contains("sigtimedwait"))
    };
    !is_shell && (is_caught || awaits())
}

/// The descendants that must get a request to stop: all but those below a process that handles it. Adds such processes to the
/// known `handlers`. This may wait for the mount.
pub(super) fn recipients(signal: Signal, handlers: &mut HashSet<Pid>) -> Vec<Pid> {
    walk(process::getpid(), &[], |pid| {
        handlers.extend(handles(pid, signal).then_some(pid));
        !handlers.contains(&pid)
    })
}

/// All descendants of this process, parents first, but for `spared` and theirs.
pub(super) fn descendants(spared: &[Pid]) -> Vec<Pid> {
    walk(process::getpid(), spared, |_| true)
}

fn walk(top: Pid, spared: &[Pid], mut enters: impl FnMut(Pid) -> bool) -> Vec<Pid> {
    let mut by_parent = None;
    let mut found = vec![top];
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        if next == 0 || enters(parent) {
            let children = listed_children(parent).unwrap_or_else(|| {
                let by_parent = by_parent.get_or_insert_with(visible_by_parent);
                by_parent.remove(&parent).unwrap_or_default()
            });
            found.extend(children.into_iter().filter(|it| !spared.contains(it)));
        }
        next += 1;
    }
    found.split_off(1)
}

/// The children of a process, with the hidden ones. `None` if it is hidden itself or gone, or if the kernel has no such lists.
fn listed_children(process: Pid) -> Option<Vec<Pid>> {
    let mut lists = threads(process)
        .filter_map(|thread| fs::read(format!("/proc/{process}/task/{thread}/children")).ok())
        .peekable();
    lists.peek()?;
    let lists: Vec<u8> = lists.flatten().collect();
    let lists = String::from_utf8_lossy(&lists);
    let ids = lists.split_whitespace();
    Some(
        ids.filter_map(|id| Pid::from_raw(id.parse().ok()?))
            .collect(),
    )
}

fn visible_by_parent() -> HashMap<Pid, Vec<Pid>> {
    let mut children = HashMap::<_, Vec<_>>::new();
    for pid in all() {
        if let Some(parent) = Status::of(pid).and_then(|it| it.parent()) {
            children.entry(parent).or_default().push(pid);
        }
    }
    children
}

/// Sends SIGKILL to the [`descendants`], also to those that they start meanwhile. Waits for none, because one may hang in the mount.
pub(super) fn doom_descendants(spared: &[Pid]) {
    let mut doomed = HashSet::new();
    loop {
        let before = doomed.len();
        // Children go first, in case this process is killed meanwhile: their parent may be the guard.
        for pid in descendants(spared).into_iter().rev() {
            if process::kill_process(pid, Signal::KILL).is_ok() {
                doomed.insert(pid);
            }
        }
        if doomed.len() == before {
            return;
        }
    }
}

/// Kills the [`descendants`], and reaps those that have exited. To be repeated until it returns none.
pub(super) fn kill_descendants(spared: &[Pid]) -> Vec<Pid> {
    let found = descendants(spared);
    for pid in &found {
        process::kill_process(*pid, Signal::KILL).ok();
        process::waitpid(Some(*pid), WaitOptions::NOHANG).ok();
    }
    found
}

/// Kills the [`descendants`], and waits until they are gone.
pub(super) async fn end_descendants(spared: &[Pid]) {
    while !kill_descendants(spared).is_empty() {
        time::sleep(time::Duration::from_millis(5)).await;
    }
}

/// The user and group of a guard's program: of its first process that does not merely start it. `None` while there is none.
pub(super) fn user_of_program(guard: Pid) -> Option<(u32, u32)> {
    // The guard's child is called `exe` until it has become the program.
    const WRAPPERS: [&str; 8] = [
        "exe",
        "dos-guard",
        "env",
        "gosu",
        "runuser",
        "setpriv",
        "su",
        "sudo",
    ];
    let mut all = walk(guard, &[], |_| true).into_iter();
    let program =
        all.find(|pid| name(*pid).map_or_else(|| is_hidden(*pid), |it| !WRAPPERS.contains(&&*it)))?;
    let Some(status) = Status::of(program) else {
        // Nothing is hidden from root, and other users run commands only as themselves.
        let own = (process::geteuid().as_raw(), process::getegid().as_raw());
        return (own.0 != 0).then_some(own);
    };
    let effective = |field| status.field(field)?.split('\t').nth(1)?.parse().ok();
    effective("Uid").zip(effective("Gid"))
}

/// Whether this process has a PID namespace of its own.
pub(super) fn is_in_a_container() -> bool {
    const INITIAL: &str = "pid:[4026531836]";
    fs::read_link(Path::new("/proc/self/ns/pid")).is_ok_and(|it| it != Path::new(INITIAL))
}

/// Uses up process ids, so that the next one is a round number.
///
/// Containers count from 1, so the id in a lock file of the last host's program would else be that of a thread of `run` here.
/// PostgreSQL, for one, takes that for a live server.
pub(super) fn skip_to_round_id() {
    let use_one = || {
        std::thread::Builder::new()
            .spawn(|| rustix::thread::gettid().as_raw_pid())
            .ok()?
            .join()
            .ok()
    };
    let Some(first) = use_one() else { return };
    let last = (first / ID_STEP + 1) * ID_STEP - 1;
    let mut used = first;
    while (first..last).contains(&used)
        && let Some(next) = use_one()
    {
        used = next;
    }
}
