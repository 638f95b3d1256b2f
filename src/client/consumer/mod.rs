//! Reads the raw journals that a job's workers write, across the job's rollbacks.

mod seen;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use super::{
    Client, ClientError, Floor,
    waiting::{Reminder, through_outages},
};
use crate::{
    codec::wire::checkpoint_id_from_pb,
    domain::{CheckpointId, Cursor, JobName, JournalRef, Offset},
    env::{sync::Mutex, time},
    pb,
};
use seen::{Precondition, RunId, Seen};

/// Most journals whose last reads are remembered.
const JOURNALS_MAX: usize = 32;
/// How much is remembered of the bytes before a reader's first offset.
const PRECEDING_BYTES: u64 = 4096;
/// How long one wait for the next checkpoint lasts.
const WAIT_SLICE: Duration = Duration::from_secs(5);
/// The pause while there is nothing to wait on, because the job has not begun, for example.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Reads raw journals. Unlike [`Client::read`], it refuses to continue after bytes that a rollback
/// has discarded. Clones share the memory of the last reads.
#[derive(Debug, Clone)]
pub struct Consumer {
    client: Client,
    /// The most recently read journal comes first.
    seen: Arc<Mutex<VecDeque<(JournalRef, Seen)>>>,
}

/// Confirmed bytes of a journal.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Chunk {
    /// They end where a checkpoint does, unless there were more than the caller has allowed.
    pub bytes: Vec<u8>,
    /// The confirmed checkpoint that covers them.
    pub checkpoint: CheckpointId,
    /// The place after them. Store it in the same transaction as their effects.
    pub cursor: Cursor,
}

/// Which bytes a read returns.
#[derive(Clone, Copy)]
enum Extent {
    Usual,
    Confirmed,
    /// The confirmed ones, for a reader whose position does not roll back with the job.
    Followed,
    Durable,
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

