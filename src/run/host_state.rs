//! What this host tells the cluster of itself with each renewal, for `status`, `worker show` and the page.

use std::{fmt, os::unix::ffi::OsStrExt, sync::Arc};

use super::{Host, Run, SizeLimit, Status};
use crate::{client::lease::DescribesHost, domain::runner::host_of, pb};

pub(super) struct HostState {
    place: u64,
    limit: Option<Arc<SizeLimit>>,
    status: Arc<Status>,
}

impl HostState {
    pub(super) fn of(run: &Run, host: &Host) -> Self {
        let dir = std::path::absolute(&run.dir).unwrap_or_else(|_| run.dir.clone());
        let [name, dir] = [host_of(&host.whoami).as_bytes(), dir.as_os_str().as_bytes()]
            .map(|it| u64::from(crc32c::crc32c(it)));
        Self {
            place: name << 32 | dir,
            limit: run.max_size.clone(),
            status: host.status.clone(),
        }
    }
}

impl DescribesHost for HostState {
    fn describe(&self) -> pb::HostState {
        let own = pb::HostState {
            place: self.place,
            max_bytes: self.limit.as_ref().map(|it| it.bytes_max()),
            ..pb::HostState::default()
        };
        if !self.status.runs_program() {
            return own;
        }
        pb::HostState {
            used_bytes: self.limit.as_ref().map_or(0, |it| it.used_bytes()),
            is_full: self.limit.as_ref().is_some_and(|it| it.is_full()),
            is_blocked: self.status.is_gate_stuck(),
            commits: self.status.waits.last_minute(),
            ..own
        }
    }
}

impl fmt::Debug for HostState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.describe().fmt(f)
    }
}
