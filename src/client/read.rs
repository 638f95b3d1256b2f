//! Reads a range of a journal. Each piece is verified, and when a node fails, the read continues at another one.

use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tonic::Streaming;

use super::{
    Client, ClientError, Effect, Tried,
    call::stub,
    connections::{BulkChannel, Place},
    failure::{Failure, FailureKind},
    patience::Wait,
    retry::Backoff,
};
use crate::{
    codec::wire,
    domain::{JournalRef, Offset},
    env::time::{self, Instant},
    pb::{self, journals_client::JournalsClient},
};

/// Least time that an attempt gets, however little is left of the call's.
const ATTEMPT_MIN: Duration = Duration::from_millis(100);

/// How recent the data of a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Floor {
    /// The read contains everything acknowledged before it began. The node that serves it asks the leader.
    #[default]
    Linearizable,
    /// The read contains everything up to this log index, such as one from an acknowledgement. This needs no leader.
    LogIndex(u64),
    /// The read contains whatever the node has. It may be stale, and says so.
    Stale,
}

impl From<Floor> for pb::ReadFloor {
    fn from(floor: Floor) -> Self {
        use pb::read_floor::{Floor as Wire, Linearizable, Stale};
        let floor = match floor {
            Floor::Linearizable => Wire::Linearizable(Linearizable {}),
            Floor::LogIndex(index) => Wire::LogIndex(index),
            Floor::Stale => Wire::Stale(Stale {}),
        };
        Self { floor: Some(floor) }
    }
}

/// The range to read.
#[derive(Debug, Clone)]
pub(super) struct ReadRange {
    pub(super) journal: JournalRef,
    pub(super) from: Offset,
    pub(super) to: Option<Offset>,
    pub(super) floor: Floor,
}

/// The read of one range from one node.
#[derive(Debug)]
pub(super) struct NodeRead {
    answers: Streaming<pb::ReadResponse>,
    pub(super) header: pb::ReadHeader,
    /// Everything before this offset is read and verified.
    pub(super) at: Offset,
    /// Where the range ends.
    pub(super) to: Offset,
    /// How long the node may be silent.
    silence: Duration,
    place: Place,
}

impl Client {
    /// The same client, whose long reads yield to commits unless `background` is `None`.
    pub(crate) fn reading_in(&self, background: Option<wire::metadata::Background>) -> Self {
        Self {
            background,
            ..self.clone()
        }
    }
}

impl NodeRead {
    /// Asks `address` for the range. The node answers once it has applied the floor, or says in time why it has not.
    pub(super) async fn open(
        client: &Client,
        address: &str,
        range: &ReadRange,
        wait: Wait,
    ) -> Result<Self, Failure> {
        let silence = client.options().attempt_timeout;
        let BulkChannel { channel, place } = client
            .connections()
            .for_bulk(address)
            .map_err(|e| Failure::no_channel(&e))?;
        let request = pb::ReadRequest {
            journal: Some(wire::journal_to_pb(&range.journal)),
            from: range.from.0,
            to: range.to.map(|to| to.0),
            floor: Some(range.floor.into()),
        };
        let mut request = client.request(request);
        if let Some(background) = client.background {
            background.put(request.metadata_mut());
        }
        // The node should know how long its first answer may take. But that also ends a call whose answer waits on a slow line.
        if !place.is_shared() {
            request.set_timeout(wait.limit);
        }
        let mut open = Box::pin(async {
            let answers = stub!(JournalsClient, channel).read(request).await;
            let mut answers = answers.map_err(|s| Failure::of(&s))?.into_inner();
            let first = answers.next().await;
            Ok::<_, Failure>((first.transpose().map_err(|s| Failure::of(&s))?, answers))
        });
        let (first, answers) = loop {
            let before = place.traffic.received();
            match client.answer_of(address, wait, &mut open).await {
                Err(_) if place.traffic.has_received_since(before) => {}
                answer => break answer??,
            }
        };
        use pb::read_response::Response;
        let Some(Response::Header(header)) = first.and_then(|answer| answer.response) else {
            return Err(Failure::bad_answer(
                "the response does not begin with a header",
            ));
        };
        let Some(stat) = &header.stat else {
            return Err(Failure::bad_answer(
                "the response does not include the journal's status",
            ));
        };
        let to = range.to.unwrap_or(Offset(stat.tail));
        Ok(Self {
            answers,
            at: range.from,
            to,
            header,
            silence,
            place,
        })
    }

