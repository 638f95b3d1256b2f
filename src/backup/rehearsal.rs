//! The standing rehearsal: a server restores each worker now and then into scratch space, and throws that away. So it is known that a
//! restore works, and how long it takes, before one is needed. A volume that does not fit is read and checked without writing its content.

use std::{path::PathBuf, time::Duration};

use tokio::sync::oneshot;

use crate::{
    backup::archive::{Archive, Search},
    client::{
        Client, ClientError, ClientOptions, ErrorKind, Floor,
        restore::{RestoreOptions, is_unmapped, refusal},
    },
    codec::wire,
    console::{Failure, nodes::ask_all},
    domain::{ByteSize, NodeId, WorkerRef},
    env::{fs, net::Dialer, rng, task, time},
    node::{ArchiveFeed, Rehearsals},
    pb::{self, DiskBand, NodeState},
    storage::crashsafe,
};

/// How long after its start a server begins, unless workers are to be tried more often than that.
const BEGIN_AFTER: Duration = Duration::from_mins(5);
/// How often it is looked for workers that are due.
const LOOK_EVERY: Duration = Duration::from_mins(1);
/// How soon a restore from the archive is tried again after a failure.
const AGAIN_AFTER: Duration = Duration::from_hours(1);
/// The server rests this many times as long as a rehearsal took.
const REST: u32 = 9;
/// How often the free space is checked during a rehearsal.
const CHECK_EVERY: Duration = Duration::from_millis(10);

/// Where and how often.
pub(crate) struct Rehearse {
    /// The address of this process's own node.
    pub(crate) endpoint: String,
    /// Scratch space, emptied first.
    pub(crate) dir: PathBuf,
    /// The file in which failures outlive the process.
    pub(crate) failures: PathBuf,
    /// How often each worker is tried.
    pub(crate) every: Duration,
    /// One worker is restored from it as often.
    pub(crate) archive: Option<(Archive, ArchiveFeed)>,
}

/// Begins to rehearse, until the process ends.
pub(crate) fn start(
    rehearse: Rehearse,
    dialer: Dialer,
    results: Rehearsals,
) -> Result<(), ClientError> {
    let client = Client::with_dialer(ClientOptions::new([rehearse.endpoint.clone()]), dialer)?;
    let client = client.reading_in(Some(wire::metadata::Background::Copy));
    match crashsafe::read(&rehearse.failures) {
        Ok(found) => results.recall(&String::from_utf8_lossy(&found.unwrap_or_default())),
        Err(error) => {
            tracing::warn!(%error, "cannot read the results of earlier restore tests")
        }
    }
    task::spawn(async move {
        // What a process has left that was killed.
        clean_up(&rehearse).await;
        time::sleep(BEGIN_AFTER.min(rehearse.every)).await;
        let mut archive_due = time::Instant::now();
        loop {
            if let Err(error) = round(&client, &rehearse, &results, &mut archive_due).await {
                tracing::debug!(%error, "cannot run restore tests for now");
            }
            save(&rehearse, &results).await;
            time::sleep(LOOK_EVERY.min(rehearse.every)).await;
        }
    });
    Ok(())
}

/// Tries the workers that are due, if it is this node's turn.
async fn round(
    client: &Client,
    rehearse: &Rehearse,
    results: &Rehearsals,
    archive_due: &mut time::Instant,
) -> Result<(), ClientError> {
    let own = client.status_of(&rehearse.endpoint).await?;
    let answers = ask_all(client).await;
    let nodes = answers
        .iter()
        .filter_map(|(_, answer)| answer.as_ref().ok())
        .filter(|node| node.cluster_id == own.cluster_id);
    let turn = chosen(nodes.clone());
    let has_turn = turn == Some(NodeId(own.node_id));
    match &rehearse.archive {
        Some((_, feed)) if !has_turn => {
            *archive_due = time::Instant::now();
            feed.report(|it| (it.rehearsed_unix_ms, it.rehearsal_failure) = (None, String::new()));
        }
        Some(archive) if time::Instant::now() >= *archive_due => {
            *archive_due = time::deadline(
                Box::pin(try_archive(archive, &own.cluster_id, rehearse, results)).await,
            );
        }
        _ => {}
    }
    if !has_turn {
        let other = nodes
            .into_iter()
            .find(|node| Some(NodeId(node.node_id)) == turn);
        results.step_aside(
            &other
                .and_then(|it| it.rehearsals.clone())
                .unwrap_or_default(),
        );
        // A worker that has failed may have been removed since.
        if results.failures().is_empty() {
            return Ok(());
        }
    }
    let listed = client.list_workers(None, Floor::Linearizable).await?;
    let workers = listed.workers.into_iter();
    let workers = workers.filter(|worker| worker.retired_at_unix_ms.is_none());
    let workers = workers.filter_map(|worker| wire::worker_from_pb(worker.worker).ok());
    let workers: Vec<WorkerRef> = workers.collect();
    for worker in results
        .due(&workers, rehearse.every)
        .into_iter()
        .filter(|_| has_turn)
    {
        let began = time::Instant::now();
        rehearse_one(client, rehearse, results, &worker).await?;
        save(rehearse, results).await;
        clean_up(rehearse).await;
        time::sleep(time::rest_after(began.elapsed(), REST, time::LONGEST_WAIT)).await;
    }
    // A replay that was stopped may have written its last files since.
    clean_up(rehearse).await;
    Ok(())
}

