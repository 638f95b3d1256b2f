//! Raises a worker's epoch, and cuts its journals at the restore point.

use std::collections::{BTreeMap, BTreeSet};

use super::{Outcome, set_endpoint::bounded};
use crate::{
    domain::{
        Addresses, Consent, Epoch, JournalId, JournalKind, JournalName, Offset, Rejected,
        RestorePoint, TakenOver, TakeoverInfo, WorkerId, WorkerRef,
        wire::{
            CodecError, addresses_from_pb, addresses_to_pb, checkpoint_id_from_pb, required,
            worker_from_pb, worker_to_pb,
        },
    },
    pb,
    planted::{self, Bug},
    rules::{Checkpoint, State, StoreChange, Worker, kinds::Action},
};

/// Raises a worker's epoch, which fences the old incarnation, and cuts its journals at the restore point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Takeover {
    /// The worker.
    pub worker: WorkerRef,
    /// Refuse the takeover unless this is the current epoch.
    pub expected_epoch: Option<Epoch>,
    /// Where to cut the journals. Drops later checkpoints, and earlier ones that cover bytes that are cut off.
    pub point: RestorePoint,
    /// Who takes over, as free text; at most 255 bytes are kept.
    pub by: String,
    /// The proposer's wall clock, in milliseconds since 1970.
    pub at_unix_ms: u64,
    /// The addresses of the new incarnation, which get a new generation; `None` leaves the known ones.
    pub endpoint: Option<Addresses>,
    /// `None` in a request of release 0.6.0, which knows no consent.
    pub consent: Option<Consent>,
}

impl State {
    pub(super) fn take_over_on_request(
        &mut self,
        log_index: u64,
        takeover: &Takeover,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let is_news = self.is_takeover_news(takeover);
        let outcome = self.take_over(log_index, takeover, changes)?;
        if let (true, Outcome::TakenOver(taken)) = (is_news, &outcome) {
            self.list_takeover(takeover, taken.checkpoint, changes);
        }
        Ok(outcome)
    }

    pub(in crate::rules) fn take_over(
        &mut self,
        log_index: u64,
        takeover: &Takeover,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&takeover.worker)?;
        if let Some(expected) = takeover.expected_epoch {
            worker.fence(expected)?;
        }
        let id = worker.id;
        let before = self.tails(id);
        if takeover.point != RestorePoint::Latest && worker.checkpoints.is_empty() {
            self.check_kind(worker, Action::GoBack)?;
        }
        let point = self.checkpoint_at(worker, takeover.point)?.cloned();
        self.check_takeover(worker, takeover, point.as_ref())?;
        let newest = worker.newest_checkpoint().map(|it| it.id);
        let is_rolled_back = point
            .as_ref()
            .is_some_and(|it| self.is_rolled_back_to(worker, it.id));

