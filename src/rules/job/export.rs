//! A job's records without its workers of `run`, as the archive keeps them.

use std::collections::BTreeMap;

use super::{Recovery, has, sorted};
use crate::{
    domain::{
        CheckpointId, ClusterVersion, Epoch, JobId, JobName, JournalId, JournalKind, Offset,
        Retention, WorkerId, WorkerRef, Writer,
    },
    rules::{JobRecord, Journal, State, StoreChange, Worker},
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JobExport {
    pub(crate) job: JobName,
    /// With their checkpoints.
    pub(crate) workers: Vec<Worker>,
    /// Without the nameless journals of their bases.
    pub(crate) journals: Vec<Journal>,
    /// The [views of their saved states](State::saved_views).
    pub(crate) saved: Vec<Journal>,
    pub(crate) recovery: Recovery,
    /// The job's own retention with its bound of old history, and the cluster's defaults.
    pub(crate) retention: Option<(Retention, Option<u64>)>,
    pub(crate) defaults: Option<(Retention, Option<u64>)>,
    /// The job's own size limit, and the cluster's default.
    pub(crate) max_bytes: Option<u64>,
    pub(crate) default_max_bytes: Option<u64>,
    /// Two counters of the cluster, below which nothing may be given out again.
    pub(crate) first_epoch: Epoch,
    pub(crate) last_deleted_writer: Writer,
}

impl JobExport {
    /// All that has bytes: the journals, and then their saved states.
    pub(crate) fn stored(&self) -> impl Iterator<Item = &Journal> {
        self.journals.iter().chain(&self.saved)
    }
}

/// A restore takes out the workers whose journals it does not read, or cannot read.
impl JobExport {
    pub(crate) fn has_checkpoints(&self) -> bool {
        self.workers.iter().any(|it| !it.checkpoints.is_empty())
    }

    /// Drops the other workers' journals. Their checkpoints stay and cover nothing, so the result
    /// serves only to read this worker.
    pub(crate) fn keep_only_journals_of(&mut self, name: &WorkerRef) {
        for other in self.workers.iter_mut().filter(|it| it.name != *name) {
            other.journals.clear();
            for checkpoint in other.checkpoints.values_mut() {
                checkpoint.offsets.clear();
                checkpoint.released.clear();
                checkpoint.left_out.clear();
            }
        }
        self.drop_unowned_journals();
    }

    /// Gives a worker without checkpoints its journals from an earlier export of the same cluster.
    /// Returns false if that export lacks the worker, or has an earlier worker of the same name.
    pub(crate) fn take_journals_of(&mut self, name: &WorkerRef, earlier: &Self) -> bool {
        let Some(worker) = self.workers.iter_mut().find(|it| it.name == *name) else {
            return false;
        };
        let Some(old) = earlier.workers.iter().find(|it| it.id == worker.id) else {
            return false;
        };

        worker.journals.clone_from(&old.journals);
        self.journals.retain(|it| it.owner != old.id);
        let journals = earlier.journals.iter().filter(|it| it.owner == old.id);
        self.journals.extend(journals.cloned());
        true
    }

    /// Gives up the journals of some workers. `line` is the job's recovery line.
    ///
    /// In a job with checkpoints those workers stay, but are empty. Without them, the checkpoints
    /// of the other workers would count as complete.
    pub(crate) fn lose_workers(&mut self, names: &[&WorkerRef], line: Option<CheckpointId>) {
        if !self.has_checkpoints() {
            self.workers.retain(|it| !names.contains(&&it.name));
        }

        let recovery = &mut self.recovery;
        recovery.adopt_removed_line();
        let line = line.or(recovery.recorded_line());
        let of_line = line.and_then(|it| recovery.recorded_workers(it));
        let of_line = of_line.unwrap_or_default().to_vec();
        for worker in &mut self.workers {
            if !names.contains(&&worker.name) {
                continue;
            }
            let has_made_line = line.is_some_and(|it| worker.checkpoints.contains_key(&it));
            worker.journals.clear();
            worker.checkpoints.clear();
            recovery.lose_removed_worker(worker.id);
            for savepoint in &mut recovery.savepoints {
                savepoint.is_lost |= has(&savepoint.workers, worker.id);
            }

            // The line may need a worker that has left since, and may not need one that has joined.
            if has(&of_line, worker.id) || worker.is_in_roster() && has_made_line {
                worker.unretire();
                recovery.rosters.clear();
                recovery.has_lost_line = true;
            }
        }
        self.drop_unowned_journals();
    }

    fn drop_unowned_journals(&mut self) {
        let owners = self.workers.iter().filter(|it| !it.journals.is_empty());
        let owners = sorted(owners.map(|it| it.id));
        self.journals.retain(|it| has(&owners, it.owner));
        self.saved.retain(|it| has(&owners, it.owner));
    }
}

impl Recovery {
    /// IMPORTANT: an import gives workers new numbers, so this must have every list of them.
    fn worker_lists(&mut self) -> Vec<&mut Vec<WorkerId>> {
        let mut lists = vec![&mut self.left_out];
        lists.extend(self.rosters.iter_mut().map(|it| &mut it.workers));
        for removal in &mut self.removals {
            let rosters = removal.rosters.iter_mut().chain(&mut removal.line);
            lists.extend(rosters.map(|it| &mut it.workers));
            lists.extend([&mut removal.workers, &mut removal.others]);
        }
        lists.extend(self.discards.iter_mut().map(|it| &mut it.workers));
        lists.extend(self.spent.iter_mut().map(|it| &mut it.workers));
        lists.extend(self.savepoints.iter_mut().map(|it| &mut it.workers));
        if let Some(it) = &mut self.rollback {
            lists.extend([
                &mut it.workers,
                &mut it.waiting,
                &mut it.retired,
                &mut it.returned,
            ]);
        }
        lists
    }
}

impl State {
    /// The first job after this name, even if it has only a limit.
    pub(crate) fn job_after(&self, last: Option<&JobName>) -> Option<JobName> {
        use std::ops::Bound::{Excluded, Unbounded};
        let after = (last.map_or(Unbounded, Excluded), Unbounded);
        let existing = self.jobs.range::<JobName, _>(after).next();
        let limited = self.job_limits.max_bytes.keys();
        let mut limited = limited.filter(|it| Some(it.as_str()) > last.map(JobName::as_str));
        let limited = limited.find_map(|it| it.parse().ok());
        existing
            .map(|(name, _)| name.clone())
            .into_iter()
            .chain(limited)
            .min()
    }

    /// A job's native, Wallaroo and mirrored workers.
    pub(crate) fn journaled_workers(&self, job: &JobName) -> impl Iterator<Item = &Worker> {
        self.workers_of(job).filter(|it| !it.is_program())
    }

    /// The job's records without any worker.
    pub(crate) fn export_settings(&self, job: &JobName) -> JobExport {
        let mut recovery = self.recovery(job).clone();
        if recovery.archives_run_only {
            recovery = Recovery {
                archives_run_only: true,
                partial_rewinds: recovery.partial_rewinds,
                stop: recovery.stop,
                ..Recovery::default()
            };
        }
        // A new cluster has no bookmarks of `run`.
        recovery.savepoints.retain(|it| it.checkpoint.is_some());
        recovery.rewind = None;
        recovery.appended_unix_s = 0;

        let setting = |id| Some((self.job_record(id)?.retention, self.keep_bytes_in(id)));
        JobExport {
            job: job.clone(),
            workers: Vec::new(),
            journals: Vec::new(),
            saved: Vec::new(),
            recovery,
            retention: self.jobs.get(job).and_then(|it| setting(it.record?)),
            defaults: setting(JobId::DEFAULTS),
            max_bytes: self.job_limits.max_bytes.get(job.as_str()).copied(),
            default_max_bytes: self.job_limits.default_max_bytes,
            first_epoch: self.counters.first_epoch,
            last_deleted_writer: self.counters.last_deleted_writer,
        }
    }

    pub(crate) fn export_job(&self, job: &JobName) -> JobExport {
        let mut export = self.export_settings(job);
        if !export.recovery.archives_run_only {
            export.workers = self.journaled_workers(job).cloned().collect();
            let ids = export.workers.iter().flat_map(|it| it.journals.values());
            export.journals = ids
                .map(|id| Journal {
                    writer_open: false,
                    ..self.journals[id].clone()
                })
                .collect();
            let saved = export.journals.iter().flat_map(|it| self.saved_views(it));
            export.saved = saved.collect();
        }
        export
    }

    /// Adds a job to the first state of a new cluster, after its workers of `run`. Everything gets
    /// new numbers. Returns the journals and their saved states by their old [`Journal::view_id`];
    /// the caller stores their bytes.
    pub(crate) fn import_job(
        &mut self,
        mut it: JobExport,
        changes: &mut Vec<StoreChange>,
    ) -> BTreeMap<(JournalId, Offset), Journal> {
        let counters = &mut self.counters;
        counters.version = ClusterVersion::NEWEST;
        counters.first_epoch = counters.first_epoch.max(it.first_epoch);
        counters.last_deleted_writer = counters.last_deleted_writer.max(it.last_deleted_writer);

        self.import_limits(&it, changes);

        // The export may be of release 0.5.0.
        it.recovery.adopt_removed_line();

        // A worker may have become one of `run` after the export.
        it.workers
            .retain(|worker| self.worker(&worker.name).is_err());
        let listed = it
            .recovery
            .worker_lists()
            .into_iter()
            .flat_map(|it| it.clone());
        let old = sorted(listed.chain(it.workers.iter().map(|it| it.id)));
        let new: BTreeMap<_, _> = old
            .into_iter()
            .zip((self.counters.next_worker..).map(WorkerId))
            .collect();
        self.counters.next_worker += new.len() as u64;

        let archived: BTreeMap<_, _> = it.journals.into_iter().map(|it| (it.id, it)).collect();
        let mut journals = BTreeMap::new();
        for mut worker in it.workers {
            worker.id = new[&worker.id];
            for id in worker.journals.values_mut() {
                let journal = self.import_journal(&archived[id], worker.id, changes);
                journals.insert(std::mem::replace(id, journal.id), journal);
            }

            // The old log's indexes mean nothing here.
            worker.succession.log_index = 0;
            for checkpoint in worker.checkpoints.values_mut() {
                for offsets in [
                    &mut checkpoint.offsets,
                    &mut checkpoint.released,
                    &mut checkpoint.left_out,
                ] {
                    let known = offsets.iter();
                    let known = known.filter_map(|(id, at)| Some((journals.get(id)?.id, *at)));
                    *offsets = known.collect();
                }
                checkpoint.log_index = 0;
                changes.push(StoreChange::Checkpoint(worker.id, checkpoint.id));
            }
            changes.push(StoreChange::Worker(worker.id));
            self.register(worker);
        }

        for worker in it.recovery.worker_lists().into_iter().flatten() {
            *worker = new[worker];
        }
        for discard in &mut it.recovery.discards {
            discard.log_index = 0;
        }
        // An unfinished rewind has ended with the lost cluster.
        it.recovery.partial_rewinds.retain(|it| !it.is_open);
        self.change_recovery(&it.job, changes, |recovery| *recovery = it.recovery);
        self.derive_kinds(&it.job, changes);

        let own = self.workers_of(&it.job).map(|it| JobId(it.id.0)).min();
        let settings = [
            (own, Some(it.job), it.retention),
            (Some(JobId::DEFAULTS), None, it.defaults),
        ];
        for (id, job, setting) in settings {
            if let Some((id, (retention, keep_bytes))) = id.zip(setting) {
                self.put_job_record(JobRecord { id, job, retention });
                self.put_keep_bytes(id, keep_bytes);
                changes.push(StoreChange::Job(id));
            }
        }
        self.import_views(journals, &it.saved, changes)
    }

    fn import_limits(&mut self, it: &JobExport, changes: &mut Vec<StoreChange>) {
        let limits = &mut self.job_limits;
        limits.default_max_bytes = it.default_max_bytes.or(limits.default_max_bytes);
        let own = it.max_bytes.map(|bytes| (it.job.to_string(), bytes));
        limits.max_bytes.extend(own);
        changes.push(StoreChange::Job(JobId::LIMITS));
    }

    /// Gives the new journals their saved states. Returns both by their old [`Journal::view_id`].
    fn import_views(
        &mut self,
        journals: BTreeMap<JournalId, Journal>,
        saved: &[Journal],
        changes: &mut Vec<StoreChange>,
    ) -> BTreeMap<(JournalId, Offset), Journal> {
        let mut views = BTreeMap::new();
        for view in saved {
            if let Some(journal) = journals.get(&view.id) {
                views.insert(view.view_id(), self.import_saved(journal.id, view, changes));
            }
        }
        for journal in journals.values() {
            self.compact_longest_saved(journal.id, changes);
        }
        views.extend(
            journals
                .into_iter()
                .map(|(id, it)| ((id, it.own_from()), it)),
        );
        views
    }

    fn import_journal(
        &mut self,
        old: &Journal,
        owner: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) -> Journal {
        let id = JournalId(self.counters.next_journal);
        let base = JournalId(id.0 + 1);
        self.counters.next_journal += 2;

        let mut journal = Journal {
            id,
            owner,
            ..old.clone()
        };
        if let Some(fold) = &mut journal.fold {
            fold.base = base;
            self.put_journal(Journal {
                base_of: Some(id),
                tail: fold.base_end,
                scan: None,
                ..Journal::empty(base, owner, (old.name.clone(), JournalKind::Ops), old.token)
            });
        }
        self.put_journal(journal.clone());
        changes.extend([id, base].map(StoreChange::Journal));
        journal
    }
}
