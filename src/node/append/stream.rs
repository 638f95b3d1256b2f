//! Serves one client's append stream: bytes in, `written` and `durable` offsets out, as few answers as possible.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesOrdered};
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

use super::{
    admission::{Permit, StreamAdmission},
    batcher::{AppendQueue, Pending, Settled, Written},
    origins::Origin,
    room::Room,
    writers::OpenWriter,
};
use crate::{
    codec::{
        CodecError,
        wire::{ErrorCode, attach_detail, detail_of},
    },
    domain::{Offset, Rejected, limits::APPEND_BYTES_MAX},
    env::time::{self, Instant},
    node::status::NodeError,
    pb::{self, append_request::Request as Wire, append_response::Response},
    rules::{Append, OpenedJournal},
};

/// `written` is reported by itself only when nothing became durable for this long. Reported at once, it would double the number
/// of answers, and the client's work for them.
const HINT_AFTER: Duration = Duration::from_millis(20);

/// The state of one append stream.
struct StreamSession {
    opened: OpenedJournal,
    /// Offset at which the next append must begin.
    next: Offset,
    /// The end of the appends that were admitted.
    admitted: Offset,
    /// When the append was received that waits for admission.
    received_at: Instant,
    /// How far the leader has received the appends; then which offset was last reported to the client, and when.
    written: Written,
    written_reported: Offset,
    reported_at: Instant,
    durable: Offset,
    log_index: u64,
    /// Whether there is something to report to the client.
    has_news: bool,
    /// Appends handed to the batcher and not settled yet.
    under_way: usize,
    admission: StreamAdmission,
    settled: mpsc::UnboundedSender<Settled>,
    _writer: OpenWriter,
}

/// Serves an opened stream. Returns true when the client has ended it and everything is durable, false when something failed.
pub(in crate::node) async fn serve(
    (opened, log_index, writer): (OpenedJournal, u64, OpenWriter),
    mut room: Room,
    queue: AppendQueue,
    (admission, origin): (StreamAdmission, Origin),
    mut input: Streaming<pb::AppendRequest>,
    output: &mpsc::Sender<Result<pb::AppendResponse, Status>>,
    mut stopping: watch::Receiver<bool>,
) -> bool {
    let (settled, mut outcomes) = mpsc::unbounded_channel();
    let mut stream = StreamSession::new(opened, log_index, admission, settled, writer);
    // At most one append waits for admission; until it is admitted, nothing more is read from the client.
    let mut admitting: FuturesOrdered<BoxFuture<'static, (Append, Permit)>> = FuturesOrdered::new();
    let mut ended = false;
    // Set once the disks or the job are full: what the client sent and was not admitted is dropped, and it knows so by the last progress.
    let mut refused = None;
    let mut hint = std::pin::pin!(time::sleep(HINT_AFTER));
    while stream.is_busy() || !(refused.is_some() || ended && admitting.is_empty()) {
        let step = tokio::select! {
            biased;
            Some(outcome) = outcomes.recv() => stream.settle(outcome),
            place = output.reserve(), if stream.has_news => match place {
                Ok(place) => {
                    place.send(Ok(stream.progress()));
                    Ok(())
                }
                Err(_) => return false, // the client is gone
            },
            why = room.runs_out(stream.admitted), if !ended && refused.is_none() => {
                refused = Some(why);
                stream.has_news = true;
                Ok(())
            }
            Some((append, permit)) = admitting.next(), if refused.is_none() => {
                if let Err(why) = room.charge(append.at, append.data.len()) {
                    (refused, stream.has_news) = (Some(why), true);
                    continue;
                }
                origin.count(1);
                stream.under_way += 1;
                stream.admitted = stream.next;
                queue.send(Pending { append, received_at: stream.received_at, _permit: permit, settled: stream.settled.clone(), written: stream.written.clone() }).await;
                Ok(())
            }
            message = input.message(), if !ended && refused.is_none() && admitting.is_empty() => match message {
                Ok(Some(request)) => stream.take(request, &room).map(|next| admitting.push_back(next)),
                Ok(None) => {
                    ended = true;
                    stream.has_news = true; // a last progress, even if nothing was sent
                    Ok(())
                }
                // The client is gone, or sent something that is no message. Its earlier appends may still be committed.
                Err(status) => {
                    let _ = output.try_send(Err(stream.with_stream_effect(status)));
                    return false;
                }
            },
            () = &mut hint, if stream.under_way > 0 => {
                hint.as_mut().reset(stream.hint());
                Ok(())
            }
            () = stops(&mut stopping) => Err(NodeError::LeaderLost { why: "this node is stopping".to_owned() }),
            () = output.closed() => return false,
        };
        if let Err(error) = step {
            let _ = output
                .send(Err(stream.with_stream_effect(error.into())))
                .await;
            return false;
        }
    }
    if let Some(why) = refused {
        let _ = output.send(Err(why.into())).await;
        return false;
    }
    true
}