        self.return_job_of(id, changes);
        if let Some(point) = &point {
            self.roll_back(id, point, changes);
            if !is_rolled_back {
                self.note_lone_rollback(id, (point.id, newest), log_index, changes);
                if self.line_waits_for(&self.workers[&id]) {
                    let WorkerRef { job, worker } = &takeover.worker;
                    self.note_retry(job, Some(worker.as_str()), takeover.at_unix_ms, changes);
                }
            }
        } else {
            self.cut_to_restart(id, changes);
        }
        if let Some(addresses) = &takeover.endpoint {
            self.replace_endpoint(id, addresses, &takeover.by, takeover.at_unix_ms);
        }
        self.rejoin(id, changes);
        self.worker_mut(id).is_abandoned = false;
        let info = TakeoverInfo {
            by: bounded(&takeover.by),
            at_unix_ms: takeover.at_unix_ms,
            log_index,
        };
        let mut journals = self.fence_worker(id, info, changes);
        // Otherwise a repetition of this takeover would count as a rollback of one worker alone.
        if is_rolled_back && self.needs_consent() {
            self.note_joined(id, changes);
        }
        let worker = &self.workers[&id];
        if let Some(point) = &point {
            // A restore gives only the journals of the checkpoint.
            journals.retain(|_, (journal, ..)| {
                !self.is_left_alone(worker, *journal, point)
                    && !point.left_out.contains_key(journal)
            });
        }
        Ok(Outcome::TakenOver(TakenOver {
            epoch: worker.epoch,
            endpoint: worker.endpoint.clone(),
            checkpoint: point.map(|point| point.id),
            journals,
            cut: self.cut_since(id, &before),
            log_index,
        }))
    }

    /// The tails of a worker's journals.
    fn tails(&self, id: WorkerId) -> BTreeMap<JournalId, Offset> {
        let journals = self.workers[&id].journals.values();
        let tail = |id: &JournalId| Some((*id, self.journals.get(id)?.tail));
        journals.filter_map(tail).collect()
    }

    /// The journals of a worker that are shorter than they were, with their earlier tails.
    fn cut_since(
        &self,
        id: WorkerId,
        before: &BTreeMap<JournalId, Offset>,
    ) -> BTreeMap<JournalName, Offset> {
        let is_cut = |id: &JournalId, before: Offset| {
            let now = self.journals.get(id).map(|journal| journal.tail);
            now.is_some_and(|now| now < before)
        };
        let journals = self.workers[&id].journals.iter();
        let cut = journals.filter_map(|(name, id)| Some((name.clone(), *id, *before.get(id)?)));
        cut.filter(|(_, id, before)| is_cut(id, *before))
            .map(|(name, _, before)| (name, before))
            .collect()
    }

    /// The journals that a checkpoint applies to: all of the worker's, or, if it was recognised in a legacy family, only that
    /// family's.
    fn scope(&self, id: WorkerId, point: &Checkpoint) -> BTreeSet<JournalId> {
        let worker = &self.workers[&id];
        if !point.found {
            return worker.journals.values().copied().collect();
        }
        let mut families = self.families(worker).into_values();
        let is_of = |ops: JournalId| point.offsets.contains_key(&ops);
        let family = families.find(|family| family.ops.is_some_and(is_of));
        let parts = family.into_iter().flat_map(|family| {
            let logs = family.logs.into_iter().map(|(_, log)| log);
            logs.chain(family.ops)
        });
        parts.collect()
    }

    /// The checkpoint that a restore point means for `worker`; `None` for the latest bytes.
    fn checkpoint_at<'a>(
        &self,
        worker: &'a Worker,
        point: RestorePoint,
    ) -> Result<Option<&'a Checkpoint>, Rejected> {
        let id = match point {
            RestorePoint::Latest => return Ok(None),
            RestorePoint::Line if self.needs_consent() => match self.line_with(worker) {
                Some(line) => line,
                None => {
                    self.line(&worker.name.job)?;
                    let worker = worker.name.clone();
                    return Err(Rejected::NotInLine { worker });
                }
            },
            RestorePoint::Line => {
                let own = self
                    .removed_line_of(worker)
                    .filter(|_| !worker.is_in_roster());
                match own.or(self.removed_line(&worker.name.job)) {
                    Some(line) => line,
                    None => self.line(&worker.name.job)?.id,
                }
            }
            RestorePoint::Checkpoint(id) => id,
        };
        let checkpoint = worker.checkpoints.get(&id);
        let unknown = || Rejected::UnknownCheckpoint {
            worker: worker.name.clone(),
            id,
        };
        checkpoint.ok_or_else(unknown).map(Some)
    }

    /// Whether a rollback to `point` leaves a journal as it is, because none of it is the worker's later work.
    fn is_left_alone(&self, worker: &Worker, id: JournalId, point: &Checkpoint) -> bool {
        let Some(journal) = self.journals.get(&id) else {
            return false;
        };
        let left_out = point.left_out.get(&id);
        self.is_only_saved(worker, id, point)
            // A compaction has passed that end.
            || left_out.is_some_and(|end| journal.check_cut(*end).is_err())
    }

    /// Cuts off what a worker has written after `point`. Drops checkpoints that are later, or that need bytes which are cut off. If
    /// `point` was recognised in legacy journals, this affects only their family.
    pub(in crate::rules) fn roll_back(
        &mut self,
        id: WorkerId,
        point: &Checkpoint,
        changes: &mut Vec<StoreChange>,
    ) {
        let mut scope = self.scope(id, point);
        scope.retain(|journal| !self.is_left_alone(&self.workers[&id], *journal, point));
        let loses = |kept: &Checkpoint| {
            let mut scope = scope.iter();
            scope.any(|journal| kept.covered(*journal) > point.cut_at(*journal))
        };
        let shares = |kept: &Checkpoint| {
            let mut offsets = kept.offsets.keys();
            !point.found || offsets.any(|journal| scope.contains(journal))
        };
        let goes = |kept: &&Checkpoint| loses(kept) || kept.id > point.id && shares(kept);
        let dropped = self.workers[&id].checkpoints.values().filter(goes);
        let dropped: Vec<_> = dropped.map(|checkpoint| checkpoint.id).collect();
        self.drop_checkpoints(id, dropped, changes);
        for journal in &scope {
            self.cut_journal(*journal, point.cut_at(*journal), changes);
            let record = self.journals.get_mut(journal).filter(|_| point.found);
            if let Some(scan) = record.and_then(|record| record.scan.as_mut()) {
                scan.roll_back(point.id.number);
            }
        }
    }

    /// Raises a worker's epoch, which fences its incarnation, and with it every writer of its journals; returns the journals' tails.
    pub(in crate::rules) fn fence_worker(
        &mut self,
        owner: WorkerId,
        by: TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) -> BTreeMap<JournalName, (JournalId, JournalKind, Offset)> {
        let first_epoch = self.counters.first_epoch;
        if self.workers[&owner].epoch.era() < first_epoch.era() {
            self.end_restoration(owner, by.at_unix_ms, changes);
        }
        let worker = self.worker_mut(owner);
        worker.epoch = Epoch(worker.epoch.0 + 1).max(first_epoch);
        worker.succession = by;
        worker.stops = None;
        changes.push(StoreChange::Worker(owner));
        let worker = &self.workers[&owner];
        let mut fenced = BTreeMap::new();
        for (name, id) in &worker.journals {
            if let Some(journal) = self.journals.get_mut(id) {
                if !planted::has(Bug::NoFence) {
                    journal.fence(journal.next_token(worker.epoch));
                }
                changes.push(StoreChange::Journal(*id));
                fenced.insert(name.clone(), (*id, journal.kind, journal.tail));
            }
        }
        fenced
    }
}

