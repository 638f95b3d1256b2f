//! What a deploy records and says once its new version has served, has failed, or is out of sight.

use super::{Before, Deployment, rollout::Rollout, service::stamp_of};
use crate::{
    client::Effect,
    console::{Exit, Failure},
    env::{time, tls},
    pb::{self, record_deploy::Step as Recorded},
    quote::argument,
};

/// Such a failure says nothing about the program.
pub(super) fn is_lost_connection(failure: &Failure) -> bool {
    failure.exit == Exit::CannotConnect || failure.is_outage
}

impl Deployment<'_> {
    /// Records the deploy, whose bookmark is made when its version starts.
    pub(super) async fn record_begin(
        &self,
        before: &Before,
        deploy: pb::Deploy,
    ) -> Result<(), Failure> {
        let (client, worker) = (&self.client, &self.service.worker);
        before.history.store(client, worker).await?;
        let bookmark = self.bookmark_name(before);
        let begun = async {
            let start = pb::DeployStart {
                deploy: Some(pb::Deploy {
                    serial: before.serial,
                    ..deploy
                }),
                bookmark: bookmark.clone().unwrap_or_default(),
            };
            Ok(client
                .try_record_deploy(worker, Recorded::Begin(start))
                .await?)
        };
        begun.await.map_err(|it: Failure| match bookmark {
            Some(_) => it.try_next("--no-bookmark"),
            None => it,
        })
    }

    /// Finishes a deploy whose version serves, or whose worker is stopped.
    pub(super) async fn finish(
        &self,
        rollout: &mut Rollout<'_>,
        text: &str,
        before: &Before,
    ) -> Result<(), Failure> {
        let worker = &self.service.worker;
        let deploy = pb::Deploy {
            serial: before.serial,
            ..stamp_of(text)
        };
        // No host takes a stopped worker over, and its files have the last write already.
        let lease = rollout.lease().await?;
        if lease.stop().is_some() && lease.holder.is_none() {
            self.client.start_version(worker, deploy).await?;
        }
        rollout.record_serving().await?;
        if let Some(why) = rollout.make_current(Some(deploy)).await? {
            self.context.output.warn(&format!(
                "warning: a host that has missed this deploy can still take over: {why}"
            ));
        }

        rollout.finish(text).await?;
        let mut needed = before.history.needed_paths(&self.service, deploy.digest);
        needed.push(self.service.saved_unit(text));
        for host in &rollout.hosts {
            host.machine.apply(self.tidy(host, &needed)).await?;
        }
        self.remember(&rollout.hosts)
    }

    /// Undoes a deploy whose version does not serve. `old` is the last good unit.
    pub(super) async fn give_up(
        &self,
        rollout: &mut Rollout<'_>,
        mut failure: Failure,
        (deploy, old): (pb::Deploy, Option<&str>),
        before: &Before,
    ) -> Failure {
        // The higher serial makes the version that has failed the outdated one.
        let back = old.map(stamp_of).or(before.current());
        let back = back.map(|it| pb::Deploy {
            serial: before.serial.saturating_add(1),
            ..it
        });
        let is_given_up = old.is_none_or(|it| stamp_of(it).digest != deploy.digest);
        let worker = &self.service.worker;
        if is_given_up
            && let Err(error) = self
                .client
                .try_record_deploy(worker, Recorded::Fail(deploy))
                .await
        {
            failure.message += &format!(
                "
the cluster does not know that this deploy has failed: {error}"
            );
        }

        let mut failure = self.undo(rollout, failure, old, back).await;
        if let Err(other) = rollout
            .keep_if_held(deploy, before.serial.saturating_add(2))
            .await
        {
            failure.message += &format!(
                "
the cluster cannot tell which version runs: {}",
                other.message
            );
        }

        // An interrupted attempt may have started the version, and made the bookmark.
        let record = &before.history.record;
        let resumed = record
            .entry(record.running)
            .filter(|it| it.is_on_trial())
            .filter(|it| is_given_up && it.digest() == deploy.digest && !it.bookmark.is_empty());
        self.or_rewind(failure, self.bookmark_name(before), resumed)
            .await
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

    /// Offers a rewind if the new version was started, by this deploy or by the `resumed` one.
    async fn or_rewind(
        &self,
        mut failure: Failure,
        bookmark: Option<String>,
        resumed: Option<&pb::DeployEntry>,
    ) -> Failure {
        failure.effect = Some(Effect::Unknown);
        let (Some(own), worker) = (bookmark, &self.service.worker) else {
            return failure;
        };
        let all = self.client.bookmarks(worker).await;
        let has = |name: &str| {
            all.as_ref()
                .map(|all| all.iter().any(|it| it.name == name))
                .ok()
        };
        // If the cluster cannot tell, the rewind itself refuses a bookmark that was never made.
        let name = resumed.map_or(own, |it| it.bookmark.clone());
        if has(&name) == Some(false) {
            return failure;
        }

        failure.message += "\nif the new version has corrupted the files, a rewind returns them \
            to the old version's last write before this deploy. \
            That also discards what the old version writes from now on";
        let worker = argument(&worker.to_string());
        failure.try_next(format!(
            "{} && dos-cluster worker rewind --at {name} {worker}",
            self.site.source()
        ))
    }
}
