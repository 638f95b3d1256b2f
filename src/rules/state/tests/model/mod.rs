//! The naive model: nothing but the list of what was accepted, from which everything is told anew each time.
//!
//! Every byte of a journal carries the token that wrote it: a retry is a range of bytes that are all the caller's own.

mod answers;
mod lease;
mod refusals;

use super::*;
use crate::{
    codec::ops::padding,
    domain::{Endpoint, JournalName, OffsetRange, TakeoverInfo, limits::APPEND_BYTES_MAX},
    rules::journal::Fold,
};

/// What was accepted, with its log index.
#[derive(Debug, Clone)]
enum Fact {
    /// A batch of appends is several facts, of one append each.
    Command(Command),
    Membership(Vec<Member>),
}

#[derive(Debug, Default)]
pub(super) struct Model {
    accepted: Vec<(u64, Fact)>,
}

/// Everything, as the facts tell it.
#[derive(Debug, Default)]
pub(super) struct World {
    pub(super) workers: Vec<ToldWorker>,
    pub(super) journals: Vec<ToldJournal>,
    /// Journals that became the beginning of others.
    bases: Vec<ToldJournal>,
    pub(super) members: Vec<Member>,
    nodes_given: u64,
    version: ClusterVersion,
    journals_given: u64,
    workers_given: u64,
    last_deleted_writer: u64,
    /// The newest epoch of any worker that was removed.
    last_removed_epoch: u64,
    /// By job; `None`: the defaults.
    retentions: BTreeMap<Option<JobName>, Retention>,
    /// Of those that have a retention.
    keep_bytes: BTreeMap<Option<JobName>, Option<u64>>,
}

#[derive(Debug)]
pub(super) struct ToldWorker {
    id: WorkerId,
    pub(super) name: WorkerRef,
    epoch: u64,
    pub(super) retired_at: Option<u64>,
    pub(super) succession: Vec<TakeoverInfo>,
    pub(super) checkpoints: Vec<ToldCheckpoint>,
    /// Each set of addresses that it ever had.
    endpoints: Vec<(Addresses, String, u64)>,
    pub(super) lease: Option<lease::ToldLease>,
}

#[derive(Debug)]
pub(super) struct ToldCheckpoint {
    pub(super) id: CheckpointId,
    offsets: BTreeMap<JournalName, u64>,
    log_index: u64,
    at_unix_ms: u64,
}

#[derive(Debug)]
pub(super) struct ToldJournal {
    pub(super) id: JournalId,
    pub(super) name: JournalRef,
    pub(super) kind: JournalKind,
    pub(super) bytes: Vec<(u8, FencingToken)>,
    pub(super) token: FencingToken,
    /// The newest writer has been heard of since it ended, or has not ended.
    pub(super) writer_open: bool,
    /// Who opened each writer, by its number; 0: nobody that said so.
    openers: BTreeMap<Writer, u64>,
    pub(super) cuts: u64,
    pub(super) fold: Option<Fold>,
}

impl ToldWorker {
    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn generation(&self) -> u64 {
        self.endpoints.len() as u64
    }

    pub(super) fn endpoint(&self) -> Option<Endpoint> {
        let (addresses, by, at_unix_ms) = self.endpoints.last()?.clone();
        Some(Endpoint {
            generation: self.generation(),
            addresses,
            by,
            at_unix_ms,
        })
    }

    /// The addresses are those that followed the generation.
    fn is_retry(&self, set: &SetEndpoint) -> bool {
        let followed = set
            .expected_generation
            .map(|expected| expected.checked_add(1));
        let last = self.endpoints.last().map(|(addresses, ..)| addresses);
        followed == Some(Some(self.generation())) && last == Some(&set.addresses)
    }

    fn fence(&self, held: Epoch) -> Result<(), Rejected> {
        if held.0 == self.epoch() {
            return Ok(());
        }
        Err(Rejected::EpochFenced {
            worker: self.name.clone(),
            held,
            current: Epoch(self.epoch()),
            succession: self.succession.last().unwrap().clone(),
        })
    }
}

