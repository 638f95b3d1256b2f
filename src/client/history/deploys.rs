//! The bookmark of a deploy, which has the last write of the version before it.
//!
//! Only the host that starts the new version knows that moment. So `deploy` leaves a *pending*
//! bookmark, whose name has the new version's digest. The first host that takes over with that
//! version replaces it, after it has fenced the old version and before it starts the program.

use super::{Located, sortable_time};
use crate::{
    client::{Client, ClientError},
    domain::WorkerRef,
    pb,
};

const PREFIX: &str = "deploy-";

/// A deploy's serial is about its time.
pub(crate) fn bookmark_of(serial: u64) -> String {
    format!("{PREFIX}{}", sortable_time(serial).replace(['-', ':'], ""))
}

pub(crate) fn pending(bookmark: &str, deploy: pb::Deploy) -> String {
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

    /// Replaces the pending bookmarks of a deploy by ones of the present files. Safe to repeat.
    pub(crate) async fn complete_bookmarks(
        &self,
        worker: &WorkerRef,
        deploy: pb::Deploy,
    ) -> Result<(), ClientError> {
        let (all, suffix) = (self.bookmarks(worker).await?, pending("", deploy));
        for name in all.iter().filter_map(|it| it.name.strip_suffix(&suffix)) {
            if !all.iter().any(|it| it.name == name) {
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