/// Tries one worker in the way that the free space allows.
async fn rehearse_one(
    client: &Client,
    rehearse: &Rehearse,
    results: &Rehearsals,
    worker: &WorkerRef,
) -> Result<(), ClientError> {
    let bytes = bytes_at_most(client, worker).await?;
    let is_volume = client
        .stat_worker(worker)
        .await?
        .is_some_and(|it| it.history.is_some());
    // Appends go on meanwhile, and many small files take more than their bytes.
    let (why, is_stopped) = match results.check_room(bytes).await {
        Err(why) => (
            format!("it needs up to {}, but {why}", ByteSize(bytes)),
            false,
        ),
        Ok(()) => tokio::select! {
            () = try_worker(client, rehearse, results, worker) => return Ok(()),
            why = out_of_room(results) => (format!("it was stopped, because {why}"), true),
        },
    };
    if !is_volume {
        results.skip(worker, why, is_stopped);
        return Ok(());
    }
    clean_up(rehearse).await;
    let began = time::Instant::now();
    tokio::select! {
        tried = client.rehearse_dry(worker, rehearse.dir.join("tables")) => note(results, worker, tried.map(|_| Ok(began.elapsed()))),
        () = nearly_full(results) => results.skip(worker, why, is_stopped),
    }
    Ok(())
}

/// Reads one job and restores one worker from the archive, both chosen at random, and returns the
/// pause until the next. A restore that cannot be tried leaves the last result as it is.
async fn try_archive(
    (archive, feed): &(Archive, ArchiveFeed),
    cluster: &str,
    rehearse: &Rehearse,
    results: &Rehearsals,
) -> Duration {
    let report =
        |at, why| feed.report(|it| (it.rehearsed_unix_ms, it.rehearsal_failure) = (at, why));
    let soon = rehearse.every.min(AGAIN_AFTER);
    let trial = async {
        let nth = usize::from_ne_bytes(rng::bytes());
        let has_job = Box::pin(archive.verify_any_job(cluster, nth)).await?;
        let Some(heads) = archive.any_worker(cluster, rng::u64()).await? else {
            report(has_job.then(time::unix_millis), String::new());
            return Ok(if has_job { rehearse.every } else { soon });
        };
        if heads.is_empty() {
            return Ok(soon);
        }
        fs::create_private_dir_all(&rehearse.dir)
            .map_err(|error| ClientError::local("create", &rehearse.dir, error))?;
        let mut search = Search::of(&heads[0]);
        let (tell, writes_files) = oneshot::channel();
        let has_room = |bytes| async move {
            let has_room = results.check_room(bytes).await.is_ok();
            tell.send(has_room).ok();
            has_room
        };
        let is_short = async {
            if writes_files.await == Ok(true) {
                return out_of_room(results).await;
            }
            nearly_full(results).await;
            "the disk is nearly full".to_owned()
        };
        tokio::select! {
            verified = search.verify_within(&rehearse.dir, has_room) => verified.map(|_| report(Some(time::unix_millis()), String::new()))?,
            why = is_short => {
                tracing::warn!(worker = %heads[0].worker, "the restore test of the archive was stopped, because {why}");
            }
        }
        Ok(rehearse.every)
    };
    trial.await.unwrap_or_else(|failure: Failure| {
        report(Some(time::unix_millis()), failure.message);
        soon
    })
}

/// Writes the failures, if they have changed.
async fn save(rehearse: &Rehearse, results: &Rehearsals) {
    let (path, failures) = (rehearse.failures.clone(), results.failures());
    let save = move || match crashsafe::read(&path)?.unwrap_or_default() == failures.as_bytes() {
        true => Ok(()),
        false => crashsafe::replace(&path, failures.as_bytes()),
    };
    if let Err(error) = task::blocking(save).await {
        tracing::warn!(%error, "cannot save the results of the restore tests, so a restart will lose them");
    }
}