impl ToldJournal {
    pub(super) fn tail(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn covered(&self, checkpoint: &ToldCheckpoint) -> u64 {
        let offset = checkpoint.offsets.get(&self.name.journal);
        offset.copied().unwrap_or(0)
    }

    fn next_writer(&mut self, epoch: u64) {
        self.token = token(epoch, self.token.writer.0 + 1);
        self.writer_open = false;
        self.openers.insert(self.token.writer, 0);
    }

    fn cut(&mut self, at: u64) -> bool {
        let cuts = at < self.tail();
        self.bytes
            .truncate(usize::try_from(at).unwrap_or(usize::MAX));
        self.cuts += u64::from(cuts);
        cuts
    }

    /// Refuses offsets at which the files of a folded journal were never right.
    fn check_cut(&self, at: Offset) -> Result<(), Rejected> {
        let cut_min = self.fold.map_or(Offset(0), |fold| fold.cut_min);
        if at == Offset(0) || at >= cut_min {
            return Ok(());
        }
        Err(Rejected::WrongOffset {
            journal: self.id,
            at,
            tail: Offset(self.tail()),
        })
    }

    /// True when every byte of the range is there and was written under this token.
    fn are_all_of(&self, token: FencingToken, from: u64, to: u64) -> bool {
        let of = |at: u64| self.bytes.get(usize::try_from(at).ok()?).map(|byte| byte.1);
        to <= self.tail() && (from..to).all(|at| of(at) == Some(token))
    }
}

impl World {
    fn tell(&mut self, log_index: u64, fact: &Fact) {
        let command = match fact {
            Fact::Command(command) => command,
            Fact::Membership(members) => return self.tell_members(members),
        };
        match command {
            Command::Append(batch) => {
                for append in &batch.appends {
                    let bytes = append.data.iter().map(|byte| (*byte, append.token));
                    let journal = self.by_number_mut(append.journal).unwrap();
                    journal.bytes.extend(bytes);
                    journal.writer_open = true;
                }
            }
            Command::OpenWorker(open) => self.tell_worker(log_index, open),
            Command::OpenJournal(open) => self.tell_open(open),
            Command::CloseWriters(writers) => {
                for journal in &mut self.journals {
                    journal.writer_open &= !writers.contains(&(journal.id, journal.token));
                }
            }
            Command::CommitCheckpoint(commit) => self.tell_checkpoint(log_index, commit),
            Command::Takeover(takeover) => self.tell_takeover(log_index, takeover),
            Command::Truncate(truncate) => {
                if self.tell_cut(&truncate.journal, truncate.at.0) {
                    let journal = self.journal_mut(&truncate.journal).unwrap();
                    journal.next_writer(truncate.epoch.0);
                }
            }
            Command::DeleteJournal(it) => self.tell_delete(&it.journal),
            Command::AllocateNode => self.nodes_given += 1,
            Command::RaiseVersion(raise) => self.tell_version(raise),
            Command::RemoveWorker(remove) if remove.at_once => self.tell_removal(&remove.worker),
            Command::RemoveWorker(remove) => {
                if self.worker(&remove.worker).unwrap().retired_at.is_none() {
                    self.tell_epoch(log_index, &remove.worker, &remove.by, remove.at_unix_ms);
                    self.worker_mut(&remove.worker).unwrap().retired_at = Some(remove.at_unix_ms);
                }
            }
            Command::SetRetention(set) => {
                self.tell_retention(set, self.keep_bytes(set.job.as_ref()))
            }
            Command::SetKeepBytes(set) => self.tell_retention(&unchanged(set), set.bytes),
            Command::ChangeLease(change) => self.tell_lease(log_index, change),
            Command::ResetRetention(job) => drop(self.retentions.remove(&Some(job.clone()))),
            Command::Expire(expire) => {
                for id in &expire.workers {
                    self.tell_time(*id, expire.at_unix_ms);
                }
            }
            Command::FoldJournal(fold) => self.tell_fold(fold),
            Command::PruneJournal(prune) => {
                if self.needed_by(&prune.journal).is_none() {
                    self.tell_delete(&prune.journal);
                }
            }
            Command::SetEndpoint(set) => {
                let worker = self.worker_mut(&set.worker).unwrap();
                if !worker.is_retry(set) {
                    let next = (set.addresses.clone(), set.by.clone(), set.at_unix_ms);
                    worker.endpoints.push(next);
                }
            }
            Command::AnnounceMember(member) => {
                self.members.retain(|known| known.node != member.node);
                self.members.push(member.clone());
            }
            #[allow(unreachable_patterns, reason = "a new command may come without a step")]
            other => unreachable!("no step makes {other:?}"),
        }
    }

