//! What a deploy records and says once its new version has served, has failed, or is out of sight.

use super::{Deployment, rollback::Previous, rollout::Rollout, service::stamp_of};
use crate::{
    client::{
        Effect,
        history::deploys::{bookmark_of, pending},
    },
    console::{Exit, Failure},
    env::{time, tls},
    pb,
    quote::argument,
    ssh::helper::Step,
};

/// Such a failure says nothing about the program.
pub(super) fn is_lost_connection(failure: &Failure) -> bool {
    failure.exit == Exit::CannotConnect || failure.is_outage
}

impl Deployment<'_> {
    /// Gives all hosts the record that a rollback needs. `old` was the last good unit.
    pub(super) async fn note_previous(
        &self,
        rollout: &Rollout<'_>,
        old: Option<String>,
        deploy: pb::Deploy,
    ) -> Result<(), Failure> {
        // No host takes a stopped worker over, and its files have the last write already.
        let lease = rollout.lease().await?;
        if lease.stop().is_some() && lease.holder.is_none() {
            self.client
                .complete_bookmarks(&self.service.worker, deploy)
                .await?;
        }

        // After an interrupted deploy the new version serves, but no host has noted that yet.
        let mut served = Vec::new();
        for host in &rollout.hosts {
            served.extend(host.machine.read(&self.service.served).await?);
        }
        let is_other = |unit: &String| stamp_of(unit).digest != deploy.digest;
        let is_unnoted = served.iter().all(is_other);
        let newest = served
            .into_iter()
            .filter(|_| is_unnoted)
            .max_by_key(|it| stamp_of(it).serial);
        let Some(unit) = old.filter(is_other).or(newest) else {
            return Ok(());
        };

        let previous = Previous {
            unit,
            bookmark: bookmark_of(deploy.serial),
            replaced_by: deploy.digest,
        };
        let write = Step::write(
            &self.service.previous,
            &serde_json::json!(previous).to_string(),
            None,
        );
        for host in &rollout.hosts {
            host.machine.apply(vec![write.clone()]).await?;
        }
        Ok(())
    }

    pub(super) fn tell_expiry(&self, status: &pb::StatusResponse) {
        let date = tls::date(time::unix_millis() / 1000 + self.site.keyring.valid_for.as_secs());
        let of_hosts = format!("the hosts' certificates expire on {date}; each deploy renews them");
        for note in [of_hosts].into_iter().chain(self.site.expiry(status)) {
            self.context.output.talk(&format!("note: {note}"));
        }
    }

    pub(super) fn unknown_outcome(&self, lost: &Failure) -> Failure {
        let worker = argument(&self.service.worker.to_string());
        let message = format!(
            "the outcome of the deploy is unknown: {}\nthe new version may be serving; nothing was undone",
            lost.message
        );
        Failure {
            effect: Some(Effect::Unknown),
            ..Failure::error(message)
        }
        .try_next(format!(
            "{} && dos-cluster worker show {worker}",
            self.site.source()
        ))
        .try_next(format!("dos-cluster logs {worker}"))
        .try_next("the same command, which finishes or undoes the deploy")
    }

    /// Offers a rewind if the new version was started. If the deploy `is_resumed`, an interrupted
    /// attempt has started it, and has made the bookmark.
    pub(super) async fn or_rewind(
        &self,
        mut failure: Failure,
        bookmark: Option<String>,
        deploy: pb::Deploy,
        is_resumed: bool,
    ) -> Failure {
        failure.effect = Some(Effect::Unknown);
        let (Some(name), worker) = (bookmark, &self.service.worker) else {
            return failure;
        };
        // If the cluster cannot tell, the rewind itself refuses a bookmark that was never made.
        let unused = self
            .client
            .remove_bookmark(worker, &pending(&name, deploy))
            .await;
        let name = match unused {
            _ if is_resumed => bookmark_of(deploy.serial),
            Ok(_) => return failure,
            Err(_) => name,
        };

        failure.message += "\nif the new version has damaged the files, a rewind returns to the old version's last write before it. \
            That also discards what the old version writes from now on";
        let worker = argument(&worker.to_string());
        failure.try_next(format!(
            "{} && dos-cluster worker rewind --at {name} {worker}",
            self.site.source()
        ))
    }
}
