//! Puts a program under `run` on several hosts.
//!
//! ```text
//! line      the flags of `run`                     service   the unit, and the files beside it
//! host      what a machine has, and lacks          user      the program's user and its home
//! rollout   changes the hosts, or puts them back   serving   decides whether the program serves
//! rollback  returns to an earlier version          outcome   what follows a success or a failure
//! record    the deploys so far, and their units
//! ```
//!
//! The application and its variables have a path for each version, so an earlier unit still finds its own.

mod host;
mod line;
mod outcome;
mod record;
mod remove;
mod rollback;
mod rollout;
mod service;
mod serving;
pub(crate) mod user;

use std::{os::unix::fs::MetadataExt, time::Duration};

use futures::future::join_all;
use serde::Serialize;

use super::{
    Application, Plan, Targets,
    checks::{self, Problems},
    helper::{self, Step},
    hex, machine,
    program::PREVIOUS,
    site::{self, Site},
};
use crate::{
    ca::authority::BACKDATED,
    client::{Client, Effect},
    console::{Context, Exit, Failure},
    domain::{WorkerRef, runner::host_of},
    env::{fs, time},
    health::{program::ProgramState, words::span},
    pb,
    run::env_file::EnvFile,
    volume::history::deploys::bookmark_of,
};
use host::Host;
pub(crate) use line::{HOST, RunCommand};
use record::History;
pub(crate) use record::{ListedDeploy, history, note_refusal};
pub(crate) use remove::remove;
pub(crate) use rollback::Rollback;
use rollout::Rollout;
pub(super) use service::Service;
pub(crate) use service::parse_stamp;
use service::{Setting, stamp_of};

const WAIT: Duration = Duration::from_secs(60);
const HOST_DOWN: &str = "if a host is down, leave it out of --ssh. That host then cannot take \
    over until a later deploy includes it";

/// What the hosts are to run.
pub(crate) struct Release {
    pub(crate) line: RunCommand,
    pub(crate) user: String,
    pub(crate) application: Option<Application>,
    pub(crate) variables: Option<EnvFile>,
    /// How long the program may take to serve.
    pub(crate) wait: Option<Duration>,
    pub(crate) no_bookmark: bool,
}

