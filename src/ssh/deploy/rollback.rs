//! Returns a worker to an earlier version, together with the files that this version has left.
//!
//! [The record](crate::rules::deploys) decides what is done. The worker stays stopped until both
//! the files and all units are back, so neither version ever runs on the files of the other. The
//! servers record the rewind when they finish it, so a repeated rollback never rewinds twice.

use ring::digest::{SHA256, digest};
use serde::Serialize;

use super::{
    HOST_DOWN, WAIT,
    host::Host,
    record::History,
    rollout::Rollout,
    service::{Service, app_of, stamp_of},
    survey,
};
use crate::{
    client::{Client, Effect},
    console::{Context, Exit, Failure, output::whoami},
    domain::{WorkerRef, limits::UNDOS_MAX},
    env::time::Duration,
    pb::{self, record_deploy::Step as Recorded},
    quote::argument,
    rules::{ControlProgram, deploys::plan::RollbackPlan},
    ssh::{
        Plan, Targets,
        checks::{self, Problems},
        helper::Step,
        site::Site,
    },
    volume::history::{When, exact_time},
};

const COMMAND: &str = "dos-cluster deploy --rollback";
const SEE_HISTORY: &str = "--history in place of --rollback, which lists the entries that `--rollback --to ENTRY` can name";

#[derive(Debug, Serialize)]
pub(crate) struct RolledBack {
    pub(crate) worker: String,
    /// The entry of the history whose version the hosts have now.
    pub(crate) entry: u64,
    /// The hosts that were given it.
    pub(crate) hosts: Vec<String>,
    /// The files that the rollback has returned to, and the `--at` of those that it has replaced.
    pub(crate) bookmark: Option<String>,
    pub(crate) discarded: Option<String>,
}

/// A rollback that nothing speaks against.
pub(crate) struct Rollback {
    client: Client,
    service: Service,
    /// Those that it changes.
    hosts: Vec<Host>,
    history: History,
    plan: RollbackPlan,
    unit: String,
    /// The unit's deploy, but later than any so far.
    deploy: pb::Deploy,
    /// The id of its rewind, once the files are checked.
    rewind: u64,
    /// Tells the user which writes are lost, if any are.
    pub(crate) cost: Option<String>,
    /// The shell command that points other commands at this cluster.
    pub(crate) source: String,
}

fn refusal(worker: &WorkerRef, why: impl std::fmt::Display) -> Failure {
    Failure::refused(format!("cannot roll worker {worker} back: {why}"))
}

/// IMPORTANT: commands that plan the same rewind give it the same id, so that the servers make it
/// only once. A second one would have none of the discarded writes in its undo. The id changes
/// when a rewind has ended, or was refused.
fn rewind_id(worker: &WorkerRef, bookmark: &str, found: &pb::LocateResponse) -> u64 {
    let rewound = found.history.as_ref().and_then(|it| it.rewound);
    let ended = rewound.map_or(0, |it| it.id);
    let refused = found.timeline.as_ref().map_or(0, |it| it.refused_rewind);
    let text = format!("{worker} {bookmark} {ended} {refused}");
    let hash = digest(&SHA256, text.as_bytes());
    let first = hash.as_ref().first_chunk().copied();
    first.map_or(0, u64::from_be_bytes)
}

