//! Forms, restores, grows and upgrades a cluster through ssh.

use std::path::PathBuf;

use futures::future::join_all;

use super::{
    Plan, Targets,
    archive::{Archive, ArchiveFlags},
    checks::{self, Problems},
    helper, machine,
    program::VERSION,
    report::RestoredWorker,
    restore::{Restore, RestoreFlags},
    server::{self, Purpose, Server},
    site::{self, Site},
};
use crate::{
    client::Client,
    console::{Context, Exit, Failure, Progress},
    domain::{NodeId, limits::MEMBERS_MAX},
    env::time::{self, Duration, Instant},
    operations,
    pb::{self, NodeState},
};

/// How long a server that has started may make no progress.
const BACK_WITHIN: Duration = Duration::from_secs(60);
const POLL_EVERY: Duration = Duration::from_millis(100);

/// A cluster that serves. A dry run has printed its steps, and has none.
pub(crate) struct Formed {
    pub(crate) status: pb::StatusResponse,
    /// The file with the variables that other commands need.
    pub(crate) variables: PathBuf,
    /// Those that were restored into it.
    pub(crate) workers: Vec<RestoredWorker>,
    pub(crate) warnings: Vec<String>,
    pub(crate) advice: Vec<String>,
    /// Set if a restore has left workers out.
    pub(crate) failure: Option<Failure>,
}

impl Formed {
    fn new(site: &Site, status: pb::StatusResponse) -> Self {
        Self {
            status,
            variables: site.file(),
            workers: Vec::new(),
            warnings: Vec::new(),
            advice: Vec::new(),
            failure: None,
        }
    }

    fn advise(mut self, site: &Site, purpose: Purpose) -> Self {
        if self.status.members.len() < 3 {
            self.warnings.push("warning: a cluster of fewer than three servers cannot survive the loss of one; add more with `dos-cluster join --ssh`".into());
        }
        self.advice.extend(site.expiry(&self.status));
        self.advice.push(match purpose {
            Purpose::Upgrade => "the hosts of `run` get this version and new certificates with their next `dos-cluster deploy`".into(),
            _ => format!("keep a safe copy of {}, which has the CA's key. Commands without --ssh need: {}", site.keyring.dir.display(), site.source()),
        });
        if purpose == Purpose::Restore {
            self.advice.push(
                "next: `deploy` each program again, with the same --ca-dir if you gave one. If \
                 the archive is from before 0.7.0, repeat any `certs revoke`; if it is from before \
                 0.5.0, also repeat any `job set`"
                    .into(),
            );
        }
        self
    }
}

pub(crate) async fn init(
    context: &Context,
    targets: &Targets,
    archive: &ArchiveFlags,
    upgrades: bool,
) -> Result<Option<Formed>, Failure> {
    let site = Site::of(context, targets)?;
    let purpose = if upgrades {
        Purpose::Upgrade
    } else {
        Purpose::SetUp
    };
    let archive = Archive::find(&site, archive, purpose)?;
    let (mut servers, mut problems) =
        survey(context, targets, &site, archive.as_ref(), purpose).await?;
    for Server { machine, .. } in servers.iter().filter(|it| !it.has_data) {
        if !site.endpoints.is_empty() {
            problems.add(
                &machine.name,
                format!(
                    "this machine is not a member of the cluster that {} names. Add it with \
                     `dos-cluster join --ssh`, or give another --ca-dir to form a new cluster, or \
                     use --restore if all servers are lost",
                    site.file().display()
                ),
            );
        } else if upgrades {
            problems.add(
                &machine.name,
                "this machine has no server to upgrade; leave --upgrade out",
            );
        }
    }
    problems.refuse()?;
    if targets.dry_run {
        let is_formed = servers.iter().all(|it| it.has_data);
        return plan(
            &site,
            &servers,
            if is_formed {
                "check that all servers have caught up"
            } else {
                "form the cluster"
            },
        )?
        .show(context)
        .map(|()| None);
    }
    site.keyring.prepare(upgrades)?;
    if let Some(archive) = archive {
        archive.remember(context, &site)?;
    }
    let addresses: Vec<_> = servers.iter().map(|it| it.addresses[0].clone()).collect();
    let client = site.admin(context, addresses.clone()).client()?;
    if upgrades {
        upgrade(&site, &client, &mut servers).await?;
    } else {
        set_up(&site, &servers).await?;
        form(&client, &addresses).await?;
    }
    let status = client.status().await?;
    site.remember(&status)?;
    for server in &servers {
        if !site::endpoints(&status).contains(&server.addresses[0]) {
            return Err(server
                .machine
                .failure("the cluster was formed without this machine")
                .try_next("dos-cluster join --ssh HOST, to add the machine"));
        }
        await_caught_up(&client, server).await?;
    }
    Ok(Some(Formed::new(&site, status).advise(&site, purpose)))
}

