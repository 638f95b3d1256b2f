//! The three kinds of workers, and what a restore does differently for each: which journals it names as the worker's, how it replays
//! them, and how it puts the files into place.

use std::path::PathBuf;

use super::{
    legacy::{Legacy, Others, refuse_lone_cut},
    listed::{Listed, PlannedJournal, listed, padding_of, planned},
    native::{self, Native},
    options::{Restore, RestoreOptions, Resume, refuse_cut},
    owner::Created,
    pipeline::Sources,
    report::Replayed,
    scanned,
    segmented::{self, Segmented},
    space::{Need, Needed},
    staging::{Numbered, Staging, fetched_bytes},
    suggest::suggest_known,
    volume::Volume,
};
use crate::{
    client::{Client, ClientError, Floor, identity::Provenance, volume::format::is_volume},
    codec::wire,
    domain::{
        Addresses, CheckpointId, JournalKind, JournalName, Offset, RestorePoint, TakenOver,
        WorkerRef,
    },
    pb,
};

/// A kind of worker.
#[derive(Debug)]
pub(crate) enum Strategy {
    /// Has a directory for itself.
    Native(Native),
    /// Has the volume of `run`.
    Volume(Volume),
    /// Speaks the legacy protocol, and shares its directory with others.
    Legacy(Legacy),
}

/// What a restore is to make.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Goal<'a> {
    /// The directory in which the worker goes on.
    Worker,
    /// Files without an identity; of a volume or a job's worker only these paths, if there are any.
    Copy(&'a [PathBuf]),
    /// The volume for a host of `run`, even if the worker has none yet.
    Host,
}

/// What the cluster says about a worker that is to be restored.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) strategy: Strategy,
    /// The checkpoint that the restore point means now; `None` for the latest bytes.
    pub(super) checkpoint: Option<CheckpointId>,
    /// Whether the latest state was asked for, and the worker is known to be [`scanned`].
    pub(super) is_scanned: bool,
    /// The journals to fetch.
    pub(crate) journals: Vec<PlannedJournal>,
    /// All of its journals.
    pub(super) listed: Listed,
    /// The same, as the cluster has answered.
    pub(crate) answer: pb::ListJournalsResponse,
}

impl Found {
    /// Asks the cluster. Changes nothing.
    ///
    /// # Errors
    /// `Refused` when the options do not fit the worker, `NoSuchWorker` when there is none, `Rejected` when there is no such
    /// checkpoint; or as any call.
    pub(crate) async fn find(
        client: &Client,
        options: &RestoreOptions,
        goal: Goal<'_>,
    ) -> Result<Self, ClientError> {
        let worker = &options.worker;
        let answer = client.list_journals(None, Some(worker), Floor::Linearizable);
        let mut answer = match answer.await {
            Ok(answer) => answer,
            Err(error) => return Err(suggest_known(client, worker, error).await),
        };
        let strategy = Strategy::choose(client, options, &listed(answer.clone()), goal).await?;

        // A restore that takes the worker over looks at the records afterwards, when they stay as they are.
        let is_copy = matches!(goal, Goal::Copy(_));
        let is_scanned = options.point == RestorePoint::Latest
            && matches!(strategy, Strategy::Native(_))
            && (scanned::was_resumed(client, worker).await?
                || is_copy
                    && scanned::has_scanned_record(client, worker, &answer.journals).await?);
        let checkpoint = match is_scanned {
            true => scanned::newest_checkpoint(client, worker).await?,
            false => client.checkpoint_now(worker, options.point).await?,
        };
        match &checkpoint {
            Some(checkpoint) if is_copy => reach(client, worker, &mut answer, checkpoint).await?,
            None if is_copy && is_scanned => return Err(scanned::no_checkpoint(worker)),
            _ => {}
        }

        let mut listed = listed(answer.clone());
        let mut journals = planned(&listed, checkpoint.as_ref());
        // A checkpoint of a worker of `run` may be from before its last fold.
        for journal in &journals {
            if let Some(padding) = listed.get_mut(&journal.name).map(|it| &mut it.padding)
                && let Some(at) = journal
                    .cut_at
                    .filter(|at| padding.is_some_and(|it| *at < it.to))
            {
                let (client, name) = (
                    client.with_beginning(at),
                    worker.journal(journal.name.clone()),
                );
                let earlier = client.stat(&name, Floor::Linearizable).await?.stat;
                *padding = earlier.and_then(|it| it.folded).map(padding_of);
            }
        }
        if let Strategy::Legacy(legacy) = &strategy {
            journals.retain(|journal| legacy.has(&journal.name));
        }
        Ok(Self {
            strategy,
            checkpoint: checkpoint.and_then(|found| wire::checkpoint_id_from_pb(found.id).ok()),
            is_scanned,
            journals,
            listed,
            answer,
        })
    }