    /// Returns the next piece, verified and in order; `None` at the end of the range.
    pub(super) async fn next(&mut self) -> Result<Option<(Offset, Bytes)>, Failure> {
        let answer = self
            .place
            .traffic
            .unless_silent(self.silence, self.answers.next())
            .await
            .ok_or_else(|| Failure::timeout(self.silence))?;
        let Some(answer) = answer.transpose().map_err(|s| Failure::of(&s))? else {
            if self.at == self.to {
                return Ok(None);
            }
            let (at, to) = (self.at, self.to);
            return Err(Failure::lost(format!(
                "the response ended at offset {at} instead of {to}"
            )));
        };
        let Some(pb::read_response::Response::Data(data)) = answer.response else {
            return Err(Failure::bad_answer(
                "a message in the response contains no journal data",
            ));
        };
        check_piece(&data, self.at, self.to)?;
        let at = self.at;
        self.at = at.advance(data.data.len()).ok_or_else(|| {
            Failure::bad_answer(
                "the data in the response would end beyond the \
                largest possible offset",
            )
        })?;
        Ok(Some((at, data.data)))
    }
}

/// Checks that a piece begins at `at`, lies inside the range, and matches its checksum.
fn check_piece(data: &pb::ReadData, at: Offset, to: Offset) -> Result<(), Failure> {
    let damaged = |why: String| Failure::new(FailureKind::Damaged, Effect::None, why);
    if data.at != at.0 {
        let got = data.at;
        return Err(damaged(format!(
            "the server sent bytes at offset {got}, but {at} was expected"
        )));
    }
    let bytes = u64::try_from(data.data.len()).unwrap_or(u64::MAX);
    if bytes > to.since(at) {
        return Err(damaged(format!(
            "the server sent {bytes} bytes at offset {at}, but the requested range ends at {to}"
        )));
    }
    if crc32c::crc32c(&data.data) != data.crc32c {
        return Err(damaged(format!(
            "the {bytes} bytes at offset {at} do not match their CRC-32C checksum"
        )));
    }
    Ok(())
}

/// Reads a range of a journal, piece by piece. When a node fails, or its bytes do not verify, continues at another one.
#[derive(Debug)]
pub struct JournalReader {
    /// The cluster in which the read began. Its successor may have other bytes at the same offsets.
    cluster: Option<String>,
    client: Client,
    range: ReadRange,
    open: Option<(String, NodeRead)>,
    header: Option<pb::ReadHeader>,
    queue: Vec<String>,
    tried: Tried,
    worst: Option<Failure>,
    backoff: Backoff,
    progressed: Instant,
}

impl Client {
    /// Reads a range of a journal from any node, from `from` to `to`; without `to`, to the tail that the first node has.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJournal`; `BadRequest` for a range beyond the tail; or as any call.
    pub async fn read(
        &self,
        journal: &JournalRef,
        from: Offset,
        to: Option<Offset>,
        floor: Floor,
    ) -> Result<JournalReader, ClientError> {
        self.read_preferring(None, journal, (from, to), floor).await
    }

    /// The same, but a given node is asked `first`.
    pub(crate) async fn read_preferring(
        &self,
        first: Option<String>,
        journal: &JournalRef,
        (from, to): (Offset, Option<Offset>),
        floor: Floor,
    ) -> Result<JournalReader, ClientError> {
        let mut reader = JournalReader {
            cluster: None,
            client: self.clone(),
            range: ReadRange {
                journal: journal.clone(),
                from,
                to,
                floor,
            },
            open: None,
            header: None,
            queue: Vec::from_iter(first),
            tried: Tried::default(),
            worst: None,
            backoff: Backoff::of_calls(),
            progressed: Instant::now(),
        };
        while reader.open.is_none() {
            reader.reopen().await?;
        }
        Ok(reader)
    }
}

impl JournalReader {
    /// What the first node said about the journal: its tail at that time, and whether the read may be stale.
    #[must_use]
    pub fn header(&self) -> Option<&pb::ReadHeader> {
        self.header.as_ref()
    }

    /// The address of the member that is being read.
    pub(crate) fn member(&self) -> Option<&str> {
        self.open.as_ref().map(|(address, _)| address.as_str())
    }

    /// Returns the next bytes with their offset, verified and in order; `None` at the end of the range. Cancelling this loses
    /// nothing.
    ///
    /// # Errors
    /// `JournalCut` when the end of the journal was cut off meanwhile; `Verification` when no node has bytes that verify; or as
    /// any call. May be called again after an error.
    pub async fn next(&mut self) -> Result<Option<(Offset, Bytes)>, ClientError> {
        loop {
            let Some((address, read)) = &mut self.open else {
                self.reopen().await?;
                continue;
            };
            match read.next().await {
                Ok(Some((at, data))) => {
                    self.range.from = read.at;
                    self.progressed = Instant::now();
                    self.backoff.reset();
                    self.worst = None;
                    return Ok(Some((at, data)));
                }
                Ok(None) => return Ok(None),
                Err(failure) => {
                    let address = address.clone();
                    self.open = None;
                    self.note(&address, failure).await?;
                }
            }
        }
    }