impl From<Takeover> for pb::Takeover {
    fn from(takeover: Takeover) -> Self {
        Self {
            worker: Some(worker_to_pb(&takeover.worker)),
            expected_epoch: takeover.expected_epoch.map(|epoch| epoch.0),
            point: Some(takeover.point.into()),
            by: takeover.by,
            at_unix_ms: takeover.at_unix_ms,
            endpoint: takeover.endpoint.as_ref().map(addresses_to_pb),
            consent: takeover.consent.map(Into::into),
        }
    }
}

impl TryFrom<pb::Takeover> for Takeover {
    type Error = CodecError;
    fn try_from(takeover: pb::Takeover) -> Result<Self, CodecError> {
        use pb::restore_point::Point;
        let point = match required(
            "restore point",
            takeover.point.and_then(|point| point.point),
        )? {
            Point::Latest(_) => RestorePoint::Latest,
            Point::Line(_) => RestorePoint::Line,
            Point::Checkpoint(id) => RestorePoint::Checkpoint(checkpoint_id_from_pb(Some(id))?),
        };
        Ok(Self {
            worker: worker_from_pb(takeover.worker)?,
            expected_epoch: takeover.expected_epoch.map(Epoch),
            point,
            by: takeover.by,
            at_unix_ms: takeover.at_unix_ms,
            endpoint: takeover
                .endpoint
                .map(|addresses| addresses_from_pb(Some(addresses)))
                .transpose()?,
            consent: takeover.consent.map(Into::into),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn a_takeover_cuts_where_the_checkpoint_says_and_else_at_nothing() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        let (x, y) = (bench.open("j/a/x", 1), bench.open("j/a/y", 1));
        bench.append(&x, 0, "0123").unwrap();
        bench.append(&y, 0, "01").unwrap();
        bench.accept(&commit("j/a", 1, 1, &[("x", 2)]));
        bench.accept(&commit("j/a", 1, 2, &[("x", 4), ("y", 2)]));
        let z = bench.open("j/a/z", 1);
        let first = RestorePoint::Checkpoint(checkpoint(1));
        let (answer, changes) = bench.apply(&take_over("j/a", Some(1), first));
        let Ok(Outcome::TakenOver(taken)) = answer else {
            panic!("{answer:?}");
        };
        assert_eq!(
            (taken.epoch, taken.checkpoint),
            (Epoch(2), Some(checkpoint(1)))
        );
        let tails: Vec<_> = taken.journals.values().map(|(_, _, tail)| tail.0).collect();
        assert_eq!(tails, [2, 0, 0]);
        let cut = |opened: &OpenedJournal, at| StoreChange::Cut {
            journal: opened.journal,
            at: Offset(at),
        };
        let expected = [
            StoreChange::Checkpoint(WorkerId(1), checkpoint(2)),
            cut(&x, 2),
            cut(&y, 0),
            StoreChange::Worker(WorkerId(1)),
            StoreChange::Journal(x.journal),
            StoreChange::Journal(y.journal),
            StoreChange::Journal(z.journal),
        ];
        assert_eq!(changes, expected);
        // Every stream of before is fenced, also of the journal that was not cut.
        for stream in [&x, &y, &z] {
            let refused = bench.append(stream, 0, "late").unwrap_err();
            assert!(matches!(refused, Rejected::EpochFenced { .. }), "{refused}");
        }
        let x = bench.open("j/a/x", 2);
        assert_eq!(bench.append(&x, 2, "new"), appended(2, 5, 5));
    }

    #[test]
    fn a_takeover_at_the_latest_cuts_nothing_and_fences_all() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        let x = bench.open("j/a/x", 1);
        bench.append(&x, 0, "0123").unwrap();
        bench.accept(&commit("j/a", 1, 1, &[("x", 2)]));
        let taken = bench.take_over("j/a", RestorePoint::Latest);
        assert_eq!(taken.checkpoint, None);
        assert_eq!(bench.tail("j/a/x"), 4);
        assert_eq!(bench.checkpoints("j/a"), [1]);
        assert!(bench.append(&x, 4, "late").is_err());
    }

    #[test]
    fn a_takeover_at_the_line_keeps_what_the_slowest_worker_has() {
        let mut bench = Bench::default();
        for worker in ["j/a", "j/b"] {
            bench.open_worker(worker);
            let x = bench.open(&format!("{worker}/x"), 1);
            bench.append(&x, 0, "0123456789").unwrap();
        }
        for number in 1..=3 {
            bench.accept(&commit("j/a", 1, number, &[("x", number * 3)]));
        }
        bench.accept(&commit("j/b", 1, 2, &[("x", 5)]));
        let taken = bench.take_over("j/a", RestorePoint::Line);
        assert_eq!(taken.checkpoint, Some(checkpoint(2)));
        assert_eq!((bench.tail("j/a/x"), bench.tail("j/b/x")), (6, 10));
        assert_eq!(bench.checkpoints("j/a"), [1, 2]);
    }

    #[test]
    fn an_older_checkpoint_that_covers_more_goes_with_its_bytes() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        let x = bench.open("j/a/x", 1);
        bench.append(&x, 0, "0123456789").unwrap();
        bench.accept(&commit("j/a", 1, 1, &[("x", 3)]));
        bench.accept(&commit("j/a", 1, 2, &[("x", 8)]));
        bench.accept(&commit("j/a", 1, 3, &[("x", 5)]));
        // The newest covers 5 bytes, but the second needs 8.
        let refused = Rejected::CutBelowCheckpoint {
            journal: "j/a/x".parse().unwrap(),
            at: Offset(6),
            id: checkpoint(2),
            covered: Offset(8),
        };
        assert_eq!(bench.refuse(&truncate("j/a/x", 1, 6)), refused);
        bench.take_over("j/a", RestorePoint::Checkpoint(checkpoint(3)));
        assert_eq!(bench.checkpoints("j/a"), [1, 3]);
        assert_eq!(bench.tail("j/a/x"), 5);
    }

