//! Calls about workers, journals and checkpoints.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Client, ClientError, Consent, Effect,
    call::{NodeCall, Plan, stub},
    lease::RENEW_EVERY,
    read::Floor,
};
use crate::{
    codec::{CodecError, wire},
    domain::wire::Field,
    domain::{
        Addresses, CheckpointId, Epoch, JobName, JournalName, JournalRef, Offset, Rejected,
        RestorePoint, Retention, TakenOver, WorkerKind, WorkerRef, limits::WRITER_WATCH_MAX,
    },
    env::time::{self, Instant},
    pb::{
        self, checkpoints_client::CheckpointsClient, jobs_client::JobsClient,
        journals_client::JournalsClient, workers_client::WorkersClient,
    },
};

type Offsets = BTreeMap<JournalName, Offset>;

/// How long the node may wait in each of the calls that [`Client::await_line`] makes.
const AWAIT_SLICE: Duration = Duration::from_secs(5);

/// How long a takeover watches a primary whose lease has expired. After an outage, a live one needs time to reconnect.
const SILENCE_MIN: Duration = Duration::from_secs(4);
/// How long a takeover waits for the lease of a silent primary to expire.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(40);

/// Calls a method of a gRPC stub with the message, according to the plan.
macro_rules! unary {
    ($self:ident, $plan:expr, $stub:ident.$method:ident($message:expr)) => {{
        let message = $message;
        $self
            .call($plan, |call: NodeCall| {
                let request = call.request(message.clone());
                async move {
                    let answer = stub!($stub, call.channel).$method(request).await?;
                    Ok(answer.into_inner())
                }
            })
            .await
    }};
}
pub(crate) use unary;

/// The error for an answer that does not parse.
pub(super) fn bad_answer(what: String, node: String, error: &CodecError) -> ClientError {
    ClientError::BadAnswer {
        what,
        node,
        why: error.to_string(),
        effect: Effect::Unknown,
    }
}

/// Options of [`Client::takeover_with`].
#[derive(Debug, Clone)]
pub struct TakeoverOptions {
    /// Refuse the takeover unless this is the current epoch. With it, the call may be repeated.
    pub expected_epoch: Option<Epoch>,
    /// Where the journals are cut.
    pub point: RestorePoint,
    /// Who takes over, as free text.
    pub by: String,
    /// The addresses of the new incarnation; `None` keeps the known ones.
    pub endpoint: Option<Addresses>,
    /// What the takeover may discard or kill.
    pub consent: Consent,
}

impl TakeoverOptions {
    /// For a caller that repeats a takeover of its own, to which the servers had agreed.
    pub(super) fn repeated(epoch: Epoch, point: RestorePoint, by: &str) -> Self {
        Self {
            expected_epoch: Some(epoch),
            point,
            by: by.to_owned(),
            endpoint: None,
            consent: Consent::ALL,
        }
    }
}

/// Options of [`Client::open_worker_with`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct OpenOptions {
    /// Refuse the open unless this is the current epoch.
    pub epoch: Option<Epoch>,
    /// What the caller is. `None`: a new worker is a member of its job, and a known one stays what it is.
    pub kind: Option<WorkerKind>,
    /// The journal that a plain writer is about to open.
    pub journal: Option<JournalName>,
    /// Bring the worker back if an operator has removed it.
    pub revive: bool,
    /// Refuse the open if the present writer of `journal` is alive. The caller's append stream would fence it.
    pub spares_live_writer: bool,
}

impl OpenOptions {
    /// For a plain writer of this journal, such as a producer. It holds up no recovery line.
    #[must_use]
    pub fn plain_writer(journal: &JournalRef) -> Self {
        Self {
            kind: Some(WorkerKind::Writer),
            journal: Some(journal.journal.clone()),
            ..Self::default()
        }
    }

    /// Brings a removed worker back, and creates none.
    #[must_use]
    pub fn reviving() -> Self {
        Self {
            revive: true,
            ..Self::default()
        }
    }
}

/// Options of [`Client::remove_worker`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RemoveOptions {
    /// Refuse the removal unless this is the current epoch.
    pub expected_epoch: Option<Epoch>,
    /// Remove the worker's bytes at once, and not when the job's retention time is over.
    pub at_once: bool,
    /// Who removes it, as free text; the fenced incarnation is told.
    pub by: String,
}

