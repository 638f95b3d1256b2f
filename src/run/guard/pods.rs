//! The pods to which the driver for Kubernetes has given the mount. They are no descendants of the guard, which finds their processes by
//! the pods' uids: a uid is in the path of the pod's mount, and in the name of its cgroup.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::{Pid, Signal};

use super::{
    freezer::{Frozen, Thawed},
    send,
};
use crate::{
    client::restore::mounts,
    domain::WorkerRef,
    env::{fs, time::uptime},
    run::processes,
};

/// The least pause between two searches for new processes, which the kubelet may start in a frozen pod.
const SEARCH_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct Pods {
    /// The kubelet's directory with a folder for each pod.
    directory: PathBuf,
    source: String,
    frozen: Option<Frozen>,
    thawed: Option<Thawed>,
    /// The uptime of the next search.
    due: Duration,
}

impl Pods {
    pub(crate) fn new(directory: PathBuf, worker: &WorkerRef) -> Self {
        Self {
            directory,
            source: mounts::source_of(worker),
            frozen: None,
            thawed: None,
            due: Duration::ZERO,
        }
    }

    /// To be called again and again while there is no lease. The error says why the pods must be killed.
    pub(super) fn keep_frozen(&mut self) -> Result<(), String> {
        let began = uptime();
        if self.frozen.is_some() && began < self.due {
            return Ok(());
        }
        let mut search = self.search();
        let held = self.frozen.get_or_insert_default().hold(&mut search);
        self.due = uptime() + SEARCH_EVERY.max(10 * uptime().saturating_sub(began));
        held
    }

    /// To be called again and again while the lease is valid.
    pub(super) fn keep_thawed(&mut self) {
        if let Some(frozen) = self.frozen.take() {
            self.thawed = Some(frozen.thaw());
        }
        self.thawed.take_if(|it| it.settle());
    }

    /// A pod that has lost its mount could still answer from its memory. The kubelet cannot start its containers again on that mount.
    pub(super) fn kill(self) {
        let (mut search, mut killed) = (self.search(), Vec::new());
        loop {
            let mut found = search();
            found.retain(|it| !killed.contains(it));
            if found.is_empty() {
                return;
            }
            found.iter().for_each(|it| send(*it, Signal::KILL));
            killed.extend(found);
        }
    }

    /// Returns a function that lists the pods' processes. It reads the cgroup of each process only once.
    fn search(&self) -> impl FnMut() -> Vec<Pid> + use<> {
        let points = mounts::points_of(&self.source);
        let uids = points.iter().filter_map(|it| uid_in(it, &self.directory));
        // The cgroup driver `systemd` writes the uid with underscores.
        let names: Vec<_> = uids
            .flat_map(|uid| [format!("pod{uid}"), format!("pod{}", uid.replace('-', "_"))])
            .collect();
        let mut known = HashMap::new();
        move || {
            let is_member = |pid: &Pid| *known.entry(*pid).or_insert_with(|| is_in(*pid, &names));
            match names.is_empty() {
                true => Vec::new(),
                false => processes::all().filter(is_member).collect(),
            }
        }
    }
}

fn uid_in<'a>(mount_point: &'a Path, directory: &Path) -> Option<&'a str> {
    let mut parts = mount_point.strip_prefix(directory).ok()?.iter();
    let uid = parts.next()?.to_str()?;
    (parts.next()? == "volumes").then_some(uid)
}

/// Leaves out `pause`, which only holds the namespaces of a pod. The driver's controller replaces only a pod that has them.
fn is_in(pid: Pid, cgroups: &[String]) -> bool {
    let listed = fs::read(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let listed = String::from_utf8_lossy(&listed);
    cgroups.iter().any(|it| listed.contains(it))
        && processes::name(pid).is_some_and(|it| it != "pause")
}