    #[test]
    fn takeovers_are_refused() {
        let none = Rejected::NoRecoveryLine {
            job: "j".parse().unwrap(),
            late: vec!["b".parse().unwrap()],
        };
        let unknown = Rejected::UnknownCheckpoint {
            worker: "j/a".parse().unwrap(),
            id: checkpoint(2),
        };
        let second = RestorePoint::Checkpoint(checkpoint(2));
        check([
            (
                take_over("nope/a", None, RestorePoint::Latest),
                unknown_job(),
            ),
            (
                take_over("j/nope", None, RestorePoint::Latest),
                unknown_worker(),
            ),
            (take_over("j/a", Some(1), RestorePoint::Latest), fenced(1)),
            (take_over("j/a", Some(3), RestorePoint::Line), fenced(3)),
            (take_over("j/a", Some(2), RestorePoint::Line), none.clone()),
            (take_over("j/b", None, RestorePoint::Line), none),
            (take_over("j/a", None, second), unknown),
        ]);
    }

    #[test]
    fn a_takeover_sets_the_endpoint_in_the_same_command() {
        let mut bench = prepared();
        bench.accept(&set_endpoint("j/a", None, 1));
        let kept = bench
            .take_over("j/a", RestorePoint::Latest)
            .endpoint
            .unwrap();
        assert_eq!((kept.generation, kept.addresses), (1, addresses(1)));
        let moves = |expected| {
            Command::Takeover(Takeover {
                worker: "j/a".parse().unwrap(),
                expected_epoch: Some(Epoch(expected)),
                point: RestorePoint::Latest,
                by: "mover".to_owned(),
                at_unix_ms: 9,
                endpoint: Some(addresses(2)),
                consent: None,
            })
        };
        bench.refuse(&moves(1));
        let Outcome::TakenOver(taken) = bench.accept(&moves(3)) else {
            panic!("not taken over")
        };
        let expected = Endpoint {
            generation: 2,
            addresses: addresses(2),
            by: "mover".to_owned(),
            at_unix_ms: 9,
        };
        assert_eq!(taken.endpoint, Some(expected));
    }