/// Restores the archive on one server, and lets the others join it.
pub(crate) async fn restore(
    context: &Context,
    targets: &Targets,
    archive: &ArchiveFlags,
    flags: &RestoreFlags,
) -> Result<Option<Formed>, Failure> {
    let site = Site::of(context, targets)?;
    if flags.drill && Archive::remembered(&site)?.is_some() {
        return Err(Failure::refused(format!(
            "--drill cannot use the CA directory {}, because it belongs to a cluster that has an \
             archive",
            site.keyring.dir.display()
        ))
        .try_next("give the drill a new --ca-dir"));
    }
    let archive = Archive::find(&site, archive, Purpose::Restore)?;
    let archive = &archive.ok_or_else(|| Failure::usage("--restore needs --archive"))?;
    let restore = Restore {
        context,
        archive,
        flags,
    };
    if flags.drill {
        archive.check_bucket(context, Purpose::Restore).await?;
    }
    // The servers of a drill do not go on with the archive.
    let continued = (!flags.drill).then_some(archive);
    let (mut servers, mut problems) =
        survey(context, targets, &site, continued, Purpose::Restore).await?;
    let begun = restore.survey(&servers, &mut problems).await?;
    match begun {
        Some(place) => servers[..=place].rotate_right(1),
        None => check_lost(&site, &servers, &mut problems).await,
    }
    problems.refuse()?;
    if targets.dry_run {
        let then = format!(
            "have {} restore {} before its server starts, and admit the others",
            servers[0].machine.name,
            archive.target()
        );
        return plan(&site, &servers, &then)?.show(context).map(|()| None);
    }
    site.keyring.prepare(false)?;
    if begun.is_none() {
        servers[0].install(&site.keyring).await?;
        restore.start(&servers[0].machine).await?;
    } else {
        servers[0]
            .machine
            .say("continuing the restore that an earlier command has begun");
    }
    let report = restore.finish(&servers[0].machine).await?;
    if let Some(archive) = continued {
        archive.remember(context, &site)?;
    }
    set_up(&site, &servers).await?;
    let status = join_first(context, &site, &servers).await?;
    let formed = Formed {
        workers: report.workers,
        warnings: report.warnings,
        failure: report.failure.map(incomplete),
        ..Formed::new(&site, status)
    };
    Ok(Some(formed.advise(&site, Purpose::Restore)))
}

/// The failure of a restore that has left workers out, with the steps that fit a cluster that runs.
fn incomplete(failure: Failure) -> Failure {
    Failure::new(failure.exit, failure.message)
        .after("the cluster serves the other workers")
        .try_next(
            "`backup restore --nearest --to DIR` for each missing worker, and then `deploy \
             --import` of those files",
        )
        .try_next(format!(
            "stop the servers, empty their {}, and add --nearest to this command",
            server::DATA
        ))
}

/// Admits the other servers to the cluster of the first.
async fn join_first(
    context: &Context,
    site: &Site,
    servers: &[Server],
) -> Result<pb::StatusResponse, Failure> {
    let admin = site.admin(context, vec![servers[0].addresses[0].clone()]);
    let client = admin.client()?;
    await_caught_up(&client, &servers[0]).await?;
    let status = client.status().await?;
    site.remember(&status)?;
    let mut problems = Problems::default();
    check_addresses(site, &status, &servers[1..], &mut problems);
    problems.refuse_after(
        "the archive is restored, so fix the following and repeat the same command to continue",
    )?;
    admit(&admin, &client, &status, servers).await?;
    let status = client.status().await?;
    site.remember(&status)?;
    Ok(status)
}

/// A restore beside a cluster that still runs would give the archive two writers, and make this machine forget that cluster.
async fn check_lost(site: &Site, servers: &[Server], problems: &mut Problems) {
    let others = site
        .endpoints
        .iter()
        .filter(|address| !servers.iter().any(|it| it.addresses[0] == **address));
    let answering = others.map(async |it| helper::connect(it, true).await.is_ok().then_some(it));
    for address in join_all(answering).await.into_iter().flatten() {
        problems.add(
            address,
            format!(
                "this server, which {} lists, still answers; either stop it, or keep its data with \
                 `dos-cluster recover`, or practise with --drill and a new --ca-dir",
                site.file().display()
            ),
        );
    }
}

