//! Reads the cluster's record of deploys, together with the units that the hosts keep for it.
//!
//! The record names a version only by its digest. The unit stays on the hosts, because root runs
//! it, and any host's certificate can write to the record.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    host::Host,
    service::{Service, needs, stamp_of},
    survey,
};
use crate::{
    client::Client,
    console::{Context, Failure},
    domain::WorkerRef,
    pb::{self, DeployProgress as Progress, record_deploy::Step as Recorded},
    rules::deploys::plan::RollbackPlan,
    ssh::{Targets, helper::Step, site::Site},
    volume::history::{deploys::bookmark_of, exact_time},
};

/// What release 0.5.0 has left on each host about the version before the current one, as JSON.
#[derive(Deserialize)]
struct Previous {
    unit: String,
    /// Has the last write of that version.
    bookmark: String,
    /// The digest of the deploy that has followed it.
    replaced_by: u64,
}

/// What is known of a worker's deploys.
pub(super) struct History {
    pub(super) record: pb::DeployRecord,
    /// Whether the record was made from the files of an earlier release, and the cluster lacks it.
    is_adopted: bool,
    /// By their digests.
    units: BTreeMap<u64, String>,
}

impl History {
    pub(super) async fn read(
        hosts: &[Host],
        service: &Service,
        lease: &pb::Lease,
    ) -> Result<Self, Failure> {
        let (mut units, mut served, mut previous) = (Vec::new(), Vec::new(), Vec::new());
        let deploys = lease.deploys.clone().unwrap_or_default();
        for Host { machine, unit, .. } in hosts {
            let list = r#"[ ! -d "$0" ] || find "$0" -type f ! -name '*.*'"#;
            let listed = machine.output(&["sh", "-c", list, &service.units]).await?;
            for path in listed.map_err(|why| machine.failure(why))?.lines() {
                units.extend(machine.read(path).await?);
            }
            // What has served on an outdated host is older than the files.
            if !deploys.outdates(stamp_of(unit.as_deref().unwrap_or_default())) {
                served.extend(machine.read(&service.served).await?);
            }
            if let Some(text) = machine.read(&service.previous).await? {
                let path = &service.previous;
                let corrupt =
                    |why| machine.failure(format!("{path} is corrupt ({why}); delete it"));
                previous.push(serde_json::from_str::<Previous>(&text).map_err(corrupt)?);
            }
        }

        // A host that has missed a deploy has older files.
        let served = served.into_iter().max_by_key(|it| stamp_of(it).serial);
        let previous = previous
            .into_iter()
            .max_by(|a, b| a.bookmark.cmp(&b.bookmark));
        let installed = || hosts.iter().flat_map(|it| it.unit.clone());
        let newest = installed()
            .map(|it| stamp_of(&it))
            .max_by_key(|it| it.serial);
        let mut record = deploys.record.unwrap_or_default();
        let current = newest.map(|it| deploys.current.unwrap_or(it));
        let adopted = current.filter(|_| record.entries.is_empty());
        if let Some(current) = adopted {
            let is_up = lease.serves() || lease.stop().is_some();
            let served = served.as_deref().map(stamp_of);
            record.apply(
                &Recorded::Adopt(adopt(current, is_up, served, previous.as_ref())),
                0,
            );
        }

        let all = previous
            .map(|it| it.unit)
            .into_iter()
            .chain(served)
            .chain(installed());
        Ok(Self {
            record,
            is_adopted: adopted.is_some(),
            units: all
                .chain(units)
                .map(|it| (stamp_of(&it).digest, it))
                .collect(),
        })
    }

    pub(super) fn unit(&self, digest: u64) -> Option<&str> {
        self.units.get(&digest).map(String::as_str)
    }

    /// Whether a unit is from a deploy that the record lacks, as after a restore of the cluster.
    pub(super) fn is_forgotten(&self, unit: &str) -> bool {
        let (stamp, mut known) = (
            stamp_of(unit),
            self.record.entries.iter().flat_map(|it| it.deploy),
        );
        !self.is_adopted && known.all(|it| it.serial < stamp.serial && it.digest != stamp.digest)
    }

