//! Follows a journal: what is in it, and then what is appended to it.

use std::time::Duration;

use bytes::Bytes;

use super::is_unknown;
use crate::{
    client::{
        Client, ClientError, Floor, JournalReader,
        consumer::{check_cursor, confirmed_end},
    },
    console::Context,
    domain::{Cursor, JournalRef, Offset, Rejected},
    env::time::{self, Instant},
    pb,
};

/// How long to wait before looking for new bytes again: a node tells nobody that a journal has grown.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How many of the last bytes are read again before new ones are returned.
const LAST_BYTES: usize = 4096;
/// After a longer time without an answer, the servers may have been started again on old copies of their disks.
const UNWATCHED_AFTER: Duration = Duration::from_millis(500);
/// How many bytes a second are read again for that reason, on average, so that a slow reader costs little.
const COMPARED_BYTES_PER_SECOND: u64 = 4 << 20;

/// The bytes that were returned. A cluster that went back, as to a backup, may have others under the same journal number.
#[derive(Debug, Default)]
struct Returned {
    from: Offset,
    crc32c: u32,
    last: Vec<u8>,
    /// The id of the cluster that was last seen to have them.
    cluster: String,
    /// Whether the journal has gone unwatched since all of them were compared.
    is_in_doubt: bool,
    /// When all of them may be compared again for that reason.
    pause_until: Option<Instant>,
}

impl Returned {
    fn is_due(&self) -> bool {
        self.is_in_doubt && self.pause_until.is_none_or(|it| it <= Instant::now())
    }

    fn add(&mut self, bytes: &[u8]) {
        self.crc32c = crc32c::crc32c_append(self.crc32c, bytes);
        self.last
            .extend_from_slice(&bytes[bytes.len().saturating_sub(LAST_BYTES)..]);
        self.last
            .drain(..self.last.len().saturating_sub(LAST_BYTES));
    }
}

/// A journal that is followed, through the loss of nodes and through outages.
pub(super) struct Follower<'a> {
    context: &'a Context,
    client: &'a Client,
    journal: &'a JournalRef,
    /// Everything before this offset was returned.
    at: Offset,
    /// The same with the journal's cuts, once it was found. Until then, where the user wants to begin.
    cursor: Cursor,
    /// Whether bytes that a rollback may discard are wanted too.
    unconfirmed: bool,
    /// Where the reader's confirmed bytes end, if only those are wanted.
    confirmed_end: Option<Offset>,
    returned: Returned,
    /// Reads what was there when the follower last looked.
    reader: Option<JournalReader>,
    /// The journal's number and how often it was cut, once it was found. If they change, bytes that were returned may be gone.
    found: Option<pb::JournalStat>,
    /// When the cluster last said so.
    found_at: Instant,
    /// The reason for waiting that was last printed.
    told: Option<WaitsFor>,
}

#[derive(Clone, Copy, PartialEq)]
enum WaitsFor {
    Cluster,
    Journal,
}

impl<'a> Follower<'a> {
    pub(super) fn new(
        context: &'a Context,
        client: &'a Client,
        journal: &'a JournalRef,
        cursor: Cursor,
        unconfirmed: bool,
    ) -> Self {
        let from = cursor.offset();
        Self {
            context,
            client,
            journal,
            at: from,
            cursor,
            unconfirmed,
            confirmed_end: None,
            returned: Returned {
                from,
                ..Returned::default()
            },
            reader: None,
            found: None,
            found_at: Instant::now(),
            told: None,
        }
    }

    /// Returns the next bytes, as soon as there are some.
    ///
    /// # Errors
    /// `JournalCut`; `Rejected` when the journal was deleted; `BadRequest` if it does not reach up to where it is followed from; or
    /// as the first call.
    pub(super) async fn next(&mut self) -> Result<Bytes, ClientError> {
        loop {
            match self.look().await {
                Ok(bytes) => {
                    self.told = None;
                    if let Some(bytes) = bytes {
                        return Ok(bytes);
                    }
                }
                Err(error) => {
                    self.returned.is_in_doubt = true;
                    self.wait_out(error)?;
                }
            }
            self.reader = None;
            time::sleep(LOOK_EVERY).await;
        }
    }

