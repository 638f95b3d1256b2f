//! Takes a worker's units away.

use super::{Service, host::unreplicated_files, survey};
use crate::{
    console::{Context, Failure},
    domain::WorkerRef,
    health::words::listed,
    pb::report_copy::Report,
    run::Condition,
    ssh::{Plan, Targets, site::Site},
};

/// The holder goes last, so that no standby starts the program on the way. This needs no cluster.
pub(crate) async fn remove(
    context: &Context,
    targets: &Targets,
    worker: WorkerRef,
    consent: impl AsyncFnOnce(Vec<String>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let site = Site::of(context, targets)?;
    let client = site.cluster(context)?.client()?;
    let service = Service::of(worker);
    let (mut hosts, problems) = survey(context, targets, &site, &service).await?;
    problems.refuse()?;
    consent(unreplicated_files(&hosts, &service).await?).await?;
    hosts.sort_by_key(|it| it.state.status == Condition::Running.as_str());
    if targets.dry_run {
        let mut plan = Plan::default();
        for host in &hosts {
            plan.add(&host.machine.name, service.remove(host.state.exists));
        }
        return plan.show(context);
    }
    for host in &hosts {
        host.machine
            .apply(service.remove(host.state.exists))
            .await?;
    }
    let removed: Vec<_> = hosts
        .iter()
        .filter(|it| it.state.exists)
        .map(|it| &it.machine.name)
        .collect();
    // A standby that remains reports the opposite again.
    if !removed.is_empty()
        && let Err(error) = client
            .report_copy(&service.worker, "", Report::ExpectsStandby(false))
            .await
    {
        context.output.warn(&format!(
            "note: `status` may report a lost standby: {error}"
        ));
    }
    let worker = service.worker.to_string();
    context.output.show(&serde_json::json!({ "worker": worker, "removed_from": removed }), |_| match listed(&removed) {
        Some(hosts) => format!("removed {} from {hosts}; the files stay in the cluster and in the hosts' directories", service.unit.0),
        None => format!("none of these hosts has worker {worker}"),
    })
}
