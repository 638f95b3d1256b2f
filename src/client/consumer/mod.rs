//! Reads the raw journals that a job's workers write, across the job's rollbacks.

mod seen;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use super::{
    Client, ClientError, Floor,
    waiting::{Reminder, through_outages},
};
use crate::{
    codec::wire::checkpoint_id_from_pb,
    domain::{CheckpointId, JobName, JournalRef, Offset},
    env::{sync::Mutex, time},
    pb,
};
use seen::{Precondition, Seen};

/// Most journals whose last reads are remembered.
const JOURNALS_MAX: usize = 32;
/// How much is remembered of the bytes before a reader's first offset.
const PRECEDING_BYTES: u64 = 4096;
/// How long one wait for the next checkpoint lasts.
const WAIT_SLICE: Duration = Duration::from_secs(5);
/// The pause while there is nothing to wait on, because the job has not begun, for example.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Reads journals by offset. Unlike [`Client::read`], it remembers its last reads, and refuses to
/// continue after bytes that a rollback has discarded. Clones share that memory.
#[derive(Debug, Clone)]
pub struct Consumer {
    client: Client,
    /// The most recently read journal comes first.
    seen: Arc<Mutex<VecDeque<(JournalRef, Seen)>>>,
}

impl Consumer {
    /// This makes no call.
    #[must_use]
    pub fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            seen: Arc::default(),
        }
    }

    /// Returns the durable bytes from `from` on, at most `bytes_max`. A rollback may discard them.
    ///
    /// # Errors
    /// `JournalCut` if an earlier read has returned bytes before `from` that are gone; or as
    /// [`Client::read`].
    pub async fn read(
        &self,
        journal: &JournalRef,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ClientError> {
        Box::pin(self.read_some(journal, (from, bytes_max), false)).await
    }

    /// The same, but only bytes that the recovery line covers. Only a rollback to an earlier
    /// checkpoint, such as a savepoint's, discards those.
    ///
    /// # Errors
    /// `Refused` at the end of a journal that was removed, alone or with its job; or as
    /// [`Consumer::read`].
    pub async fn read_confirmed(
        &self,
        journal: &JournalRef,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ClientError> {
        Box::pin(self.read_some(journal, (from, bytes_max), true)).await
    }

    /// The same, but waits until there are such bytes, through any outage. At offset 0, it also
    /// waits for the journal to be created. Cancelling this loses nothing.
    ///
    /// # Errors
    /// As [`Consumer::read`].
    pub async fn next_confirmed(
        &self,
        journal: &JournalRef,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ClientError> {
        let (job, mut reminder, mut awaited) = (&journal.owner.job, Reminder::new(), None);
        loop {
            let found = through_outages(|| async {
                let (line, _) = self.line(job).await?;
                Ok((
                    line,
                    self.read_confirmed(journal, from, bytes_max.max(1)).await?,
                ))
            });
            let line = match found.await {
                Ok((line, bytes)) if bytes.is_empty() => line.unwrap_or_default(),
                Err(error)
                    if from == Offset::ZERO && awaited.is_none() && error.is_unknown_name() =>
                {
                    reminder.remind(|| format!("journal {journal} to be created"));
                    time::sleep(LOOK_EVERY).await;
                    continue;
                }
                found => return found.map(|(_, bytes)| bytes),
            };

            // The next round finds out what this wait has ended for, and reports any error.
            if awaited.replace(line) == Some(line) {
                time::sleep(LOOK_EVERY).await;
            }
            let next = CheckpointId {
                number: line.number.saturating_add(1),
                ..line
            };
            self.client.await_line(job, next, WAIT_SLICE).await.ok();
        }
    }

    /// Call this when the reader itself goes back to a checkpoint of a job, and takes its offsets
    /// from there. An offset within an earlier long read is then no longer refused on suspicion.
    pub fn note_resume(&self, job: &JobName) {
        let mut all = self.seen.lock();
        for (_, seen) in all.iter_mut().filter(|(it, _)| it.owner.job == *job) {
            seen.trust_offsets();
        }
    }

    async fn read_some(
        &self,
        journal: &JournalRef,
        (from, bytes_max): (Offset, usize),
        only_confirmed: bool,
    ) -> Result<Vec<u8>, ClientError> {
        let mut stat = self.stat(journal).await?;
        loop {
            let read = async {
                self.check_continuation(journal, &stat, from).await?;
                let end = match only_confirmed {
                    true => self.confirmed_end(journal, from).await?,
                    false => Offset(stat.tail),
                };
                let to = from.advance(bytes_max).map_or(end, |it| it.min(end));
                self.fetch(journal, &stat, (from, to.max(from))).await
            };
            let error = match read.await {
                Ok(bytes) => {
                    self.with_seen(journal, |it| {
                        it.note_read(&stat, from, &bytes, !only_confirmed)
                    });
                    return Ok(bytes);
                }
                Err(error) if error.kind().is_outage() => return Err(error),
                Err(error) => error,
            };

            // A truncation between the steps makes them fail.
            let before = std::mem::replace(&mut stat, self.stat(journal).await?);
            if before.is_uncut(&stat) {
                return Err(error);
            }
        }
    }

    async fn check_continuation(
        &self,
        journal: &JournalRef,
        stat: &pb::JournalStat,
        at: Offset,
    ) -> Result<(), ClientError> {
        let precondition = self.with_seen(journal, |it| it.precondition(stat, at));
        match &precondition {
            // A reader that begins with an offset must notice a truncation while it waits there.
            Precondition::None => {
                if at.0 <= stat.tail && !self.with_seen(journal, |it| it.leads_to(at)) {
                    let from = Offset(at.0.saturating_sub(PRECEDING_BYTES));
                    let before = self.fetch(journal, stat, (from, at)).await?;
                    self.with_seen(journal, |it| it.note_read(stat, from, &before, false));
                }
                return Ok(());
            }
            Precondition::Bytes(before) if at.0 <= stat.tail => {
                let from = Offset(at.0 - before.len() as u64);
                if self.fetch(journal, stat, (from, at)).await? == *before {
                    self.with_seen(journal, |it| it.note_read(stat, from, before, false));
                    return Ok(());
                }
            }
            _ => {}
        }

        self.with_seen(journal, |it| it.note_refusal(at));
        Err(cut(journal))
    }

    /// Reads a range, unless the journal was truncated since it had this `stat`.
    async fn fetch(
        &self,
        journal: &JournalRef,
        stat: &pb::JournalStat,
        (from, to): (Offset, Offset),
    ) -> Result<Vec<u8>, ClientError> {
        let mut bytes = Vec::new();
        if from == to && to.0 <= stat.tail {
            return Ok(bytes);
        }

        let mut reader = self
            .client
            .read(journal, from, Some(to), Floor::Linearizable)
            .await?;
        let now = reader.header().and_then(|it| it.stat.as_ref());
        if !now.is_some_and(|now| stat.is_uncut(now)) {
            return Err(cut(journal));
        }
        while let Some((_, more)) = reader.next().await? {
            bytes.extend_from_slice(&more);
        }
        Ok(bytes)
    }

    /// How far the recovery line covers a journal. Fails if nothing can ever follow `from`.
    async fn confirmed_end(
        &self,
        journal: &JournalRef,
        from: Offset,
    ) -> Result<Offset, ClientError> {
        let (worker, mut earlier) = (&journal.owner, None);
        let covered = |it: &pb::CheckpointStat| {
            let own = it
                .offsets
                .iter()
                .find(|it| it.journal == journal.journal.as_str());
            Offset(own.map_or(0, |it| it.offset))
        };
        loop {
            let (line, is_job_removed) = self.line(&worker.job).await?;
            if line == earlier {
                return Ok(Offset::ZERO);
            }

            // IMPORTANT: an earlier listing could have checkpoints that were discarded since.
            let listed =
                self.client
                    .list_checkpoints(&worker.job, Some(worker), Floor::Linearizable);
            let id = |it: &pb::CheckpointStat| checkpoint_id_from_pb(it.id).ok();
            let mut confirmed = listed.await?.checkpoints;
            confirmed.retain(|it| id(it) <= line);
            let Some(newest) = confirmed.iter().max_by_key(|it| id(it)) else {
                // The line may have moved on, and its checkpoint expired.
                earlier = line;
                continue;
            };

            // A worker removes a journal by leaving it out of its checkpoints.
            let end = confirmed.iter().map(covered).max().unwrap_or_default();
            if from < end || !is_job_removed && covered(newest) == end {
                return Ok(end);
            }
            let why = if is_job_removed {
                "its job was removed"
            } else {
                "its worker has removed it"
            };
            return Err(ClientError::Refused {
                what: format!("read more of journal {journal}"),
                why: why.into(),
            });
        }
    }

    /// The recovery line, and whether the job is removed.
    async fn line(&self, job: &JobName) -> Result<(Option<CheckpointId>, bool), ClientError> {
        let answer = self.client.line(job, Floor::Linearizable).await?;
        let line = checkpoint_id_from_pb(answer.line.or(answer.removed_line));
        Ok((line.ok(), answer.removed_line.is_some()))
    }

    async fn stat(&self, journal: &JournalRef) -> Result<pb::JournalStat, ClientError> {
        let answer = self.client.stat(journal, Floor::Linearizable).await?;
        Ok(answer.stat.unwrap_or_default())
    }

    fn with_seen<T>(&self, journal: &JournalRef, work: impl FnOnce(&mut Seen) -> T) -> T {
        let mut all = self.seen.lock();
        let known = all.iter().position(|(it, _)| it == journal);
        let known = known.and_then(|nth| all.remove(nth));
        let mut entry = known.unwrap_or_else(|| (journal.clone(), Seen::default()));

        let result = work(&mut entry.1);
        all.push_front(entry);
        all.truncate(JOURNALS_MAX);
        result
    }
}

fn cut(journal: &JournalRef) -> ClientError {
    ClientError::JournalCut {
        journal: journal.clone(),
    }
}
