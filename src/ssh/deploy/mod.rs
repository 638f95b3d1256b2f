//! `dos-cluster deploy`.

mod host;
mod line;
mod rollout;
mod service;
mod serving;
pub(crate) mod user;

use std::time::Duration;

use serde::Serialize;

use super::{
    Plan, Targets,
    checks::{self, Problems},
    machine,
    site::{self, Site},
};
use crate::{
    client::{Client, Effect, history::sortable_time},
    console::{Context, Exit, Failure, fields, or_dash},
    domain::WorkerRef,
    health::{program::ProgramState, words::listed},
    pb::{self, report_copy::Report},
    quote::argument,
    run::Condition,
};
use host::Host;
pub(crate) use line::{HOST, Line};
use rollout::Rollout;
use service::Service;

const WAIT: Duration = Duration::from_secs(60);

/// The flags of `deploy` that are not those of `run`.
pub(crate) struct Options<'a> {
    pub(crate) targets: &'a Targets,
    pub(crate) worker: WorkerRef,
    pub(crate) wait: Option<Duration>,
    pub(crate) no_bookmark: bool,
}

#[derive(Debug, Serialize)]
struct Deployed {
    worker: String,
    state: &'static str,
    holder: Option<String>,
    standbys: Vec<String>,
    unit: String,
    bookmark: Option<String>,
}

/// What the steps of a deploy share.
struct Deployment<'a> {
    options: &'a Options<'a>,
    context: &'a Context,
    site: Site,
    client: Client,
    service: Service,
}

/// The cluster before a deploy.
struct Before {
    status: pb::StatusResponse,
    stat: pb::WorkerStat,
    /// Whether the program serves, on the last host.
    serves: bool,
}

impl Options<'_> {
    /// Without a line and its user, removes the worker from the hosts.
    pub(crate) async fn run(
        &self,
        context: &Context,
        line: Option<(&Line, &str)>,
    ) -> Result<Exit, Failure> {
        let site = Site::find(context, self.targets)?;
        let (client, service) = (
            site.cluster(context)?.client()?,
            Service::of(self.worker.clone()),
        );
        if line.is_some() {
            checks::require_reachable(&client.addresses()).await?;
        }
        let (mut hosts, mut problems) = (Vec::new(), Problems::default());
        for machine in machine::connect_all(context, &self.targets.ssh, &mut problems).await? {
            hosts.push(Host::survey(machine, &service, &site.keyring, &mut problems).await?);
        }
        let deployment = Deployment {
            options: self,
            context,
            site,
            client,
            service,
        };
        let Some((line, user)) = line else {
            problems.refuse()?;
            return deployment.remove(hosts).await;
        };
        let before = deployment
            .check(&mut hosts, (line, user), &mut problems)
            .await?;
        problems.refuse()?;
        for warning in &line.warnings {
            context.output.warn(&format!("warning: {warning}"));
        }
        match self.targets.dry_run {
            true => deployment
                .plan(&hosts, user, &before)
                .show(context)
                .map(|()| Exit::Done),
            false => deployment.deploy(hosts, (line, user), &before).await,
        }
    }
}

