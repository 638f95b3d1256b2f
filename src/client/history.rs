//! The earlier files of a worker of `run`: finds them by their time, and makes them the newest again.

use std::time::{Duration, UNIX_EPOCH};

use super::{
    Client, ClientError, ErrorKind,
    call::{NodeCall, stub},
    calls::unary,
    volume::format,
};
use crate::{
    codec::wire::worker_to_pb,
    domain::{BeginFold, JobName, Offset, Retention, SetKeepBytes, WorkerRef},
    env::{rng, time},
    pb::{self, jobs_client::JobsClient, workers_client::WorkersClient},
};

/// A time that is no further in the future is taken for now: clocks differ.
const SKEW_MS_MAX: u64 = 5_000;
const POLL_EVERY: Duration = Duration::from_millis(100);

/// A time, as it is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum When {
    /// In milliseconds since 1970.
    At(u64),
    /// By the servers' clocks, which date the changes.
    Ago(Duration),
}

/// The files that a worker had at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Located {
    /// The time that was asked for.
    pub(crate) asked_unix_ms: u64,
    /// The time of their last change.
    pub(crate) unix_ms: u64,
    pub(super) offset: Offset,
    /// The offset means these files only as long as the journal was cut this often.
    pub(super) cuts: u64,
}

/// A time as `--at` takes it, with its milliseconds if it has any.
pub(crate) fn exact_time(unix_ms: u64) -> String {
    const LAST: u64 = 253_402_300_799_000;
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(LAST));
    match unix_ms % 1000 {
        0 => humantime::format_rfc3339_seconds(time).to_string(),
        _ => humantime::format_rfc3339_millis(time).to_string(),
    }
}

impl Client {
    /// Finds the files that a worker had at a time. `until_unix_ms` is the time of the backup that this client reads, if it does.
    ///
    /// # Errors
    /// `Refused`, with the range that there is, if the time is out of reach; or as any call.
    pub(crate) async fn locate(
        &self,
        worker: &WorkerRef,
        when: When,
        until_unix_ms: Option<u64>,
    ) -> Result<Located, ClientError> {
        let asked_unix_ms = match when {
            When::At(unix_ms) => unix_ms,
            When::Ago(ago) => {
                let now = self.ask_for(worker, 0).await?.now_unix_ms;
                now.saturating_sub(time::millis(ago))
            }
        };
        let found = self.ask_for(worker, asked_unix_ms).await?;
        let until = until_unix_ms.unwrap_or(found.now_unix_ms);
        let refuse = |why| ClientError::Refused {
            what: format!(
                "find the files of worker {worker} at {}",
                exact_time(asked_unix_ms)
            ),
            why,
        };
        let Some(from) = found.history.and_then(|history| history.reach_unix_ms) else {
            return Err(refuse(
                "it has no history by time. Only a worker of `dos-cluster run` has one, from its first change after all servers \
                 were upgraded; others go back to a checkpoint (`dos-cluster checkpoint list`)"
                    .into(),
            ));
        };
        match found.unix_ms {
            Some(unix_ms) if asked_unix_ms <= until.saturating_add(SKEW_MS_MAX) => Ok(Located {
                asked_unix_ms,
                unix_ms,
                offset: Offset(found.offset),
                cuts: found.cuts,
            }),
            _ => Err(refuse(format!(
                "its history reaches from {} to {}",
                exact_time(from),
                exact_time(until)
            ))),
        }
    }

    async fn ask_for(
        &self,
        worker: &WorkerRef,
        unix_ms: u64,
    ) -> Result<pb::LocateResponse, ClientError> {
        let plan = self.plan(format!("read the history of worker {worker}"), true);
        let worker = Some(worker_to_pb(worker));
        let request = pb::LocateRequest { worker, unix_ms };
        Ok(unary!(self, plan, WorkersClient.locate(request))?.0)
    }

    /// Has the servers make earlier files the worker's newest ones; returns the number by which [`Client::await_rewind`] knows that.
    ///
    /// # Errors
    /// `Rejected` if the files have gone since they were located; or as any call.
    pub(crate) async fn begin_rewind(
        &self,
        worker: &WorkerRef,
        to: Located,
        by: String,
    ) -> Result<u64, ClientError> {
        let (id, to_unix_ms) = (rng::u64(), to.unix_ms);
        self.begin_fold(BeginFold {
            journal: worker.journal(format::journal_name()),
            epoch: None,
            cuts: Some(to.cuts),
            at: to.offset,
            rewind: Some(pb::Rewind { id, by, to_unix_ms }),
        })
        .await?;
        Ok(id)
    }

    /// Waits until a rewind is done, through elections. `on_bytes` is told how much is copied.
    ///
    /// # Errors
    /// `Refused` if the servers gave it up: then nothing has changed. Or as any call: then it goes on.
    pub(crate) async fn await_rewind(
        &self,
        worker: &WorkerRef,
        id: u64,
        on_bytes: impl Fn(u64),
    ) -> Result<pb::Rewound, ClientError> {
        let mut answered = time::Instant::now();
        loop {
            let history = match self.ask_for(worker, 0).await {
                Ok(found) => found.history.unwrap_or_default(),
                Err(error)
                    if error.kind() != ErrorKind::Rejected
                        && answered.elapsed() < 3 * self.options().timeout =>
                {
                    time::sleep(POLL_EVERY).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            answered = time::Instant::now();
            if let Some(done) = history.rewound.filter(|done| done.id == id) {
                return Ok(done);
            }
            let is_ours = |it: &pb::Folding| it.rewind.as_ref().is_some_and(|it| it.id == id);
            let Some(folding) = history.folding.filter(is_ours) else {
                let why = match history.problem.as_str() {
                    "" => "another rewind or a restore came in between",
                    problem => problem,
                };
                return Err(ClientError::Refused {
                    what: format!("rewind worker {worker}"),
                    why: why.to_owned(),
                });
            };
            on_bytes(folding.bytes);
            time::sleep(POLL_EVERY).await;
        }
    }

    /// Bounds the old history of each worker of a job, or of all jobs without a retention of their own. Safe to repeat.
    pub(crate) async fn set_keep_bytes(
        &self,
        job: Option<&JobName>,
        bytes: Option<u64>,
    ) -> Result<Retention, ClientError> {
        let job = job.cloned();
        let set = pb::SetKeepBytes::from(SetKeepBytes { job, bytes });
        let plan = self.plan("set the bound of old history", true);
        Ok(unary!(self, plan, JobsClient.set_keep_bytes(set))?.0.into())
    }
}