    /// Turns the reader into a stream of pieces, which ends after the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<(Offset, Bytes), ClientError>> {
        futures::stream::unfold(Some(self), |reader| async {
            let mut reader = reader?;
            match reader.next().await {
                Ok(Some(piece)) => Some((Ok(piece), Some(reader))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
    }

    /// Tries to continue at the next node.
    async fn reopen(&mut self) -> Result<(), ClientError> {
        if self.queue.is_empty() {
            let plan = self.client.plan("read", true);
            self.queue = self.client.candidates(&plan).await;
            self.queue.reverse();
        }
        let Some(address) = self.queue.pop() else {
            return Err(self.give_up());
        };
        let options = self.client.options();
        let left = options.timeout.saturating_sub(self.progressed.elapsed());
        let anywhere = self.range.floor != Floor::Linearizable;
        let wait = Wait::new(options.attempt_timeout, left.max(ATTEMPT_MIN), anywhere);
        match NodeRead::open(&self.client, &address, &self.range, wait).await {
            Ok(read) => self.adopt(address, read),
            Err(failure) => self.note(&address, failure).await,
        }
    }

    /// Continues with `read`, if the journal has not changed since the read began.
    fn adopt(&mut self, address: String, read: NodeRead) -> Result<(), ClientError> {
        let is_the_same = |begun: &pb::ReadHeader| match (&begun.stat, &read.header.stat) {
            (Some(begun), Some(now)) => begun.goes_on(now, self.range.from.0),
            _ => false,
        };
        match &self.header {
            Some(begun) if self.has_moved() || !is_the_same(begun) => {
                return Err(ClientError::JournalCut {
                    journal: self.range.journal.clone(),
                });
            }
            Some(_) => {}
            None => {
                // From now on the read has a fixed range, so that any node that has applied enough can continue it.
                self.cluster = self.client.choice().cluster();
                self.range.to = Some(read.to);
                let stat = read.header.stat.as_ref();
                let own_from = stat.map_or(Offset::ZERO, pb::JournalStat::own_from);
                self.client = self.client.with_beginning(own_from);
                self.range.floor = Floor::LogIndex(read.header.applied_index);
                self.header = Some(read.header.clone());
            }
        }
        self.client.directory().succeeded(&address);
        self.open = Some((address, read));
        Ok(())
    }

    /// Records that a node failed; returns an error if the read must not continue.
    async fn note(&mut self, address: &str, failure: Failure) -> Result<(), ClientError> {
        self.client.note_failure(address, &failure);
        self.tried.record(address, &failure.reason);
        let may_retry = failure.may_retry(true) && !self.client.is_misdirected(&failure);
        let connect = failure.kind == FailureKind::Connect;
        if self
            .worst
            .as_ref()
            .is_none_or(|worst| failure.weight() >= worst.weight())
        {
            self.worst = Some(failure);
        }
        let timeout = self.client.options().timeout;
        if !may_retry || self.progressed.elapsed() >= timeout {
            return Err(self.give_up());
        }
        if !connect || self.queue.is_empty() {
            time::sleep(self.backoff.pause()).await;
        }
        Ok(())
    }

    fn has_moved(&self) -> bool {
        self.cluster.is_some() && self.cluster != self.client.choice().cluster()
    }

    fn give_up(&mut self) -> ClientError {
        // A restored cluster may not even have the range.
        if self.has_moved() {
            return ClientError::JournalCut {
                journal: self.range.journal.clone(),
            };
        }
        let what = format!(
            "read journal {} from {}",
            self.range.journal, self.range.from
        );
        let tried = self.tried.clone();
        match self.worst.take() {
            // A read has no effect, even if it failed.
            Some(worst) => worst.into_error(what, tried, self.progressed.elapsed(), Effect::None),
            None => ClientError::CannotConnect { what, tried },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn piece(at: u64, data: &'static [u8]) -> pb::ReadData {
        pb::ReadData {
            at,
            data: Bytes::from_static(data),
            crc32c: crc32c::crc32c(data),
        }
    }

    #[test]
    fn a_piece_must_be_the_next_one_inside_the_range_and_match_its_checksum() {
        let check = |data: &pb::ReadData| check_piece(data, Offset(4), Offset(7));
        assert_eq!(check(&piece(4, b"abc")), Ok(()));
        let mut flipped = piece(4, b"abc");
        flipped.crc32c ^= 1;
        for bad in [piece(5, b"ab"), piece(3, b"ab"), piece(4, b"abcd"), flipped] {
            assert_eq!(
                check(&bad).unwrap_err().kind,
                FailureKind::Damaged,
                "{bad:?}"
            );
        }
    }
}
