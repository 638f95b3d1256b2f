//! Finds out, before anything is fenced or cut, whether a restored legacy worker could start and
//! whether its job could go on with it.

use super::{
    Legacy,
    advice::restore_all,
    check::REQUIRED,
    family::Family,
    install::LOCAL_KEYS,
    peers::{self, Peer},
    recorded::{LogEnd, Recorded, newest_within},
};
use crate::{
    client::{
        Client, ClientError,
        restore::{listed::PlannedJournal, options::RestoreOptions},
    },
    codec::wire,
    domain::{
        CheckpointId, Offset, RestorePoint, WorkerRef,
        legacy::{CheckpointIds, INITIALIZER},
    },
};

/// What the other workers of the job do while one is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::client::restore) enum Others {
    /// They keep their state.
    GoOn,
    /// They are restored to the same point.
    RollBack,
    /// The same, and the restore of another worker has already looked at them.
    Checked,
}

impl Legacy {
    /// Refuses what is known to fail or to harm the job, and notes warnings. Changes nothing.
    ///
    /// # Errors
    /// `Refused` when the whole job must be restored, or the cluster has only an earlier state; `NotStartable`; or as any call.
    pub(in crate::client::restore) async fn preflight(
        &mut self,
        client: &Client,
        options: &RestoreOptions,
        journals: &[PlannedJournal],
        others: Others,
    ) -> Result<(), ClientError> {
        let worker = &options.worker;
        let own = (worker, &self.family);
        let ops = journals.iter().find(|it| it.name == self.family.ops);
        let recorded = Recorded::read(client, own, ops.map(|it| Offset(it.bytes_restored())));
        let recorded = recorded.await?;
        let newest = newest_within(client, own, journals).await?;
        let log_end = LogEnd::read(client, own, journals, newest.as_ref()).await?;

        let is_alone = others == Others::GoOn || options.point == RestorePoint::Latest;
        let peers = match others == Others::Checked && !is_alone {
            true => Vec::new(),
            false => peers::find(client, worker, &self.family).await?,
        };

        // The servers have checked both journals up to a checkpoint that they have found. If that is not the one to start from,
        // or a number may stand for two checkpoints, only a whole replay can tell, and say what is wrong.
        let newest = newest.and_then(|it| wire::checkpoint_id_from_pb(it.id).ok());
        let found = newest.map(|it| it.number);
        let has_files = REQUIRED
            .iter()
            .all(|it| *it == LOCAL_KEYS || recorded.has_file(it));
        let is_found = recorded.ids.is_some_and(|it| Some(it.complete) == found);
        let epoch = |id: Option<CheckpointId>| id.map(|it| it.rollback_epoch);
        let is_ambiguous = log_end.goes_back
            || is_alone && peers.iter().any(|it| epoch(it.newest) > epoch(newest));
        if !has_files || !is_found || is_ambiguous || recorded.is_malformed || log_end.is_malformed
        {
            client.try_restore(options).await?;
        }

        let mut earlier = Vec::new();
        let behind = peers::earlier_run((worker, &recorded), newest, &peers);
        match behind {
            Some(it) if it == worker || others == Others::RollBack => {
                earlier.push(peers::describe_earlier_run(it));
            }
            Some(it) if others == Others::GoOn => {
                self.warnings.push(peers::describe_earlier_run(it))
            }
            _ => {}
        }
        if is_alone && worker.worker.as_str() == INITIALIZER {
            if let Some(ids) = recorded.ids {
                refuse_reuse(client, (worker, ids, &log_end), &peers).await?;
            }
        } else if is_alone && behind.is_none() && !options.nearest {
            earlier.extend(lacks_checkpoint(worker, &log_end, &peers)); // the replay warns of it, too
        }
        if others == Others::RollBack {
            earlier.extend(peers::left_out(client, (worker, &recorded), newest).await?);
        }
        if let Some(why) = earlier.first().filter(|_| !options.nearest) {
            return Err(ClientError::Refused {
                what: format!("restore worker {worker}"),
                why: format!("{why}. To restore what the cluster has anyway, give --nearest"),
            });
        }
        if others != Others::Checked {
            let moves = peers::moves(client, options, &recorded, &peers).await?;
            let warnings = earlier.into_iter().chain(peers::unread(&peers));
            self.warnings.extend(warnings.chain(moves));
        }
        Ok(())
    }
}

/// Says so if the event log lacks the checkpoint that the job goes back to. The worker would exit at each start.
fn lacks_checkpoint(worker: &WorkerRef, log_end: &LogEnd, peers: &[Peer]) -> Option<String> {
    let completed = peers.iter().filter_map(|it| Some((it.newest?, &it.name)));
    let (newest, other) = completed.max_by_key(|it| it.0)?;
    (log_end.highest_id < Some(newest.number)).then(|| {
        format!(
            "{other} has completed checkpoint {newest}, but the end of that checkpoint in the \
             event log of {worker} never reached the cluster, so that worker would exit: {}",
            restore_all(&worker.job)
        )
    })
}

/// Refuses to restore an initializer that is behind its job. It numbers the checkpoints, so it
/// would use numbers again, and a worker that rolls back loads the first checkpoint of a number.
async fn refuse_reuse(
    client: &Client,
    (worker, ids, own_end): (&WorkerRef, CheckpointIds, &LogEnd),
    peers: &[Peer],
) -> Result<(), ClientError> {
    let refusal = |holder: &WorkerRef, number: u64| {
        let (job, complete) = (&worker.job, ids.complete);
        Err(ClientError::Refused {
            what: format!("restore worker {worker} alone"),
            why: format!(
                "the job would return to checkpoint {complete}, but the event log of {holder} \
                 already has checkpoint {number}. The job could then reuse checkpoint numbers, \
                 and load the wrong state at a later restart: first kill all workers of the job, \
                 then restore them together with `dos-cluster restore --job {job} --all --to DIR`"
            ),
        })
    };
    for peer in peers {
        if let Some(newest) = peer.newest.filter(|it| it.number > ids.complete) {
            return refusal(&peer.name, newest.number);
        }
    }

    // A checkpoint that nobody has called complete has used its number up, too.
    let is_unknown = |id: &u64| *id > ids.current;
    if let Some(id) = own_end.highest_id.filter(is_unknown) {
        return refusal(worker, id);
    }
    for peer in peers.iter().filter(|it| it.recorded.is_ok()) {
        let end = log_end(client, (&peer.name, &peer.family), &peer.journals).await?;
        if let Some(id) = end.highest_id.filter(is_unknown) {
            return refusal(&peer.name, id);
        }
    }
    Ok(())
}

async fn log_end(
    client: &Client,
    of: (&WorkerRef, &Family),
    journals: &[PlannedJournal],
) -> Result<LogEnd, ClientError> {
    let newest = newest_within(client, of, journals).await?;
    LogEnd::read(client, of, journals, newest.as_ref()).await
}