    fn tell_version(&mut self, raise: &RaiseVersion) {
        if self.has_members(&raise.members) {
            let jobs = self.workers.iter().map(|worker| worker.name.job.clone());
            if self.version < ClusterVersion(3) && raise.to >= ClusterVersion(3) {
                for job in jobs.map(Some).collect::<Vec<_>>() {
                    self.keep_bytes
                        .insert(job.clone(), self.keep_bytes(job.as_ref()));
                    self.retentions.insert(job, Retention::ALL);
                }
            }
            self.version = self.version.max(raise.to);
        }
    }

    fn has_members(&self, nodes: &[NodeId]) -> bool {
        let mut known: Vec<_> = self.members.iter().map(|member| member.node).collect();
        known.sort_unstable();
        known == nodes
    }

    fn tell_members(&mut self, members: &[Member]) {
        self.members
            .retain(|known| members.iter().any(|member| member.node == known.node));
        for member in members {
            self.nodes_given = self.nodes_given.max(member.node.0);
            if self.members.iter().all(|known| known.node != member.node) {
                self.members.push(member.clone());
            }
        }
    }

    /// How long the job keeps what it needs no more.
    fn retention(&self, job: &JobName) -> Retention {
        if self.version < ClusterVersion(3) {
            return Retention::ALL;
        }
        let own = self.retentions.get(&Some(job.clone()));
        let set = own.or_else(|| self.retentions.get(&None));
        set.copied().unwrap_or_default()
    }

    pub(super) fn keep_bytes(&self, job: Option<&JobName>) -> Option<u64> {
        let owner = job
            .cloned()
            .filter(|job| self.retentions.contains_key(&Some(job.clone())));
        self.keep_bytes.get(&owner).copied().flatten()
    }

    fn tell_retention(&mut self, set: &SetRetention, keep_bytes: Option<u64>) {
        self.retentions
            .insert(set.job.clone(), self.retention_by(set));
        self.keep_bytes.insert(set.job.clone(), keep_bytes);
    }

    fn retention_by(&self, set: &SetRetention) -> Retention {
        let before = match &set.job {
            Some(job) => self.retention(job),
            None => self.retentions.get(&None).copied().unwrap_or_default(),
        };
        Retention {
            checkpoints: set.checkpoints.unwrap_or(before.checkpoints).min(1024),
            time_ms: set.time_ms.unwrap_or(before.time_ms),
        }
    }

    /// Whether a worker is there, and its job waits for it.
    fn counts(&self, name: &WorkerRef) -> bool {
        self.worker(name)
            .is_ok_and(|worker| worker.retired_at.is_none())
    }

    /// Until when the bytes of a retired worker stay.
    fn kept_until(&self, name: &WorkerRef) -> Option<u64> {
        let retired_at = self.worker(name).ok()?.retired_at?;
        Some(retired_at.saturating_add(self.retention(&name.job).time_ms))
    }

    /// A journal's end goes, and a beginning that would be all that is left.
    fn tell_cut(&mut self, name: &JournalRef, at: u64) -> bool {
        let journal = self.journal_mut(name).unwrap();
        let is_cut = journal.cut(at);
        if is_cut && let Some(fold) = journal.fold.take_if(|fold| at < fold.cut_min.0) {
            self.tell_base_gone(fold.base);
        }
        is_cut
    }

    fn tell_base_gone(&mut self, base: JournalId) {
        let gone = self.bases.extract_if(.., |journal| journal.id == base);
        let writers = gone.map(|journal| journal.token.writer.0);
        self.last_deleted_writer = writers.fold(self.last_deleted_writer, u64::max);
    }

    /// The oldest checkpoint that does not let a journal be folded.
    fn fold_needed_by(&self, fold: &FoldJournal) -> Option<CheckpointId> {
        let worker = self.worker(&fold.journal.owner).unwrap();
        let at = |kept: &ToldCheckpoint, name| kept.offsets.get(name).copied().unwrap_or(0);
        let (journal, base) = (&fold.journal.journal, &fold.base);
        let needs = |kept: &&ToldCheckpoint| {
            at(kept, journal) + at(kept, base) > 0 && at(kept, journal) < fold.cut_min.0
        };
        let needing = worker.checkpoints.iter().filter(needs);
        needing.map(|kept| kept.id).min()
    }

    /// The oldest checkpoint that needs a journal, and can become the recovery line or is it.
    fn needed_by(&self, name: &JournalRef) -> Option<CheckpointId> {
        let (worker, journal) = (
            self.worker(&name.owner).unwrap(),
            self.journal(name).unwrap(),
        );
        let line = self.line(&name.owner.job).ok();
        let kept = worker.checkpoints.iter();
        let needing = kept.filter(|kept| journal.covered(kept) > 0);
        needing
            .map(|kept| kept.id)
            .filter(|id| line.is_none_or(|line| *id >= line))
            .min()
    }