impl RemoveOptions {
    /// A removal after which the bytes stay for the job's retention time.
    #[must_use]
    pub fn new(by: impl Into<String>) -> Self {
        Self {
            expected_epoch: None,
            at_once: false,
            by: by.into(),
        }
    }
}

/// Pauses, and returns true, if a refusal for a live writer may end by itself. A gateway keeps the
/// streams of a Wallaroo worker open for ten seconds after the worker's host has vanished.
pub(super) async fn awaits_gateway(error: &ClientError, since: Instant) -> bool {
    const GATEWAY_NOTICES_WITHIN: Duration = Duration::from_secs(12);
    let may_end = matches!(
        error.rejected(),
        Some(Rejected::WriterIsAlive {
            kind: WorkerKind::Wallaroo,
            ..
        })
    ) && since.elapsed() < GATEWAY_NOTICES_WITHIN;
    if may_end {
        time::sleep(RENEW_EVERY).await;
    }
    may_end
}

impl Client {
    /// Registers a worker, or attaches to it; returns its epoch, and whether it is new, or back after it was removed.
    /// `epoch` is the one that the caller already holds: the call is refused unless it is still current. Safe to repeat.
    ///
    /// # Errors
    /// `Rejected` with `EpochFenced` when the worker was taken over, or with `WorkerRemoved`; or as any call.
    pub async fn open_worker(
        &self,
        worker: &WorkerRef,
        epoch: Option<Epoch>,
    ) -> Result<(Epoch, bool), ClientError> {
        let options = OpenOptions {
            epoch,
            ..OpenOptions::default()
        };
        self.open_worker_with(worker, options).await
    }

    /// The same for a caller that says what it is.
    ///
    /// # Errors
    /// `Rejected` with `WrongWorkerKind`; or as [`Client::open_worker`].
    pub async fn open_worker_with(
        &self,
        worker: &WorkerRef,
        options: OpenOptions,
    ) -> Result<(Epoch, bool), ClientError> {
        let open = pb::OpenWorker {
            worker: worker.to_pb(),
            epoch: options.epoch.to_pb(),
            at_unix_ms: time::unix_millis(),
            kind: options.kind.to_pb(),
            journal: options.journal.to_pb(),
            revive: options.revive,
            spares_live_writer: options.spares_live_writer,
        };
        let mut plan = self.plan(format!("open worker {worker}"), true);
        if options.spares_live_writer {
            plan.attempt_timeout += WRITER_WATCH_MAX;
        }
        let (opened, _) = unary!(self, plan, WorkersClient.open(open))?;
        Ok((Epoch(opened.epoch), opened.created))
    }

    /// Takes a worker over: raises its epoch, which fences the old incarnation for good, and cuts its journals at `point`. `by`
    /// says who takes over, as free text. With `expected_epoch` the takeover is refused unless that is the current epoch, so the
    /// call may be repeated. Without it, the call is not repeated once an attempt may have been carried out.
    ///
    /// # Errors
    /// `Rejected` if the takeover needs a [`Consent`]. `Rejected` with unknown effect when an earlier attempt was not answered; or as
    /// any call.
    pub async fn takeover(
        &self,
        worker: &WorkerRef,
        expected_epoch: Option<Epoch>,
        point: RestorePoint,
        by: &str,
    ) -> Result<TakenOver, ClientError> {
        let options = TakeoverOptions {
            expected_epoch,
            point,
            by: by.to_owned(),
            endpoint: None,
            consent: Consent::default(),
        };
        self.takeover_with(worker, options).await
    }

