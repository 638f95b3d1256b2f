//! Plans a restore, without fencing or changing anything.

use std::path::PathBuf;

use super::{
    legacy::Others,
    listed::PlannedJournal,
    options::RestoreOptions,
    report::Planned,
    space,
    staging::Staging,
    strategy::{Found, Goal, Strategy},
    takeover,
};
use crate::{
    client::{Client, ClientError, Effect, Floor},
    codec::wire,
    domain::{Addresses, CheckpointId, Epoch, Rejected, RestorePoint, WorkerName, WorkerRef},
    env::task,
    pb,
};

/// What a restore would do, if nothing changes until then.
#[derive(Debug, Clone)]
pub struct RestorePlan {
    /// The directory for the files.
    pub directory: PathBuf,
    /// The prefix of a legacy worker's files; `None` for any other worker.
    pub prefix: Option<String>,
    /// The worker's current epoch, which would be fenced.
    pub epoch: Epoch,
    /// Who took the worker over last, as free text; empty if nobody did.
    pub by: String,
    /// The checkpoint that the restore point means now; `None` for the latest bytes.
    pub checkpoint: Option<CheckpointId>,
    /// The journals to fetch.
    pub journals: Vec<PlannedJournal>,
    /// Existing files or directories that would be replaced or removed. If `needs_force` is set, the restore is refused because
    /// of them.
    pub replaces: Vec<PathBuf>,
    /// Whether the restore needs `force`, because of existing files.
    pub needs_force: bool,
    /// The addresses that would be set for the new incarnation; `None` when the current ones stay.
    pub endpoint: Option<Addresses>,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

impl Client {
    /// Plans what [`Client::restore`] would do with these options. Fences and changes nothing, here or in the cluster; to find
    /// out whether the directory can be created, one is created there and removed at once.
    ///
    /// # Errors
    /// Whatever would be refused before the takeover; except that for existing files, which need `force`, the plan says so.
    /// `Rejected` for an unknown checkpoint, or when there is no recovery line; or as any call.
    pub async fn plan_restore(&self, options: RestoreOptions) -> Result<RestorePlan, ClientError> {
        let mut found = Found::find(self, &options, Goal::Worker).await?;
        found.preflight(self, &options, Others::GoOn).await?;
        self.plan_found(&options, found).await
    }

    pub(super) async fn plan_found(
        &self,
        options: &RestoreOptions,
        found: Found,
    ) -> Result<RestorePlan, ClientError> {
        if let Some(member) = &options.from {
            self.member_address(member).await?;
        }
        let (epoch, by) = takeover::current(self, &options.worker).await?;
        let needed = found.needed();
        let in_segments = found.in_segments(self, &options.worker).await?;
        let Found {
            mut strategy,
            checkpoint,
            journals,
            ..
        } = found;
        let (strategy, replaces) = task::blocking(move || {
            let replaces = strategy.look();
            (strategy, replaces)
        })
        .await;
        let (place, replaces) = (strategy.staging(), replaces?);
        space::check(self, &place.parent, &[strategy.need(options, &needed)]).await?;
        task::blocking(move || Staging::try_out(&place, &needed, &in_segments)).await?;
        let planned = match &strategy {
            Strategy::Native(_) | Strategy::Volume(_) => Planned::default(),
            Strategy::Legacy(legacy) => legacy.plan(),
        };
        let directory = std::path::absolute(&options.to);
        Ok(RestorePlan {
            directory: directory.map_err(|e| ClientError::local("find", &options.to, e))?,
            prefix: planned.prefix,
            epoch,
            by,
            checkpoint,
            journals,
            needs_force: !replaces.is_empty() && !options.force,
            replaces,
            endpoint: planned.endpoint,
            warnings: planned.warnings,
        })
    }

    /// The worker's checkpoint at the restore point.
    pub(crate) async fn checkpoint_now(
        &self,
        worker: &WorkerRef,
        point: RestorePoint,
    ) -> Result<Option<pb::CheckpointStat>, ClientError> {
        let id = match point {
            RestorePoint::Latest => return Ok(None),
            RestorePoint::Checkpoint(id) => id,
            RestorePoint::Line => self.line_now(worker).await?,
        };
        let listed = self
            .list_checkpoints(&worker.job, Some(worker), Floor::Linearizable)
            .await?;
        let wanted = wire::checkpoint_id_to_pb(id);
        let mut checkpoints = listed.checkpoints.into_iter();
        let found = checkpoints.find(|checkpoint| checkpoint.id == Some(wanted));
        found.map(Some).ok_or_else(|| {
            rejected(Rejected::UnknownCheckpoint {
                worker: worker.clone(),
                id,
            })
        })
    }

    /// The recovery line that includes the worker. A removed job of the same name has its own.
    async fn line_now(&self, worker: &WorkerRef) -> Result<CheckpointId, ClientError> {
        let own = self.stat_worker(worker).await?.map(|it| it.part_of_line);
        if let Ok(line) = wire::checkpoint_id_from_pb(own.flatten()) {
            return Ok(line);
        }
        let answer = self.line(&worker.job, Floor::Linearizable).await?;
        if answer.line.or(answer.removed_line).is_some() {
            let worker = worker.clone();
            return Err(rejected(match own {
                Some(_) => Rejected::NotInLine { worker },
                None => Rejected::UnknownWorker { worker },
            }));
        }
        let all = answer.workers.iter().all(|worker| worker.newest.is_some());
        let late = answer
            .workers
            .iter()
            .filter(|worker| all || worker.newest.is_none());
        Err(rejected(Rejected::NoRecoveryLine {
            job: worker.job.clone(),
            late: late
                .filter_map(|late| WorkerName::new(&late.worker).ok())
                .collect(),
        }))
    }
}

pub(super) fn rejected(rejected: Rejected) -> ClientError {
    ClientError::Rejected {
        rejected: Box::new(rejected),
        effect: Effect::None,
    }
}
