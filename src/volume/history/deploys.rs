//! Reads and writes [the record of deploys](crate::rules::deploys).
//!
//! A deploy's bookmark has the last write of the version before it. Only the host that starts the
//! new version knows that moment, so the servers make the bookmark when that host records its start.
//!
//! A deploy of release 0.5.0 may have left a *pending* bookmark, whose name has the new version's digest. The host replaces that with
//! the real one.

use super::{Located, sortable_time};
use crate::{
    client::{
        Client, ClientError,
        call::{NodeCall, stub},
        calls::unary,
    },
    codec::wire::worker_to_pb,
    domain::WorkerRef,
    pb::{self, record_deploy::Step, workers_client::WorkersClient},
};

const PREFIX: &str = "deploy-";

/// A deploy's serial is about its time.
pub(crate) fn bookmark_of(serial: u64) -> String {
    format!("{PREFIX}{}", sortable_time(serial).replace(['-', ':'], ""))
}

fn pending(bookmark: &str, deploy: pb::Deploy) -> String {
    format!("{bookmark}.pending-{:016x}", deploy.digest)
}

impl Client {
    /// None for a worker without a history.
    pub(crate) async fn bookmarks(
        &self,
        worker: &WorkerRef,
    ) -> Result<Vec<pb::Bookmark>, ClientError> {
        Ok(self
            .ask_for(worker, 0)
            .await?
            .timeline
            .unwrap_or_default()
            .bookmarks)
    }

    /// Empty if no deploy is recorded.
    pub(crate) async fn deploy_record(
        &self,
        worker: &WorkerRef,
    ) -> Result<pb::DeployRecord, ClientError> {
        let stat = self.stat_worker(worker).await?;
        Ok(stat
            .and_then(|it| it.lease?.deploys?.record)
            .unwrap_or_default())
    }

    pub(crate) async fn record_deploy(
        &self,
        worker: &WorkerRef,
        step: Step,
    ) -> Result<(), ClientError> {
        let plan = self.plan(format!("record a deploy of worker {worker}"), true);
        let request = pb::RecordDeploy {
            worker: Some(worker_to_pb(worker)),
            at_unix_ms: 0,
            step: Some(step),
        };
        unary!(self, plan, WorkersClient.record_deploy(request)).map(drop)
    }

    /// The same, if some host has run the worker. Before that, the servers have no place for the record.
    pub(crate) async fn try_record_deploy(
        &self,
        worker: &WorkerRef,
        step: Step,
    ) -> Result<(), ClientError> {
        match self
            .stat_worker(worker)
            .await?
            .is_some_and(|it| it.is_program())
        {
            true => self.record_deploy(worker, step).await,
            false => Ok(()),
        }
    }

    /// Records that the present files pass to a version, which makes its bookmark. Safe to repeat.
    pub(crate) async fn start_version(
        &self,
        worker: &WorkerRef,
        deploy: pb::Deploy,
    ) -> Result<(), ClientError> {
        let both = futures::future::try_join(self.deploy_record(worker), self.bookmarks(worker));
        let ((record, all), suffix) = (both.await?, pending("", deploy));
        let names = || all.iter().filter_map(|it| it.name.strip_suffix(&suffix));

        // A failover within one version writes nothing.
        let is_news = !record.runs(deploy.digest) || record.pending.is_some();
        let mut recorded = None;
        if is_news && !record.entries.is_empty() {
            recorded = names().next_back();
            let start = pb::DeployStart {
                deploy: Some(deploy),
                bookmark: recorded.unwrap_or_default().into(),
            };
            self.record_deploy(worker, Step::Start(start)).await?;
        }

        for name in names() {
            if recorded != Some(name) && !all.iter().any(|it| it.name == name) {
                self.add_bookmark(worker, name, true).await?;
            }
            self.remove_bookmark(worker, &pending(name, deploy)).await?;
        }
        Ok(())
    }

    /// Whether earlier files are from before the deploy of the version that the hosts have.
    pub(crate) async fn is_before_deploy(
        &self,
        worker: &WorkerRef,
        files: &Located,
    ) -> Result<bool, ClientError> {
        let stat = self.stat_worker(worker).await?;
        let deploys = stat.and_then(|it| it.lease?.deploys).unwrap_or_default();
        let is_current = |it: &pb::Deploy| {
            deploys
                .current
                .is_some_and(|current| current.digest == it.digest)
        };
        let of_hosts = deploys.runners.iter().filter_map(|it| it.deploy);
        let Some(serial) = of_hosts.filter(is_current).map(|it| it.serial).min() else {
            return Ok(false);
        };

        let is_later =
            |it: &pb::Bookmark| it.name == bookmark_of(serial) && it.position >= files.offset.0;
        Ok(files.unix_ms < serial || self.bookmarks(worker).await?.iter().any(is_later))
    }
}