impl Release {
    fn sets_path(&self) -> bool {
        self.variables
            .iter()
            .flat_map(|it| &it.values)
            .any(|(name, _)| name == "PATH")
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Deployed {
    pub(crate) worker: String,
    pub(crate) state: &'static str,
    pub(crate) holder: Option<String>,
    pub(crate) standbys: Vec<String>,
    unit: String,
    pub(crate) bookmark: Option<String>,
    /// The path of the application's copy.
    app: Option<String>,
    /// The published ports that this machine reaches, and the others.
    pub(crate) addresses: Vec<String>,
    pub(crate) unreachable: Vec<String>,
    #[serde(skip)]
    pub(crate) is_stopped: bool,
}

/// What the steps of a deploy share.
struct Deployment<'a> {
    context: &'a Context,
    site: Site,
    client: Client,
    service: Service,
    release: Release,
    /// Where the hosts get the application, and the file with its variables.
    app: Option<String>,
    secrets: Option<String>,
}

/// The cluster before a deploy.
struct Before {
    status: pb::StatusResponse,
    stat: pb::WorkerStat,
    /// Whether the program serves, on the last host.
    serves: bool,
    /// Of the new deploy.
    serial: u64,
    history: History,
}

/// The time also orders a deploy after those that a restored cluster has forgotten.
fn next_serial(hosts: &[Host], current: Option<pb::Deploy>, now_ms: u64) -> u64 {
    let known = hosts.iter().flat_map(|it| &it.unit).map(|it| stamp_of(it));
    known
        .chain(current)
        .map(|it| it.serial.saturating_add(1))
        .fold(now_ms, u64::max)
}

impl Before {
    fn current(&self) -> Option<pb::Deploy> {
        self.stat.lease.as_ref()?.deploys.as_ref()?.current
    }
}

/// Returns `None` after a dry run, which has printed its steps. `consent` is asked for the files that the deploy deletes.
pub(crate) async fn deploy(
    context: &Context,
    targets: &Targets,
    worker: WorkerRef,
    mut release: Release,
    consent: impl AsyncFnOnce(Vec<String>) -> Result<(), Failure>,
) -> Result<Option<Deployed>, Failure> {
    let (site, client) = announce(context, targets, &worker).await?;
    let service = Service::of(worker);
    let (mut hosts, mut problems) = survey(context, targets, &site, &service).await?;
    let is_one_down = (1..targets.ssh.len()).contains(&hosts.len());
    let app = release
        .application
        .as_ref()
        .map(|it| format!("{}/{}", service.applications, it.version()));
    app.iter().for_each(|it| release.line.set_app(it));
    let is_ipv6 = join_all(hosts.iter().map(Host::is_only_ipv6))
        .await
        .contains(&true);
    if is_ipv6 {
        release.line.publish_for_ipv6();
    }
    let checksum = release.variables.as_ref().map(|it| {
        site.keyring
            .checksum(serde_json::json!(it.values).to_string().as_bytes())
    });
    let secrets = checksum
        .transpose()?
        .map(|it| format!("{}/{}", service.secrets, hex(&it.as_ref()[..8])));
    let deployment = Deployment {
        context,
        site,
        client,
        service,
        release,
        app,
        secrets,
    };
    let home = deployment.check_hosts(&mut hosts, &mut problems).await?;
    let before = deployment.check_cluster(&mut hosts, &mut problems).await?;
    problems.refuse().map_err(|it| {
        if is_one_down {
            it.try_next(HOST_DOWN)
        } else {
            it
        }
    })?;
    let Release { line, user, .. } = &deployment.release;
    for warning in deployment.warnings() {
        context.output.warn(&format!("warning: {warning}"));
    }
    consent(host::unreplicated_files(&hosts, &deployment.service).await?).await?;
    if targets.dry_run {
        return deployment
            .plan(&hosts, &before)
            .show(context)
            .map(|()| None);
    }
    let setting = Setting {
        user,
        home: &home,
        app: deployment.app.as_deref(),
        secrets: deployment.secrets.as_deref(),
        adds_ipv4: is_ipv6 && line.needs_ipv4,
    };
    Box::pin(deployment.deploy(hosts, &setting, &before))
        .await
        .map(Some)
}

/// Records the attempt before anything can refuse it. Otherwise a rollback after the refusal would
/// take the deploy before this one for the bad one.
async fn announce(
    context: &Context,
    targets: &Targets,
    worker: &WorkerRef,
) -> Result<(Site, Client), Failure> {
    let site = Site::of(context, targets)?;
    let client = site.cluster(context)?.client()?;
    checks::require_reachable(&client.addresses()).await?;
    if !targets.dry_run {
        let attempt = pb::record_deploy::Step::Attempt(true);
        client.try_record_deploy(worker, attempt).await?;
    }
    Ok((site, client))
}

async fn survey(
    context: &Context,
    targets: &Targets,
    site: &Site,
    service: &Service,
) -> Result<(Vec<Host>, Problems), Failure> {
    let mut hosts = Vec::new();
    let mut problems = Problems::default();
    for machine in machine::connect_all(context, &targets.ssh, &mut problems).await? {
        hosts.push(Host::survey(machine, service, &site.keyring, &mut problems).await?);
    }
    Ok((hosts, problems))
}

impl Deployment<'_> {
    /// Plans each host's steps. Returns the user's home.
    async fn check_hosts(
        &self,
        hosts: &mut [Host],
        problems: &mut Problems,
    ) -> Result<String, Failure> {
        let Release { line, user, .. } = &self.release;
        self.check_program(problems);
        let account = user::plan(hosts, user, problems).await?;
        let mut addresses = Vec::new();
        for host in &mut *hosts {
            host.plan_tools(user, problems).await?;
            host.plan_directory(&self.service, line, (user, account.uid), problems)
                .await?;
            host.check_application(&self.release, &self.service, problems)
                .await?;
            let others = problems.count();
            host.check_neighbours(&self.service, line, problems).await?;
            if problems.count() == others {
                addresses.extend(host.check_ports(line, problems).await?);
            }
            self.plan_files(host).await?;
        }
        self.client.find_leader().await;
        addresses.extend(
            site::live_members(&self.client.status().await?).map(|it| it.client_address.clone()),
        );
        problems
            .check_links(hosts.iter().map(|it| &it.machine), &addresses)
            .await?;
        Ok(account.home)
    }

    fn warnings(&self) -> Vec<String> {
        let Release {
            line,
            application,
            variables,
            ..
        } = &self.release;
        let mut warnings = Vec::from_iter(variables.iter().flat_map(|it| it.warning.clone()));
        warnings.extend(
            application
                .iter()
                .flat_map(|it| it.warnings(line.dir.as_ref())),
        );
        warnings
    }