    /// Gives the cluster a record that it lacks.
    pub(super) async fn store(&self, client: &Client, worker: &WorkerRef) -> Result<(), Failure> {
        if self.is_adopted {
            let step = Recorded::Adopt(self.record.clone());
            client.try_record_deploy(worker, step).await?;
        }
        Ok(())
    }

    /// The steps that save the units of the versions that a rollback or an undo can return to.
    pub(super) fn save_units(&self, service: &Service) -> Vec<Step> {
        let kept = self
            .record
            .kept()
            .into_iter()
            .chain(self.record.last_good());
        let units = kept.filter_map(|it| self.unit(it.digest()));
        units.map(|it| service.save_unit(it)).collect()
    }

    /// The paths that hosts must keep of earlier versions, once the `current` one is deployed.
    pub(super) fn needed_paths(&self, service: &Service, current: u64) -> Vec<String> {
        let earlier = self.record.earlier_versions(current);
        let units = earlier.into_iter().filter_map(|it| self.unit(it));
        units
            .flat_map(|it| needs(it).into_iter().chain([service.saved_unit(it)]))
            .collect()
    }
}

/// Makes a record from what an earlier release has left. `is_up`: the worker serves, or is stopped.
fn adopt(
    current: pb::Deploy,
    is_up: bool,
    served: Option<pb::Deploy>,
    previous: Option<&Previous>,
) -> pb::DeployRecord {
    // A restored cluster may have forgotten the last deploys.
    let current = served
        .filter(|it| it.serial > current.serial)
        .unwrap_or(current);
    let own_bookmark = bookmark_of(current.serial);
    let interrupted = served.filter(|it| it.digest != current.digest);
    let previous = previous.filter(|it| it.replaced_by == current.digest);
    let earlier = interrupted
        .map(|it| (it, own_bookmark.clone()))
        .or(previous.map(|it| (stamp_of(&it.unit), it.bookmark.clone())));

    let mut record = pb::DeployRecord::default();
    let entry = |number, deploy: pb::Deploy| pb::DeployEntry {
        number,
        deploy: Some(deploy),
        unix_ms: deploy.serial,
        progress: Progress::Proven.into(),
        is_finished: true,
        ..pb::DeployEntry::default()
    };
    let mut last = entry(1 + u64::from(earlier.is_some()), current);
    if let Some((deploy, bookmark)) = earlier {
        // A deploy that has failed, or has kept the version, has raised the serial since.
        record.attempt = (bookmark != own_bookmark).then_some(pb::DeployAttempt {
            unix_ms: current.serial,
            first_number: 0,
        });
        last.bookmark.clone_from(&bookmark);
        record.entries.push(pb::DeployEntry {
            files: Some(bookmark),
            ..entry(1, deploy)
        });
    }
    if interrupted.is_some() {
        last.is_finished = false;
        last.set_progress(if is_up {
            Progress::Served
        } else {
            Progress::Started
        });
    }

    record.running = last.number;
    record.entries.push(last);
    record
}