impl Rollback {
    /// Changes nothing. Returns `None` after a dry run, which has printed its steps.
    pub(crate) async fn check(
        context: &Context,
        targets: &Targets,
        worker: WorkerRef,
        to: Option<u64>,
    ) -> Result<Option<Self>, Failure> {
        let site = Site::of(context, targets)?;
        let (client, service) = (
            site.cluster(context)?.client()?,
            Service::of(worker.clone()),
        );
        checks::require_reachable(&client.addresses()).await?;
        let (mut hosts, problems) = survey(context, targets, &site, &service).await?;
        problems.refuse().map_err(|it| it.try_next(HOST_DOWN))?;

        let now_ms = client.status().await?.now_unix_ms;
        let stat = client.stat_worker(&worker).await?;
        let lease = stat.and_then(|it| it.lease).unwrap_or_default();
        let history = History::read(&hosts, &service, &lease).await?;
        let plan = history.record.plan_rollback(to, lease.serving_digest());
        let plan = plan.map_err(|why| {
            refusal(&worker, why).try_next(SEE_HISTORY).try_next(
                "dos-cluster worker rewind JOB/WORKER --at TIME, to return only the files to an \
                 earlier time",
            )
        })?;

        let target = plan.target();
        let current = lease.deploys.as_ref().and_then(|it| it.current);
        let deploy = pb::Deploy {
            serial: super::next_serial(&hosts, current, now_ms),
            digest: target.digest(),
        };
        let unit = history
            .unit(deploy.digest)
            .map(String::from)
            .ok_or_else(|| {
                let why = format!(
                    "these hosts no longer have the version of entry {} in the deploy history",
                    target.number
                );
                refusal(&worker, why).try_next(SEE_HISTORY)
            })?;
        choose_hosts(&mut hosts, &worker, &plan, &lease, now_ms)?;
        check_hosts(&hosts, &unit).await?;

        let mut rollback = Self {
            client,
            service,
            hosts,
            history,
            plan,
            unit,
            deploy,
            rewind: 0,
            cost: None,
            source: site.source(),
        };
        rollback.check_files().await?;
        match targets.dry_run {
            true => rollback.steps().show(context).map(|()| None),
            false => Ok(Some(rollback)),
        }
    }

    /// Checks that the servers would rewind the files, and finds out what that costs.
    pub(crate) async fn check_files(&mut self) -> Result<(), Failure> {
        let (RollbackPlan::Rewind(target, name), worker) = (&self.plan, &self.service.worker)
        else {
            return Ok(());
        };
        let stat = self.client.stat_worker(worker).await?;
        check_not_behind(worker, stat.unwrap_or_default())?;

        let found = self.client.ask_for(worker, 0).await?;
        self.rewind = rewind_id(worker, name, &found);
        let timeline = found.timeline.unwrap_or_default();
        let bookmark = timeline.bookmarks.iter().find(|it| it.name == *name);
        let bookmark = bookmark.ok_or_else(|| {
            refusal(
                worker,
                format!("the bookmark {name} has expired, or was removed"),
            )
            .try_next("deploy the earlier version, which then runs on the current files")
        })?;
        self.cost = Some(format!(
            "the rollback discards all writes to {worker} since {}, when the version of entry {} had stopped (bookmark {name})",
            exact_time(bookmark.unix_ms),
            target.number
        ));

        // That of an interrupted rollback may still be under way.
        match found.history.and_then(|it| it.folding?.rewind) {
            Some(other) if other.id == self.rewind => return Ok(()),
            Some(other) => {
                let why = format!("a rewind by {} is under way", other.by);
                return Err(
                    refusal(worker, why).try_next("the same command, once that rewind has ended")
                );
            }
            None => {}
        }

        if timeline.bookmarks.iter().filter(|it| it.is_undo).count() >= UNDOS_MAX {
            let why = format!(
                "a rollback adds a bookmark for undoing it, but the worker already \
                 has the maximum of {UNDOS_MAX} bookmarks that undo rewinds"
            );
            return Err(refusal(worker, why).try_next("remove one with `worker bookmark --rm`"));
        }
        let when = When::Bookmark(name.clone());
        let to = self.client.locate(worker, &when, None).await?;
        Ok(self.client.check_rewind(worker, &to).await?)
    }

    fn steps(&self) -> Plan {
        let mut plan = Plan::default();
        let rewind = |cost| format!("stop the program and rewind its files: {cost}");
        plan.add(Plan::HERE, self.cost.as_ref().map(rewind));
        for host in &self.hosts {
            plan.add(&host.machine.name, self.service.start(""));
        }
        plan
    }

    /// The user may have taken a long time to confirm.
    async fn check_unchanged(&self) -> Result<(), Failure> {
        let worker = &self.service.worker;
        self.history.store(&self.client, worker).await?;
        let (now, then) = (
            self.client.deploy_record(worker).await?,
            &self.history.record,
        );
        let outline = |record: &pb::DeployRecord| {
            let entries = record.entries.iter();
            Vec::from_iter(entries.map(|it| (it.number, it.deploy, it.files.clone())))
        };
        match outline(&now) == outline(then) {
            true => Ok(()),
            false => Err(refusal(
                worker,
                "its deploy history has changed since this rollback was planned",
            )
            .try_next("the same command, which makes a new plan")),
        }
    }

