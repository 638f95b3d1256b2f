//! Tells the servers how much this host has left to fetch, and fetches what a rewind changes while the program still runs.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{Host, lease::Held};
use crate::{
    client::{Client, lease::Tenure},
    domain::WorkerRef,
    env::{task::JoinSet, time},
    pb::{ChangeLeaseResponse, RepairStat},
    volume::{Prefetched, VolumeJournal},
};

const REPORT_EVERY: Duration = Duration::from_secs(1);

struct Reporter {
    client: Client,
    worker: WorkerRef,
    stat: RepairStat,
}

impl Reporter {
    /// Uses the connections of the renewals, on which no fetched data comes first.
    fn new(host: &Host, rewind: Option<u64>) -> Self {
        Self {
            client: host.renewals.0.clone(),
            worker: host.worker.clone(),
            stat: RepairStat {
                host: host.whoami.clone(),
                rewind,
                ..RepairStat::default()
            },
        }
    }

    /// The servers forget a host that stops reporting, so a failure only delays them.
    async fn send(&self, left_bytes: Option<u64>) {
        let stat = RepairStat {
            left_bytes,
            ..self.stat.clone()
        };
        if let Err(error) = self.client.report_repair(&self.worker, stat).await {
            tracing::debug!(%error, "cannot report the progress of the resync to the servers");
        }
    }
}

/// Reports the repairs and restores that take a while, until the result is dropped.
pub(super) fn report(host: &Host) -> JoinSet<()> {
    let reporter = Reporter::new(host, None);
    let mut progress = host.status.repair.subscribe();
    let reports = async move {
        let mut is_listed = false;
        while is_listed || progress.wait_for(Option::is_some).await.is_ok() {
            time::sleep(REPORT_EVERY).await;
            let left_bytes = *progress.borrow();
            if is_listed || left_bytes.is_some() {
                reporter.send(left_bytes).await;
            }
            is_listed = left_bytes.is_some();
        }
    };
    let mut reporting = JoinSet::new();
    reporting.spawn_on(reports, &host.renewals.1);
    reporting
}

/// Fills `prefetched` for each rewind that a renewal tells of. The servers finish the rewind when that has ended, or the reports stop.
pub(super) async fn prepare_rewinds(
    host: &Host,
    held: &Held,
    journal: Arc<VolumeJournal>,
    prefetched: &mut Option<Prefetched>,
) -> Infallible {
    let mut heard = held.tenure.clone();
    loop {
        let Some(id) = heard.answer().rewind else {
            // One answer without it may come just before the fence. A second one shows that it was given up.
            next_answer(&mut heard).await;
            *prefetched = None;
            continue;
        };
        *prefetched = None;
        let prepare = async {
            *prefetched = prefetch(host, &journal, id).await;
            let reporter = Reporter::new(host, Some(id));
            host.renewals
                .1
                .spawn(async move { reporter.send(None).await });
            std::future::pending().await
        };
        tokio::select! {
            () = prepare => {}
            () = async { while next_answer(&mut heard).await.rewind == Some(id) {} } => {}
        }
    }
}

/// Never returns once the tenure has ended.
async fn next_answer(tenure: &mut Tenure) -> ChangeLeaseResponse {
    match tenure.changed().await && !tenure.is_lost() {
        true => tenure.answer(),
        false => std::future::pending().await,
    }
}

async fn prefetch(host: &Host, journal: &VolumeJournal, rewind: u64) -> Option<Prefetched> {
    let left_bytes = Arc::<AtomicU64>::default();
    let mut reporting = JoinSet::new();
    reporting.spawn_on(
        keep_reporting(Reporter::new(host, Some(rewind)), left_bytes.clone()),
        &host.renewals.1,
    );
    let fetched = Prefetched::fetch(&host.client, &host.worker, journal, rewind, |it| {
        left_bytes.store(it, Relaxed)
    })
    .await;
    fetched
        .inspect_err(|error| {
            host.note(format!(
                "cannot fetch the files of the rewind in advance, so they will be fetched once the \
                 program has ended: {error}"
            ))
        })
        .ok()
}

async fn keep_reporting(reporter: Reporter, left_bytes: Arc<AtomicU64>) {
    loop {
        reporter.send(Some(left_bytes.load(Relaxed))).await;
        time::sleep(REPORT_EVERY).await;
    }
}
