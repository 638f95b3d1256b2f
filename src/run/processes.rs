//! What `/proc` says of processes. Finds, names and kills the descendants of this one.

use std::{
    collections::{HashMap, HashSet},
    io,
    path::{Path, PathBuf},
};

use rustix::process::{self, Pid, Signal, WaitOptions};

use crate::env::{fs, time};

/// Most processes that a message names.
const NAMED_MAX: usize = 8;
/// In a container the program's id is the next multiple of this.
const ID_STEP: i32 = 256;

/// What `/proc` says of a process.
struct Stat {
    name: String,
    state: char,
    parent: Option<Pid>,
}

fn stat(pid: Pid) -> Option<Stat> {
    let text = fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
    let text = String::from_utf8_lossy(&text);
    let (name, rest) = text.split_once('(')?.1.rsplit_once(") ")?;
    Some(Stat {
        name: name.to_owned(),
        state: rest.chars().next()?,
        parent: Pid::from_raw(rest.split(' ').nth(1)?.parse().ok()?),
    })
}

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
    stat(pid).map(|it| it.name)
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
    std::iter::successors(Some(pid), |pid| stat(*pid)?.parent).any(|pid| {
        let line = fs::read(format!("/proc/{}/cmdline", pid.as_raw_pid())).unwrap_or_default();
        line.starts_with(b"dos-guard\0")
            && line
                .split(|byte| *byte == 0)
                .any(|it| it == argument.as_bytes())
    })
}

/// A field of a thread's status, such as `Tgid:`.
pub(super) fn status_of(thread: u32, field: &str) -> Option<String> {
    let status = fs::read(format!("/proc/{thread}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    status
        .lines()
        .find_map(|line| Some(line.strip_prefix(field)?.trim().to_owned()))
}

pub(super) fn is_runnable(pid: Pid) -> bool {
    stat(pid).is_some_and(|it| it.state == 'R')
}

pub(super) fn is_stopped(pid: Pid) -> bool {
    stat(pid).is_some_and(|it| it.state == 'T')
}

/// Whether a thread may execute its program: it has neither ended nor stopped, and no signal waits that stops it before.
pub(super) fn can_run(process: Pid, thread: Pid) -> bool {
    let path = format!(
        "/proc/{}/task/{}/status",
        process.as_raw_pid(),
        thread.as_raw_pid()
    );
    let is_halted = |line: &str| match line.split_once(":\t") {
        Some(("State", state)) => state.starts_with(['T', 'Z', 'X']),
        Some(("SigPnd", mask)) => is_in(mask, Signal::STOP),
        Some(("ShdPnd", mask)) => is_in(mask, Signal::KILL),
        _ => false,
    };
    // The kernel reports the state before the signals, so a thread that is just stopping shows neither once.
    (0..2).all(|_| {
        fs::read(&path).is_ok_and(|it| !String::from_utf8_lossy(&it).lines().any(is_halted))
    })
}

fn is_in(mask: &str, signal: Signal) -> bool {
    u64::from_str_radix(mask.trim(), 16).is_ok_and(|it| it >> (signal.as_raw() - 1) & 1 == 1)
}

/// Such as `redis-server (pid 12), sh (pid 9)`; `None` if all have exited.
pub(super) fn names(pids: &[Pid]) -> Option<String> {
    let alive = pids
        .iter()
        .filter_map(|pid| Some((pid, stat(*pid).filter(|it| it.state != 'Z')?)));
    let mut names: Vec<_> = alive
        .map(|(pid, it)| format!("{} (pid {})", it.name.escape_debug(), pid.as_raw_pid()))
        .collect();
    if let Some(more @ 1..) = names.len().checked_sub(NAMED_MAX) {
        names.splice(NAMED_MAX.., [format!("{more} more")]);
    }
    (!names.is_empty()).then(|| names.join(", "))
}

/// Whether a process stops its own children at this signal, as far as that shows: it catches or awaits the signal, and is no shell.
fn handles(pid: Pid, signal: Signal) -> bool {
    const SHELLS: [&str; 8] = ["sh", "ash", "bash", "busybox", "dash", "ksh", "mksh", "zsh"];
    let proc = Path::new("/proc").join(pid.as_raw_pid().to_string());
    let program = fs::read_link(&proc.join("exe")).unwrap_or_default();
    let name = program
        .file_name()
        .and_then(|it| it.to_str())
        .unwrap_or_default();
    let is_shell = SHELLS.contains(&name.trim_end_matches(" (deleted)"));
    let status = fs::read(proc.join("status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let mut masks = status.lines().filter_map(|line| {
        line.strip_prefix("SigCgt:")
            .or(line.strip_prefix("SigBlk:"))
    });
    let is_caught = masks.any(|mask| is_in(mask, signal));
    // The masks do not show what `sigwait` is waiting for.
    let awaits = || {
        fs::read(proc.join("wchan"))
            .is_ok_and(|it| String::from_utf8_lossy(&it).contains("sigtimedwait"))
    };
    !is_shell && (is_caught || awaits())
}

/// The descendants that must get a request to stop: all but those below a process that handles it. Adds such processes to the
/// known `handlers`.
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
    let mut children = HashMap::<_, Vec<_>>::new();
    for pid in all().filter(|pid| !spared.contains(pid)) {
        children
            .entry(stat(pid).and_then(|it| it.parent))
            .or_default()
            .push(pid);
    }
    let (mut found, mut next) = (vec![top], 0);
    while let Some(&parent) = found.get(next) {
        if next == 0 || enters(parent) {
            found.extend(children.remove(&Some(parent)).unwrap_or_default());
        }
        next += 1;
    }
    found.split_off(1)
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
    let program = all.find(|pid| name(*pid).is_some_and(|it| !WRAPPERS.contains(&&*it)))?;
    let effective = |field| {
        status_of(program.as_raw_pid().cast_unsigned(), field)?
            .split('\t')
            .nth(1)?
            .parse()
            .ok()
    };
    effective("Uid:").zip(effective("Gid:"))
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