    /// Returns the next bytes that are there already; `None` at the journal's end.
    async fn look(&mut self) -> Result<Option<Bytes>, ClientError> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            None => {
                let reader = self.open().await?;
                self.reader.insert(reader)
            }
        };
        let wanted = self
            .confirmed_end
            .map_or(u64::MAX, |it| it.0.saturating_sub(self.at.0));
        if wanted == 0 {
            return Ok(None);
        }
        let Some((at, mut bytes)) = reader.next().await? else {
            return Ok(None);
        };
        bytes.truncate(usize::try_from(wanted).unwrap_or(usize::MAX));
        self.at = at.advance(bytes.len()).unwrap_or(at);
        if let Some(found) = self.found.as_ref().filter(|_| self.confirmed_end.is_some()) {
            self.cursor = found.cursor(self.at);
        }
        self.returned.add(&bytes);
        Ok(Some(bytes))
    }

    /// Opens the journal where it was left, if it is still the same.
    async fn open(&mut self) -> Result<JournalReader, ClientError> {
        let asked_at = Instant::now();
        let opened = self
            .client
            .read(self.journal, self.at, None, Floor::Linearizable);
        let cut = || ClientError::JournalCut {
            journal: self.journal.clone(),
        };
        let reader = match opened.await {
            // It ended here, or later, when it was last seen.
            Err(ClientError::BadRequest { .. }) if self.found.is_some() => {
                let now = self.client.stat(self.journal, Floor::Linearizable).await?;
                if self.confirmed_end.is_some() {
                    check_cursor(self.journal, &now.stat.unwrap_or_default(), &self.cursor)?;
                }
                return Err(cut());
            }
            opened => opened?,
        };
        let stat = reader.header().and_then(|header| header.stat.clone());
        let confirmed = stat
            .as_ref()
            .filter(|it| !self.unconfirmed && it.awaits_checkpoints());
        if let Some(now) = stat
            .as_ref()
            .filter(|_| confirmed.is_some() || !self.cursor.is_plain())
        {
            check_cursor(self.journal, now, &self.cursor)?;
        }
        let end = confirmed.map(|it| confirmed_end(self.journal, it, self.at));
        self.confirmed_end = end.transpose()?;

        // A rollback to the recovery line leaves the confirmed bytes as they are.
        let has_only_confirmed = confirmed.is_some() && self.cursor.offset() == self.at;
        if let (Some(found), Some(now), false) = (&self.found, &stat, has_only_confirmed)
            && !found.goes_on(now, self.at.0)
        {
            return Err(cut());
        }
        self.returned.is_in_doubt |= self.found_at.elapsed() > UNWATCHED_AFTER;
        if let Some(now) = &stat
            && (self.found.as_ref() != Some(now) || self.returned.is_due())
            && !self.has_returned_bytes(now).await?
        {
            return Err(cut());
        }
        (self.found, self.found_at) = (stat, asked_at);
        Ok(reader)
    }

    /// Whether the journal still has the last bytes that were returned; in another cluster, or after it has gone unwatched, all of
    /// them. Folded bytes are left out.
    async fn has_returned_bytes(&mut self, now: &pb::JournalStat) -> Result<bool, ClientError> {
        let cluster = self.client.status().await?.cluster_id;
        let returned = &self.returned;
        let wants_all = cluster != returned.cluster || returned.is_due();
        let own_from = Offset(now.folded.map_or(now.first, |folded| folded.own_from));
        let (from, wanted) = if wants_all && own_from <= returned.from {
            (returned.from, returned.crc32c)
        } else {
            let own = usize::try_from(self.at.since(own_from)).unwrap_or(usize::MAX);
            let last = &returned.last[returned.last.len().saturating_sub(own)..];
            (
                Offset(self.at.0.saturating_sub(last.len() as u64)),
                crc32c::crc32c(last),
            )
        };
        let mut found = 0;
        if from < self.at {
            let to = Some(self.at);
            let read = self
                .client
                .read(self.journal, from, to, Floor::Linearizable);
            let mut reader = match read.await {
                // The journal has been cut since `now`, and no longer reaches up to here.
                Err(ClientError::BadRequest { .. }) => return Ok(false),
                Err(error) if matches!(error.rejected(), Some(Rejected::Released { .. })) => {
                    return Ok(true); // freed just now: there is nothing left to compare
                }
                read => read?,
            };
            let stat = reader.header().and_then(|header| header.stat.as_ref());
            if stat.is_some_and(|stat| stat.folded != now.folded) {
                return Ok(true); // folded just now: there is nothing left to compare
            }
            while let Some((_, bytes)) = reader.next().await? {
                found = crc32c::crc32c_append(found, &bytes);
            }
        }
        self.returned.cluster = cluster;
        if wants_all {
            self.returned.is_in_doubt = false;
            let pause = Duration::from_secs(self.at.since(from) / COMPARED_BYTES_PER_SECOND);
            self.returned.pause_until = Some(time::deadline(pause));
        }
        Ok(found == wanted)
    }

    /// Says what there is to wait for, once each time; returns an error that waiting does not help against.
    fn wait_out(&mut self, error: ClientError) -> Result<(), ClientError> {
        let is_outage = error.kind().is_outage();
        let is_missing = error.rejected().is_some_and(is_unknown);
        // If the cluster has never answered, the endpoints may be wrong.
        let has_answered = self.found.is_some() || self.told.is_some();
        let (reason, note) = if is_outage && has_answered {
            let note = format!("note: waiting for the cluster: {error}");
            (WaitsFor::Cluster, note)
        } else if is_missing && self.found.is_none() {
            let journal = self.journal;
            let note = format!("note: there is no journal {journal} yet: waiting for it");
            (WaitsFor::Journal, note)
        } else {
            return Err(error);
        };

        if self.told.replace(reason) != Some(reason) {
            self.context.output.talk(&note);
        }
        Ok(())
    }
}