    /// Takes a worker over like [`Client::takeover`], with a consent, or with the new incarnation's addresses.
    ///
    /// If a worker of `run` has a primary, this first watches its lease. A silent primary whose lease expires within 40 s
    /// is fenced without consent. Any other worker is fenced without consent unless the servers hear from its append streams.
    ///
    /// # Errors
    /// As [`Client::takeover`].
    pub async fn takeover_with(
        &self,
        worker: &WorkerRef,
        options: TakeoverOptions,
    ) -> Result<TakenOver, ClientError> {
        let what = format!("take over worker {worker}");
        let mut takeover = pb::Takeover {
            worker: worker.to_pb(),
            expected_epoch: options.expected_epoch.to_pb(),
            point: Some(options.point.into()),
            by: options.by,
            at_unix_ms: time::unix_millis(),
            endpoint: options.endpoint.to_pb(),
            consent: Some(options.consent.into()),
        };
        let (mut first_revision, mut silence) = (None, Duration::ZERO);
        let began = Instant::now();
        loop {
            let mut plan = self.plan(what.clone(), options.expected_epoch.is_some());
            if !options.consent.fence_primary {
                plan.attempt_timeout += WRITER_WATCH_MAX;
            }
            let request = takeover.clone();
            let error = match unary!(self, plan, WorkersClient.takeover(request)) {
                Ok((taken, node)) => {
                    return TakenOver::try_from(taken).map_err(|e| bad_answer(what, node, &e));
                }
                Err(error) => error,
            };
            if awaits_gateway(&error, began).await {
                continue;
            }
            let Some(Rejected::ProgramRuns {
                revision,
                remaining_ms,
                ..
            }) = error.rejected()
            else {
                return Err(error);
            };

            // A primary that is alive renews its lease, which changes the revision.
            let is_renewed = *first_revision.get_or_insert(*revision) != *revision;
            let wait = silence + Duration::from_millis(*remaining_ms);
            if is_renewed || wait > LEASE_WAIT_MAX || error.effect() != Effect::None {
                return Err(error);
            }
            // Only the pauses count as silence, because no primary can renew in an outage.
            if *remaining_ms > 0 || silence < SILENCE_MIN {
                time::sleep(RENEW_EVERY).await;
                silence += RENEW_EVERY;
            } else {
                takeover.consent.get_or_insert_default().fence_primary = true;
            }
        }
    }

    /// Fences a worker and takes it out of its job, whose recovery line no longer waits for it. Returns until when its bytes stay, in
    /// milliseconds since 1970 (`u64::MAX`: until somebody removes them); `None` when they are gone. Until then a restore brings it
    /// back. Not repeated once an attempt may have been carried out, because a new worker may have the name by then.
    ///
    /// # Errors
    /// `Rejected` with `UnknownWorker`, or with `EpochFenced` when it was taken over since the expected epoch; or as any call.
    pub async fn remove_worker(
        &self,
        worker: &WorkerRef,
        options: RemoveOptions,
    ) -> Result<Option<u64>, ClientError> {
        let remove = pb::RemoveWorker {
            worker: worker.to_pb(),
            expected_epoch: options.expected_epoch.to_pb(),
            at_once: options.at_once,
            by: options.by,
            at_unix_ms: time::unix_millis(),
        };
        let plan = self.plan(format!("remove worker {worker}"), false);
        let (removed, _) = unary!(self, plan, WorkersClient.remove(remove))?;
        Ok(removed.kept_until_unix_ms)
    }

    /// Sets how long a job keeps what is not needed any more; without a job, what counts for jobs without a setting of their own.
    /// `checkpoints` and `time_ms` are as in [`Retention`]; `None` leaves them. Returns what counts now. Safe to repeat.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJob`; or as any call.
    pub async fn set_retention(
        &self,
        job: Option<&JobName>,
        checkpoints: Option<u32>,
        time_ms: Option<u64>,
    ) -> Result<Retention, ClientError> {
        let set = pb::SetRetention {
            job: job.map(ToString::to_string),
            checkpoints,
            time_ms,
        };
        let what = match job {
            Some(job) => format!("set the retention of job {job}"),
            None => "set the default retention".to_owned(),
        };
        let plan = self.plan(what, true);
        Ok(unary!(self, plan, JobsClient.set_retention(set))?.0.into())
    }

    /// Lets the default retention count for a job again, also when it changes later. Returns it. Safe to repeat.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJob`; or as any call.
    pub async fn reset_retention(&self, job: &JobName) -> Result<Retention, ClientError> {
        let reset = pb::ResetRetention {
            job: job.to_string(),
        };
        let plan = self.plan(format!("reset the retention of job {job}"), true);
        Ok(unary!(self, plan, JobsClient.reset_retention(reset))?
            .0
            .into())
    }

    /// Removes a journal with its bytes, and the checkpoints that cover some of them. Fences whoever appends to it. Not repeated
    /// once an attempt may have been carried out, because a new journal may have the name by then.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJournal`; or as any call.
    pub async fn delete_journal(&self, journal: &JournalRef) -> Result<(), ClientError> {
        // The name of this call says what it discards.
        let consent = pb::Consent {
            discard: true,
            ..pb::Consent::default()
        };
        let request = pb::DeleteJournal {
            journal: Some(wire::journal_to_pb(journal)),
            consent: Some(consent),
        };
        let plan = self.plan(format!("delete journal {journal}"), false);
        unary!(self, plan, JournalsClient.delete(request))?;
        Ok(())
    }