pub(crate) async fn join(context: &Context, targets: &Targets) -> Result<Option<Formed>, Failure> {
    let site = Site::of(context, targets)?;
    let admin = site.cluster(context)?;
    let client = admin.client()?;
    checks::require_reachable(&client.addresses()).await?;
    let archive = Archive::remembered(&site)?;
    let (servers, mut problems) =
        survey(context, targets, &site, archive.as_ref(), Purpose::SetUp).await?;
    client.find_leader().await;
    let status = client.status().await?;
    check_addresses(&site, &status, &servers, &mut problems);
    let peers: Vec<_> = site::live_members(&status)
        .map(|it| it.peer_address.clone())
        .collect();
    problems
        .check_links(servers.iter().map(|it| &it.machine), &peers)
        .await?;
    problems.refuse()?;
    if targets.dry_run {
        return plan(&site, &servers, "admit each server, and wait for its vote")?
            .show(context)
            .map(|()| None);
    }
    set_up(&site, &servers).await?;
    admit(&admin, &client, &status, &servers).await?;
    let status = client.status().await?;
    site.remember(&status)?;
    Ok(Some(Formed::new(&site, status)))
}

/// An empty server cannot join at the address of a member.
fn check_addresses(
    site: &Site,
    status: &pb::StatusResponse,
    servers: &[Server],
    problems: &mut Problems,
) {
    for server in servers.iter().filter(|it| !it.has_data) {
        if let Some(member) =
            site::members(status).find(|it| it.client_address == server.addresses[0])
        {
            let node = NodeId(member.node_id);
            problems.add(
                &server.machine.name,
                format!(
                    "member {node} has this address already; if this machine replaces that \
                     member, first run: {} && dos-cluster member remove {node}",
                    site.source()
                ),
            );
        }
    }
}

/// Admits the servers that have no vote in `status`.
async fn admit(
    admin: &Context,
    client: &Client,
    status: &pb::StatusResponse,
    servers: &[Server],
) -> Result<(), Failure> {
    for address in servers.iter().map(|it| &it.addresses[0]) {
        let voters = status.members.iter().filter(|it| it.voter);
        if !voters
            .flat_map(|it| &it.member)
            .any(|it| it.client_address == *address)
        {
            let asked = format!(
                "the member that tried to admit the server is {}",
                status.client_address
            );
            operations::admit(admin, client, address)
                .await
                .map_err(|it| it.after(&asked))?;
        }
    }
    Ok(())
}

async fn survey(
    context: &Context,
    targets: &Targets,
    site: &Site,
    archive: Option<&Archive>,
    purpose: Purpose,
) -> Result<(Vec<Server>, Problems), Failure> {
    if targets.ssh.len() > MEMBERS_MAX {
        return Err(Failure::usage(format!(
            "a cluster has at most {MEMBERS_MAX} servers; three or five are usual"
        )));
    }
    if let Some(archive) = archive {
        archive.warn_of_expiry(context);
        archive.check_bucket(context, purpose).await?;
    }
    let (mut servers, mut problems) = (Vec::new(), Problems::default());
    for machine in machine::connect_all(context, &targets.ssh, &mut problems).await? {
        servers
            .push(Server::survey(machine, &site.keyring, archive, purpose, &mut problems).await?);
    }
    check_links(&servers, |it| &it.listening, &mut problems).await?;
    Ok((servers, problems))
}

/// The servers must reach each other, and this machine their client ports.
async fn check_links(
    servers: &[Server],
    open: fn(&Server) -> &[String],
    problems: &mut Problems,
) -> Result<(), Failure> {
    let _progress = Progress::spinner("checking the ports");
    let addresses: Vec<_> = servers.iter().flat_map(open).cloned().collect();
    let for_clients = servers
        .iter()
        .map(|it| &it.addresses[0])
        .filter(|it| addresses.contains(it));
    for (address, reached) in
        join_all(for_clients.map(async |it| (it, helper::connect(it, true).await))).await
    {
        if let Err(why) = reached {
            problems.add(Plan::HERE, format!("cannot reach {address}: {why}"));
        }
    }
    problems
        .check_links(servers.iter().map(|it| &it.machine), &addresses)
        .await
}

fn plan(site: &Site, servers: &[Server], then: &str) -> Result<Plan, Failure> {
    let (mut plan, dir) = (Plan::default(), site.keyring.dir.display());
    plan.add(
        Plan::HERE,
        (!site.keyring.exists()).then(|| format!("create a CA in {dir}")),
    );
    plan.add(
        Plan::HERE,
        [format!("issue the certificates that are due in {dir}")],
    );
    for server in servers {
        plan.add(&server.machine.name, server.steps(None)?);
    }
    plan.add(
        Plan::HERE,
        [then.into(), format!("write {}", site.file().display())],
    );
    Ok(plan)
}