    pub(crate) async fn run(
        mut self,
        context: &Context,
        wait: Option<Duration>,
    ) -> Result<RolledBack, Failure> {
        for host in &self.hosts {
            let steps = self.history.save_units(&self.service);
            host.machine.apply(steps).await?;
        }
        // This comes after the hosts' steps, because another command may overtake a slow one.
        self.check_unchanged().await?;
        let hosts = std::mem::take(&mut self.hosts);
        let names = hosts.iter().map(|it| it.machine.name.clone()).collect();
        let (client, worker) = (&self.client, &self.service.worker);
        let wait = wait.unwrap_or(WAIT);
        let mut rollout = Rollout::new(client, &self.service, hosts, wait, self.deploy);
        let unfinished = |failure| Failure {
            exit: Exit::Error,
            effect: Some(Effect::Unknown),
            ..failure
        };

        Box::pin(self.put_back(context, &mut rollout))
            .await
            .map_err(|it| {
                unfinished(it)
                    .after("the program may still be stopped")
                    .try_next("the same command, which finishes the rollback")
            })?;
        if let Err(failure) = rollout.await_old().await {
            let mut failure =
                failure.after("the previous version and its files are back nevertheless");
            failure.message += &rollout.last_output().await;
            return Err(unfinished(failure).try_next(
                "to undo this rollback and get the discarded writes back, first find the \
                 replaced entry with --history, then use --rollback --to ENTRY",
            ));
        }
        if !matches!(self.plan, RollbackPlan::UpdateHosts(_)) {
            client
                .record_deploy(worker, Recorded::Succeed(self.deploy))
                .await?;
        }

        let record = client.deploy_record(worker).await?;
        let entry = record.entry(record.running);
        let done = entry.and_then(|it| Some((it.rollback.as_ref()?, &it.bookmark)));
        Ok(RolledBack {
            worker: worker.to_string(),
            entry: done.map_or(self.plan.target().number, |it| it.0.to),
            hosts: names,
            bookmark: done.map(|it| it.0.bookmark.clone()),
            discarded: done.map(|it| it.1.clone()),
        })
    }

    async fn put_back(&self, context: &Context, rollout: &mut Rollout<'_>) -> Result<(), Failure> {
        let (client, service) = (&self.client, &self.service);
        if let RollbackPlan::Rewind(target, bookmark) = &self.plan {
            let start = pb::RollbackStart {
                to: target.number,
                bookmark: bookmark.clone(),
                rewind: self.rewind,
            };
            client
                .record_deploy(&service.worker, Recorded::RollBack(start))
                .await?;
            context
                .output
                .talk("stopping the program; if this command is interrupted, repeat it");
            self.set_stopped(true).await?;
            for host in &rollout.hosts {
                host.machine.apply(vec![service.unit.step("stop")]).await?;
            }
        }

        // IMPORTANT: from now on the new version cannot take over, even if somebody starts the worker.
        client
            .note_deploy(&service.worker, None, Some(self.deploy))
            .await?;
        if let RollbackPlan::Rewind(_, bookmark) = &self.plan {
            let undo = self.rewind_files(bookmark).await?;
            context.output.talk(&format!(
                "rewound the files; the replaced ones have the bookmark {undo}"
            ));
        }

        let redate = Vec::from_iter(app_of(&self.unit).map(|app| Step::Redate {
            app,
            unix_s: self.deploy.serial / 1000,
        }));
        for nth in 0..rollout.hosts.len() {
            rollout.hosts[nth].machine.apply(redate.clone()).await?;
            rollout.change_next(&self.unit).await?;
        }
        match self.plan {
            RollbackPlan::UpdateHosts(_) => Ok(()),
            _ => self.set_stopped(false).await,
        }
    }

    /// Returns the `--at` of the files that were replaced.
    async fn rewind_files(&self, bookmark: &str) -> Result<When, Failure> {
        let (client, worker) = (&self.client, &self.service.worker);
        let to = client
            .locate(worker, &When::Bookmark(bookmark.into()), None)
            .await?;
        client
            .begin_rewind_as(self.rewind, worker, &to, whoami(COMMAND))
            .await?;
        Ok(client.await_rewind(worker, self.rewind, |_| {}).await?.1)
    }

