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
    pub(super) is_reported: bool,
}

impl<'a> Stall<'a> {
    pub(super) fn new(host: &'a Host, mirror: &'a MirrorHandle) -> Self {
        Self {
            host,
            mirror,
            progress: (mirror.durable(), Instant::now()),
            is_reported: false,
        }
    }

    pub(super) fn check(&mut self) {
        let status = self.mirror.status();
        if status.lag_bytes() == 0 || status.progress.durable > self.progress.0 {
            self.progress = (status.progress.durable, Instant::now());
            if std::mem::take(&mut self.is_reported) {
                self.host.note("the cluster takes changes again".into());
            }
        } else if self.progress.1.elapsed() >= STALLED_AFTER
            && !std::mem::replace(&mut self.is_reported, true)
        {
            let why = match status.phase {
                AppendPhase::Reconnecting { reason, .. } => reason,
                _ => "see `dos-cluster status`".into(),
            };
            self.host
                .note(format!("changes are waiting for the cluster: {why}"));
        }
    }
}