    fn is_folded(&self, fold: &FoldJournal) -> bool {
        let known = self.journal(&fold.journal).ok().and_then(|j| j.fold);
        known.is_some_and(|known| (known.own_from, known.cut_min) == (fold.own_from, fold.cut_min))
    }

    fn tell_fold(&mut self, fold: &FoldJournal) {
        if self.is_folded(fold) || self.fold_needed_by(fold).is_some() {
            return;
        }
        let base = fold.journal.owner.journal(fold.base.clone());
        let position = self.journals.iter().position(|j| j.name == base).unwrap();
        let base = self.journals.remove(position);
        let journal = self.journal_mut(&fold.journal).unwrap();
        journal.cuts += 1;
        let next = Fold {
            count: journal.fold.map_or(0, |before| before.count) + 1,
            base: base.id,
            base_end: fold.base_end,
            own_from: fold.own_from,
            cut_min: fold.cut_min,
        };
        let before = journal.fold.replace(next);
        let gap = OffsetRange {
            from: fold.base_end,
            to: fold.own_from,
        };
        let padding = (gap.from < gap.to).then(|| padding(gap, gap));
        let beginning = base.bytes.iter().map(|(byte, _)| *byte);
        let beginning = beginning.chain(padding.into_iter().flatten());
        for (byte, other) in journal.bytes.iter_mut().zip(beginning) {
            byte.0 = other;
        }
        self.bases.push(base);
        if let Some(before) = before {
            self.tell_base_gone(before.base);
        }
        let worker = self.worker_mut(&fold.journal.owner).unwrap();
        for kept in &mut worker.checkpoints {
            kept.offsets.remove(&fold.base);
        }
    }

    fn tell_removal(&mut self, name: &WorkerRef) {
        let worker = self.worker(name).unwrap();
        self.last_removed_epoch = self.last_removed_epoch.max(worker.epoch);
        let all = self.journals.iter().chain(&self.bases);
        let writers = all
            .filter(|j| j.name.owner == *name)
            .map(|j| j.token.writer.0);
        self.last_deleted_writer = writers.fold(self.last_deleted_writer, u64::max);
        self.journals.retain(|journal| journal.name.owner != *name);
        self.bases.retain(|journal| journal.name.owner != *name);
        self.workers.retain(|worker| worker.name != *name);
        if self
            .workers
            .iter()
            .all(|worker| worker.name.job != name.job)
        {
            self.retentions.remove(&Some(name.job.clone()));
        }
    }

    /// What goes of a worker because it is this late.
    fn tell_time(&mut self, id: WorkerId, now: u64) {
        let Some(worker) = self.workers.iter().find(|worker| worker.id == id) else {
            return;
        };
        let name = worker.name.clone();
        if self.kept_until(&name).is_some_and(|until| until < now) {
            return self.tell_removal(&name);
        }
        let Ok(line) = self.line(&name.job) else {
            return;
        };
        let kept = self.retention(&name.job);
        let worker = self.worker_mut(&name).unwrap();
        worker.checkpoints.sort_by_key(|checkpoint| checkpoint.id);
        let older = worker
            .checkpoints
            .iter()
            .filter(|old| old.id < line)
            .count();
        let mut position = 0;
        worker.checkpoints.retain(|old| {
            position += 1;
            let is_young = old.at_unix_ms.saturating_add(kept.time_ms) >= now;
            position > older || older - position < kept.checkpoints as usize && is_young
        });
    }

    /// A new incarnation, which fences the one before.
    fn tell_epoch(&mut self, log_index: u64, name: &WorkerRef, by: &str, at_unix_ms: u64) {
        let least = self.last_removed_epoch + 1;
        let worker = self.worker_mut(name).unwrap();
        worker.epoch = (worker.epoch + 1).max(least);
        worker.succession.push(TakeoverInfo {
            by: by.to_owned(),
            at_unix_ms,
            log_index,
        });
        let epoch = worker.epoch;
        for journal in self.journals.iter_mut().filter(|j| j.name.owner == *name) {
            journal.next_writer(epoch);
        }
    }