    async fn set_stopped(&self, stopped: bool) -> Result<(), Failure> {
        let control = ControlProgram {
            worker: self.service.worker.clone(),
            stopped,
            restart_epoch: 0,
            by: whoami(COMMAND),
            at_unix_ms: 0,
        };
        Ok(self
            .client
            .control_program(&self.service.worker, control.into(), "roll back")
            .await?)
    }
}

/// A restored cluster lacks the last writes until a host has uploaded them, so an undo would lack
/// them too. Its record may also have forgotten that this rollback was made already.
fn check_not_behind(worker: &WorkerRef, stat: pb::WorkerStat) -> Result<(), Failure> {
    let offer = stat.lease.and_then(|it| it.copies?.offer);
    if !stat.went_back && offer.is_none() {
        return Ok(());
    }
    let why =
        "the cluster was restored or recovered, and a host may have newer files than the cluster";
    let name = argument(&worker.to_string());
    Err(refusal(worker, why).try_next(format!(
        "dos-cluster worker start --outdated {name}, which lets the hosts upload their files"
    )))
}

/// Keeps the hosts that must be changed. Refuses a rollback that would change nothing.
fn choose_hosts(
    hosts: &mut Vec<Host>,
    worker: &WorkerRef,
    plan: &RollbackPlan,
    lease: &pb::Lease,
    now_ms: u64,
) -> Result<(), Failure> {
    let (target, deploys) = (plan.target(), lease.deploys.clone().unwrap_or_default());
    let restarts_all = match plan {
        RollbackPlan::Rewind(..) => true,
        RollbackPlan::Finish(_) => lease.serving_digest() != Some(target.digest()),
        RollbackPlan::UpdateHosts(_) => false,
    };
    if let Some(holder) = lease.live_holder(now_ms)
        && (restarts_all || deploys.of(holder.id).digest != target.digest())
        && !hosts.iter().any(|it| it.may_be(&holder.host))
    {
        let why = format!(
            "{} runs the program, but is not named in --ssh",
            holder.host
        );
        return Err(refusal(worker, why)
            .try_next("name that host in --ssh too, or first run `dos-cluster worker stop`"));
    }

    let differs =
        |host: &Host| host.unit.as_deref().map(|it| stamp_of(it).digest) != Some(target.digest());
    let is_current = deploys
        .current
        .is_none_or(|it| it.digest == target.digest());
    if matches!(plan, RollbackPlan::UpdateHosts(_)) && is_current && !hosts.iter().any(differs) {
        let why = match &target.rollback {
            Some(done) => format!("it was rolled back to entry {} already", done.to),
            None => format!(
                "no later deploy has replaced the version of entry {}",
                target.number
            ),
        };
        let why =
            format!("{why}, so nothing was changed. To go further back, name the target with --to");
        return Err(refusal(worker, why).try_next(SEE_HISTORY));
    }
    hosts.retain(|it| restarts_all || differs(it) || it.state.pid.is_none());
    Ok(())
}

async fn check_hosts(hosts: &[Host], unit: &str) -> Result<(), Failure> {
    let mut problems = Problems::default();
    for host in hosts {
        if host.unit.is_none() || !host.can_run(unit).await? {
            problems.add(
                &host.machine.name,
                "this host lacks the earlier version; leave it out \
                 of --ssh, and deploy that version to it afterwards. If the host runs the \
                 program, first use `dos-cluster worker stop`",
            );
        }
    }
    problems.refuse()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rewind_keeps_its_id_until_one_has_ended_or_was_refused() {
        let worker: WorkerRef = "shop/web".parse().unwrap();
        let mut found = pb::LocateResponse::default();
        let first = rewind_id(&worker, "deploy-1", &found);
        assert_eq!(rewind_id(&worker, "deploy-1", &found), first);
        assert_ne!(rewind_id(&worker, "deploy-2", &found), first);

        found.timeline.get_or_insert_default().refused_rewind = first;
        let second = rewind_id(&worker, "deploy-1", &found);
        assert_ne!(second, first);

        let history = found.history.get_or_insert_default();
        history.rewound.get_or_insert_default().id = second;
        assert!(![first, second].contains(&rewind_id(&worker, "deploy-1", &found)));
    }
}