impl StreamSession {
    fn new(
        opened: OpenedJournal,
        log_index: u64,
        admission: StreamAdmission,
        settled: mpsc::UnboundedSender<Settled>,
        writer: OpenWriter,
    ) -> Self {
        let tail = opened.tail;
        Self {
            opened,
            next: tail,
            admitted: tail,
            received_at: Instant::now(),
            written: Written::default(),
            written_reported: tail,
            reported_at: Instant::now(),
            durable: tail,
            log_index,
            has_news: false,
            under_way: 0,
            admission,
            settled,
            _writer: writer,
        }
    }

    /// Whether appends wait for their outcome, or their client for the news.
    fn is_busy(&self) -> bool {
        self.under_way > 0 || self.has_news
    }

    /// Checks an append; the returned future waits for its admission.
    fn take(
        &mut self,
        request: pb::AppendRequest,
        room: &Room,
    ) -> Result<BoxFuture<'static, (Append, Permit)>, NodeError> {
        let Some(Wire::Data(pb::AppendData { at, data, crc32c })) = request.request else {
            return Err(CodecError::field(
                "request",
                "after its first message, an append stream may carry only data messages",
            )
            .into());
        };
        self.received_at = Instant::now();
        let journal = self.opened.journal;
        if data.is_empty() {
            return Err(Rejected::EmptyAppend { journal }.into());
        }
        if data.len() > APPEND_BYTES_MAX {
            let (bytes, bytes_max) = (data.len() as u64, APPEND_BYTES_MAX as u64);
            return Err(Rejected::TooLarge {
                what: "append",
                bytes,
                bytes_max,
            }
            .into());
        }
        if crc32c::crc32c(&data) != crc32c {
            return Err(CodecError::field(
                "data",
                "the appended bytes do not match their checksum, so they were corrupted in transit",
            )
            .into());
        }
        let at = Offset(at);
        let wrong = Rejected::WrongOffset {
            journal,
            at,
            tail: self.next,
        };
        if at != self.next {
            return Err(wrong.into());
        }
        self.next = at.advance(data.len()).ok_or(wrong)?;
        let append = Append {
            journal,
            token: self.opened.token,
            at,
            data: own(data),
        };
        let (admission, delay) = (self.admission.clone(), room.delay(append.data.len()));
        let allowance = room.allowance(append.data.len());
        Ok(async move {
            if let Some(delay) = delay {
                time::sleep(delay).await;
            }
            if let Some(allowance) = allowance {
                allowance.spend(append.data.len() as u64).await;
            }
            let permit = admission.admit(append.data.len()).await;
            (append, permit)
        }
        .boxed())
    }

    fn settle(&mut self, outcome: Settled) -> Result<(), NodeError> {
        match outcome {
            Settled::Decided(Ok(appended), log_index) => {
                self.under_way -= 1;
                self.durable = self.durable.max(appended.range.to);
                self.log_index = self.log_index.max(log_index);
                self.has_news = true;
                Ok(())
            }
            Settled::Decided(Err(rejected), _) => {
                self.under_way -= 1;
                Err(rejected.into())
            }
            Settled::Failed(why) => {
                self.under_way -= 1;
                Err(NodeError::LeaderLost { why })
            }
        }
    }

    /// Corrects the effect in an error that ends the stream: a refused message changes nothing by itself, but the appends before
    /// it are durable, or may become so.
    fn with_stream_effect(&self, mut status: Status) -> Status {
        // Without a detail it is from below: what came is no message, or too large a one.
        let mut detail =
            detail_of(&status).unwrap_or_else(|| ErrorCode::BadRequest.detail(pb::Effect::None));
        if self.under_way > 0 || self.durable > self.opened.tail {
            detail.effect = pb::Effect::Unknown.into();
        }
        attach_detail(&mut status, &detail);
        status
    }

    /// After a while, reports bytes that only the leader has; returns when to look again.
    fn hint(&mut self) -> Instant {
        let due = self.reported_at + HINT_AFTER;
        let now = Instant::now();
        if now < due {
            return due;
        }
        self.has_news |= self.written.get() > self.written_reported;
        now + HINT_AFTER
    }

    fn progress(&mut self) -> pb::AppendResponse {
        self.has_news = false;
        let written = self.written.get().max(self.durable);
        self.written_reported = self.written_reported.max(written);
        self.reported_at = Instant::now();
        let progress = pb::AppendProgress {
            written: self.written_reported.0,
            durable: self.durable.0,
            log_index: self.log_index,
        };
        pb::AppendResponse {
            response: Some(Response::Progress(progress)),
        }
    }
}

