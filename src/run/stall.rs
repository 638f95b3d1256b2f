//! Tells the user when changes wait for the cluster, and when that is over.

use std::time::Duration;

use super::Host;
use crate::{
    client::{AppendPhase, MirrorHandle},
    domain::Offset,
    env::{
        task::JoinSet,
        time::{self, Instant},
    },
};

/// How long changes may wait for the cluster before the user is told.
const STALLED_AFTER: Duration = Duration::from_secs(3);
/// Meanwhile the servers are asked so often whether they are full, and get so long to answer.
const ASK_EVERY: Duration = Duration::from_secs(2);
const ASK_WITHIN: Duration = Duration::from_millis(500);

pub(super) struct Stall<'a> {
    host: &'a Host,
    pub(super) mirror: &'a MirrorHandle,
    /// What is durable, and since when more is waiting.
    progress: (Offset, Instant),
    /// Once the user was told: whether a full cluster was named as the reason.
    told_of_full: Option<bool>,
    /// Finds out why the cluster takes no new data, if that is so.
    asking: JoinSet<Option<String>>,
}

impl<'a> Stall<'a> {
    pub(super) fn new(host: &'a Host, mirror: &'a MirrorHandle) -> Self {
        Self {
            host,
            mirror,
            progress: (mirror.durable(), Instant::now()),
            told_of_full: None,
            asking: JoinSet::new(),
        }
    }

    pub(super) fn is_reported(&self) -> bool {
        self.told_of_full.is_some()
    }

    /// Whether the changes have waited for some time, because the job or the cluster is full.
    pub(super) fn lacks_room(&self) -> bool {
        self.told_of_full == Some(true)
    }

    pub(super) fn check(&mut self) {
        let status = self.mirror.status();
        if status.lag_bytes() == 0 || status.progress.durable > self.progress.0 {
            self.progress = (status.progress.durable, Instant::now());
            self.asking = JoinSet::new();
            if self.told_of_full.take().is_some() {
                self.host.note("the cluster takes changes again".into());
            }
        } else if self.progress.1.elapsed() >= STALLED_AFTER && self.told_of_full != Some(true) {
            match self.asking.try_join_next() {
                Some(full) => self.tell(full.ok().flatten(), status.phase),
                None if self.asking.is_empty() => self.ask(),
                None => {}
            }
        }
    }

    fn ask(&mut self) {
        let client = self.host.client.clone();
        let pause = self.told_of_full.map_or(Duration::ZERO, |_| ASK_EVERY);
        self.asking.spawn(async move {
            time::sleep(pause).await;
            let status = time::timeout(ASK_WITHIN, client.status())
                .await
                .ok()?
                .ok()?;
            Some(status.no_new_data).filter(|why| !why.is_empty())
        });
    }

    /// A full cluster needs the operator, so that is told even if the wait began for another reason.
    fn tell(&mut self, full: Option<String>, phase: AppendPhase) {
        // The status does not say that only this job is full, but the refusal of its appends does.
        let full = full.or_else(|| match &phase {
            AppendPhase::Reconnecting { reason, .. } if self.mirror.is_refused() => {
                Some(reason.clone())
            }
            _ => None,
        });
        let was_told = self.told_of_full.replace(full.is_some()).is_some();
        let waiting = "changes are waiting for the cluster";
        self.host.note(match (full, phase) {
            (Some(full), _) => format!("writes have stopped, and {waiting}: {full}"),
            _ if was_told => return,
            (None, AppendPhase::Reconnecting { reason, .. }) => format!("{waiting}: {reason}"),
            (None, _) => format!("{waiting}: see `dos-cluster status`"),
        });
    }
}
