//! Derives the kinds of the workers that were stored before version 19 of the cluster.
//!
//! This happens once for each worker: when the cluster reaches that version, or when its job is
//! restored from an older archive. Nothing stored tells a mirror from a plain writer, so a mirror
//! gets its kind when it next opens the worker.

use std::collections::BTreeMap;

use crate::{
    domain::{JobName, JournalId, JournalKind, Offset, WorkerId, WorkerKind},
    pb::KindSource,
    rules::{State, StoreChange, Worker, legacy::DEPARTURE},
};

impl State {
    pub(in crate::rules) fn derive_kinds(&mut self, job: &JobName, changes: &mut Vec<StoreChange>) {
        let workers = || self.job(job).into_iter().flatten();
        let has_committed = |it: &Worker| it.checkpoints.values().any(|it| !it.found);
        let is_only_registered = |it: &Worker| it.is_in_roster() && it.journals.is_empty();
        let has_members =
            workers().any(|it| !it.is_program() && (has_committed(it) || is_only_registered(it)));
        let unrecorded = workers().filter(|it| it.kind_source == KindSource::Unspecified);
        let derived = unrecorded.map(|it| (it.id, self.derive_kind(it, has_members)));

        for (id, (kind, source)) in Vec::from_iter(derived) {
            self.change_kind(id, kind, changes);
            let worker = &self.workers[&id];
            let is_removed_by_operator = !worker.is_in_roster()
                && !self.recovery(job).is_left_out(id)
                && worker.succession.by != DEPARTURE;
            let worker = self.worker_mut(id);
            (worker.kind_source, worker.is_removed_by_operator) = (source, is_removed_by_operator);
            changes.push(StoreChange::Worker(id));
            if !kind.is_member() {
                self.forget_left_out(id, changes);
            }
            self.derive_left_out(id, changes);
        }
    }

    /// `has_members`: a worker of the job has committed a checkpoint, or was opened for that.
    fn derive_kind(&self, worker: &Worker, has_members: bool) -> (WorkerKind, KindSource) {
        let certain = |kind| (kind, KindSource::Stored);
        let newest = worker.newest_checkpoint();
        let mut families = self.families(worker).into_values();
        let is_in_library_job = self.recovery(&worker.name.job).resumes_itself;

        if worker.is_program() {
            certain(WorkerKind::Program)
        } else if newest.is_some_and(|it| !it.found) || worker.journals.is_empty() {
            certain(WorkerKind::Member)
        } else if is_in_library_job {
            let of_files = format!("{}.journal", worker.name.worker);
            let mut journals = worker.journals.values().map(|id| &self.journals[id]);
            match journals.any(|it| it.kind == JournalKind::Ops && it.name.as_str() == of_files) {
                true => certain(WorkerKind::Member),
                false => certain(WorkerKind::Writer),
            }
        } else if newest.is_some() || families.any(|it| !it.logs.is_empty()) {
            certain(WorkerKind::Wallaroo)
        } else if self.recovery(&worker.name.job).is_left_out(worker.id) {
            // A rollback has removed it, and its next open as a member would empty it.
            (WorkerKind::Writer, KindSource::Change)
        } else if has_members {
            // It may be about to make its first checkpoint, so the line must go on waiting for it.
            (WorkerKind::Member, KindSource::Upgrade)
        } else {
            (WorkerKind::Writer, KindSource::Upgrade)
        }
    }

    /// Has a member's checkpoints keep the bytes that earlier ones have covered, in the journals that they leave out.
    fn derive_left_out(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        let worker = &self.workers[&id];
        if worker.kind != WorkerKind::Member {
            return;
        }
        // The checkpoints that have covered these journals have expired.
        let journals = worker.journals.values().map(|id| &self.journals[id]);
        let is_covered = |id| worker.checkpoints.values().any(|it| it.covered(id).0 > 0);
        let forgotten = journals.filter(|it| it.once_covered.0 > 0 && !is_covered(it.id));
        let mut ends: BTreeMap<JournalId, Offset> =
            forgotten.map(|it| (it.id, it.once_covered)).collect();

        for checkpoint in self.worker_mut(id).checkpoints.values_mut() {
            let mut left_out = ends.clone();
            left_out.retain(|journal, _| checkpoint.covered(*journal) == Offset::ZERO);
            ends.extend(checkpoint.offsets.iter().filter(|it| it.1.0 > 0));
            if !left_out.is_empty() {
                checkpoint.left_out = left_out;
                changes.push(StoreChange::Checkpoint(id, checkpoint.id));
            }
        }
    }
}
