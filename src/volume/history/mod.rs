//! The earlier files of a worker of `run`: names them, finds them, and makes them the newest again.

mod bookmarks;
mod changes;
pub(crate) mod deploys;
mod earlier;
mod locate;
mod names;
#[cfg(sim)]
mod simulated;

use std::time::{Duration, UNIX_EPOCH};

pub(crate) use changes::FileChange;
pub(crate) use earlier::Earlier;
pub(crate) use locate::{Located, POSITION, SKEW_MS_MAX, When, cut_warning};

use crate::{
    client::{
        Client, ClientError, ErrorKind,
        call::{NodeCall, stub},
        calls::unary,
        read_files::{Answer, FilesReader},
        volume::format,
    },
    codec::wire::worker_to_pb,
    domain::{JobName, Retention, WorkerRef, limits::POSITIONS_MAX},
    env::{rng, time},
    pb::{self, jobs_client::JobsClient, workers_client::WorkersClient},
    rules::{BeginFold, SetKeepBytes, SetMaxBytes},
};

const POLL_EVERY: Duration = Duration::from_millis(100);

/// A time as `--at` takes it, with its milliseconds if it has any.
pub(crate) fn exact_time(unix_ms: u64) -> String {
    sortable_time(unix_ms).replace(".000Z", "Z")
}

/// A time for a name. It always has its milliseconds, so that names sort by their times.
pub(crate) fn sortable_time(unix_ms: u64) -> String {
    const LAST: u64 = 253_402_300_799_000;
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(LAST));
    humantime::format_rfc3339_millis(time).to_string()
}

impl Client {
    /// For each position, a time by which it was reached.
    pub(crate) async fn times_of(
        &self,
        worker: &WorkerRef,
        positions: &[u64],
    ) -> Result<Vec<u64>, ClientError> {
        let mut times = Vec::new();
        for some in positions.chunks(POSITIONS_MAX) {
            let plan = self.plan(format!("read the history of worker {worker}"), true);
            let request = pb::LocateTimesRequest {
                worker: Some(worker_to_pb(worker)),
                positions: some.into(),
            };
            times.extend(
                unary!(self, plan, WorkersClient.locate_times(request))?
                    .0
                    .unix_ms,
            );
        }
        Ok(times)
    }

    /// What a worker had at a time, and all that it can go back to.
    pub(crate) async fn ask_for(
        &self,
        worker: &WorkerRef,
        unix_ms: u64,
    ) -> Result<pb::LocateResponse, ClientError> {
        let plan = self.plan(format!("read the history of worker {worker}"), true);
        let worker = Some(worker_to_pb(worker));
        let request = pb::LocateRequest { worker, unix_ms };
        Ok(unary!(self, plan, WorkersClient.locate(request))?.0)
    }

    /// Fails if the servers would refuse a rewind. Changes nothing.
    pub(crate) async fn check_rewind(
        &self,
        worker: &WorkerRef,
        to: &Located,
    ) -> Result<(), ClientError> {
        let found =
            crate::client::mirror::stat(self, &worker.journal(format::journal_name())).await?;
        let request = pb::ReadFilesRequest {
            checks_rewind: true,
            ..pb::ReadFilesRequest::at(&found.stat.unwrap_or_default(), to.offset)
        };

        let mut reader = FilesReader::new(self, worker, request);
        while let Answer::Parts(_) = reader.next().await? {}
        Ok(())
    }

    /// Has the servers make earlier files the worker's newest ones; returns the number by which [`Client::await_rewind`] knows that.
    ///
    /// # Errors
    /// `Rejected` if the files have gone since they were located; or as any call.
    pub(crate) async fn begin_rewind(
        &self,
        worker: &WorkerRef,
        to: &Located,
        by: String,
    ) -> Result<u64, ClientError> {
        self.begin_rewind_as(rng::u64(), worker, to, by).await
    }

    /// The same with a given number, which the rewinds of a whole job share.
    pub(crate) async fn begin_rewind_as(
        &self,
        id: u64,
        worker: &WorkerRef,
        to: &Located,
        by: String,
    ) -> Result<u64, ClientError> {
        let to_unix_ms = to.unix_ms;
        let journal = worker.journal(format::journal_name());
        let begin = BeginFold {
            journal: journal.clone(),
            epoch: None,
            cuts: Some(to.cuts),
            at: to.offset,
            rewind: Some(pb::Rewind { id, by, to_unix_ms }),
        };
        self.begin_fold(&journal, begin.into()).await?;
        Ok(id)
    }

    /// Waits until a rewind is done, through elections. `on_bytes` is told how much is copied. Also returns the `--at` that undoes it.
    ///
    /// # Errors
    /// `Refused` if the servers gave it up: then nothing has changed. Or as any call: then it goes on.
    pub(crate) async fn await_rewind(
        &self,
        worker: &WorkerRef,
        id: u64,
        on_bytes: impl Fn(u64),
    ) -> Result<(pb::Rewound, When), ClientError> {
        let mut answered = time::Instant::now();
        loop {
            let (history, timeline) = match self.ask_for(worker, 0).await {
                Ok(found) => (
                    found.history.unwrap_or_default(),
                    found.timeline.unwrap_or_default(),
                ),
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
                let undo = timeline.bookmarks.into_iter().find(|it| it.id == id);
                return Ok((
                    done,
                    undo.map_or(When::At(done.undo_unix_ms), |it| When::Bookmark(it.name)),
                ));
            }
            let is_ours = |it: &pb::Folding| it.rewind.as_ref().is_some_and(|it| it.id == id);
            let Some(folding) = history.folding.filter(is_ours) else {
                let why = match history.problem.as_str() {
                    _ if timeline.refused_rewind == id => &timeline.refusal,
                    "" => "another rewind or a restore interrupted this one",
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
        let plan = self.plan("set the size limit of old history", true);
        Ok(unary!(self, plan, JobsClient.set_keep_bytes(set))?.0.into())
    }

    /// Limits the bytes of a job, or of all jobs without a limit of their own. Returns the limit
    /// that applies now. Safe to repeat.
    pub(crate) async fn set_max_bytes(
        &self,
        job: Option<&JobName>,
        bytes: Option<u64>,
    ) -> Result<Option<u64>, ClientError> {
        let job = job.cloned();
        let set = pb::SetMaxBytes::from(SetMaxBytes { job, bytes });
        let plan = self.plan("set the size limit", true);
        Ok(unary!(self, plan, JobsClient.set_max_bytes(set))?
            .0
            .max_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_second_sorts_before_its_fractions() {
        assert!([999, 1000, 1001].map(sortable_time).is_sorted());
        assert_eq!(exact_time(1000), "1970-01-01T00:00:01Z");
        assert_eq!(exact_time(1001), "1970-01-01T00:00:01.001Z");
    }
}