async fn set_up(site: &Site, servers: &[Server]) -> Result<(), Failure> {
    let machines = servers.iter().map(|it| &it.machine);
    site.update_hosts(|hosts| {
        hosts
            .destinations
            .extend(machines.map(|it| (it.name.clone(), it.destination.clone())))
    })?;
    for server in servers {
        server
            .set_up(&site.keyring, false)
            .await
            .map_err(|it| it.after("\nfix that, and repeat the same command to continue"))?;
        server.machine.say("the server runs");
    }
    let mut problems = Problems::default();
    check_links(servers, |it| &it.addresses, &mut problems).await?;
    problems.refuse_after(
        "the servers are installed, so fix the following and repeat the same command to continue",
    )
}

/// Forms the cluster, unless an earlier command has done so or is just finishing that.
async fn form(client: &Client, addresses: &[String]) -> Result<(), Failure> {
    let _progress = Progress::spinner(format!("forming a cluster of {}", addresses.len()));
    let is_formed = async || {
        let answers = join_all(addresses.iter().map(|it| client.status_of(it))).await;
        answers.iter().flatten().any(|it| !it.members.is_empty())
    };
    if !is_formed().await
        && let Err(error) = client.init(addresses).await
        && !is_formed().await
    {
        return Err(error.into());
    }
    Ok(())
}

async fn upgrade(site: &Site, client: &Client, servers: &mut [Server]) -> Result<(), Failure> {
    // Certificates expire together, and no server would come back alone.
    let lapsed = servers.iter().filter(|it| {
        !it.certificate
            .as_ref()
            .is_some_and(|it| site.keyring.is_valid(it))
    });
    for server in lapsed {
        let folder = site.keyring.server(&server.machine.name, true)?;
        let mut steps = server::certificate_steps(Some(&folder))?;
        steps.push(super::unit::Unit::server().step("restart"));
        server.machine.apply(steps).await?;
    }
    let mut up = Vec::new();
    for server in &*servers {
        up.extend(client.status_of(&server.addresses[0]).await.ok());
    }
    let leads = |server: &Server| {
        up.iter()
            .find(|it| it.client_address == server.addresses[0])
            .map(|it| it.state() == NodeState::Leader)
    };
    // A server that is down comes first, and the leader last.
    servers.sort_by_key(leads);
    for server in &*servers {
        let upgraded = async {
            if server.restarts && leads(server).is_some() {
                check_others(client, server).await?;
            }
            server.set_up(&site.keyring, true).await?;
            await_caught_up(client, server).await
        };
        upgraded.await.map_err(|it| {
            it.after("\nthe upgrade has stopped here; repeat the same command to continue it")
        })?;
        server
            .machine
            .say(&format!("runs version {VERSION}, with a new certificate"));
    }
    Ok(())
}

/// A restart must not cost the cluster its majority.
async fn check_others(client: &Client, server: &Server) -> Result<(), Failure> {
    for address in site::endpoints(&client.status().await?)
        .iter()
        .filter(|it| **it != server.addresses[0])
    {
        if let Err(why) = catch_up(client, address, client.options().timeout).await {
            let message = format!(
                "{} is not restarted, because the member at {address} is not healthy: {why}",
                server.machine.name
            );
            return Err(
                Failure::new(Exit::Unhealthy, message).try_next("start or remove that member")
            );
        }
    }
    Ok(())
}

async fn await_caught_up(client: &Client, server: &Server) -> Result<(), Failure> {
    let Err(why) = catch_up(client, &server.addresses[0], BACK_WITHIN).await else {
        return Ok(());
    };
    let message = format!(
        "{}: the server does not come back after its restart: {why}",
        server.machine.name
    );
    Err(server
        .with_output(Failure::new(Exit::Unhealthy, message))
        .await)
}

/// Waits until a member serves, and has what the leader has now. Gives up after so long without progress.
async fn catch_up(client: &Client, address: &str, patience: Duration) -> Result<(), String> {
    let _progress = Progress::spinner(format!("waiting for {address}"));
    let (mut deadline, mut applied, mut goal) = (time::deadline(patience), 0, None);
    loop {
        let why = match client.status_of(address).await {
            Ok(pb::StatusResponse {
                problem,
                leader_address,
                applied_index,
                ..
            }) => {
                if std::mem::replace(&mut applied, applied_index) < applied_index
                    && problem.is_empty()
                {
                    deadline = time::deadline(patience);
                }
                if goal.is_none() && !leader_address.is_empty() {
                    let leader = client.status_of(&leader_address).await.ok();
                    goal = leader
                        .filter(|it| it.quorum_acknowledged_ms.is_some())
                        .map(|it| it.applied_index);
                }
                match goal {
                    _ if !problem.is_empty() => problem,
                    Some(goal) if applied >= goal => return Ok(()),
                    Some(_) => "it is behind the leader".into(),
                    None => "no leader answers".into(),
                }
            }
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(why);
        }
        time::sleep(POLL_EVERY).await;
    }
}
