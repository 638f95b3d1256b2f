//! Takes a worker over with exactly one effect: every command of a restore carries the epoch that it starts from, so a late one
//! is refused.

use super::{
    super::{Client, ClientError, Consent, Effect, Floor, TakeoverOptions},
    options::RestoreOptions,
    plan::rejected,
    suggest::suggest_known,
};
use crate::{
    codec::wire,
    domain::{
        Epoch, JournalRef, Offset, Rejected, RestorePoint, TakenOver, TakeoverInfo, WorkerRef,
    },
    pb,
};

/// How often a takeover is tried, when answers are lost, before the restore fails.
const TAKEOVERS_MAX: u32 = 4;

/// Takes the worker over. When an answer is lost, the worker's epoch shows whether the takeover was carried out. It is then done
/// again from there, because its answer is needed, and one more epoch harms nobody else. If that fails, the error names the
/// takeover that was carried out.
///
/// A `runner` of `run` takes over only from an epoch in which it has held the lease. Its successor
/// raises the epoch before it starts the program, so the servers then refuse a late takeover.
///
/// With a `rollback_epoch`, the servers refuse the takeover once that rollback is over.
pub(crate) async fn take_over(
    client: &Client,
    options: &RestoreOptions,
    runner: Option<u64>,
    rollback_epoch: Option<u64>,
) -> Result<TakenOver, ClientError> {
    let (worker, by) = (&options.worker, &options.by);
    let (mut epoch, _) = current_for(client, worker, runner).await?;
    let consent = Consent {
        fence_primary: options.consent.fence_primary || runner.is_some(),
        ..options.consent
    };
    let mut unanswered = None;
    let mut attempts = 0;
    let error = loop {
        let takeover = TakeoverOptions {
            expected_epoch: Some(epoch),
            point: options.point,
            by: by.clone(),
            endpoint: options.endpoint.clone(),
            consent,
        };
        let taken = match rollback_epoch {
            Some(it) => Box::pin(client.join_rollback(worker, it, takeover)).await,
            None => client.takeover_with(worker, takeover).await,
        };
        let error = match taken {
            Ok(taken) => return Ok(taken),
            Err(error) => error,
        };
        attempts += 1;
        // The takeover of the previous holder may have arrived just before this one.
        let is_overtaken =
            runner.is_some() && matches!(error.rejected(), Some(Rejected::EpochFenced { .. }));
        if error.effect() == Effect::None && !is_overtaken || attempts >= TAKEOVERS_MAX {
            break error;
        }
        match current_for(client, worker, runner).await {
            Ok((now, _)) if now == epoch || is_overtaken => epoch = now,
            Ok((now, successor)) if successor == *by => {
                epoch = now;
                unanswered = Some(now);
            }
            // Somebody else was first, or it cannot be known; the error says that the takeover may have been carried out.
            _ => break error,
        }
    };
    Err(match unanswered {
        Some(epoch) => after(worker, epoch, error),
        None => error,
    })
}

/// The error for a failure after a takeover that was carried out.
pub(super) fn after(worker: &WorkerRef, epoch: Epoch, error: ClientError) -> ClientError {
    ClientError::AfterTakeover {
        worker: worker.clone(),
        epoch,
        source: Box::new(error),
    }
}

/// Returns the worker's epoch, and who took it over last.
pub(super) async fn current(
    client: &Client,
    worker: &WorkerRef,
) -> Result<(Epoch, String), ClientError> {
    current_for(client, worker, None).await
}

/// The same, but fails with `EpochFenced` for a `runner` that has lost the lease or the worker.
pub(crate) async fn current_for(
    client: &Client,
    worker: &WorkerRef,
    runner: Option<u64>,
) -> Result<(Epoch, String), ClientError> {
    let listed = client.list_workers(Some(&worker.job), Floor::Linearizable);
    let listed = match listed.await {
        Ok(listed) => listed,
        Err(error) => return Err(suggest_known(client, worker, error).await),
    };
    let wanted = wire::worker_to_pb(worker);
    let found = listed
        .workers
        .into_iter()
        .find(|stat: &pb::WorkerStat| stat.worker.as_ref() == Some(&wanted));
    let Some(stat) = found else {
        let error = ClientError::Rejected {
            rejected: Box::new(Rejected::UnknownWorker {
                worker: worker.clone(),
            }),
            effect: Effect::None,
        };
        return Err(suggest_known(client, worker, error).await);
    };

    let holder = stat.lease.and_then(|it| it.holder).unwrap_or_default();
    if runner.is_some_and(|it| it != holder.id || stat.retired_at_unix_ms.is_some()) {
        return Err(rejected(Rejected::EpochFenced {
            worker: worker.clone(),
            held: Epoch(0),
            current: Epoch(stat.epoch),
            succession: TakeoverInfo {
                by: holder.host,
                ..TakeoverInfo::default()
            },
        }));
    }
    let by = stat.succession.map(|succession| succession.by);
    Ok((Epoch(stat.epoch), by.unwrap_or_default()))
}

/// Cuts a torn record off in the cluster; returns false when a checkpoint covers it. When the answer is lost, raises the epoch
/// first, because a late cut must not remove what the new incarnation has appended by then.
pub(crate) async fn cut(
    client: &Client,
    taken: &mut TakenOver,
    journal: &JournalRef,
    at: Offset,
    by: &str,
) -> Result<bool, ClientError> {
    for _ in 0..TAKEOVERS_MAX {
        let error = match client.truncate(journal, taken.epoch, at).await {
            Ok(_) => {
                if let Some((_, _, tail)) = taken.journals.get_mut(&journal.journal) {
                    *tail = (*tail).min(at);
                }
                return Ok(true);
            }
            Err(error) => error,
        };
        if let Some(Rejected::CutBelowCheckpoint { .. }) = error.rejected() {
            return Ok(false);
        }
        if error.effect() == Effect::None {
            return Err(error);
        }
        let (now, successor) = current(client, &journal.owner).await?;
        if now != taken.epoch && successor != by {
            return Err(error);
        }
        let again = TakeoverOptions::repeated(now, RestorePoint::Latest, by);
        let again = client.takeover_with(&journal.owner, again).await?;
        taken.epoch = again.epoch;
        taken.log_index = again.log_index;
        take_in(taken, again);
    }
    Err(ClientError::BadRequest {
        what: format!("remove the incomplete end of journal {journal}, from offset {at} on"),
        why: format!(
            "the cluster did not confirm the removal in {TAKEOVERS_MAX} attempts; repeat \
            the restore"
        ),
    })
}

/// Adds the cuts of a repeated takeover.
fn take_in(taken: &mut TakenOver, again: TakenOver) {
    for (name, (_, _, tail)) in &mut taken.journals {
        if let Some((_, _, now)) = again.journals.get(name) {
            *tail = (*tail).min(*now);
        }
    }
    for (name, before) in again.cut {
        taken.cut.entry(name).or_insert(before);
    }
}