    /// Checks a program that comes with the application. A link may lead to one that only the hosts have.
    fn check_program(&self, problems: &mut Problems) {
        let Release {
            line, application, ..
        } = &self.release;
        let name = std::path::Path::new(&line.command[0]);
        if let Some((application, app)) = application.as_ref().zip(self.app.as_ref())
            && name.components().count() > 1
            && let Ok(within) = line.workdir.join(name).strip_prefix(app)
        {
            let path = application.dir.join(within);
            let runs = |it: fs::Metadata| it.is_symlink() || it.is_file() && it.mode() & 0o100 != 0;
            if !fs::symlink_metadata(&path).is_ok_and(runs) {
                problems.add(Plan::HERE, format!("{} is missing, or is not executable; `chmod +x` it, or name its interpreter first", path.display()));
            }
        }
    }

    /// Plans the folder for the application, which only the user's group may enter, and the file with the variables.
    async fn plan_files(&self, host: &mut Host) -> Result<(), Failure> {
        let Release {
            user, variables, ..
        } = &self.release;
        let script = r#"install -d -m 750 -g "$(id -g "$0")" "$1""#;
        host.steps.extend(
            self.app
                .is_some()
                .then(|| Step::run(&["sh", "-c", script, user, &self.service.applications])),
        );
        let secrets = self.secrets.as_ref().zip(variables.as_ref());
        host.steps
            .extend(secrets.map(|(path, file)| Step::write(path, &file.text, Some(user))));
        for path in self.app.iter().chain(&self.secrets) {
            if !host.machine.has(path).await? {
                host.added.push(path.clone());
            }
        }
        Ok(())
    }

    /// Puts the hosts into the order in which they are changed.
    async fn check_cluster(
        &self,
        hosts: &mut [Host],
        problems: &mut Problems,
    ) -> Result<Before, Failure> {
        let line = &self.release.line;
        let worker = &self.service.worker;
        for host in &mut *hosts {
            host.look(&self.service).await?;
        }
        let status = self.client.status().await?;
        let stat = self.client.stat_worker(worker).await?.unwrap_or_default();
        let ahead = Duration::from_millis(time::unix_millis().saturating_sub(status.now_unix_ms));
        if status.now_unix_ms > 0 && ahead >= BACKDATED {
            problems.add(Plan::HERE, format!("its clock is {} ahead of the cluster's, so new certificates would not be valid yet; set the clock that is wrong", span(ahead.as_secs())));
        }
        if !stat.is_program() && stat.journals > 0 {
            problems.add(
                &worker.to_string(),
                "this worker exists, but is not a worker of `dos-cluster run`; choose another \
                 name",
            );
        }
        if stat.retired_at_unix_ms.is_some() {
            let worker = worker.clone();
            problems.add(
                &worker.to_string(),
                crate::domain::Rejected::WorkerRemoved { worker }.to_string(),
            );
        }
        if line.imports && stat.bytes == 0 && hosts.iter().filter(|it| it.has_files).count() != 1 {
            problems.add(
                &worker.to_string(),
                format!("--import needs exactly one host with files in {}", line.dir),
            );
        }
        let lease = stat.lease.clone().unwrap_or_default();
        let is_named = |runner: &pb::Runner| hosts.iter().any(|it| it.may_be(&runner.host));
        let holder = lease.live_holder(status.now_unix_ms);
        if let Some(other) = holder.filter(|it| !is_named(it)) {
            problems.add(
                &other.host,
                format!(
                    "this host is the primary of {worker}; name it in --ssh too, or stop its \
                     `run`. If the host was lost a moment ago, repeat this command once its \
                     lease has run out"
                ),
            );
        }
        for other in lease.standbys.iter().filter(|it| !is_named(it)) {
            self.context.output.warn(&format!(
                "warning: {} stands by too, but is not in this deploy, so it will no longer take \
                 over; name it in --ssh, or remove it with --remove",
                other.host
            ));
        }
        let holds = |host: &Host| holder.is_some_and(|it| host.is(&it.host));
        hosts.sort_by_key(|it| (holds(it), !it.has_files, it.unit.is_none()));
        let serves = hosts.last().is_some_and(holds)
            && lease.stop().is_none()
            && lease.live_holder(status.now_unix_ms).is_some()
            && lease.serves();

        let history = History::read(hosts, &self.service, &lease).await?;
        let current = lease.deploys.and_then(|it| it.current);
        Ok(Before {
            history,
            serial: next_serial(hosts, current, status.now_unix_ms),
            status,
            stat,
            serves,
        })
    }

    fn bookmark_name(&self, before: &Before) -> Option<String> {
        let is_due = before.stat.bytes > 0 && !self.release.no_bookmark;
        is_due.then(|| bookmark_of(before.serial))
    }

