//! The steps of a restore, in their order; the same for every worker.

use std::path::PathBuf;

use super::{
    fetch::{self, Fetched},
    folds::{self, Folds, Released},
    native::{self, current_files},
    options::{Restore, RestorePhase},
    owner::Created,
    report::{Replayed, RestoreReport, RestoredJournal},
    resume::Notes,
    segmented::Segmented,
    space::{self, Needed},
    staging::Staging,
    strategy::{Found, Strategy},
    takeover,
};
use crate::{
    client::{Client, ClientError, Floor, identity::Provenance},
    domain::{JournalKind, TakenOver},
    env::task,
};

/// A restore that nothing speaks against, before its takeover.
pub(in crate::client) struct Checked<'a> {
    restore: Restore<'a>,
    strategy: Strategy,
    is_scanned: bool,
    needed: Vec<Needed>,
    in_segments: Segmented,
    created: Created,
}

impl<'a> Checked<'a> {
    /// Checks the target, and creates what is missing around it.
    pub(super) async fn new(mut restore: Restore<'a>, found: Found) -> Result<Self, ClientError> {
        let mut needed = found.needed();
        needed.retain(|it| !restore.skips_history || it.kind == JournalKind::Raw);
        let in_segments = found
            .in_segments(restore.client, &restore.options.worker)
            .await?;
        let mut strategy = found.strategy;
        restore.options.endpoint = strategy.endpoint();
        let checking = move || {
            let created = strategy.check()?;
            Ok::<_, ClientError>((strategy, created))
        };
        let (strategy, created) = task::blocking(checking).await?;
        Ok(Self {
            restore,
            strategy,
            is_scanned: found.is_scanned,
            needed,
            in_segments,
            created,
        })
    }

    /// Makes all checks for the worker of a job, whose takeover is left to the caller.
    pub(in crate::client) async fn of_worker(
        client: &'a Client,
        options: super::RestoreOptions,
        resume: super::Resume,
    ) -> Result<Self, ClientError> {
        let mut restore = Restore::new(client, options, &|_| {}).await?;
        (restore.skips_history, restore.resume) = (true, Some(resume));
        let mut found = Found::find(client, &restore.options, super::Goal::Worker).await?;
        if let Strategy::Native(native) = &mut found.strategy {
            native.target.takes_force = false;
        }
        let (worker, needed) = (restore.options.worker.clone(), found.needed());
        let checked = Self::new(restore, found).await?;
        Self::try_out(client, std::slice::from_ref(&checked)).await?;

        // Files that are there already need no second copy.
        if native::has_volume(&super::old_content_of(&checked.restore.options.to)?) {
            return Ok(checked);
        }
        let parent = checked.strategy.staging().parent;
        for ops in needed.iter().filter(|it| it.kind == JournalKind::Ops) {
            let journal = (&worker.journal(ops.name.clone()), ops.end);
            Box::pin(current_files::check_space(
                client,
                journal,
                ops.bytes(),
                &parent,
            ))
            .await?;
        }
        Ok(checked)
    }

    /// Checks that the restores have enough space together, and that each can begin.
    pub(super) async fn try_out(client: &Client, restores: &[Self]) -> Result<(), ClientError> {
        let needs: Vec<_> = restores
            .iter()
            .map(|one| one.strategy.need(&one.restore.options, &one.needed))
            .collect();
        if let Some(first) = restores.first() {
            space::check(client, &first.strategy.staging().parent, &needs).await?;
        }
        for one in restores {
            let (place, needed) = (one.strategy.staging(), one.needed.clone());
            let in_segments = one.in_segments.clone();
            task::blocking(move || Staging::try_out(&place, &needed, &in_segments)).await?;
        }
        Ok(())
    }

    pub(super) async fn take_over(&self) -> Result<TakenOver, ClientError> {
        self.restore.report(RestorePhase::TakingOver, 0, 0);
        let Restore {
            client,
            options,
            rollback_epoch,
            ..
        } = &self.restore;
        takeover::take_over(client, options, None, *rollback_epoch).await
    }

    /// Ties the takeover to a rollback.
    pub(super) fn follow_rollback(&mut self, rollback_epoch: u64) {
        self.restore.rollback_epoch = Some(rollback_epoch);
    }

    /// Does everything that follows the takeover.
    pub(in crate::client) async fn finish(
        self,
        mut taken: TakenOver,
    ) -> Result<RestoreReport, ClientError> {
        let worker = self.restore.options.worker.clone();
        let finished = async {
            if let Strategy::Native(_) = self.strategy {
                let restore = &self.restore;
                Box::pin(restore.drop_unfinished_scan(&mut taken, self.is_scanned)).await?;
            }
            self.finish_taken(&mut taken).await
        };
        let finished = finished.await;
        finished.map_err(|error| takeover::after(&worker, taken.epoch, error))
    }

    pub(super) async fn finish_taken(
        self,
        taken: &mut TakenOver,
    ) -> Result<RestoreReport, ClientError> {
        let Self {
            restore,
            mut strategy,
            created, // dropped last, when the staging directory is gone
            ..
        } = self;
        strategy.retain_restorable(&restore.options, taken)?;
        let (place, epoch) = (strategy.staging(), taken.epoch);
        let (staging, mut left) = task::blocking(move || Staging::resume(&place, epoch)).await?;
        let restored = restore.run(strategy, &staging, taken).await;
        left.extend(task::blocking(move || staging.remove()).await);
        let (replayed, more) = restored?;
        created.keep();
        left.extend(more);
        Ok(RestoreReport {
            directory: restore.options.to,
            epoch: taken.epoch,
            checkpoint: taken.checkpoint,
            log_index: taken.log_index,
            journals: RestoredJournal::all(taken, &replayed),
            files: replayed.files,
            refused: replayed.refused,
            torn: replayed.torn,
            left,
            elapsed: restore.began.elapsed(),
            legacy: replayed.legacy,
        })
    }
}