    /// Whether it is a worker of `run`.
    pub(super) fn is_volume(&self) -> bool {
        matches!(self.strategy, Strategy::Volume(_))
    }

    /// What needs space of the journals to fetch.
    pub(crate) fn needed(&self) -> Vec<Needed> {
        match &self.strategy {
            Strategy::Volume(Volume { native, .. }) | Strategy::Native(native)
                if !native.only.is_empty() =>
            {
                Vec::new()
            }
            _ => Needed::all(&self.journals, &self.listed),
        }
    }

    /// The journals that would be staged in segments.
    pub(super) async fn in_segments(
        &self,
        client: &Client,
        worker: &WorkerRef,
    ) -> Result<Segmented, ClientError> {
        let folded = self
            .listed
            .iter()
            .find_map(|(name, listed)| listed.padding.map(|_| name));
        let journals = self
            .journals
            .iter()
            .map(|it| (it.name.clone(), it.kind, Offset(it.bytes_restored())))
            .collect();
        self.strategy
            .in_segments(client, worker, journals, folded)
            .await
    }

    /// Refuses the restore of a legacy worker that could not start, or with which its job could not go on. Also refuses a scanned
    /// worker that has no checkpoint.
    pub(super) async fn preflight(
        &mut self,
        client: &Client,
        options: &RestoreOptions,
        others: Others,
    ) -> Result<(), ClientError> {
        if self.is_scanned && self.checkpoint.is_none() && others == Others::GoOn {
            return Err(scanned::no_checkpoint(&options.worker));
        }
        let Strategy::Legacy(legacy) = &mut self.strategy else {
            return Ok(());
        };
        if let Some(to) = self.checkpoint.filter(|_| others == Others::GoOn) {
            refuse_lone_cut(client, &options.worker, &self.listed, to).await?;
        }
        Box::pin(legacy.preflight(client, options, &self.journals, others)).await
    }
}

/// Lists the journals again if the worker has made the checkpoint since they were listed. A copy would otherwise end before it.
async fn reach(
    client: &Client,
    worker: &WorkerRef,
    answer: &mut pb::ListJournalsResponse,
    checkpoint: &pb::CheckpointStat,
) -> Result<(), ClientError> {
    if checkpoint.log_index <= answer.applied_index {
        return Ok(());
    }
    let again = client.list_journals(None, Some(worker), Floor::Linearizable);
    let again = again.await?;
    refuse_cut(&answer.journals, &again.journals)?;
    *answer = again;
    Ok(())
}

impl Strategy {
    async fn choose(
        client: &Client,
        options: &RestoreOptions,
        listed: &Listed,
        goal: Goal<'_>,
    ) -> Result<Self, ClientError> {
        let native = |plain| Native::new(options, listed, plain);
        let volume = |only: &[PathBuf]| {
            let mut native = native(None)?;
            (native.only, native.target.takes_force) = (only.into(), only.is_empty());
            Ok(Self::Volume(Volume { native }))
        };
        let has_volume = listed.keys().any(is_volume);
        match (Legacy::find(client, options, listed).await?, goal) {
            (_, Goal::Host) => volume(&[]),
            (None, Goal::Worker) if has_volume => volume(&[]),
            (None, Goal::Copy(only)) if has_volume => volume(only),
            (None, Goal::Copy(only @ [_, ..])) => {
                let mut native = native(Some(listed.keys().cloned().collect()))?;
                (native.only, native.target.takes_force) = (only.into(), false);
                Ok(Self::Native(native))
            }
            (_, Goal::Copy([_, ..])) => Err(native::has_no_paths(&options.worker)),
            (Some(legacy), _) => Ok(Self::Legacy(legacy)),
            (None, Goal::Worker) => native(None).map(Self::Native),
            (None, Goal::Copy([])) => {
                let left_out = segmented::of_library(client, &options.worker, listed).await?;
                native(Some(left_out)).map(Self::Native)
            }
        }
    }

