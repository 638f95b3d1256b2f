//! What a host does with its copy while it waits for the lease: it keeps it up to date, and tells the cluster about it.

use std::time::Duration;

use tokio::sync::watch;

use super::{
    Host, Run, candidate::Candidate, disk::Disk, import::Creation, is_transient, lease::Held,
    status::Role,
};
use crate::{
    client::{ClientError, lease::Claim},
    env::{task::JoinSet, time},
    pb::{self, CopyPosition, change_lease::Action, report_copy::Report},
    volume::VolumeCopy,
};

/// The pauses after an error, and after which a copy that does not follow is tried again.
const AFTER_ERROR: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A switchover waits so long for the proof of the copy while the program still serves.
const PROVEN_WITHIN: Duration = Duration::from_secs(3);
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// What a waiting host's copy is worth.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Standing {
    /// Whether it can be promoted: it follows the cluster, no check has found damage, and nothing would keep the program from starting.
    pub(super) caught_up: bool,
    /// As [`VolumeCopy::former`].
    pub(super) former: Option<(CopyPosition, bool)>,
    /// Whether another process was seen to renew the lease. A host that only waits out its own is nobody's standby.
    pub(super) has_seen_holder: bool,
    /// Whether the cluster knows that the worker should have a standby.
    pub(super) is_expected: bool,
    /// The switchover that is to bring the program to this host.
    pub(super) switchover: Option<pb::Switchover>,
    /// Whether the cluster knows which deploy this process has.
    pub(super) is_deploy_noted: bool,
}

/// Returns whether the copy had caught up before.
fn publish(standing: &watch::Sender<Standing>, copy: &VolumeCopy, caught_up: bool) -> bool {
    let before = *standing.borrow();
    let now = Standing {
        caught_up,
        former: copy.former(),
        ..before
    };
    standing.send_if_modified(|known| std::mem::replace(known, now) != now);
    before.caught_up
}

/// A host that waits for the lease.
pub(super) struct Standby<'a> {
    pub(super) run: &'a Run,
    pub(super) host: &'a Host,
    pub(super) disk: &'a Disk,
    /// `None`: there are no files to import.
    pub(super) creation: Option<Creation<'a>>,
}