    fn plan(&self, hosts: &[Host], before: &Before) -> Plan {
        let mut plan = Plan::default();
        for Host { machine, steps, .. } in hosts {
            plan.add(&machine.name, steps);
            plan.add(
                &machine.name,
                self.app
                    .iter()
                    .map(|it| format!("copy the application to {it}")),
            );
        }
        plan.add(
            Plan::HERE,
            self.bookmark_name(before)
                .map(|it| format!("make the bookmark {it}")),
        );
        for (place, Host { machine, .. }) in hosts.iter().enumerate() {
            let switches = before.serves && place > 0 && place + 1 == hosts.len();
            plan.add(
                Plan::HERE,
                switches.then(|| format!("switch over to {}", hosts[0].machine.name)),
            );
            plan.add(
                &machine.name,
                self.service.connect(("", &self.release.user), &[], ""),
            );
            plan.add(&machine.name, self.service.start(""));
        }
        for host in hosts {
            plan.add(&host.machine.name, self.tidy(host, &[]));
        }
        plan
    }

    /// The steps after a deploy that has succeeded. They keep its files, and the `needed` ones.
    fn tidy(&self, host: &Host, needed: &[String]) -> Vec<Step> {
        let service = &self.service;
        let needed = needed.iter().chain(&self.app).chain(&self.secrets);
        let prune = |dir: &String| Step::Prune {
            dir: dir.clone(),
            needed: needed.clone().cloned().collect(),
            keep: 0,
        };
        let mut steps =
            Vec::from([&service.applications, &service.secrets, &service.units].map(prune));
        steps.push(Step::run(&["rm", "-f", &service.served, &service.previous]));
        steps.extend(
            host.replaces_program
                .then(|| Step::run(&["rm", "-f", PREVIOUS])),
        );
        steps
    }

    /// Gives the hosts all that the running version does not notice.
    async fn prepare(
        &self,
        hosts: &mut [Host],
        before: &Before,
        text: &str,
    ) -> Result<(), Failure> {
        let endpoints = site::endpoints(&before.status);
        for host in &mut *hosts {
            host.machine.apply(host.steps.clone()).await?;
            if let Some((application, path)) =
                self.release.application.as_ref().zip(self.app.as_ref())
            {
                application.send(&host.machine, path).await?;
                host.machine
                    .apply(vec![Step::Redate {
                        app: path.clone(),
                        unix_s: before.serial / 1000,
                    }])
                    .await?;
            }
            let mut units = before.history.save_units(&self.service);
            if !host.machine.has(&self.service.saved_unit(text)).await? {
                units.push(self.service.save_unit(text));
                host.added.push(self.service.saved_unit(text));
            }
            host.machine.apply(units).await?;
            host.plan_connection(
                &self.service,
                &self.site.keyring,
                &self.release.user,
                &endpoints,
            )
            .await?;
        }
        self.site.remember(&before.status)?;
        self.remember(hosts)?;
        self.record_begin(before, stamp_of(text)).await
    }

    /// Notes how `exec` and `logs` reach the hosts.
    fn remember(&self, hosts: &[Host]) -> Result<(), Failure> {
        let name = |host: &Host| {
            host.runner
                .as_deref()
                .map_or(host.machine.name.as_str(), host_of)
                .to_owned()
        };
        self.site.update_hosts(|known| {
            known.destinations.extend(
                hosts
                    .iter()
                    .map(|it| (name(it), it.machine.destination.clone())),
            );
            known.workers.insert(
                self.service.worker.to_string(),
                hosts.iter().map(name).collect(),
            );
        })
    }

    /// The unit to go back to. After an interrupted deploy, only the record knows which is good.
    async fn last_good(&self, hosts: &[Host], before: &Before) -> Result<Option<String>, Failure> {
        if before.serves {
            return Ok(hosts.last().and_then(|it| it.unit.clone()));
        }
        let history = &before.history;
        let installed = hosts.iter().filter_map(|it| it.unit.as_deref());
        let forgotten = installed.filter(|it| history.is_forgotten(it));
        let recorded = history
            .record
            .last_good()
            .and_then(|it| history.unit(it.digest()));
        if let Some(unit) = forgotten.max_by_key(|it| stamp_of(it).serial).or(recorded) {
            for host in hosts {
                if host.can_run(unit).await? {
                    return Ok(Some(unit.into()));
                }
            }
        }
        Ok(None)
    }