    fn tell_worker(&mut self, log_index: u64, open: &OpenWorker) {
        if let Some(worker) = self.worker_mut(&open.worker) {
            worker.retired_at = None;
        } else {
            self.workers_given += 1;
            self.workers.push(ToldWorker {
                id: WorkerId(self.workers_given),
                name: open.worker.clone(),
                epoch: self.last_removed_epoch + 1,
                retired_at: None,
                succession: vec![TakeoverInfo {
                    by: "first open".to_owned(),
                    at_unix_ms: open.at_unix_ms,
                    log_index,
                }],
                checkpoints: Vec::new(),
                endpoints: Vec::new(),
                lease: None,
            });
        }
    }

    fn tell_open(&mut self, open: &OpenJournal) {
        self.worker_mut(&open.journal.owner).unwrap().retired_at = None;
        if self.journal(&open.journal).is_err() {
            self.journals_given += 1;
            self.journals.push(ToldJournal {
                id: JournalId(self.journals_given),
                name: open.journal.clone(),
                kind: open.kind,
                bytes: Vec::new(),
                token: token(0, self.last_deleted_writer),
                writer_open: false,
                openers: BTreeMap::new(),
                cuts: 0,
                fold: None,
            });
        }
        let journal = self.journal_mut(&open.journal).unwrap();
        journal.next_writer(open.epoch.0);
        journal.writer_open = true;
        journal.openers.insert(journal.token.writer, open.open_id);
    }

    fn tell_delete(&mut self, name: &JournalRef) {
        let journal = self.journal(name).unwrap();
        let (deleted, fold) = (journal.token.writer.0, journal.fold);
        self.last_deleted_writer = self.last_deleted_writer.max(deleted);
        if let Some(fold) = fold {
            self.tell_base_gone(fold.base);
        }
        self.journals.retain(|journal| journal.name != *name);
        let worker = self.worker_mut(&name.owner).unwrap();
        let covers =
            |kept: &ToldCheckpoint| kept.offsets.get(&name.journal).is_some_and(|at| *at > 0);
        worker.checkpoints.retain(|kept| !covers(kept));
        for kept in &mut worker.checkpoints {
            kept.offsets.remove(&name.journal);
        }
    }

    fn tell_checkpoint(&mut self, log_index: u64, commit: &CommitCheckpoint) {
        let worker = self.worker_mut(&commit.worker).unwrap();
        if worker.checkpoints.iter().any(|kept| kept.id == commit.id) {
            return;
        }
        worker.retired_at = None;
        let id = worker.id;
        let offsets = commit.offsets.iter();
        worker.checkpoints.push(ToldCheckpoint {
            id: commit.id,
            offsets: offsets.map(|(name, at)| (name.clone(), at.0)).collect(),
            log_index,
            at_unix_ms: commit.at_unix_ms,
        });
        let ages = self.version < ClusterVersion(6);
        self.tell_time(id, if ages { commit.at_unix_ms } else { 0 });
    }

    fn tell_takeover(&mut self, log_index: u64, takeover: &Takeover) {
        let name = &takeover.worker;
        if let Some(point) = self.point(takeover).unwrap() {
            let worker = self.worker(name).unwrap();
            let position = worker.checkpoints.iter().position(|kept| kept.id == point);
            let point_offsets = worker.checkpoints[position.unwrap()].offsets.clone();
            let left = |journal: &JournalName| point_offsets.get(journal).copied().unwrap_or(0);
            let journals = self.journals.iter().filter(|j| j.name.owner == *name);
            for journal in journals.map(|j| j.name.clone()).collect::<Vec<_>>() {
                self.tell_cut(&journal, left(&journal.journal));
            }
            self.worker_mut(name).unwrap().checkpoints.retain(|kept| {
                kept.id <= point && kept.offsets.iter().all(|(name, at)| *at <= left(name))
            });
        }
        self.tell_epoch(log_index, name, &takeover.by, takeover.at_unix_ms);
        let worker = self.worker_mut(name).unwrap();
        worker.retired_at = None;
        if let Some(addresses) = &takeover.endpoint {
            let next = (addresses.clone(), takeover.by.clone(), takeover.at_unix_ms);
            worker.endpoints.push(next);
        }
    }

    fn worker(&self, name: &WorkerRef) -> Result<&ToldWorker, Rejected> {
        let mut job = self
            .workers
            .iter()
            .filter(|w| w.name.job == name.job)
            .peekable();
        if job.peek().is_none() {
            let job = name.job.clone();
            return Err(Rejected::UnknownJob { job });
        }
        let worker = name.clone();
        job.find(|w| w.name == *name)
            .ok_or(Rejected::UnknownWorker { worker })
    }

