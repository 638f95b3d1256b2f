//! Restores a worker's files from the cluster: fenced, verified, and put into place only when all of them are there.
//!
//! ```text
//! 1 check            whatever can be known to fail, fails before anything is fenced: the target, its free space, a trial of the names
//! 2 take over        fences the old incarnation and fixes what is restored: one replicated command
//! 3 fetch            ranges of every journal from all healthy members at once; refetched elsewhere when one fails
//! 4 replay           ops journals into files, in a staging directory; a torn last record is cut, here and in the cluster
//! 5 sync             once, at the end
//! 6 confirm          the epoch is still ours
//! 7 put in place     by rename
//! ```
//!
//! There are three kinds of workers, and a strategy for each: one that has a directory for itself, one of `run`, and one that speaks
//! the legacy protocol. The names of their journals tell them apart. They name, replay and put into place differently.
//!
//! A failure after the takeover says that the old incarnation is fenced, and under which epoch ([`ClientError::AfterTakeover`]);
//! the restore must then be repeated. It removes what it has made, unless it is large and has only lost the cluster: then, as after a
//! kill, the next one goes on with what was fetched.
//!
//! A torn last record that a checkpoint covers cannot be cut, because the checkpoint's bytes are promised. It is left, here and
//! in the cluster, and reported; the files are made from all whole records. Nothing can be appended after half a record, so the
//! worker continues in another journal, which a restore replays after this one if its name sorts after it. This happens only with
//! a checkpoint that was committed at an offset within a record; [`JournaledDir`](super::JournaledDir) commits none.

mod backup;
mod copy;

mod fetch;
mod job;
mod left_out;
mod legacy;
mod listed;

pub(crate) mod folds;
pub(crate) mod mounts;
mod native;
pub(crate) mod options;
mod owner;
mod pipeline;
mod plan;
pub(crate) mod rehearsal;
mod removal;
mod report;
mod resume;
mod scanned;
mod segmented;
pub(crate) mod space;
pub(crate) mod staging;

pub(crate) mod strategy;
mod suggest;
pub(crate) mod takeover;
pub(super) mod volume;

pub use job::JobRestoreOptions;
pub use listed::PlannedJournal;
pub use options::{OnProgress, RestoreOptions, RestorePhase, RestoreProgress};
pub use plan::RestorePlan;
pub use rehearsal::Rehearsal;
pub use report::{
    CutTail, LegacyReport, RefusalReason, RefusedPath, RestoreReport, RestoredJournal, TornTail,
};
pub(crate) use volume::{dry_replay::DryReplay, fed::VolumeReplay};

use super::{Client, ClientError};
use legacy::Others;
pub(super) use native::old_content_of;
use options::Restore;
pub(super) use options::Resume;
pub(super) use pipeline::Checked;
pub(crate) use report::{is_unmapped, refusal};
use strategy::{Found, Goal};

impl Client {
    /// Restores a worker into a directory. Fences its old incarnation first. After that, a failed restore may be repeated, and
    /// the worker stays fenced until one succeeds. The directory appears with all its content at once; until that last step it
    /// stays as it was, even if the restore fails. A directory that cannot be replaced itself, such as a volume, gets its new
    /// content entry by entry, and nobody can open it before that is done. If the process or the machine ends during that step
    /// while it replaces an old content, the next restore into the directory puts the old content back. It fetches only what the
    /// interrupted one has not, and removes whatever else that has left.
    ///
    /// # Errors
    /// Before the takeover, so that the worker goes on: `LocalState` when the directory is in the way, in use or on a disk that is
    /// too small; `Local` when nothing can be created there; `BadRequest` for a rule that leads out of it, or when there is no such
    /// member to fetch from; `NoSuchWorker`; `Refused` when the options do not fit the worker, the cluster has only a part of a
    /// legacy one, or its job could not go on with the restored one; `NotStartable` when a legacy one could not start; `Rejected` by the takeover; or as any call.
    /// After the takeover: `AfterTakeover` with the cause, such as bytes that do not verify, another takeover meanwhile, a file
    /// operation, or any call.
    pub async fn restore(
        &self,
        options: RestoreOptions,
        on_progress: OnProgress<'_>,
    ) -> Result<RestoreReport, ClientError> {
        let restore = Restore::new(self, options, on_progress).await?;
        let mut found = Found::find(self, &restore.options, Goal::Worker).await?;
        found
            .preflight(self, &restore.options, Others::GoOn)
            .await?;
        self.restore_found(restore, found).await
    }

    async fn restore_found(
        &self,
        restore: Restore<'_>,
        found: Found,
    ) -> Result<RestoreReport, ClientError> {
        let copy = found
            .is_volume()
            .then(|| (restore.options.clone(), restore.on_progress));
        let checked = Checked::new(restore, found).await?;
        Checked::try_out(self, std::slice::from_ref(&checked)).await?;
        let taken = checked.take_over().await?;
        // A standby or a restarted host may take the worker again at once. The plain files have no epoch that this would end.
        if let Some((options, on_progress)) = copy {
            drop(checked);
            let worker = options.worker.clone();
            let copied = self.copy_files(options, on_progress).await;
            return copied.map_err(|error| takeover::after(&worker, taken.epoch, error));
        }
        Box::pin(checked.finish(taken)).await
    }

    /// Refuses to cut a legacy worker alone at a restore point where the rest of its job would not find it again.
    pub(crate) async fn refuse_lone_cut(
        &self,
        worker: &crate::domain::WorkerRef,
        point: crate::domain::RestorePoint,
    ) -> Result<(), ClientError> {
        let Some(checkpoint) = self.checkpoint_now(worker, point).await? else {
            return Ok(());
        };
        let listed = self.list_journals(None, Some(worker), super::Floor::Linearizable);
        let listed = listed::listed(listed.await?);
        match crate::codec::wire::checkpoint_id_from_pb(checkpoint.id) {
            Ok(to) => legacy::refuse_lone_cut(self, worker, &listed, to).await,
            Err(_) => Ok(()),
        }
    }
}