    /// A journal's kind, tail and newest writer.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJournal`; or as any call.
    pub async fn stat(
        &self,
        journal: &JournalRef,
        floor: Floor,
    ) -> Result<pb::StatResponse, ClientError> {
        let request = pb::StatRequest {
            journal: Some(wire::journal_to_pb(journal)),
            floor: Some(floor.into()),
        };
        let plan = self.plan_read(format!("stat journal {journal}"), floor);
        Ok(unary!(self, plan, JournalsClient.stat(request))?.0)
    }

    /// Cuts off the end of a journal at `at`, under the worker's current epoch, but nothing that a checkpoint covers; returns the
    /// new tail. Not repeated once an attempt may have been carried out, because a late one would also cut later appends. After
    /// an unknown effect, raise the epoch by a takeover first.
    ///
    /// # Errors
    /// `Rejected`; or as any call.
    pub async fn truncate(
        &self,
        journal: &JournalRef,
        epoch: Epoch,
        at: Offset,
    ) -> Result<Offset, ClientError> {
        let truncate = pb::Truncate {
            journal: journal.to_pb(),
            epoch: epoch.to_pb(),
            at: at.0,
        };
        let plan = self.plan(format!("cut journal {journal} at {at}"), false);
        let (truncated, _) = unary!(self, plan, JournalsClient.truncate(truncate))?;
        Ok(Offset(truncated.tail))
    }

    /// Has the servers fold a journal, or rewind a worker; returns once they have taken that up. Safe to repeat.
    ///
    /// # Errors
    /// `Rejected`; or as any call.
    pub(crate) async fn begin_fold(
        &self,
        journal: &JournalRef,
        begin: pb::BeginFold,
    ) -> Result<(), ClientError> {
        let what = match begin.rewind {
            Some(_) => format!("rewind worker {}", journal.owner),
            None => format!("compact journal {journal}"),
        };
        let plan = self.plan(what, true);
        unary!(self, plan, JournalsClient.begin_fold(begin)).map(drop)
    }

    /// Removes a journal unless it is needed; returns the checkpoint that needs it: the recovery line, or a newer one. Then nothing has
    /// changed.
    ///
    /// # Errors
    /// `Rejected`; or as any call.
    pub async fn prune_journal(
        &self,
        journal: &JournalRef,
        epoch: Epoch,
    ) -> Result<Option<CheckpointId>, ClientError> {
        self.prune_journal_ending_at(journal, epoch, None).await
    }

    /// The same, but refused with `WrongOffset` if the journal has another tail than the expected one.
    pub(crate) async fn prune_journal_ending_at(
        &self,
        journal: &JournalRef,
        epoch: Epoch,
        expected_tail: Option<Offset>,
    ) -> Result<Option<CheckpointId>, ClientError> {
        let what = format!("remove journal {journal}");
        let plan = self.plan(what.clone(), false);
        let prune = pb::PruneJournal {
            journal: journal.to_pb(),
            epoch: epoch.to_pb(),
            expected_tail: expected_tail.to_pb(),
        };
        let (pruned, node) = unary!(self, plan, JournalsClient.prune(prune))?;
        let needed_by = pruned
            .needed_by
            .map(|id| wire::checkpoint_id_from_pb(Some(id)));
        needed_by
            .transpose()
            .map_err(|error| bad_answer(what, node, &error))
    }

    /// Makes a checkpoint durable; returns the log index at which it is. `offsets` gives, for each journal, the end of the bytes
    /// that the checkpoint covers; a journal that is missing is covered up to 0. Safe to repeat.
    ///
    /// # Errors
    /// `Rejected` if the worker is fenced, if an offset is beyond a tail, or if the checkpoint may
    /// lack what a lost cluster had. Also if the id is not newer than the last one, is older than
    /// the recovery line, or was discarded by a rollback. Or as any call.
    pub async fn commit_checkpoint(
        &self,
        worker: &WorkerRef,
        epoch: Epoch,
        id: CheckpointId,
        offsets: BTreeMap<JournalName, Offset>,
    ) -> Result<u64, ClientError> {
        self.commit_releasing(worker, epoch, id, (&offsets, &BTreeMap::new()))
            .await
    }