/// Where the journals of a restore come from, and how they are staged.
pub(super) struct Sources {
    /// It names the base that is restored.
    client: Client,
    members: Vec<String>,
    /// A member has that base once it has applied the log up to here.
    base_index: u64,
    pub(super) folds: Folds,
    released: Released,
    pub(super) in_segments: Segmented,
}

impl Sources {
    /// Fetches what the staging directory lacks of the journals.
    pub(super) async fn fetch(
        &self,
        restore: &Restore<'_>,
        staging: &Staging,
        taken: &TakenOver,
    ) -> Result<Fetched, ClientError> {
        let Self {
            client,
            members,
            base_index,
            folds,
            released,
            in_segments,
        } = self;
        let options = &restore.options;
        let floor = Floor::LogIndex(taken.log_index.max(*base_index));
        let notes = Notes::open(
            (client, &options.worker),
            staging,
            taken,
            (folds, in_segments),
            floor,
        )
        .await?;
        staging.create_journals(taken, folds, in_segments)?;
        let told = |done, total| restore.report(RestorePhase::Fetching, done, total);
        let journals = staging.journals();
        fetch::fetch(
            client,
            options,
            (members.clone(), floor),
            taken,
            (folds, released),
            (&journals, notes),
            &told,
        )
        .await
    }
}

impl Restore<'_> {
    /// Fetches the journals into the staging directory, and replays them there.
    pub(crate) async fn remake(
        &self,
        strategy: &mut Strategy,
        staging: &Staging,
        taken: &mut TakenOver,
    ) -> Result<Replayed, ClientError> {
        let made = Box::pin(self.fetch_and_replay(strategy, staging, taken)).await;
        // A cut is the better explanation of whatever else went wrong.
        let made = self.check_uncut().await.and(made);
        if made.as_ref().is_err_and(|error| error.kind().is_outage()) {
            return made;
        }
        let removed = staging.remove_notes();
        made.and_then(|made| removed.map(|()| made))
    }

    async fn fetch_and_replay(
        &self,
        strategy: &mut Strategy,
        staging: &Staging,
        taken: &mut TakenOver,
    ) -> Result<Replayed, ClientError> {
        let (client, options) = (self.client, &self.options);
        let members = match &self.from {
            Some(address) => vec![address.clone()],
            None => fetch::healthy(client).await,
        };
        let base = folds::choose_base(client, &options.worker, taken).await?;
        let (client, folds) = (&base.client, base.folds);
        let foldable = folds::foldable(taken);
        let _kept = foldable.map(|(name, _)| client.hold(options.worker.journal(name.clone())));
        let journals = taken
            .journals
            .iter()
            .map(|(name, (_, kind, tail))| (name.clone(), *kind, *tail))
            .collect();
        let in_segments = strategy
            .in_segments(client, &options.worker, journals, folds.keys().next())
            .await?;
        let sources = Sources {
            client: client.clone(),
            members,
            base_index: base.log_index,
            folds,
            released: base.released,
            in_segments,
        };
        // Every round but the last cuts a journal.
        loop {
            if let Some(replayed) = Box::pin(strategy.make(self, &sources, staging, taken)).await? {
                let released = sources.released;
                return Ok(Replayed {
                    released,
                    ..replayed
                });
            }
            let staging = staging.clone();
            task::blocking(move || staging.clear()).await?;
        }
    }

    /// Fetches, replays and syncs in the staging directory, and puts the result into place. May have to raise the epoch once more.
    async fn run(
        &self,
        mut strategy: Strategy,
        staging: &Staging,
        taken: &mut TakenOver,
    ) -> Result<(Replayed, Vec<PathBuf>), ClientError> {
        let (client, options) = (self.client, &self.options);
        let replayed = self.remake(&mut strategy, staging, taken).await?;
        let total = taken.journals.values().map(|(_, _, tail)| tail.0).sum();
        self.report(RestorePhase::Finishing, 0, total);
        let rolled_back = taken.checkpoint.map(|id| (taken.epoch, id));
        let mut provenance = Provenance {
            rolled_back,
            ..Provenance::default()
        };
        provenance.confirm(client).await;
        let (strategy, taken_over) = {
            let (options, staging, taken) = (options.clone(), staging.clone(), taken.clone());
            let resume = self.resume;
            let completing = move || {
                strategy.complete((&options, resume), &staging, &taken, &provenance)?;
                // Nobody trusts the files of a job's volume before another resume has verified them.
                match resume.is_some() && native::has_volume(&staging.files()) {
                    true => staging.sync_identity()?,
                    false => staging.sync()?,
                }
                Ok::<_, ClientError>((strategy, taken))
            };
            task::blocking(completing).await?
        };
        // Somebody else may have taken over meanwhile; then these files must not appear.
        if !self.is_unfenced() {
            client
                .open_worker(&options.worker, Some(taken.epoch))
                .await?;
        }
        let staging = staging.clone();
        let placing = move || strategy.put_in_place(&staging, &taken_over);
        let left = task::blocking(placing).await?;
        self.report(RestorePhase::Finishing, total, total);
        Ok((replayed, left))
    }
}
