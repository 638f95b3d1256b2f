//! Records, while this member leads, the [events](crate::rules::events) that no other command shows: changes of the leader and the
//! members, limits that are reached, and primaries and workers that are lost. It proposes nothing while nothing changes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::all_workers;
use crate::{
    domain::JobName,
    env::{
        rng, task,
        time::{self, Instant},
    },
    node::context::{ActiveNode, NodeContext},
    pb::{self, Condition, EventCause as Cause, EventKind as Kind, record_event::News},
    raft::{Role, StateView},
    rules::{Command, RecordEvent},
};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A look at all workers takes longer.
const LOOK_AT_WORKERS_EVERY: Duration = Duration::from_secs(2);
/// A job at its limit takes a few writes whenever some history is dropped. Such a short relief does not end its event.
const RELIEF_MIN: Duration = Duration::from_secs(3);
/// After an outage of the cluster every lease has run out, and its primary needs a moment to renew it.
const SILENCE_MIN: Duration = Duration::from_secs(4);
const RECORD_WITHIN: Duration = Duration::from_secs(5);

/// Looks for news as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let (group, mut observer) = (active.router.group(), Observer::default());
        while context.stays_active(&active, LOOK_EVERY).await {
            if group.status().role != Role::Leader {
                observer = Observer::default();
            } else if group.view().read().lists_events() {
                observer.look(&context, &active).await;
            }
        }
    });
}

/// The jobs whose condition differs from their events, each with the moment since when it does.
#[derive(Default)]
struct Differences(BTreeMap<String, Instant>);

impl Differences {
    /// Compares the conditions that hold with the events of their kind. Returns the beginnings and the ends that have lasted for their
    /// `delays`.
    fn due(
        &mut self,
        view: &StateView,
        kind: Kind,
        mut holding: BTreeMap<String, Condition>,
        delays: (Duration, Duration),
    ) -> Vec<(News, Instant)> {
        let state = view.read();
        let listed = state.events().filter(|it| it.is_ongoing());
        for event in listed.filter(|it| it.kind() == kind && it.worker.is_empty()) {
            if holding.remove(&event.job).is_none() {
                let (job, end) = condition(&event.job, Cause::Unspecified);
                holding.insert(job, end);
            }
        }

        self.0.retain(|job, _| holding.contains_key(job));
        let due = holding.into_iter().filter_map(|(job, mut condition)| {
            let since = *self.0.entry(job.clone()).or_insert_with(Instant::now);
            let delay = match condition.cause() {
                Cause::Unspecified => delays.1,
                _ => delays.0,
            };
            condition.set_kind(kind);
            if since.elapsed() < delay {
                return None;
            }
            self.0.remove(&job);
            Some((News::Condition(condition), since))
        });
        due.collect()
    }
}

fn condition(job: &str, cause: Cause) -> (String, Condition) {
    let condition = Condition {
        job: job.into(),
        cause: cause.into(),
        ..Condition::default()
    };
    (job.into(), condition)
}

#[derive(Default)]
struct Observer {
    /// Until it is recorded.
    leadership: Option<(News, Instant)>,
    limits: Differences,
    lost_workers: Differences,
    looked_at_workers: Option<Instant>,
    /// Since when each lease that has run out was seen with its revision.
    silences: BTreeMap<(u64, u64), Instant>,
}

impl Observer {
    async fn look(&mut self, context: &NodeContext, active: &ActiveNode) {
        let (group, view) = (active.router.group(), active.router.group().view());
        if let Some(it) = group.take_accession() {
            let leadership = pb::Leadership {
                id: rng::u64(),
                node_id: active.identity.node.0,
                handover: it.handover.unwrap_or_default(),
                silent_ms: it.silence.map(time::millis),
            };
            self.leadership = Some((News::Leadership(leadership), it.at));
        }
        if let Some(news) = self.leadership.take()
            && !record(context, active, news.clone()).await
        {
            self.leadership = Some(news);
            return;
        }

        let delays = (Duration::ZERO, RELIEF_MIN);
        let mut due = self.limits.due(view, Kind::Limit, limits(active), delays);
        if view.read().has_unlisted_members() {
            due.push((News::Members(true), Instant::now()));
        }
        if (self.looked_at_workers).is_none_or(|at| at.elapsed() >= LOOK_AT_WORKERS_EVERY) {
            self.looked_at_workers = Some(Instant::now());
            let delay = context.config.worker_late_after.unwrap_or(Duration::MAX);
            let (lost, delays) = (lost_jobs(view).await, (delay, Duration::ZERO));
            due.extend(self.lost_workers.due(view, Kind::WorkersDown, lost, delays));
            due.extend(self.silent_primaries(view, context.now()).await);
        }
        for news in due {
            if !record(context, active, news).await {
                return;
            }
        }
    }

    async fn silent_primaries(
        &mut self,
        view: &StateView,
        now_unix_ms: u64,
    ) -> Vec<(News, Instant)> {
        let before = std::mem::take(&mut self.silences);
        all_workers::for_each(view, |state, worker| {
            let lease = state.lease(worker.id).filter(|_| worker.is_in_roster());
            if let Some(lease) = lease.filter(|it| it.has_unlisted_silence(now_unix_ms)) {
                let key = (worker.id.0, lease.revision);
                self.silences
                    .insert(key, before.get(&key).copied().unwrap_or_else(Instant::now));
            }
        })
        .await;
        let due = self
            .silences
            .iter()
            .filter(|it| it.1.elapsed() >= SILENCE_MIN);
        due.map(|(&(worker, revision), at)| (News::Silence(pb::Silence { worker, revision }), *at))
            .collect()
    }
}

/// Returns whether that has succeeded.
async fn record(context: &NodeContext, active: &ActiveNode, (news, at): (News, Instant)) -> bool {
    let at_unix_ms = context.now().saturating_sub(time::millis(at.elapsed()));
    let command = Command::RecordEvent(RecordEvent { at_unix_ms, news });
    let recorded = active
        .router
        .propose(command, time::deadline(RECORD_WITHIN));
    let recorded = Box::pin(recorded).await;
    recorded
        .inspect_err(|error| tracing::debug!(%error, "an event is recorded later"))
        .is_ok()
}

/// The jobs whose writes wait for space, and the cluster if all do.
fn limits(active: &ActiveNode) -> BTreeMap<String, Condition> {
    let jobs = active.budgets.stopped().into_iter().map(|(job, space)| {
        let (job, mut it) = condition(job.as_str(), Cause::HeldBack);
        if let Some(max) = space.max_bytes.filter(|max| space.bytes >= *max) {
            (it.cause, it.numbers) = (Cause::MaxBytes.into(), vec![max]);
        }
        (job, it)
    });
    let disks = active.router.group().peers().disks().watch();
    let cluster = disks.borrow().as_ref().map(|full| {
        let (name, mut it) = condition("", Cause::DisksFull);
        it.detail = full.why.to_string();
        (name, it)
    });
    jobs.chain(cluster).collect()
}

async fn lost_jobs(view: &StateView) -> BTreeMap<String, Condition> {
    let (mut lost, mut last) = (BTreeMap::new(), None::<JobName>);
    all_workers::for_each(view, |state, worker| {
        let job = &worker.name.job;
        if last.as_ref() != Some(job) {
            last = Some(job.clone());
            if state.has_lost_all_workers(job) {
                lost.extend([condition(job.as_str(), Cause::WorkersLost)]);
            }
        }
    })
    .await;
    lost
}
