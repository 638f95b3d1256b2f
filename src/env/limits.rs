//! Limits that the operating system sets for this process.

use std::{
    io,
    path::{Path, PathBuf},
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::fs;

/// Raises the limit of open files and connections to the hard limit; returns it. `None`: no limit.
///
/// # Errors
/// When the system refuses; then the limit has not changed.
pub fn raise_open_files() -> io::Result<Option<u64>> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        let raised = Rlimit {
            current: limit.maximum,
            ..limit
        };
        setrlimit(Resource::Nofile, raised)?;
    }
    Ok(limit.maximum)
}

/// How many files and connections this process may have open.
#[must_use]
pub fn open_files() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| {
        usize::try_from(limit).unwrap_or(usize::MAX)
    })
}

/// The longest file that this process may write, in bytes (`ulimit -f`).
#[cfg(feature = "server")]
pub(crate) fn file_bytes() -> u64 {
    getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX)
}

/// How much memory this process may use, in bytes: what the machine has, or less in a container or service with a limit.
#[must_use]
pub fn memory_bytes() -> u64 {
    let number = |text: &str| text.trim().trim_end_matches(" kB").parse::<u64>().ok();
    let read = |path: &Path| String::from_utf8(fs::read(path).ok()?).ok();
    let machine = read("/proc/meminfo".as_ref()).and_then(|text| {
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
        Some(number(total?)? << 10)
    });
    let groups = read("/proc/self/cgroup".as_ref()).unwrap_or_default();
    let limits = files_of_memory_limits(&groups);
    let limits = limits.iter().filter_map(|path| number(&read(path)?));
    limits.chain(machine).min().unwrap_or(u64::MAX)
}

/// Where the control groups in `/proc/self/cgroup` may have a limit, in both versions of them: each group above ours can have one of
/// its own. Seen from a container, its own group is the root, and the path to it may not exist.
fn files_of_memory_limits(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for group in groups.lines() {
        let mut parts = group.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else {
            continue;
        };
        let (root, name) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            first if first.split(',').any(|controller| controller == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let group = Path::new(root).join(path.trim_start_matches('/'));
        let above = group.ancestors().take_while(|path| path.starts_with(root));
        files.extend(above.map(|path| path.join(name)));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_may_use_no_more_memory_than_the_machine_has() {
        let bytes = memory_bytes();
        assert!((16 << 20..1 << 50).contains(&bytes), "{bytes}");
    }

    #[test]
    fn limits_of_all_groups_around_the_process_count_in_both_versions_of_control_groups() {
        let files = |groups| {
            let files = files_of_memory_limits(groups);
            files
                .iter()
                .map(|path| path.to_str().unwrap().to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            files("0::/a.slice/b.service\n"),
            [
                "/sys/fs/cgroup/a.slice/b.service/memory.max",
                "/sys/fs/cgroup/a.slice/memory.max",
                "/sys/fs/cgroup/memory.max",
            ]
        );
        assert_eq!(
            files("7:pids:/x\n4:cpu,memory:/small\n1:name=systemd:/x\n"),
            [
                "/sys/fs/cgroup/memory/small/memory.limit_in_bytes",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes",
            ]
        );
    }

    #[test]
    fn the_soft_limit_becomes_the_hard_one() {
        let raised = raise_open_files().unwrap();
        assert_eq!(getrlimit(Resource::Nofile).current, raised);
    }
}
