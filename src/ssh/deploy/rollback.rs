//! Returns a worker to its previous version, together with the files that this version has left.
//!
//! The worker stays stopped until both the files and all units are back. So neither version ever
//! runs on the files of the other, and an interrupted rollback can be repeated.

use serde::{Deserialize, Serialize};

use super::{
    HOST_DOWN, WAIT,
    host::Host,
    rollout::Rollout,
    service::{Service, app_of, stamp_of},
    survey,
};
use crate::{
    client::{
        Client, Effect,
        history::{When, exact_time},
    },
    console::{Context, Exit, Failure, output::whoami},
    domain::{ControlProgram, WorkerRef},
    env::time::Duration,
    pb,
    ssh::{
        Plan, Targets,
        checks::{self, Problems},
        helper::Step,
        site::Site,
    },
};

const COMMAND: &str = "dos-cluster deploy --rollback";

/// What each host keeps of the version before the current one, as JSON.
#[derive(Serialize, Deserialize)]
pub(super) struct Previous {
    pub(super) unit: String,
    /// Has the last write of that version.
    pub(super) bookmark: String,
    /// The digest of the deploy that has followed it.
    pub(super) replaced_by: u64,
}

#[derive(Debug, Serialize)]
pub(crate) struct RolledBack {
    pub(crate) worker: String,
    pub(crate) bookmark: String,
    /// The `--at` of the files that were replaced.
    pub(crate) discarded: String,
}

/// A rollback that nothing speaks against.
pub(crate) struct Rollback {
    client: Client,
    service: Service,
    hosts: Vec<Host>,
    previous: Previous,
    /// Later than that of any deploy so far.
    serial: u64,
    /// Tells the user which writes are lost.
    pub(crate) cost: String,
    /// The shell command that points other commands at this cluster.
    pub(crate) source: String,
}

impl Rollback {
    /// Changes nothing. Returns `None` after a dry run, which has printed its steps.
    pub(crate) async fn check(
        context: &Context,
        targets: &Targets,
        worker: WorkerRef,
    ) -> Result<Option<Self>, Failure> {
        let site = Site::of(context, targets)?;
        let (client, service) = (
            site.cluster(context)?.client()?,
            Service::of(worker.clone()),
        );
        checks::require_reachable(&client.addresses()).await?;
        let (hosts, problems) = survey(context, targets, &site, &service).await?;
        problems.refuse().map_err(|it| it.try_next(HOST_DOWN))?;

        let now_ms = client.status().await?.now_unix_ms;
        let lease = client
            .stat_worker(&worker)
            .await?
            .and_then(|it| it.lease)
            .unwrap_or_default();
        let current = lease
            .deploys
            .as_ref()
            .and_then(|it| it.current)
            .unwrap_or_default();
        let is_begun = lease.stop().is_some_and(|it| it.by.contains(COMMAND));
        let previous = find_previous(&hosts, &service, current, is_begun).await?;
        check_hosts(&hosts, &previous, lease.live_holder(now_ms)).await?;

        let (name, bookmarks) = (&previous.bookmark, client.bookmarks(&worker).await?);
        let cost = describe_cost(&worker, name, &bookmarks)?;
        if !is_begun {
            let to = client
                .locate(&worker, &When::Bookmark(name.clone()), None)
                .await?;
            client.check_rewind(&worker, &to).await?;
        }

        if targets.dry_run {
            let mut plan = Plan::default();
            plan.add(
                Plan::HERE,
                [format!("stop the program and rewind its files: {cost}")],
            );
            for host in &hosts {
                plan.add(&host.machine.name, service.start(""));
            }
            return plan.show(context).map(|()| None);
        }

        let serial = super::next_serial(&hosts, Some(current), now_ms);
        Ok(Some(Self {
            client,
            service,
            hosts,
            previous,
            serial,
            cost,
            source: site.source(),
        }))
    }

    pub(crate) async fn run(
        mut self,
        context: &Context,
        wait: Option<Duration>,
    ) -> Result<RolledBack, Failure> {
        let deploy = pb::Deploy {
            serial: self.serial,
            ..stamp_of(&self.previous.unit)
        };
        let hosts = std::mem::take(&mut self.hosts);
        let mut rollout = Rollout::new(
            &self.client,
            &self.service,
            hosts,
            wait.unwrap_or(WAIT),
            deploy,
        );
        let unfinished = |failure| Failure {
            exit: Exit::Error,
            effect: Some(Effect::Unknown),
            ..failure
        };

        context
            .output
            .talk("stopping the program; if this command is interrupted, repeat it");
        let discarded = Box::pin(self.put_back(context, &mut rollout, deploy))
            .await
            .map_err(|it| {
                unfinished(it)
                    .after("the program may still be stopped")
                    .try_next("the same command, which finishes the rollback")
            })?;
        if let Err(mut failure) = rollout.await_old().await {
            failure.message += &rollout.last_output().await;
            return Err(
                unfinished(failure).before("the previous version and its files are back, but")
            );
        }

        Ok(RolledBack {
            worker: self.service.worker.to_string(),
            bookmark: self.previous.bookmark,
            discarded,
        })
    }