/// Waits until the node stops.
async fn stops(stopping: &mut watch::Receiver<bool>) {
    let _ = stopping.wait_for(|stopping| *stopping).await;
}

/// Copies a small append out of the receive buffer, which it would otherwise keep in memory as a whole.
fn own(data: Bytes) -> Bytes {
    if data.len() < 1024 {
        Bytes::copy_from_slice(&data)
    } else {
        data
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::append::{Admission, OpenWriters};
    use crate::{
        domain::{FencingToken, JournalId, OffsetRange},
        rules::Appended,
    };
    use tonic::Code;

    fn opened() -> StreamSession {
        let opened = OpenedJournal {
            journal: JournalId(1),
            token: FencingToken::default(),
            tail: Offset(10),
        };
        let (settled, _) = mpsc::unbounded_channel();
        StreamSession::new(
            opened,
            1,
            Admission::new(64 << 20).stream().expect("the first one"),
            settled,
            OpenWriters::default().enter(JournalId(1), FencingToken::default(), Default::default()),
        )
    }

    fn data(at: u64, crc32c: u32) -> pb::AppendRequest {
        let data = Bytes::from_static(b"abc");
        pb::AppendRequest {
            request: Some(Wire::Data(pb::AppendData { at, data, crc32c })),
        }
    }

    fn room() -> Room {
        Room::new(&crate::raft::Disks::default(), || 0)
    }

    /// The error that ends the stream when its next message is damaged.
    fn damaged(stream: &mut StreamSession) -> pb::ErrorDetail {
        let at = stream.next.0;

        let Err(error) = stream.take(data(at, 1), &room()) else {
            panic!("taken, and damaged");
        };
        detail_of(&stream.with_stream_effect(error.into())).unwrap()
    }

    #[test]
    fn a_refused_message_does_not_claim_that_the_ones_before_it_had_no_effect() {
        let mut stream = opened();
        let detail = damaged(&mut stream);
        assert_eq!(detail.effect(), pb::Effect::None, "nothing else was sent");
        assert_eq!(detail.code, "bad_request");

        assert!(
            stream
                .take(data(10, crc32c::crc32c(b"abc")), &room())
                .is_ok()
        );
        let detail = damaged(&mut stream);
        assert_eq!(detail.effect(), pb::Effect::None, "not admitted: dropped");

        stream.under_way = 1;
        let detail = damaged(&mut stream);
        assert_eq!(detail.effect(), pb::Effect::Unknown, "under way");
        assert_eq!(detail.code, "bad_request");

        let range = OffsetRange {
            from: Offset(10),
            to: Offset(13),
        };
        let tail = range.to;
        let appended = Appended { range, tail };
        stream.settle(Settled::Decided(Ok(appended), 2)).unwrap();
        assert_eq!(stream.under_way, 0);
        let detail = damaged(&mut stream);
        assert_eq!(detail.effect(), pb::Effect::Unknown, "durable");

        let at = Offset(9);
        let (journal, tail) = (JournalId(1), stream.next);
        let wrong = Rejected::WrongOffset { journal, at, tail };
        let detail = detail_of(&stream.with_stream_effect(NodeError::from(wrong).into())).unwrap();
        assert_eq!(detail.effect(), pb::Effect::Unknown);
        assert!(detail.rejected.is_some(), "the reason stays");
    }

    #[tokio::test(start_paused = true)]
    async fn what_only_the_leader_has_is_told_once_nothing_became_durable_for_a_while() {
        let mut stream = opened();
        stream.written.reached(Offset(15));
        let look_again = stream.hint();
        assert!(!stream.has_news, "it may be durable in no time");
        time::sleep_until(look_again).await;
        stream.hint();
        assert!(stream.has_news);
        let Some(Response::Progress(reported)) = stream.progress().response else {
            panic!("no progress");
        };
        assert_eq!((reported.written, reported.durable), (15, 10));
        time::sleep(2 * HINT_AFTER).await;
        stream.hint();
        assert!(!stream.has_news, "it is told already");
    }

    #[test]
    fn what_is_no_message_is_told_in_the_words_it_came_with() {
        let mut stream = opened();
        let too_large = || Status::new(Code::OutOfRange, "9 MiB is too large");
        let status = stream.with_stream_effect(too_large());
        assert_eq!(status.code(), Code::OutOfRange);
        assert_eq!(status.message(), "9 MiB is too large");
        let effect = |status: &Status| detail_of(status).unwrap().effect();
        assert_eq!(effect(&status), pb::Effect::None);
        stream.under_way = 1;
        assert_eq!(
            effect(&stream.with_stream_effect(too_large())),
            pb::Effect::Unknown
        );
    }
}