    /// Returns the bytes from `from` on, at most `bytes_max`. Of a job with checkpoints, these are
    /// only the confirmed ones. But a client that has [resumed](super::Job::resume) one of the job's
    /// workers rolls back with the job, and gets all durable bytes.
    ///
    /// # Errors
    /// As [`Consumer::read_confirmed`].
    pub async fn read(
        &self,
        journal: &JournalRef,
        from: impl Into<Cursor>,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ClientError> {
        let read = self.read_some(journal, (from.into(), bytes_max), Extent::Usual);
        Ok(Box::pin(read).await?.bytes)
    }

    /// The same, but all durable bytes. A rollback may discard them.
    ///
    /// # Errors
    /// `JournalCut` if an earlier read has returned bytes before `from` that are gone; `Rejected`
    /// with `Released` before the journal's first offset; or as [`Client::read`].
    pub async fn read_unconfirmed(
        &self,
        journal: &JournalRef,
        from: impl Into<Cursor>,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ClientError> {
        let read = self.read_some(journal, (from.into(), bytes_max), Extent::Durable);
        Ok(Box::pin(read).await?.bytes)
    }

    /// The same, but only bytes that the recovery line covers. Only a rewind, or a restore of the
    /// cluster, discards those.
    ///
    /// # Errors
    /// `Rewound` if that has happened to bytes before `from`; `Refused` at the end of a journal that
    /// was removed, alone or with its job; or as [`Consumer::read_unconfirmed`].
    pub async fn read_confirmed(
        &self,
        journal: &JournalRef,
        from: impl Into<Cursor>,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ClientError> {
        let read = self.read_some(journal, (from.into(), bytes_max), Extent::Confirmed);
        Ok(Box::pin(read).await?.bytes)
    }

    /// The same, but waits until there are such bytes, through any outage. At offset 0, it also
    /// waits for the journal to be created. Cancelling this loses nothing.
    ///
    /// # Errors
    /// As [`Consumer::read_confirmed`].
    pub async fn next_chunk(
        &self,
        journal: &JournalRef,
        from: &Cursor,
        bytes_max: usize,
    ) -> Result<Chunk, ClientError> {
        let (job, mut reminder, mut awaited) = (&journal.owner.job, Reminder::new(), None);
        let wanted = || (from.clone(), bytes_max.max(1));
        loop {
            let found = through_outages(|| self.read_some(journal, wanted(), Extent::Followed));
            let line = match found.await {
                Ok(chunk) if chunk.bytes.is_empty() => chunk.checkpoint,
                Err(error)
                    if from.offset().0 == 0 && awaited.is_none() && error.is_unknown_name() =>
                {
                    reminder.remind(|| format!("journal {journal} to be created"));
                    time::sleep(LOOK_EVERY).await;
                    continue;
                }
                found => return found,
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
        (from, bytes_max): (Cursor, usize),
        extent: Extent,
    ) -> Result<Chunk, ClientError> {
        let mut stat = self.stat(journal).await?;
        loop {
            let read = self.read_at(journal, &stat, (&from, bytes_max), extent);
            let error = match read.await {
                Err(error) if !error.kind().is_outage() => error,
                read => return read,
            };

            // The steps fail if a truncation or a restore of the cluster comes between them, or
            // if bytes are freed.
            let before = std::mem::replace(&mut stat, self.stat(journal).await?);
            if RunId::of(&before) == RunId::of(&stat) && before.first == stat.first {
                return Err(error);
            }
        }
    }

    async fn read_at(
        &self,
        journal: &JournalRef,
        stat: &pb::JournalStat,
        (cursor, bytes_max): (&Cursor, usize),
        extent: Extent,
    ) -> Result<Chunk, ClientError> {
        let is_own = !matches!(extent, Extent::Followed) && {
            let own_jobs = self.client.inner.own_jobs.lock();
            own_jobs.contains(&journal.owner.job)
        };
        let only_confirmed = match extent {
            Extent::Usual => !is_own && stat.awaits_checkpoints(),
            Extent::Confirmed | Extent::Followed => true,
            Extent::Durable => false,
        };

        // The job's own workers take their offsets from the checkpoint that they resume at.
        let from = cursor.offset();
        if !cursor.is_plain() {
            check_cursor(journal, stat, cursor)?;
        } else if only_confirmed && !is_own {
            let known = self.with_seen(journal, |it| it.cursor_at(from));
            let checked = check_cursor(journal, stat, known.as_ref().unwrap_or(cursor));
            if let Err(ClientError::Rewound { valid, .. }) = &checked {
                self.with_seen(journal, |it| it.note_confirmed(valid.clone()));
            }
            checked?;
        }
        self.check_continuation(journal, stat, from).await?;

        let end = match only_confirmed {
            true => confirmed_end(journal, stat, from)?,
            false => Offset(stat.tail),
        };
        let to = from.advance(bytes_max).map_or(end, |it| it.min(end));
        let bytes = self.fetch(journal, stat, (from, to.max(from))).await?;
        let after = stat.cursor(to.max(from));
        self.with_seen(journal, |it| {
            it.note_read(stat, from, &bytes, !only_confirmed);
            if only_confirmed && from <= end {
                it.note_confirmed(stat.cursor(from));
                it.note_confirmed(after.clone());
            }
        });

        let checkpoint = stat.confirmed.as_ref().and_then(|it| it.checkpoint);
        Ok(Chunk {
            bytes,
            checkpoint: checkpoint_id_from_pb(checkpoint).unwrap_or_default(),
            cursor: after,
        })
    }

    async fn check_continuation(
        &self,
        journal: &JournalRef,
        stat: &pb::JournalStat,
        at: Offset,
    ) -> Result<(), ClientError> {
        let precondition = self.with_seen(journal, |it| it.precondition(stat, at));
        let is_stored = (stat.first..=stat.tail).contains(&at.0);
        match &precondition {
            // The read itself names the first offset.
            _ if at.0 < stat.first => return Ok(()),
            // A reader that begins with an offset must notice a truncation while it waits there.
            Precondition::None => {
                if is_stored && !self.with_seen(journal, |it| it.leads_to(at)) {
                    let from = Offset(at.0.saturating_sub(PRECEDING_BYTES).max(stat.first));
                    let before = self.fetch(journal, stat, (from, at)).await?;
                    self.with_seen(journal, |it| it.note_read(stat, from, &before, false));
                }
                return Ok(());
            }
            Precondition::Bytes(before) if is_stored => {
                let stored = usize::try_from(at.0 - stat.first).unwrap_or(usize::MAX);
                let before = &before[before.len().saturating_sub(stored)..];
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
        if from == to && (stat.first..=stat.tail).contains(&to.0) {
            return Ok(bytes);
        }

        let mut reader = self
            .client
            .read(journal, from, Some(to), Floor::Linearizable)
            .await?;
        let now = reader.header().and_then(|it| it.stat.as_ref());
        if now.map(RunId::of) != Some(RunId::of(stat)) {
            return Err(cut(journal));
        }
        while let Some((_, more)) = reader.next().await? {
            bytes.extend_from_slice(&more);
        }
        Ok(bytes)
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

/// Refuses a cursor after confirmed bytes that were discarded, or may have been.
pub(crate) fn check_cursor(
    journal: &JournalRef,
    stat: &pb::JournalStat,
    cursor: &Cursor,
) -> Result<(), ClientError> {
    let Some(cuts) = stat.confirmed.as_ref().and_then(|it| it.cuts.as_ref()) else {
        return Ok(());
    };
    match cuts.valid_part(cursor) {
        Some(valid) if valid == cursor.offset() => Ok(()),
        Some(valid) => Err(ClientError::Rewound {
            journal: journal.clone(),
            valid: cuts.cursor(valid),
            is_certain: !cursor.is_plain(),
        }),
        None => Err(ClientError::Refused {
            what: format!("read journal {journal} at {cursor}"),
            why: "that cursor is of another journal, or of one of this name that was removed or \
                  lost with a cluster; to read this one, start at 0"
                .into(),
        }),
    }
}

/// How far the recovery line covers a journal. Fails if nothing can ever follow `from`.
pub(crate) fn confirmed_end(
    journal: &JournalRef,
    stat: &pb::JournalStat,
    from: Offset,
) -> Result<Offset, ClientError> {
    let confirmed = stat.confirmed.clone().unwrap_or_default();
    let why = match confirmed {
        _ if from.0 < confirmed.end => None,
        pb::Confirmed {
            is_worker_removed: true,
            ..
        } => Some("its worker or its job was removed"),
        pb::Confirmed {
            is_journal_removed: true,
            ..
        } => Some("its worker has removed it"),
        _ => None,
    };
    match why {
        None => Ok(Offset(confirmed.end)),
        Some(why) => Err(ClientError::Refused {
            what: format!("read more of journal {journal}"),
            why: why.into(),
        }),
    }
}

fn cut(journal: &JournalRef) -> ClientError {
    ClientError::JournalCut {
        journal: journal.clone(),
    }
}
