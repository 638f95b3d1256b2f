//! The file `status` of a process or thread in `/proc`.
//!
//! Reading `stat` can wait for a process that is inside `execve`, which in turn can wait for the mount. Reading `status` never waits.

use rustix::{
    process::{Pid, Signal},
    thread::CapabilitySet,
};

use crate::env::fs;

pub(in crate::run) struct Status(String);

/// Whether a thread can execute its program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum Activity {
    /// It has exited, or is doing so.
    Ended,
    /// It is stopped or sleeps in the kernel, and SIGSTOP is pending. Only SIGCONT takes that signal away, and a debugger does not.
    Halted,
    /// SIGSTOP is pending, but the thread still works in the kernel. That may be a `fork`.
    Stopping,
    /// It is stopped, and no further SIGSTOP is pending.
    Stopped,
    /// The same, in the hands of a debugger.
    Traced,
    Running,
}

impl Status {
    /// `None` if it is gone, or hidden from this user.
    pub(in crate::run) fn of(pid: Pid) -> Option<Self> {
        Self::of_caller(pid.as_raw_pid().cast_unsigned())
    }

    /// The same for the number by which a request to the mount names its thread.
    pub(in crate::run) fn of_caller(thread: u32) -> Option<Self> {
        Self::read(&format!("/proc/{thread}/status"))
    }

    pub(super) fn of_thread(process: Pid, thread: Pid) -> Option<Self> {
        let (process, thread) = (process.as_raw_pid(), thread.as_raw_pid());
        Self::read(&format!("/proc/{process}/task/{thread}/status"))
    }

    fn read(path: &str) -> Option<Self> {
        Some(Self(String::from_utf8_lossy(&fs::read(path).ok()?).into()))
    }

    pub(in crate::run) fn field(&self, name: &str) -> Option<&str> {
        let mut lines = self.0.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(":\t"))
    }

    pub(in crate::run) fn name(&self) -> &str {
        self.field("Name").unwrap_or_default()
    }

    pub(super) fn is_in_state(&self, state: char) -> bool {
        self.field("State").is_some_and(|it| it.starts_with(state))
    }

    pub(super) fn parent(&self) -> Option<Pid> {
        Pid::from_raw(self.field("PPid")?.parse().ok()?)
    }

    /// Whether it descends from this process.
    pub(in crate::run) fn is_descendant(&self) -> bool {
        std::iter::successors(self.parent(), |it| Self::of(*it)?.parent())
            .any(|it| it == rustix::process::getpid())
    }

    /// Whether it is in a PID namespace below that of `/proc`.
    pub(in crate::run) fn is_in_container(&self) -> bool {
        self.field("NSpid").is_some_and(|it| it.contains('\t'))
    }

    /// Whether a mask, such as `SigPnd`, has a signal.
    pub(in crate::run) fn has(&self, mask: &str, signal: Signal) -> bool {
        self.mask(mask) >> (signal.as_raw() - 1) & 1 == 1
    }

    pub(in crate::run) fn is_capable(&self, capability: CapabilitySet) -> bool {
        self.mask("CapEff") & capability.bits() != 0
    }

    fn mask(&self, name: &str) -> u64 {
        self.field(name)
            .and_then(|it| u64::from_str_radix(it, 16).ok())
            .unwrap_or(0)
    }

    /// Whether that is one of its supplementary groups.
    pub(in crate::run) fn is_in_group(&self, group: u32) -> bool {
        let mut groups = self.field("Groups").unwrap_or_default().split_whitespace();
        groups.any(|it| it.parse() == Ok(group))
    }

    pub(super) fn activity(&self) -> Activity {
        // A thread gives its memory up before it closes its files, which may take long.
        let is_ended = self.field("VmSize").is_none()
            || self.field("CoreDumping") == Some("1")
            || self.has("ShdPnd", Signal::KILL)
            || self.has("SigPnd", Signal::KILL);
        match self.has("SigPnd", Signal::STOP) {
            _ if is_ended => Activity::Ended,
            true if self.is_in_state('R') => Activity::Stopping,
            true => Activity::Halted,
            false if self.is_in_state('T') => Activity::Stopped,
            false if self.is_in_state('t') => Activity::Traced,
            false => Activity::Running,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Activity::*, *};

    #[test]
    fn a_thread_is_halted_only_if_it_can_neither_run_its_program_nor_start_another() {
        const STOP: u64 = 1 << 18;
        const KILL: u64 = 1 << 8;
        const ALIVE: &str = "VmSize:\t    2048 kB";
        for (what, state, pending, rest, activity) in [
            ("at work", 'R', 0, ALIVE, Running),
            ("asleep", 'S', 0, ALIVE, Running),
            ("in an fsync", 'D', STOP, ALIVE, Halted),
            ("in a fork", 'R', STOP, ALIVE, Stopping),
            ("stopped", 'T', 0, ALIVE, Stopped),
            ("stopped twice", 'T', STOP, ALIVE, Halted),
            ("under a debugger", 't', 0, ALIVE, Traced),
            ("frozen, under a debugger", 't', STOP, ALIVE, Halted),
            ("killed", 'D', KILL, ALIVE, Ended),
            ("closing its files at its exit", 'D', 0, "", Ended),
            ("a zombie", 'Z', 0, "", Ended),
        ] {
            let text = format!("State:\t{state} (any)\n{rest}\nSigPnd:\t{pending:016x}\n");
            assert_eq!(Status(text).activity(), activity, "{what}");
        }
    }
}