async fn clean_up(rehearse: &Rehearse) {
    let dir = rehearse.dir.clone();
    task::blocking(move || fs::remove_dir_all(&dir).ok()).await;
}

/// What a restore of the worker writes at most: its journals, and as much again in files.
async fn bytes_at_most(client: &Client, worker: &WorkerRef) -> Result<u64, ClientError> {
    let listed = client
        .list_journals(None, Some(worker), Floor::Linearizable)
        .await?;
    let stored = listed.journals.iter().map(|journal| {
        let folded = journal.folded.unwrap_or_default();
        journal
            .tail
            .saturating_sub(journal.released)
            .saturating_sub(folded.own_from.saturating_sub(folded.base_end))
    });
    Ok(stored.sum::<u64>().saturating_mul(2))
}

/// Resolves, with the reason, when appends need all the room that is left.
async fn out_of_room(results: &Rehearsals) -> String {
    loop {
        time::sleep(CHECK_EVERY).await;
        if let Err(why) = results.check_room(0).await {
            return why;
        }
    }
}

/// Resolves when there is no room even for the tables of a volume.
async fn nearly_full(results: &Rehearsals) {
    while results.has_room_for_tables().await {
        time::sleep(CHECK_EVERY).await;
    }
}

/// Restores one worker, and notes the result.
async fn try_worker(
    client: &Client,
    rehearse: &Rehearse,
    results: &Rehearsals,
    worker: &WorkerRef,
) {
    let options = RestoreOptions {
        ranges_at_once: 2,
        ..RestoreOptions::new(
            worker.clone(),
            rehearse.dir.join("worker"),
            "a restore test",
        )
    };
    let tried = match fs::create_private_dir_all(&rehearse.dir) {
        Ok(()) => client.rehearse_restore(options).await,
        Err(error) => Err(ClientError::local("create", &rehearse.dir, error)),
    };
    let result = tried.map(|rehearsal| {
        let refused = rehearsal.refused.iter();
        let mut refused = refused.filter(|refused| !is_unmapped(&refused.why));
        match refused.next() {
            None => Ok(rehearsal.elapsed),
            Some(first) => Err(refusal(1 + refused.count(), &first.path, &first.why)),
        }
    });
    note(results, worker, result);
}

fn note(
    results: &Rehearsals,
    worker: &WorkerRef,
    tried: Result<Result<Duration, String>, ClientError>,
) {
    match tried {
        Ok(result) => results.note(worker, result),
        Err(error) if error.kind() == ErrorKind::Verification => {
            tracing::error!(%worker, %error, "a restore test shows that this worker cannot be restored");
            results.note(worker, Err(error.to_string()));
        }
        Err(error @ (ClientError::Local { .. } | ClientError::LocalState { .. })) => {
            results.skip(worker, error.to_string(), true);
        }
        // That says nothing about the worker, which stays due.
        Err(error) => tracing::debug!(%worker, %error, "a restore test could not run"),
    }
}

/// The node that rehearses: the first that follows, or else the leader; one whose disk is nearly full only if all are.
fn chosen<'a>(nodes: impl Iterator<Item = &'a pb::StatusResponse>) -> Option<NodeId> {
    let serves = |node: &&pb::StatusResponse| {
        matches!(node.state(), NodeState::Follower | NodeState::Leader) && node.problem.is_empty()
    };
    let rank = |node: &&pb::StatusResponse| {
        (
            !has_room(node),
            node.state() == NodeState::Leader,
            node.node_id,
        )
    };
    nodes
        .filter(serves)
        .min_by_key(rank)
        .map(|node| NodeId(node.node_id))
}

fn has_room(node: &pb::StatusResponse) -> bool {
    node.disk.is_none_or(|disk| disk.band() < DiskBand::Low)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_rehearses_where_there_is_one() {
        let node = |node_id, state: NodeState, problem: &str| pb::StatusResponse {
            node_id,
            state: state.into(),
            problem: problem.to_owned(),
            ..pb::StatusResponse::default()
        };
        let nodes = [
            node(1, NodeState::Leader, ""),
            node(2, NodeState::Follower, "it is behind"),
            node(3, NodeState::Follower, ""),
            node(4, NodeState::Follower, ""),
        ];
        assert_eq!(chosen(nodes.iter()), Some(NodeId(3)));
        assert_eq!(chosen(nodes[..2].iter()), Some(NodeId(1)));
        assert_eq!(chosen(nodes[1..2].iter()), None);
    }
}