    /// The same, and releases the bytes of raw journals before the second offsets.
    pub(super) async fn commit_releasing(
        &self,
        worker: &WorkerRef,
        epoch: Epoch,
        id: CheckpointId,
        offsets: (&Offsets, &Offsets),
    ) -> Result<u64, ClientError> {
        let (log_index, warning) = self
            .commit_with_warning(worker, epoch, id, offsets, false)
            .await?;
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
        Ok(log_index)
    }

    /// The same, but the caller shows the server's warning.
    pub(crate) async fn commit_with_warning(
        &self,
        worker: &WorkerRef,
        epoch: Epoch,
        id: CheckpointId,
        (offsets, released): (&Offsets, &Offsets),
        is_complete: bool,
    ) -> Result<(u64, Option<String>), ClientError> {
        let plan = self.plan(format!("commit checkpoint {id} of worker {worker}"), true);
        let named = |(name, offset): (&JournalName, &Offset)| pb::NamedOffset {
            journal: name.to_string(),
            offset: offset.0,
        };
        let commit = pb::CommitCheckpoint {
            worker: worker.to_pb(),
            epoch: epoch.0,
            id: id.to_pb(),
            offsets: offsets.iter().map(named).collect(),
            released: released.iter().map(named).collect(),
            at_unix_ms: time::unix_millis(),
            is_complete,
        };
        let attempt = |call: NodeCall| {
            let request = call.request(commit.clone());
            async move {
                let answer = stub!(CheckpointsClient, call.channel)
                    .commit(request)
                    .await?;
                let warning = answer.metadata().get_bin(wire::metadata::WARNING);
                let warning =
                    warning.and_then(|it| String::from_utf8(it.to_bytes().ok()?.into()).ok());
                Ok((answer.get_ref().log_index, warning))
            }
        };
        Ok(self.call(plan, attempt).await?.0)
    }

    /// Returns the job's recovery line, the newest checkpoint that all its workers have made durable; and each worker's newest
    /// checkpoint.
    ///
    /// # Errors
    /// As any call.
    pub async fn line(&self, job: &JobName, floor: Floor) -> Result<pb::LineResponse, ClientError> {
        let request = pb::LineRequest {
            job: job.to_string(),
            floor: Some(floor.into()),
        };
        let plan = self.plan_read(format!("read the recovery line of job {job}"), floor);
        Ok(unary!(self, plan, CheckpointsClient.line(request))?.0)
    }

    /// Waits until every worker of the job has made checkpoint `id` or a newer one durable. If `timeout` passes first, the answer
    /// names the late workers.
    ///
    /// # Errors
    /// `Failed` without effect if a rollback has discarded the checkpoint; or as any call.
    pub async fn await_line(
        &self,
        job: &JobName,
        id: CheckpointId,
        timeout: Duration,
    ) -> Result<pb::AwaitLineResponse, ClientError> {
        let deadline = time::deadline(timeout);
        let what = format!("wait for checkpoint {id} of job {job}");
        let failed = |reason| ClientError::Failed {
            what: what.clone(),
            reason,
            effect: Effect::None,
        };
        let mut discarded_at = None;
        loop {
            // The first call does not wait, so that no rollback is missed if its server is lost.
            let most = discarded_at.map_or(Duration::ZERO, |_| AWAIT_SLICE);
            let slice = most.min(deadline.saturating_duration_since(Instant::now()));
            let request = pb::AwaitLineRequest {
                job: job.to_string(),
                id: Some(wire::checkpoint_id_to_pb(id)),
                timeout_ms: u64::try_from(slice.as_millis()).unwrap_or(u64::MAX),
            };
            let plan = self.plan_read(what.clone(), Floor::Linearizable);
            let plan = Plan {
                timeout: plan.timeout + slice,
                attempt_timeout: plan.attempt_timeout + slice,
                ..plan
            };
            let answer = match unary!(self, plan, CheckpointsClient.await_line(request)) {
                // A wait has no effect, even if the answer to an earlier attempt was lost.
                Err(ClientError::Failed { reason, .. }) => return Err(failed(reason)),
                answer => answer?.0,
            };
            if answer.discarded_at > *discarded_at.get_or_insert(answer.discarded_at) {
                return Err(ClientError::CheckpointDiscarded { what });
            }
            if answer.reached || Instant::now() >= deadline {
                return Ok(answer);
            }
        }
    }
}