impl Deployment<'_> {
    /// Plans each host's steps, and puts the hosts into the order in which they are changed.
    async fn check(
        &self,
        hosts: &mut [Host],
        (line, user): (&Line, &str),
        problems: &mut Problems,
    ) -> Result<Before, Failure> {
        let (uid, mut addresses) = (user::plan(hosts, user, problems).await?, Vec::new());
        for host in &mut *hosts {
            host.plan_tools(user, problems).await?;
            host.plan_directory(&self.service, line, (user, uid), problems)
                .await?;
            host.check_application(line, user, problems).await?;
            addresses.extend(host.check_ports(line, problems).await?);
        }
        self.client.find_leader().await;
        addresses.extend(
            site::live_members(&self.client.status().await?).map(|it| it.client_address.clone()),
        );
        problems
            .check_links(hosts.iter().map(|it| &it.machine), &addresses)
            .await?;

        let worker = &self.service.worker;
        for host in &mut *hosts {
            host.look(&self.service).await?;
        }
        let (status, stat) = (
            self.client.status().await?,
            self.client.stat_worker(worker).await?.unwrap_or_default(),
        );
        if stat.lease.is_none() && stat.journals > 0 {
            problems.add(
                &worker.to_string(),
                "it is no worker of `dos-cluster run`; choose another name",
            );
        }
        if line.imports && stat.bytes == 0 && hosts.iter().filter(|it| it.has_files).count() != 1 {
            problems.add(
                &worker.to_string(),
                format!("--import needs exactly one host with files in {}", line.dir),
            );
        }
        let lease = stat.lease.clone().unwrap_or_default();
        // A program that fails again and again gives its host a new `run` each time.
        let is_named = |runner: &pb::Runner| {
            hosts.iter().any(|it| {
                it.is(&runner.host)
                    || it.state.exists && runner.host.starts_with(&format!("{} (", it.machine.name))
            })
        };
        let holder = lease.live_holder(status.now_unix_ms);
        if let Some(other) = holder.filter(|it| !is_named(it)) {
            problems.add(
                &other.host,
                format!("it holds {worker}; name that host in --ssh too, or stop its `run`"),
            );
        }
        for other in lease.standbys.iter().filter(|it| !is_named(it)) {
            self.context.output.warn(&format!("warning: {} stands by too, and keeps its line; name it in --ssh, or take it away with --remove", other.host));
        }
        let holds = |host: &Host| holder.is_some_and(|it| host.is(&it.host));
        hosts.sort_by_key(|it| (holds(it), !it.has_files, it.unit.is_none()));
        let serves = hosts.last().is_some_and(holds)
            && ProgramState::of(&lease, status.now_unix_ms) == ProgramState::Serving;
        Ok(Before {
            status,
            stat,
            serves,
        })
    }

    fn bookmark_name(&self, before: &Before) -> Option<String> {
        let is_due = before.stat.bytes > 0 && !self.options.no_bookmark;
        is_due.then(|| {
            format!(
                "deploy-{}",
                sortable_time(before.status.now_unix_ms).replace(['-', ':'], "")
            )
        })
    }

    fn plan(&self, hosts: &[Host], user: &str, before: &Before) -> Plan {
        let mut plan = Plan::default();
        plan.add(
            Plan::HERE,
            self.bookmark_name(before)
                .map(|it| format!("make the bookmark {it}")),
        );
        for Host { machine, steps, .. } in hosts {
            plan.add(&machine.name, steps);
            plan.add(&machine.name, self.service.connect(("", user), &[], ""));
        }
        for (place, host) in hosts.iter().enumerate() {
            let switches = before.serves && place > 0 && place + 1 == hosts.len();
            plan.add(
                Plan::HERE,
                switches.then(|| format!("switch over to {}", hosts[0].machine.name)),
            );
            plan.add(&host.machine.name, self.service.start(""));
        }
        plan
    }

    async fn deploy(
        &self,
        hosts: Vec<Host>,
        (line, user): (&Line, &str),
        before: &Before,
    ) -> Result<Exit, Failure> {
        let (service, bookmark) = (&self.service, self.bookmark_name(before));
        if let Some(name) = &bookmark {
            let made = self.client.add_bookmark(&service.worker, name, true).await;
            made.map_err(|it| Failure::from(it).try_next("--no-bookmark"))?;
            self.context
                .output
                .talk(&format!("made the bookmark {name}"));
        }
        // After an interrupted deploy, only a unit that serves or has served is known to be good.
        let mut old = hosts
            .last()
            .filter(|_| before.serves)
            .and_then(|it| it.unit.clone());
        for Host { machine, steps, .. } in &hosts {
            old = old.or(machine.read(&service.served).await?);
            let (pem, address) = (
                self.site.keyring.writer(&service.worker, &machine.name)?,
                machine.address(0),
            );
            let connect = service.connect(
                (address.trim_end_matches(":0"), user),
                &site::endpoints(&before.status),
                &pem,
            );
            machine.apply([steps, &connect[..]].concat()).await?;
        }
        self.site.remember(&before.status)?;
        let (text, wait) = (
            service.text(user, line),
            self.options.wait.or(line.starts_within).unwrap_or(WAIT),
        );
        let mut rollout = Rollout::new(&self.client, service, hosts, wait);
        if let Err(failure) = rollout.begin(&text, before.serves).await {
            return Err(self.undo(rollout, failure, old.as_deref(), bookmark).await);
        }
        if let Err(failure) = rollout.finish(&text).await {
            let message = format!(
                "the new line has served, but not all hosts are ready: {}{}",
                failure.message,
                rollout.last_output().await
            );
            return Err(self.or_rewind(
                Failure::error(message).try_next("the same command, or the previous one"),
                bookmark,
            ));
        }
        self.show(&rollout, bookmark).await
    }

    async fn undo(
        &self,
        mut rollout: Rollout<'_>,
        failure: Failure,
        old: Option<&str>,
        bookmark: Option<String>,
    ) -> Failure {
        let output = rollout.last_output().await;
        self.context
            .output
            .talk("the new line does not serve; undoing the deploy");
        let outcome = match (rollout.undo(old).await, old) {
            (Ok(()), Some(_)) => "the old line is back on all hosts".into(),
            (Ok(()), None) => "the units were taken away again".into(),
            (Err(failure), _) => format!(
                "putting the old line back has failed too: {}",
                failure.message
            ),
        };
        let message = format!(
            "cannot deploy worker {}: {}{output}\n{outcome}",
            self.service.worker, failure.message
        );
        self.or_rewind(
            Failure {
                exit: Exit::Error,
                message,
                ..failure
            },
            bookmark,
        )
    }

    fn or_rewind(&self, mut failure: Failure, bookmark: Option<String>) -> Failure {
        failure.effect = Some(Effect::Unknown);
        if let Some(name) = bookmark {
            let worker = argument(&self.service.worker.to_string());
            failure.message += "\nif the new line has damaged the files, a rewind undoes all changes since the bookmark";
            failure.tries.push(format!(
                "{} && dos-cluster worker rewind --at {name} {worker}",
                self.site.source()
            ));
        }
        failure
    }

    async fn show(&self, rollout: &Rollout<'_>, bookmark: Option<String>) -> Result<Exit, Failure> {
        let (lease, output) = (rollout.lease().await?, &self.context.output);
        let holds = |host: &&Host| lease.holder.as_ref().is_some_and(|it| host.is(&it.host));
        let deployed = Deployed {
            worker: self.service.worker.to_string(),
            state: ProgramState::of(&lease, self.client.status().await?.now_unix_ms).as_str(),
            holder: rollout
                .hosts
                .iter()
                .find(holds)
                .map(|it| it.machine.name.clone()),
            standbys: rollout
                .hosts
                .iter()
                .filter(|it| !holds(it))
                .map(|it| it.machine.name.clone())
                .collect(),
            unit: self.service.unit.0.clone(),
            bookmark,
        };
        output.show(&deployed, |it| {
            fields(&[
                ("deployed", it.worker.clone()),
                ("state", it.state.into()),
                ("holder", or_dash(it.holder.as_ref())),
                ("standbys", or_dash(listed(&it.standbys))),
                ("its output", format!("journalctl -u {}", it.unit)),
                ("bookmark", or_dash(it.bookmark.as_ref())),
            ])
        })?;
        if lease.stop().is_some() {
            output.talk("note: the worker stays stopped, so the line was not tried; `dos-cluster worker start` starts it");
        } else if deployed.standbys.is_empty() {
            output.talk("note: with one host, the files survive its loss, but nothing starts the program elsewhere");
        }
        Ok(Exit::Done)
    }

    /// The holder goes last, so that no standby starts the program on the way. This needs no cluster.
    async fn remove(&self, mut hosts: Vec<Host>) -> Result<Exit, Failure> {
        let (service, output, mut plan) = (&self.service, &self.context.output, Plan::default());
        hosts.sort_by_key(|it| it.state.status == Condition::Running.as_str());
        for Host { machine, state, .. } in &hosts {
            match self.options.targets.dry_run {
                true => plan.add(&machine.name, service.remove(state.exists)),
                false => machine.apply(service.remove(state.exists)).await?,
            }
        }
        if self.options.targets.dry_run {
            return plan.show(self.context).map(|()| Exit::Done);
        }
        let removed: Vec<_> = hosts
            .iter()
            .filter(|it| it.state.exists)
            .map(|it| &it.machine.name)
            .collect();
        // A standby that remains reports the opposite again.
        if !removed.is_empty()
            && let Err(error) = self
                .client
                .report_copy(&service.worker, "", Report::ExpectsStandby(false))
                .await
        {
            output.warn(&format!(
                "note: `status` may report a lost standby: {error}"
            ));
        }
        let worker = service.worker.to_string();
        output.show(&serde_json::json!({ "worker": worker, "removed_from": removed }), |_| match listed(&removed) {
            Some(hosts) => format!("removed {} from {hosts}; the files stay in the cluster and in the hosts' directories", service.unit.0),
            None => format!("none of these hosts has worker {worker}"),
        })?;
        Ok(Exit::Done)
    }
}