    /// Returns the `--at` of the files that were replaced.
    async fn put_back(
        &self,
        context: &Context,
        rollout: &mut Rollout<'_>,
        deploy: pb::Deploy,
    ) -> Result<String, Failure> {
        let Self {
            client,
            service,
            previous,
            ..
        } = self;
        self.set_stopped(true).await?;
        for host in &rollout.hosts {
            host.machine.apply(vec![service.unit.step("stop")]).await?;
        }

        // IMPORTANT: from now on the new version cannot take over, even if somebody starts the worker.
        client
            .note_deploy(&service.worker, None, Some(deploy))
            .await?;
        let to = client
            .locate(
                &service.worker,
                &When::Bookmark(previous.bookmark.clone()),
                None,
            )
            .await?;
        // A repeated rollback rewinds again, so its undo would lack the discarded writes.
        let discarded = format!("discarded-{}", previous.bookmark);
        if !client
            .bookmarks(&service.worker)
            .await?
            .iter()
            .any(|it| it.name == discarded)
        {
            client
                .add_bookmark(&service.worker, &discarded, true)
                .await?;
        }
        let id = client
            .begin_rewind(&service.worker, &to, whoami(COMMAND))
            .await?;
        client.await_rewind(&service.worker, id, |_| {}).await?;
        context.output.talk(&format!(
            "rewound the files; the replaced ones have the bookmark {discarded}"
        ));

        let mut steps = vec![Step::write(&service.served, &previous.unit, None)];
        steps.extend(app_of(&previous.unit).map(|app| Step::Redate {
            app,
            unix_s: self.serial / 1000,
        }));
        // The next deploy keeps the copies that were current last.
        steps.extend(
            super::service::needs(&previous.unit)
                .iter()
                .map(|it| Step::run(&["touch", it])),
        );
        for nth in 0..rollout.hosts.len() {
            rollout.hosts[nth].machine.apply(steps.clone()).await?;
            rollout.change_next(&previous.unit).await?;
        }

        self.set_stopped(false).await?;
        Ok(discarded)
    }

    async fn set_stopped(&self, stopped: bool) -> Result<(), Failure> {
        let control = ControlProgram {
            worker: self.service.worker.clone(),
            stopped,
            restart_epoch: 0,
            by: whoami(COMMAND),
            at_unix_ms: 0,
        };
        Ok(self.client.control_program(control, "roll back").await?)
    }
}

/// Says which writes a rewind to the bookmark with this name discards.
fn describe_cost(
    worker: &WorkerRef,
    name: &str,
    bookmarks: &[pb::Bookmark],
) -> Result<String, Failure> {
    let bookmark = bookmarks.iter().find(|it| it.name == name).ok_or_else(|| {
        Failure::refused(format!(
            "cannot roll worker {worker} back: the bookmark {name} has expired, or was never made"
        ))
        .try_next("deploy the previous version, which then gets the present files")
    })?;
    let time = exact_time(bookmark.unix_ms);
    let mut cost = format!(
        "the rollback discards all writes to {worker} since {time}, when the previous version had stopped (bookmark {name})"
    );

    let of_deploys = bookmarks
        .iter()
        .map(|it| it.name.as_str())
        .filter(|it| it.starts_with("deploy-2") && !it.contains("pending"));
    if let Some(later) = of_deploys.max().filter(|it| *it > name) {
        cost += &format!(
            ". A later deploy has failed, or has kept the version; to undo only that one, use `worker rewind --at {later}`"
        );
    }
    Ok(cost)
}

/// Before a version returns, deletes the record of its earlier deploy, whose bookmark is too old.
pub(super) async fn forget_earlier_deploy(
    host: &Host,
    service: &Service,
    deploy: pb::Deploy,
) -> Result<(), Failure> {
    let text = host
        .machine
        .read(&service.previous)
        .await?
        .unwrap_or_default();
    if serde_json::from_str(&text).is_ok_and(|it: Previous| it.replaced_by == deploy.digest) {
        host.machine
            .apply(vec![Step::run(&["rm", &service.previous])])
            .await?;
    }
    Ok(())
}

/// A rollback that `is_begun` may have made the previous version the `current` one already.
async fn find_previous(
    hosts: &[Host],
    service: &Service,
    current: pb::Deploy,
    is_begun: bool,
) -> Result<Previous, Failure> {
    let mut found = Vec::<Previous>::new();
    for Host { machine, .. } in hosts {
        if let Some(text) = machine.read(&service.previous).await? {
            let corrupt = |why| {
                machine.failure(format!(
                    "{} is corrupt ({why}); delete it",
                    service.previous
                ))
            };
            found.push(serde_json::from_str(&text).map_err(corrupt)?);
        }
    }

    // A host that has missed a deploy has an older record.
    let newest = found.into_iter().max_by(|a, b| a.bookmark.cmp(&b.bookmark));
    let mut units = hosts.iter().flat_map(|it| &it.unit);
    let is_begun = is_begun || units.all(|it| stamp_of(it).digest != current.digest);
    let fits = |it: &Previous| {
        it.replaced_by == current.digest || is_begun && stamp_of(&it.unit).digest == current.digest
    };
    newest.filter(fits).ok_or_else(|| {
        Failure::refused(format!(
            "cannot roll worker {} back: these hosts know no version before the current one. \
            It is the first, was rolled back to, or was deployed by a release before 0.5.0",
            service.worker
        ))
        .try_next("if its deploy was interrupted, repeat that first")
    })
}

async fn check_hosts(
    hosts: &[Host],
    previous: &Previous,
    holder: Option<&pb::Runner>,
) -> Result<(), Failure> {
    let mut problems = Problems::default();
    for host in hosts {
        if host.unit.is_none() || !host.can_run(&previous.unit).await? {
            problems.add(&host.machine.name, "it lacks the previous version; leave it out of --ssh, and deploy that version to it afterwards");
        }
    }
    if let Some(other) = holder.filter(|holder| !hosts.iter().any(|it| it.may_be(&holder.host))) {
        problems.add(&other.host, "it runs the program; name that host in --ssh too, or first run `dos-cluster worker stop`");
    }
    problems.refuse()
}
