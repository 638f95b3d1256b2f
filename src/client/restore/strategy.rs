//! The two kinds of workers, and what a restore does differently for each: which journals it names as the worker's, how it replays
//! them, and how it puts the files into place.

use std::path::PathBuf;

use super::{
    folds::Folds,
    legacy::{Legacy, refuse_lone_cut},
    listed::{Listed, PlannedJournal, listed, padding_of, planned},
    native::Native,
    options::{Restore, RestoreOptions},
    owner::Created,
    report::Replayed,
    segmented::{self, Segmented},
    space::{Need, Needed},
    staging::{Numbered, Staging, fetched_bytes},
    suggest::suggest_known,
};
use crate::{
    client::{Client, ClientError, Floor, identity::Provenance, volume::format::is_volume},
    codec::wire,
    domain::{Addresses, CheckpointId, JournalKind, JournalName, Offset, TakenOver, WorkerRef},
    pb,
};

/// A kind of worker.
#[derive(Debug)]
pub(super) enum Strategy {
    /// Has a directory for itself.
    Native(Native),
    /// Speaks the legacy protocol, and shares its directory with others.
    Legacy(Legacy),
}

/// What the cluster says about a worker that is to be restored.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) strategy: Strategy,
    /// The checkpoint that the restore point means now; `None` for the latest bytes.
    pub(super) checkpoint: Option<CheckpointId>,
    /// The journals to fetch.
    pub(super) journals: Vec<PlannedJournal>,
    /// All of its journals.
    pub(super) listed: Listed,
    /// The same, as the cluster has answered.
    pub(super) answer: pb::ListJournalsResponse,
}

impl Found {
    /// Asks the cluster. Changes nothing.
    ///
    /// # Errors
    /// `Refused` when the options do not fit the worker, `NoSuchWorker` when there is none, `Rejected` when there is no such
    /// checkpoint; or as any call.
    pub(super) async fn find(
        client: &Client,
        options: &RestoreOptions,
    ) -> Result<Self, ClientError> {
        let worker = &options.worker;
        let answer = client.list_journals(None, Some(worker), Floor::Linearizable);
        let answer = match answer.await {
            Ok(answer) => answer,
            Err(error) => return Err(suggest_known(client, worker, error).await),
        };
        let mut listed = listed(answer.clone());
        let strategy = match Legacy::find(client, options, &listed).await? {
            Some(legacy) => Strategy::Legacy(legacy),
            None => Strategy::Native(Native::new(options, &listed)?),
        };
        let checkpoint = client.checkpoint_now(worker, options.point).await?;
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
            journals,
            listed,
            answer,
        })
    }

    /// Whether it is a worker of `run`.
    pub(super) fn is_volume(&self) -> bool {
        self.listed.keys().any(is_volume)
    }

    /// What needs space of the journals to fetch.
    pub(super) fn needed(&self) -> Vec<Needed> {
        Needed::all(&self.journals, &self.listed)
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

    /// Refuses to cut a legacy worker alone where the rest of its job would not find it again.
    pub(super) async fn refuse_lone_cut(
        &self,
        client: &Client,
        options: &RestoreOptions,
    ) -> Result<(), ClientError> {
        match (&self.strategy, self.checkpoint) {
            (Strategy::Legacy(_), Some(to)) => {
                refuse_lone_cut(client, &options.worker, &self.listed, to).await
            }
            _ => Ok(()),
        }
    }
}

impl Strategy {
    /// Finds what would be replaced. Refuses the directory if even `force` would not help. Changes nothing.
    pub(super) fn look(&mut self) -> Result<Vec<PathBuf>, ClientError> {
        match self {
            Self::Native(native) => native.look(),
            Self::Legacy(legacy) => legacy.look(),
        }
    }

    /// Refuses a directory that is known to fail later, and creates what is missing around the new files.
    pub(super) fn check(&mut self) -> Result<Created, ClientError> {
        match self {
            Self::Native(native) => native.check(),
            Self::Legacy(legacy) => legacy.check(),
        }
    }

    /// Where the restore is prepared.
    pub(super) fn staging(&self) -> Numbered {
        match self {
            Self::Native(native) => native.staging(),
            Self::Legacy(legacy) => legacy.staging(),
        }
    }

    /// What needs space on the disk.
    pub(super) fn need<'a>(&self, options: &'a RestoreOptions, journals: &'a [Needed]) -> Need<'a> {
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
            Self::Native(_) => segmented::find(client, worker, journals, folded).await,
            Self::Legacy(_) => Ok(Segmented::new()),
        }
    }

    /// Has a volume replayed while it arrives. Returns false for other workers, if that is so already, and if the restore must read
    /// from one member: a stream reads from any.
    pub(super) fn begin_streaming(&mut self, restore: &Restore<'_>, taken: &TakenOver) -> bool {
        match self {
            Self::Native(native)
                if restore.from.is_none() && taken.journals.keys().any(is_volume) =>
            {
                !std::mem::replace(&mut native.is_streamed, true)
            }
            _ => false,
        }
    }

    /// The addresses for the takeover.
    pub(super) fn endpoint(&self) -> Option<Addresses> {
        match self {
            Self::Native(_) => None,
            Self::Legacy(legacy) => legacy.endpoint(),
        }
    }

    /// Leaves only the journals that are restored in the takeover's list.
    pub(super) fn name(
        &mut self,
        options: &RestoreOptions,
        taken: &mut TakenOver,
    ) -> Result<(), ClientError> {
        match self {
            Self::Native(native) => {
                native.name(taken);
                Ok(())
            }
            Self::Legacy(legacy) => legacy.name(options, taken),
        }
    }

    /// Replays the fetched journals, and cuts torn ends off, here and in the cluster. Returns `None` if it has cut off records that it
    /// had replayed.
    pub(super) async fn replay(
        &mut self,
        restore: &Restore<'_>,
        staging: &Staging,
        taken: &mut TakenOver,
        folds: &Folds,
    ) -> Result<Option<Replayed>, ClientError> {
        match self {
            Self::Native(native) => native.replay(restore, staging, taken, folds).await,
            Self::Legacy(legacy) => legacy.replay(restore, staging, taken).await.map(Some),
        }
    }

    /// Makes the staged files what they are to be in the target, owners included.
    pub(super) fn complete(
        &self,
        options: &RestoreOptions,
        staging: &Staging,
        taken: &TakenOver,
        provenance: &Provenance,
    ) -> Result<(), ClientError> {
        match self {
            Self::Native(native) => native.complete(options, staging, taken, provenance),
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
            Self::Native(native) => native.put_in_place(staging, taken),
            Self::Legacy(legacy) => legacy.put_in_place(staging),
        }
    }
}