#[derive(Debug, Serialize)]
pub(crate) struct ListedDeploy {
    pub(crate) entry: u64,
    pub(crate) time: String,
    /// The digest of the application, the command and the environment variables.
    pub(crate) version: String,
    /// The entry that a rollback has returned to.
    pub(crate) rollback_to: Option<u64>,
    pub(crate) state: &'static str,
    pub(crate) served: bool,
    /// The files before it.
    pub(crate) bookmark: Option<String>,
    /// Whether a rollback can return to it, as far as the named hosts tell.
    pub(crate) is_target: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct DeployHistory {
    pub(crate) deploys: Vec<ListedDeploy>,
    /// When `deploy` was last called, unless that has succeeded or was rolled back.
    pub(crate) unfinished_deploy: Option<String>,
}

pub(crate) async fn history(
    context: &Context,
    targets: &Targets,
    worker: WorkerRef,
) -> Result<DeployHistory, Failure> {
    let site = Site::of(context, targets)?;
    let (client, service) = (site.cluster(context)?.client()?, Service::of(worker));
    let (hosts, problems) = survey(context, targets, &site, &service).await?;
    problems.refuse()?;
    let stat = client.stat_worker(&service.worker).await?;
    let lease = stat.and_then(|it| it.lease).ok_or_else(|| {
        Failure::refused(format!("worker {} was never deployed", service.worker))
            .try_next("dos-cluster worker list")
    })?;
    let history = History::read(&hosts, &service, &lease).await?;
    let bookmarks = client.bookmarks(&service.worker).await?;

    let record = &history.record;
    let exists = |name: &String| bookmarks.iter().any(|it| it.name == *name);
    let list = |it: &pb::DeployEntry| ListedDeploy {
        entry: it.number,
        time: exact_time(it.unix_ms / 1000 * 1000),
        version: format!("{:016x}", it.digest()),
        rollback_to: it.rollback.as_ref().map(|it| it.to),
        state: match it.progress() {
            _ if it.is_undone => "failed",
            _ if it.rollback.is_some() && !it.is_finished => "unfinished",
            _ if it.number == record.running => "current",
            Progress::Planned => "not started",
            _ => "replaced",
        },
        served: it.progress() >= Progress::Served,
        bookmark: Some(it.bookmark.clone()).filter(exists),
        is_target: history.unit(it.digest()).is_some()
            && matches!(
                record.plan_rollback(Some(it.number), lease.serving_digest()),
                Ok(RollbackPlan::Rewind(_, files)) if exists(&files)
            ),
    };
    Ok(DeployHistory {
        deploys: record.entries.iter().map(list).collect(),
        unfinished_deploy: record
            .attempt
            .map(|it| exact_time(it.unix_ms / 1000 * 1000)),
    })
}

/// Records a deploy that has failed before its checks, so that a rollback does not take the deploy
/// before it for the bad one.
pub(crate) async fn note_refusal(
    context: &Context,
    targets: &Targets,
    worker: &WorkerRef,
    mut failure: Failure,
) -> Failure {
    let cluster = Site::of(context, targets).and_then(|it| it.cluster(context)?.client());
    // Without a cluster there is nothing to roll back either.
    if let (Ok(client), false) = (cluster, targets.dry_run)
        && let Err(error) = client
            .try_record_deploy(worker, Recorded::Attempt(true))
            .await
    {
        failure.message +=
            &format!("\nthe cluster does not know that this deploy has failed: {error}");
    }
    failure
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::deploys::plan::NoRollback;

    fn deploy(serial: u64, digest: u64) -> pb::Deploy {
        pb::Deploy { serial, digest }
    }

    /// Returns the digest of the target, and the bookmark to which the files are rewound.
    fn planned(
        current: pb::Deploy,
        served: Option<pb::Deploy>,
        to: Option<u64>,
    ) -> Result<(u64, Option<String>), NoRollback> {
        let previous = Previous {
            unit: "ExecStart=dos-cluster run \"--deploy=10-a\" -- true\n".into(),
            bookmark: bookmark_of(20),
            replaced_by: 0xB,
        };
        let mut record = pb::DeployRecord::default();
        record.apply(
            &Recorded::Adopt(adopt(current, true, served, Some(&previous))),
            0,
        );
        Ok(match record.plan_rollback(to, None)? {
            RollbackPlan::Rewind(entry, bookmark) => (entry.digest(), Some(bookmark)),
            other => (other.target().digest(), None),
        })
    }

    #[test]
    fn the_deploys_of_an_earlier_release_are_rolled_back_by_the_same_rules() {
        let (good, back) = (deploy(20, 0xB), Ok((0xA, Some(bookmark_of(20)))));
        assert_eq!(planned(good, Some(good), None), back);
        assert_eq!(planned(good, None, None), back, "it was stopped");

        let after_failure = deploy(31, 0xB);
        assert_eq!(planned(after_failure, Some(good), None), Ok((0xB, None)));
        assert_eq!(planned(after_failure, Some(good), Some(1)), back);

        let interrupted = planned(deploy(30, 0xC), Some(good), None);
        assert_eq!(interrupted, Ok((0xB, Some(bookmark_of(30)))));
        let rolled_back = planned(deploy(40, 0xA), Some(deploy(10, 0xA)), None);
        assert_eq!(rolled_back, Err(NoRollback::NoEarlier));
    }
}
