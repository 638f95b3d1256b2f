//! The other workers of a legacy worker's job: which have moved, and which have left.

use std::net::SocketAddr;

use super::{family::Family, recorded::Recorded};
use crate::{
    client::{
        Client, ClientError, Floor,
        restore::{
            listed::{Listed, PlannedJournal, listed, planned},
            options::RestoreOptions,
        },
    },
    codec::wire,
    domain::{
        CheckpointId, JobName, WorkerRef,
        legacy::{INITIALIZER, application},
    },
    pb,
};

/// Another worker of the same job and application.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) name: WorkerRef,
    pub(super) family: Family,
    pub(super) journals: Vec<PlannedJournal>,
    pub(super) newest: Option<CheckpointId>,
    /// An error if the certificate is for another worker only.
    pub(super) recorded: Result<Recorded, ClientError>,
}

fn is_removed(workers: &[pb::WorkerStat]) -> bool {
    workers.iter().all(|it| it.retired_at_unix_ms.is_some())
}

/// The workers of a list that are not retired, each with its newest checkpoint. Those of a removed
/// job count too, because they come back together.
fn present(workers: &[pb::WorkerStat]) -> Vec<(WorkerRef, Option<CheckpointId>)> {
    let last = workers.iter().filter_map(|it| it.retired_at_unix_ms).max();
    let removed_at = last.filter(|_| is_removed(workers));
    let present = workers
        .iter()
        .filter(|it| it.retired_at_unix_ms == removed_at);
    let named = |it: &pb::WorkerStat| {
        let newest = wire::checkpoint_id_from_pb(it.newest_checkpoint).ok();
        Some((wire::worker_from_pb(it.worker.clone()).ok()?, newest))
    };
    present.filter_map(named).collect()
}

async fn journals_of(client: &Client, worker: &WorkerRef) -> Result<Listed, ClientError> {
    let answer = client.list_journals(None, Some(worker), Floor::Linearizable);
    Ok(listed(answer.await?))
}

/// The journals that `other` has of the application that `own` belongs to.
fn same_application(
    (worker, own): (&WorkerRef, &Family),
    other: &WorkerRef,
    listed: &Listed,
) -> Option<Family> {
    let wanted = application(&own.prefix, &worker.worker)?;
    let mut families = Family::all(listed).into_iter();
    families.find(|it| application(&it.prefix, &other.worker) == Some(wanted))
}

/// Finds the peers of a worker, without those that are retired or shut down.
pub(super) async fn find(
    client: &Client,
    worker: &WorkerRef,
    own: &Family,
) -> Result<Vec<Peer>, ClientError> {
    let workers = client.list_workers(Some(&worker.job), Floor::Linearizable);
    let workers = workers.await?.workers;
    let mut peers = Vec::new();
    for (name, newest) in present(&workers).into_iter().filter(|it| it.0 != *worker) {
        let listed = journals_of(client, &name).await?;
        let Some(family) = same_application((worker, own), &name, &listed) else {
            continue;
        };
        let recorded = match Recorded::read(client, (&name, &family), None).await {
            Ok(recorded) if recorded.ids.is_none() => continue,
            Err(error) if !error.is_denied() => return Err(error),
            recorded => recorded,
        };
        peers.push(Peer {
            name,
            family,
            journals: planned(&listed, None),
            newest,
            recorded,
        });
    }
    Ok(peers)
}

/// Warns of peers whose journals could not be read.
pub(super) fn unread(peers: &[Peer]) -> Option<String> {
    let mut unread = peers.iter();
    let (name, error) = unread.find_map(|it| Some((&it.name, it.recorded.as_ref().err()?)))?;
    Some(format!(
        "the journals of {name} could not be read, so it is not known whether that worker has moved or has begun a later checkpoint: {error}"
    ))
}

/// Describes a retired worker that the job needs at `checkpoint`. The servers take a worker for gone
/// if it has shut down, and none of its next run has reached them.
pub(super) async fn left_out(
    client: &Client,
    (worker, own): (&WorkerRef, &Recorded),
    checkpoint: Option<CheckpointId>,
) -> Result<Option<String>, ClientError> {
    let workers = client.list_workers(Some(&worker.job), Floor::Linearizable);
    let workers = workers.await?.workers;
    let members = present(&workers);
    Ok(workers.into_iter().find_map(|stat| {
        let newest = wire::checkpoint_id_from_pb(stat.newest_checkpoint).ok();
        let name = wire::worker_from_pb(stat.worker).ok()?;
        let is_retired = members.iter().all(|it| it.0 != name);
        (is_retired && newest < checkpoint && own.names(&name)).then(|| {
            format!(
                "{name} is a worker of the job at the restored checkpoint, but the cluster lacks its state there, so the job could not recover. Start that worker's gateway, or choose a checkpoint that it has"
            )
        })
    }))
}

/// Finds a worker whose journals end in an earlier run than those of another one. `newest` is
/// the newest checkpoint that the restore of `worker` holds.
pub(super) fn earlier_run<'a>(
    (worker, own): (&'a WorkerRef, &'a Recorded),
    newest: Option<CheckpointId>,
    peers: &'a [Peer],
) -> Option<&'a WorkerRef> {
    let readable = peers
        .iter()
        .filter_map(|it| Some((&it.name, it.recorded.as_ref().ok()?)));
    let all = Vec::from_iter(readable.chain([(worker, own)]));
    let (initializer, first) = *all.iter().find(|it| it.0.worker.as_str() == INITIALIZER)?;

    // The initializer takes part in every run. When it begins one, the servers drop the
    // checkpoints of the workers that stay behind.
    if all.iter().any(|it| it.1.new_runs > first.new_runs) {
        return Some(initializer);
    }
    (newest.is_none() && own.ids?.complete > first.ids?.current).then_some(worker)
}