    fn worker_mut(&mut self, name: &WorkerRef) -> Option<&mut ToldWorker> {
        self.workers.iter_mut().find(|worker| worker.name == *name)
    }

    fn journal(&self, name: &JournalRef) -> Result<&ToldJournal, Rejected> {
        self.worker(&name.owner)?;
        let journal = name.clone();
        let mut journals = self.journals.iter();
        let found = journals.find(|journal| journal.name == *name);
        found.ok_or(Rejected::UnknownJournal { journal })
    }

    fn journal_mut(&mut self, name: &JournalRef) -> Option<&mut ToldJournal> {
        self.journals
            .iter_mut()
            .find(|journal| journal.name == *name)
    }

    fn by_number_mut(&mut self, id: JournalId) -> Option<&mut ToldJournal> {
        self.journals.iter_mut().find(|journal| journal.id == id)
    }

    /// Numbers are given in order, from 1.
    fn number_of(&self, name: &JournalRef) -> JournalId {
        let known = self.journals.iter().find(|journal| journal.name == *name);
        known.map_or(JournalId(self.journals_given + 1), |journal| journal.id)
    }

    fn line(&self, job: &JobName) -> Result<CheckpointId, Rejected> {
        let of_job =
            |w: &&ToldWorker| w.name.job == *job && w.retired_at.is_none() && w.lease.is_none();
        let workers: Vec<_> = self.workers.iter().filter(of_job).collect();
        let has = |worker: &ToldWorker, id| worker.checkpoints.iter().any(|kept| kept.id == id);
        let all = workers.iter().flat_map(|worker| &worker.checkpoints);
        let shared = all
            .map(|kept| kept.id)
            .filter(|id| workers.iter().all(|worker| has(worker, *id)));
        shared.max().ok_or_else(|| {
            let bare = workers.iter().any(|worker| worker.checkpoints.is_empty());
            let late = workers.iter().filter(|w| !bare || w.checkpoints.is_empty());
            let mut late: Vec<_> = late.map(|worker| worker.name.worker.clone()).collect();
            late.sort();
            Rejected::NoRecoveryLine {
                job: job.clone(),
                late,
            }
        })
    }

    fn point(&self, takeover: &Takeover) -> Result<Option<CheckpointId>, Rejected> {
        let worker = self.worker(&takeover.worker)?;
        let id = match takeover.point {
            RestorePoint::Latest => return Ok(None),
            RestorePoint::Line => self.line(&takeover.worker.job)?,
            RestorePoint::Checkpoint(id) => id,
        };
        if worker.checkpoints.iter().any(|kept| kept.id == id) {
            return Ok(Some(id));
        }
        Err(Rejected::UnknownCheckpoint {
            worker: takeover.worker.clone(),
            id,
        })
    }
}

/// What a bound of old history does to the rest of a job's retention.
fn unchanged(set: &SetKeepBytes) -> SetRetention {
    SetRetention {
        job: set.job.clone(),
        checkpoints: None,
        time_ms: None,
    }
}

impl Model {
    /// Everything, told anew from the first fact on.
    pub(super) fn world(&self) -> World {
        let mut world = World::default();
        for (log_index, fact) in &self.accepted {
            world.tell(*log_index, fact);
        }
        world
    }

    pub(super) fn apply_membership(&mut self, log_index: u64, members: &[Member]) {
        let fact = Fact::Membership(members.to_vec());
        self.accepted.push((log_index, fact));
    }

    pub(super) fn apply(&mut self, log_index: u64, command: &Command) -> Result<Outcome, Rejected> {
        if let Command::Append(batch) = command {
            let answers = batch
                .appends
                .iter()
                .map(|append| self.append(log_index, append));
            return Ok(Outcome::Appended(answers.collect()));
        }
        let before = self.world();
        before.check(command)?;
        let fact = Fact::Command(command.clone());
        self.accepted.push((log_index, fact));
        Ok(self.answer(&before, log_index, command))
    }

    fn append(&mut self, log_index: u64, append: &Append) -> Result<Appended, Rejected> {
        let retried = self.world().check_append(append)?;
        if !retried {
            let fact = Fact::Command(batch(vec![append.clone()]));
            self.accepted.push((log_index, fact));
        }
        let mut world = self.world();
        let range = OffsetRange {
            from: append.at,
            to: Offset(append.at.0 + append.data.len() as u64),
        };
        let journal = world.by_number_mut(append.journal).unwrap();
        Ok(Appended {
            range,
            tail: Offset(journal.tail()),
        })
    }
}