    async fn deploy(
        &self,
        mut hosts: Vec<Host>,
        setting: &Setting<'_>,
        before: &Before,
    ) -> Result<Deployed, Failure> {
        let old = self.last_good(&hosts, before).await?;
        let (line, serial) = (&self.release.line, before.serial);
        let (text, deploy) = self.service.text(line, setting, serial, before.current());
        self.prepare(&mut hosts, before, &text)
            .await
            .map_err(|it| it.after("the running program was not changed"))?;

        let wait = self.release.wait.or(line.starts_within).unwrap_or(WAIT);
        let mut rollout = Rollout::new(
            &self.client,
            &self.service,
            hosts,
            wait,
            pb::Deploy { serial, ..deploy },
        );
        if let Err(failure) = rollout.begin(&text, before.serves).await {
            if outcome::is_lost_connection(&failure) {
                return Err(self.unknown_outcome(&failure));
            }
            let versions = (deploy, old.as_deref());
            return Err(Box::pin(self.give_up(&mut rollout, failure, versions, before)).await);
        }

        if let Err(failure) = Box::pin(self.finish(&mut rollout, &text, before)).await {
            let message = format!(
                "the new version has served, but not all hosts are ready: {}{}",
                failure.message,
                rollout.last_output().await
            );
            let failure = Failure {
                effect: Some(Effect::Unknown),
                ..Failure::error(message)
            };
            return Err(failure.try_next("the same command, which continues the deploy"));
        }
        self.tell_expiry(&before.status);
        let deployed = self.summary(&rollout, self.bookmark_name(before)).await?;
        let step = pb::record_deploy::Step::Succeed(deploy);
        self.client
            .try_record_deploy(&self.service.worker, step)
            .await?;
        Ok(deployed)
    }

    async fn undo(
        &self,
        rollout: &mut Rollout<'_>,
        failure: Failure,
        old: Option<&str>,
        back: Option<pb::Deploy>,
    ) -> Failure {
        let output = rollout.last_output().await;
        self.context
            .output
            .talk("the new version does not serve; undoing the deploy");
        let is_new = rollout.hosts.iter().all(|it| it.unit.is_none());
        let noted = rollout.make_current(back).await;
        let undone = async {
            rollout.undo(old).await?;
            if noted.is_err() {
                rollout.make_current(back).await?;
            }
            rollout.await_old().await
        };
        let undone = undone.await;
        let cure = "--rollback, which also returns the files to the state in which the old \
            version left them";
        let failure = match &undone {
            Err(_) if old.is_some() => failure.try_next(cure),
            _ => failure,
        };
        let outcome = match undone {
            Ok(()) if is_new => "the new systemd units were removed again".into(),
            Ok(()) => "all hosts have what they had before".into(),
            Err(failure) => format!(
                "putting the old version back has failed too: {}",
                failure.message
            ),
        };
        let message = format!(
            "cannot deploy worker {}: {}{output}\n{outcome}",
            self.service.worker, failure.message
        );
        Failure {
            exit: Exit::Error,
            message,
            ..failure
        }
    }

    async fn summary(
        &self,
        rollout: &Rollout<'_>,
        bookmark: Option<String>,
    ) -> Result<Deployed, Failure> {
        let lease = rollout.lease().await?;
        let holds = |host: &&Host| lease.holder.as_ref().is_some_and(|it| host.is(&it.host));
        let name = |host: &Host| host.machine.name.clone();
        let is_stopped = lease.stop().is_some();
        let mut addresses = std::collections::BTreeSet::new();
        for public in self
            .release
            .line
            .published
            .iter()
            .filter(|it| !is_stopped && !it.ip().is_loopback())
        {
            match public.ip().is_unspecified() {
                true => addresses.extend(
                    rollout
                        .hosts
                        .iter()
                        .map(|it| it.machine.address(public.port())),
                ),
                false => addresses.extend([public.to_string()]),
            }
        }
        let tried = join_all(
            addresses
                .into_iter()
                .map(async |it| (helper::connect(&it, true).await.is_ok(), it)),
        )
        .await;
        let those = |answers| {
            tried
                .iter()
                .filter(|it| it.0 == answers)
                .map(|it| it.1.clone())
                .collect()
        };
        Ok(Deployed {
            worker: self.service.worker.to_string(),
            state: ProgramState::of(&lease, self.client.status().await?.now_unix_ms).as_str(),
            holder: rollout.hosts.iter().find(holds).map(name),
            standbys: rollout
                .hosts
                .iter()
                .filter(|it| !holds(it))
                .map(name)
                .collect(),
            unit: self.service.unit.0.clone(),
            bookmark,
            app: self.app.clone(),
            addresses: those(true),
            unreachable: those(false),
            is_stopped,
        })
    }
}