impl Standby<'_> {
    /// Gets the lease, and offers the copy meanwhile if it is newer than the cluster.
    pub(super) async fn wait_alone(
        &self,
        candidate: &mut Candidate<'_>,
        copy: &VolumeCopy,
    ) -> Result<Held, ClientError> {
        publish(&candidate.standing, copy, false);
        let _reporting = self.start_reports(candidate);
        loop {
            match candidate.acquire().await {
                // A stop may last for weeks.
                Err(error) if is_transient(&error) && candidate.is_stopped() => {
                    time::sleep(RETRY_AFTER).await
                }
                acquired => return acquired,
            }
        }
    }

    /// Gets the lease, through outages, and keeps the copy up to date until then.
    pub(super) async fn stand_by(
        &self,
        candidate: &mut Candidate<'_>,
        copy: &mut VolumeCopy,
    ) -> Result<Held, ClientError> {
        candidate.stands_by = true;
        let (standing, _reporting) = (candidate.standing.clone(), self.start_reports(candidate));
        self.host.status.stand_by();
        loop {
            let cluster = self.host.client.cluster_id();
            let round = async {
                copy.reconsider();
                self.host.refresh(copy).await?;
                self.disk.note_rewrite(copy);
                copy.examine().await?;
                let caught_up = standing.borrow().caught_up;
                publish(&standing, copy, caught_up);
                let volume = candidate.volume.subscribe();
                tokio::select! {
                    biased;
                    chance = candidate.await_chance() => chance?,
                    followed = self.follow(copy, &standing, volume) => return followed.map(|()| None),
                }
                candidate.try_acquire().await
            };
            match round.await {
                Ok(Some(held)) => return Ok(held),
                Ok(None) => {}
                Err(error) if is_transient(&error) => {
                    if publish(&standing, copy, false) {
                        self.host.note(format!("waiting for the cluster: {error}"));
                    }
                    time::sleep(AFTER_ERROR).await;
                }
                // What was asked of one cluster may make no sense to the restored one. The next round examines the copy anew.
                Err(error) if self.host.client.cluster_id() != cluster => {
                    tracing::debug!(%error, "another cluster has answered")
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns when the copy must be restored or examined again.
    async fn follow(
        &self,
        copy: &mut VolumeCopy,
        standing: &watch::Sender<Standing>,
        mut volume: watch::Receiver<Option<pb::StatResponse>>,
    ) -> Result<(), ClientError> {
        let mut creation = self.creation.as_ref();
        let mut followed_to = None;
        // The candidate has the sender.
        while volume.changed().await.is_ok() {
            self.disk.check_place()?;
            let (began, heard) = (time::Instant::now(), volume.borrow_and_update().clone());
            let tail = heard.as_ref().and_then(|it| Some(it.stat.as_ref()?.tail));
            let is_unchanged = tail.is_some() && std::mem::replace(&mut followed_to, tail) == tail;
            let changing = (!is_unchanged).then(|| self.disk.changing());
            let follows = copy.follow(heard.as_ref(), self.run.verify_every).await?;
            drop(changing);
            if follows
                && let Some(unfinished) = creation
                && unfinished.catch_up().await?
            {
                creation = None;
            }
            let caught_up = follows && creation.is_none() && !*self.host.status.is_blocked.borrow();
            if caught_up {
                self.host.status.set(Role::Standby(Some(began)));
            }
            if !publish(standing, copy, caught_up) && caught_up {
                self.host.note(format!(
                    "the copy of worker {} has caught up",
                    self.host.worker
                ));
            }
            if !follows {
                time::sleep(RETRY_AFTER).await;
                break;
            }
        }
        Ok(())
    }

    /// Reports on the thread of the renewals, which a hanging disk does not hold up.
    fn start_reports(&self, candidate: &Candidate<'_>) -> JoinSet<()> {
        let ((client, runtime), mut reporting) = (self.host.renewals.clone(), JoinSet::new());
        let claim = Claim {
            client,
            ..candidate.claim.clone()
        };
        reporting.spawn_on(
            report(
                claim,
                candidate.deploy,
                candidate.stands_by,
                candidate.standing.subscribe(),
                self.disk.clone(),
            ),
            &runtime,
        );
        reporting
    }
}

/// Has a standby listed and a newer copy offered, as long as the disk works. A report that fails is repeated by the next.
async fn report(
    mut claim: Claim,
    deploy: Option<pb::Deploy>,
    stands_by: bool,
    mut standing: watch::Receiver<Standing>,
    disk: Disk,
) {
    loop {
        let Standing {
            caught_up,
            former,
            has_seen_holder,
            is_expected,
            switchover,
            is_deploy_noted,
        } = *standing.borrow_and_update();
        let works = disk.works();
        if !is_deploy_noted {
            claim.note_deploy(deploy).await;
        }
        let reports = async {
            if let Some((position, true)) = former.filter(|_| works) {
                claim.report(Report::Offer(position)).await?;
            }
            let asked = switchover.filter(|it| it.stage() == pb::SwitchoverStage::Asked);
            if let Some(mut step) = asked.filter(|_| caught_up && works)
                && !matches!(
                    time::timeout(PROVEN_WITHIN, disk.prove_copy()).await,
                    Ok(Err(_))
                )
            {
                step.set_stage(pb::SwitchoverStage::Accepted);
                claim.report(Report::Switchover(step)).await?;
            }
            if stands_by {
                claim.runner.caught_up = caught_up && works;
                claim.send(Action::StandBy(true), None).await?;
            }
            match stands_by && caught_up && has_seen_holder && !is_expected {
                true => claim.report(Report::ExpectsStandby(true)).await,
                false => Ok(()),
            }
        };
        if let Err(error) = reports.await {
            tracing::debug!(%error, "a report is postponed");
        }
        time::timeout(REPORT_EVERY, standing.changed()).await.ok();
    }
}
