//! What the hosts of a program say about its room.

use crate::{
    domain::ByteSize,
    health::{program::max_sizes, words::listed},
    rules::{job::space::TIGHT_PERCENT, lease::Lease},
};

/// Each problem that a program has, in the words of its finding.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct Room {
    /// The primary, if its gate holds all responses back.
    pub(super) blocked: Option<String>,
    /// How near it is to its `--max-size`.
    pub(super) tight: Option<String>,
    /// The hosts' values of `--max-size`, if they differ.
    pub(super) differing: Option<String>,
}

impl Room {
    pub(super) fn of(lease: &Lease, now: u64) -> Self {
        let hosts = Vec::from_iter(lease.host_states(now));
        let primary = lease.holder.as_ref().filter(|_| lease.is_renewed(now));
        let Some((host, state)) = primary.and_then(|it| Some((&it.host, it.state?))) else {
            return Self::default();
        };
        let tight = state.max_bytes.and_then(|max| {
            let (percent, max) = (
                state.used_bytes.saturating_mul(100) / max.max(1),
                ByteSize(max),
            );
            match state.is_full {
                true => Some(format!(
                    "writes fail on {host}, because the files would exceed its --max-size of {max}"
                )),
                false => (percent >= TIGHT_PERCENT).then(|| {
                    format!("the files take {percent} % of the --max-size of {max} on {host}")
                }),
            }
        });
        let differs = hosts.iter().any(|(_, it)| it.max_bytes != state.max_bytes);
        Self {
            blocked: state.is_blocked.then(|| host.clone()),
            tight,
            differing: differs.then(|| listed(max_sizes(hosts))).flatten(),
        }
    }

    pub(in crate::node) fn has_problem(&self) -> bool {
        self.blocked.is_some() || self.tight.is_some() || self.differing.is_some()
    }
}
