//! Tells the user when changes wait for the cluster, and when that is over.

use std::time::Duration;

use super::Host;
use crate::{
    client::{AppendPhase, MirrorHandle},
    domain::Offset,
    env::time::Instant,
};

/// How long changes may wait for the cluster before the user is told.
const STALLED_AFTER: Duration = Duration::from_secs(3);

pub(super) struct Stall<'a> {
    host: &'a Host,
    pub(super) mirror: &'a MirrorHandle,
    /// What is durable, and since when more is waiting.
    progress: (Offset, Instant),
    /// Once the user was told: whether a full cluster was named as the reason.
    told_of_full: Option<bool>,
}

impl<'a> Stall<'a> {
    pub(super) fn new(host: &'a Host, mirror: &'a MirrorHandle) -> Self {
        Self {
            host,
            mirror,
            progress: (mirror.durable(), Instant::now()),
            told_of_full: None,
        }
    }

    pub(super) fn is_reported(&self) -> bool {
        self.told_of_full.is_some()
    }

    pub(super) fn check(&mut self) {
        let status = self.mirror.status();
        if status.lag_bytes() == 0 || status.progress.durable > self.progress.0 {
            self.progress = (status.progress.durable, Instant::now());
            if self.told_of_full.take().is_some() {
                self.host.note("the cluster takes changes again".into());
            }
        } else if self.progress.1.elapsed() >= STALLED_AFTER {
            let (why, is_full) = match status.phase {
                AppendPhase::Reconnecting { reason, .. } => (reason, self.mirror.is_refused()),
                _ => ("see `dos-cluster status`".into(), false),
            };
            // A full cluster needs the operator, so that is told even if the wait began for another reason.
            if self.told_of_full.is_none_or(|told| is_full && !told) {
                self.told_of_full = Some(is_full);
                self.host
                    .note(format!("changes are waiting for the cluster: {why}"));
            }
        }
    }
}