    #[test]
    fn workers_without_a_shared_checkpoint_are_all_late() {
        let mut bench = prepared();
        bench.accept(&commit("j/b", 1, 4, &[]));
        let late = Rejected::NoRecoveryLine {
            job: "j".parse().unwrap(),
            late: vec!["a".parse().unwrap(), "b".parse().unwrap()],
        };
        assert_eq!(bench.state.line(&"j".parse().unwrap()), Err(late));
        bench.accept(&commit("j/a", 2, 4, &[]));
        let line = bench.state.line(&"j".parse().unwrap()).unwrap();
        assert_eq!(line.id, checkpoint(4));
    }

    #[test]
    fn a_rejection_names_a_bounded_number_of_late_workers() {
        let mut bench = Bench::default();
        for number in 0..100 {
            bench.open_worker(&format!("j/{number:03}"));
        }
        let late = match bench.refuse(&take_over("j/000", None, RestorePoint::Line)) {
            Rejected::NoRecoveryLine { late, .. } => late,
            other => panic!("{other:?}"),
        };
        assert_eq!(late.len(), LATE_WORKERS_NAMED_MAX);
    }

    #[test]
    fn who_takes_over_is_kept_up_to_a_bound_and_never_half_a_character() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        bench.accept(&Command::Takeover(Takeover {
            worker: "j/a".parse().unwrap(),
            expected_epoch: Some(Epoch(1)),
            point: RestorePoint::Latest,
            by: format!("x{}", "€".repeat(100)),
            at_unix_ms: 1,
            endpoint: None,
            consent: None,
        }));
        let worker = bench.state.worker(&"j/a".parse().unwrap()).unwrap();
        let kept = &worker.succession.by;
        assert_eq!(*kept, format!("x{}", "€".repeat(84)));
        assert!(kept.len() <= NAME_BYTES_MAX);
    }
}