pub(super) fn describe_earlier_run(behind: &WorkerRef) -> String {
    format!(
        "the cluster seems to have only an earlier run of {behind}, perhaps because its gateway \
         has been down since that run. If the job was started from scratch after that run, \
         {behind} would load the old run's state from restored files"
    )
}

/// Warns if a worker of the job is no longer where its run began. Wallaroo records its peers'
/// addresses when they first connect, and dials those whenever it starts from its files.
pub(super) async fn moves(
    client: &Client,
    options: &RestoreOptions,
    own: &Recorded,
    peers: &[Peer],
) -> Result<Option<String>, ClientError> {
    if peers.is_empty() {
        return Ok(None);
    }
    let (worker, job) = (&options.worker, &options.worker.job);
    let known = client.endpoints(Some(job), None, Floor::Linearizable);
    let known = known.await?.endpoints;
    let given = options.endpoint.as_ref().and_then(|it| it.get("control"));

    let readable = peers
        .iter()
        .filter_map(|it| Some((&it.name, it.recorded.as_ref().ok()?)));
    let mut moves = Vec::new();
    for (name, recorded) in readable.chain([(worker, own)]) {
        let set = known.get(name).and_then(|it| it.addresses.get("control"));
        let set = given.filter(|_| name == worker).or(set);
        let now = set.map(str::to_owned).or_else(|| recorded.control());
        if let Some((first, now)) = recorded.first_control.as_ref().zip(now) {
            moves.extend(describe_move(name, first, &now));
        }
    }
    Ok((!moves.is_empty()).then(|| {
        format!(
            "{}. Wallaroo keeps the first addresses in `.connection-addresses`, so any other \
             worker that starts from its files connects to the old addresses. The job then hangs, \
             unless every worker's host redirects those addresses with `dos-cluster endpoint \
             watch --job {job}` and nftables: see \"Redirect the old addresses\" in the manual's \
             page on Wallaroo",
            moves.join("; ")
        )
    }))
}

fn describe_move(worker: &WorkerRef, first: &str, now: &str) -> Option<String> {
    let ((first_host, first_port), (host, port)) = (first.rsplit_once(':')?, now.rsplit_once(':')?);
    // A worker that listens on all addresses has not recorded its own.
    let is_any = first
        .parse::<SocketAddr>()
        .is_ok_and(|it| it.ip().is_unspecified());
    if port != first_port {
        return Some(format!(
            "{worker} has moved from {first} to {now}, but must keep its ports"
        ));
    }
    (host != first_host && !is_any).then(|| format!("{worker} has moved from {first} to {now}"))
}

impl Client {
    /// Refuses to go back to a recovery line that is held by a worker which the job no longer has.
    /// The servers retire such a worker, but not if its clean shutdown has not reached them.
    ///
    /// # Errors
    /// `Refused`, with the command that releases the line; or as any call.
    pub(crate) async fn refuse_held_line(&self, job: &JobName) -> Result<(), ClientError> {
        // A certificate for one worker cannot read the others.
        if self.only_worker().is_some() {
            return Ok(());
        }
        let listed = self.list_workers(Some(job), Floor::Linearizable).await?;
        let mut workers = listed.workers;
        workers.retain(|it| it.worker_kind().is_member());
        Box::pin(check_line(self, job, &workers)).await
    }
}

async fn check_line(
    client: &Client,
    job: &JobName,
    workers: &[pb::WorkerStat],
) -> Result<(), ClientError> {
    let (is_removed, workers) = (is_removed(workers), present(workers));
    let mut names = workers.iter().map(|it| &it.0);
    let Some(first) = names.find(|it| it.worker.as_str() == INITIALIZER) else {
        return Ok(());
    };
    let told = client.line(job, Floor::Linearizable).await?;
    let line = wire::checkpoint_id_from_pb(told.line.or(told.removed_line)).ok();
    for own in Family::all(&journals_of(client, first).await?) {
        let recorded = Recorded::read(client, (first, &own), None).await?;
        let members = workers.iter().filter(|it| recorded.names(&it.0));
        let reached = members.map(|it| it.1).min().flatten();
        let Some(reached) = reached.filter(|it| Some(*it) > line && recorded.names(first)) else {
            continue;
        };
        for (name, newest) in workers.iter().filter(|it| !recorded.names(&it.0)) {
            // One that is left from an earlier run may have a higher id.
            if *newest != Some(reached) {
                // The line of a removed job does not move any more.
                let cure = if is_removed {
                    format!(
                        "`dos-cluster worker rm {name} --now` and repeat the command with `--at {reached}`"
                    )
                } else {
                    format!("`dos-cluster worker rm {name}` and repeat the command")
                };
                let or = line.map_or_else(String::new, |it| {
                    format!("; or accept that loss, with `--at {it}`")
                });
                return Err(ClientError::Refused {
                    what: format!("take job {job} back to its recovery line"),
                    why: format!(
                        "the recovery line still waits for {name}, although Wallaroo's initializer \
                         does not list it as a worker. The other workers have reached checkpoint \
                         {reached}, and would lose that progress: run {cure}{or}"
                    ),
                });
            }
        }
    }
    Ok(())
}