    /// Finds what would be replaced. Refuses the directory if even `force` would not help. Changes nothing.
    pub(super) fn look(&mut self) -> Result<Vec<PathBuf>, ClientError> {
        match self {
            Self::Native(native) | Self::Volume(Volume { native, .. }) => native.target.look(),
            Self::Legacy(legacy) => legacy.look(),
        }
    }

    /// Refuses a directory that is known to fail later, and creates what is missing around the new files.
    pub(super) fn check(&mut self) -> Result<Created, ClientError> {
        match self {
            Self::Native(native) | Self::Volume(Volume { native, .. }) => native.target.check(),
            Self::Legacy(legacy) => legacy.check(),
        }
    }

    /// Where the restore is prepared.
    pub(crate) fn staging(&self) -> Numbered {
        match self {
            Self::Native(native) | Self::Volume(Volume { native, .. }) => native.target.staging(),
            Self::Legacy(legacy) => legacy.staging(),
        }
    }

    /// What needs space on the disk.
    pub(crate) fn need<'a>(&self, options: &'a RestoreOptions, journals: &'a [Needed]) -> Need<'a> {
        Need {
            worker: &options.worker,
            journals,
            copies_raw: matches!(self, Self::Legacy(_)),
            fetched: fetched_bytes(&self.staging()),
        }
    }

    /// Which journals are staged in segments. Legacy workers need theirs whole.
    pub(super) async fn in_segments(
        &self,
        client: &Client,
        worker: &WorkerRef,
        journals: Vec<(JournalName, JournalKind, Offset)>,
        folded: Option<&JournalName>,
    ) -> Result<Segmented, ClientError> {
        match self {
            Self::Native(_) | Self::Volume(_) => {
                segmented::find(client, worker, journals, folded).await
            }
            Self::Legacy(_) => Ok(Segmented::new()),
        }
    }

    /// The addresses for the takeover.
    pub(super) fn endpoint(&self) -> Option<Addresses> {
        match self {
            Self::Native(_) | Self::Volume(_) => None,
            Self::Legacy(legacy) => legacy.endpoint(),
        }
    }

    /// Leaves only the journals that are restored in the takeover's list.
    pub(super) fn retain_restorable(
        &mut self,
        options: &RestoreOptions,
        taken: &mut TakenOver,
    ) -> Result<(), ClientError> {
        match self {
            Self::Native(native) => native.retain_restorable(taken),
            Self::Volume(volume) => volume.retain_restorable(taken),
            Self::Legacy(legacy) => legacy.name(options, taken)?,
        }
        Ok(())
    }

    /// Fetches and replays the journals, and cuts torn ends off, here and in the cluster. Returns `None` if it has cut off records that
    /// it had replayed.
    pub(super) async fn make(
        &mut self,
        restore: &Restore<'_>,
        sources: &Sources,
        staging: &Staging,
        taken: &mut TakenOver,
    ) -> Result<Option<Replayed>, ClientError> {
        match self {
            Self::Volume(volume) => Box::pin(volume.make(restore, sources, staging, taken)).await,
            Self::Native(native) => Box::pin(native.make(restore, sources, staging, taken)).await,
            Self::Legacy(legacy) => {
                let fetched = sources.fetch(restore, staging, taken).await?;
                let replayed = legacy.replay(restore, staging, taken).await?;
                Ok(Some(Replayed {
                    fetched,
                    ..replayed
                }))
            }
        }
    }

    /// Makes the staged files what they are to be in the target, owners included.
    pub(super) fn complete(
        &self,
        options: (&RestoreOptions, Option<Resume>),
        staging: &Staging,
        taken: &TakenOver,
        provenance: &Provenance,
    ) -> Result<(), ClientError> {
        match self {
            Self::Native(native) => native.complete(options, staging, taken, provenance),
            Self::Volume(volume) => volume.complete(staging),
            Self::Legacy(legacy) => legacy.complete(staging),
        }
    }

    /// Puts the staged files into place, which are durable. Returns directories that could not be removed.
    pub(super) fn put_in_place(
        self,
        staging: &Staging,
        taken: &TakenOver,
    ) -> Result<Vec<PathBuf>, ClientError> {
        match self {
            Self::Native(native) => native.put_in_place(staging, taken, false),
            Self::Volume(volume) => volume.native.put_in_place(staging, taken, true),
            Self::Legacy(legacy) => legacy.put_in_place(staging),
        }
    }
}
