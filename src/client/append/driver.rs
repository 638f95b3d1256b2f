//! The task behind an append stream: keeps a session open, sends the queued bytes, and resends them after a loss.

use std::{future::pending, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use tokio::sync::{Semaphore, mpsc, watch};

use super::{
    AppendOptions, AppendPhase, AppendProgress, MakesRoom, StreamState,
    session::Session,
    window::{OutOfWindow, Window},
};
use crate::{
    client::{
        Client, ClientError, Effect, Tried,
        call::KEEP_UP_EVERY,
        failure::{Failure, FailureKind},
        gathering::Gathering,
        patience::Wait,
        retry::Backoff,
    },
    codec::wire,
    domain::{
        Epoch, FencingToken, JournalKind, JournalRef, Offset, Rejected, Writer,
        limits::APPEND_BYTES_MAX,
    },
    env::time::{self, Instant},
    pb,
};

/// How long a node may leave sent bytes unanswered before it is asked how it is. If it is not at work on them, the session counts as
/// lost. Doubled each time that nothing became durable, so that an overloaded cluster is not kept busy with re-opens.
const STALL: Duration = Duration::from_secs(4);
/// How long it may take to say so.
const STATUS_WITHIN: Duration = Duration::from_secs(1);
/// After so long, not even a node at work is waited for.
const STALL_MAX: Duration = Duration::from_secs(60);
/// How often the stream is opened again, without progress in between, after a node refused the content of its messages.
const REFUSALS_MAX: u32 = 3;
/// How long a stream with nothing left to send waits until its end is recorded; if necessary it opens another session for that.
/// Whoever looks then finds the journal free at once, and not only when the cluster expires the writer.
const END_WITHIN: Duration = Duration::from_secs(4);
/// How soon a stream tries the same leader again. Behind a load balancer, the attempt may end at a follower each time.
const FOLLOW_AGAIN_AFTER: Duration = Duration::from_mins(1);

/// The driver of one append stream.
#[derive(Debug)]
pub(super) struct Driver {
    pub(super) client: Client,
    pub(super) journal: JournalRef,
    pub(super) kind: JournalKind,
    pub(super) epoch: Epoch,
    pub(super) expected: Option<Offset>,
    pub(super) options: AppendOptions,
    /// Random number for all opens of this stream, never 0.
    pub(super) open_id: u64,
    /// Queued pieces. Bounded by `permits`: each piece has taken its share.
    pub(super) queue: mpsc::UnboundedReceiver<Bytes>,
    pub(super) gathering: Arc<Gathering>,
    pub(super) permits: Arc<Semaphore>,
    pub(super) state: Arc<watch::Sender<StreamState>>,
    /// Whether an open was sent that has not been answered, since the last one that was. It may have been carried out, or may yet
    /// be. So may an earlier one, late; that one then fences nobody but this stream, or whoever has replaced it.
    pub(super) unanswered: bool,
    /// The last refusal of an open since the last session, with the server that gave it. It says more than that another one is down.
    pub(super) explained: Option<(String, Failure)>,
    /// Pauses before the next open. They grow until something becomes durable. Otherwise a session that opens and fails at once
    /// would flood the cluster with replicated opens.
    pub(super) backoff: Backoff,
    pub(super) makes_room: MakesRoom,
}

/// How a session ended.
enum End {
    /// Closed in order: everything is durable.
    Closed,
    /// Lost: to be opened again.
    Lost(String, Failure),
    /// Given up, to be opened again at the leader.
    Left,
    /// Failed for good.
    Failed(ClientError),
}

/// The part of the state that outlives a session.
struct Stream {
    /// The token of the last open that was answered.
    held: FencingToken,
    window: Window,
    progressed: Instant,
    stalls: u32,
    refusals: u32,
    closing: bool,
    /// How long to wait for the end to be recorded; set once nothing is left to send.
    end_by: Option<Instant>,
    /// The term of the last leader for which it has left a session.
    followed: Option<u64>,
}

impl Stream {
    /// The time by which the end must be recorded; called when nothing is left to send.
    fn end_by(&mut self) -> Instant {
        *self
            .end_by
            .get_or_insert_with(|| Instant::now() + END_WITHIN)
    }
}

impl Driver {
    /// Runs until the stream is closed or has failed; the result is in the state.
    pub(super) async fn run(mut self) {
        let phase = match self.drive().await {
            Ok(()) => AppendPhase::Closed,
            Err(error) => AppendPhase::Failed(error),
        };
        self.state.send_modify(|state| state.phase = phase);
        self.permits.close();
    }

    async fn drive(&mut self) -> Result<(), ClientError> {
        let mut stream = None;
        loop {
            let opened = match self.connect(&mut stream).await {
                Ok(Some(opened)) => opened,
                Ok(None) => return Ok(()),
                // Another writer has the journal by now, or nobody answers. But everything appended is durable, so the stream has
                // not failed.
                Err(_) if stream.as_ref().is_some_and(|stream| self.is_done(stream)) => {
                    return Ok(());
                }
                Err(error) => return Err(error),
            };
            let Some(stream) = &mut stream else {
                continue;
            };
            let durable = stream.window.durable();
            let end = match self.begin(stream, &opened) {
                Ok(()) => self.exchange(stream, opened).await,
                Err(end) => end,
            };
            match end {
                End::Closed => return Ok(()),
                End::Failed(error) => return Err(error),
                End::Left => {}
                End::Lost(address, failure) => {
                    self.lost(stream, &address, &failure).await?;
                    if stream.window.durable() > durable {
                        self.backoff.reset();
                    } else {
                        time::sleep(self.backoff.pause()).await;
                    }
                }
            }
        }
    }

    /// Handles a lost session; returns an error if the stream must not continue.
    async fn lost(
        &self,
        stream: &mut Stream,
        address: &str,
        failure: &Failure,
    ) -> Result<(), ClientError> {
        self.client.note_failure(address, failure);
        tracing::debug!(journal = %self.journal, %address, reason = %failure.reason, "append stream lost; opening it again");
        // Bytes that only the lost leader had may be lost with it.
        self.state.send_modify(|state| {
            state.progress.written = state.progress.durable;
            state.is_refused = failure.kind == FailureKind::DiskFull;
            state.is_full |= state.is_refused;
        });
        if failure.kind == FailureKind::DiskFull && failure.effect == Effect::None {
            stream.window.dropped();
        }
        if stream.window.is_empty() {
            stream.progressed = Instant::now();
            return Ok(());
        }
        if failure.is_fenced() {
            return Ok(()); // by whom, the next open tells
        }
        let effect = self.effect(Some(stream));
        let mut tried = Tried::default();
        tried.record(address, &failure.reason);
        let patience = self.options.give_up_after;
        self.check_patience(patience, stream.progressed, failure, &tried, effect)
            .await
    }

    /// Opens a session, at the leader if it can be found, else at any node. Tries until it succeeds, is refused, or takes too
    /// long. Returns `None` when the stream was closed meanwhile, nothing is left to send, and its end cannot be recorded.
    async fn connect(
        &mut self,
        stream: &mut Option<Stream>,
    ) -> Result<Option<Session>, ClientError> {
        let began = Instant::now();
        let mut tried = Tried::default();
        let mut queue = Vec::new();
        let mut redirects = 1;
        loop {
            let patience = self.patience();
            let since = stream.as_ref().map_or(began, |stream| stream.progressed);
            let left = patience.map_or(time::LONGEST_WAIT, |patience| {
                patience.saturating_sub(since.elapsed())
            });
            let silence = self.client.options().attempt_timeout;
            let mut wait = Wait {
                silence,
                limit: left.max(silence),
            };
            let mut is_done = false;
            if let Some(stream) = stream.as_mut().filter(|stream| self.is_done(stream)) {
                is_done = true;
                wait.limit = silence.min(stream.end_by().duration_since(Instant::now()));
                if wait.limit.is_zero() {
                    return Ok(None);
                }
            }
            if queue.is_empty() {
                queue = self.client.candidates(&self.client.plan("", true)).await;
                queue.reverse();
            }
            let address = queue.pop().unwrap_or_default();
            let open = (self.open_message(stream), self.makes_room.clone());
            let failure = match Session::open(&self.client, &address, open, wait).await {
                Ok(session) => {
                    self.client.directory().succeeded(&address);
                    self.admit(stream, &session);
                    match &session.leader {
                        // To record the end of the stream, any node will do.
                        Some(leader) if redirects > 0 && !is_done => {
                            redirects -= 1;
                            self.client.directory().hint_leader(leader);
                            queue.push(address);
                            queue.push(leader.clone());
                            continue;
                        }
                        _ => return Ok(Some(session)),
                    }
                }
                Err(failure) => failure,
            };
            self.unanswered |= failure.effect == Effect::Unknown;
            self.client.note_failure(&address, &failure);
            tried.record(&address, &failure.reason);
            let effect = self.effect(stream.as_ref());
            if !failure.may_retry(true) || self.client.is_misdirected(&failure) {
                if let (Some(stream), FailureKind::Rejected(rejected)) = (&*stream, &failure.kind)
                    && let Rejected::OpenedMeanwhile { newest, .. } = **rejected
                {
                    return Err(self.superseded(stream.held, newest));
                }
                return Err(failure.into_error(self.what(), tried, began.elapsed(), effect));
            }
            self.report_reconnecting(&address, &failure);
            self.check_patience(patience, since, &failure, &tried, effect)
                .await?;
            if failure.kind != FailureKind::Connect || queue.is_empty() {
                time::sleep(self.backoff.pause()).await;
            }
        }
    }

    /// How long the stream may go without progress.
    fn patience(&self) -> Option<Duration> {
        if self.state.borrow().opened.is_some() {
            self.options.give_up_after
        } else {
            Some(self.client.options().timeout)
        }
    }

    /// Builds the message that opens a session. The first open replaces any writer that the caller allows. A later one replaces
    /// only this stream's own writer, or one from an unanswered open of this stream, known by the id of the open: any other writer
    /// is somebody else, whose bytes must not be taken for this stream's.
    fn open_message(&self, stream: &Option<Stream>) -> pb::OpenAppend {
        // The expected tail is only for the first open. Later, the tail is compared with the window.
        let (expected, over) = match stream {
            None => (self.expected, self.options.over),
            Some(stream) => (None, Some(stream.held.writer)),
        };
        pb::OpenAppend {
            journal: Some(wire::journal_to_pb(&self.journal)),
            kind: wire::kind_to_pb(self.kind).into(),
            epoch: self.epoch.0,
            expected_offset: expected.map(|offset| offset.0),
            over: over.map(|writer| writer.0),
            opener: self.open_id,
        }
    }

    /// Takes over an opened session.
    fn admit(&mut self, stream: &mut Option<Stream>, session: &Session) {
        self.unanswered = false;
        self.explained = None;
        let stream = stream.get_or_insert_with(|| Stream {
            held: session.token,
            window: Window::new(session.tail),
            progressed: Instant::now(),
            stalls: 0,
            refusals: 0,
            closing: false,
            end_by: None,
            followed: None,
        });
        stream.held = session.token;
    }

    /// Aligns the window with the tail at which the session begins.
    fn begin(&self, stream: &mut Stream, session: &Session) -> Result<(), End> {
        let before = stream.window.durable();
        let freed = stream
            .window
            .reopen(session.tail)
            .map_err(|out| End::Failed(self.mismatch(session.tail, out)))?;
        self.permits.add_permits(freed);
        if session.tail > before {
            stream.progressed = Instant::now();
            stream.stalls = 0;
            stream.refusals = 0;
        }
        self.state.send_modify(|state| {
            state.progress.durable = session.tail;
            // These bytes may have been acknowledged in the previous session, which did not receive the answer.
            state.progress.log_index = state.progress.log_index.max(session.log_index);
            // The current leader has what the journal has. Anything more that an earlier leader had is lost, and is sent again.
            state.progress.written = session.tail;
            state.opened.get_or_insert(session.tail);
            state.writer = Some(session.token.writer);
            state.is_full &= session.tail < self.makes_room.until();
            state.is_refused = false;
            state.phase = AppendPhase::Streaming {
                address: session.address.clone(),
            };
        });
        Ok(())
    }

    /// Sends queued bytes and processes the answers, until the session ends.
    async fn exchange(&mut self, stream: &mut Stream, mut session: Session) -> End {
        let [mut heard, mut seen_at_work] = [session.begin_wait(); 2];
        self.client.keep_up();
        let (mut keep_up, mut pause) = (pin!(time::sleep(KEEP_UP_EVERY)), None);
        let stall = (STALL * 2u32.saturating_pow(stream.stalls.min(6))).min(STALL_MAX);
        loop {
            if let Some(end) = self.reason_to_leave(stream, &session) {
                return end;
            }
            if stream.closing && !stream.window.has_unsent() {
                session.sender = None; // half-close: the node commits what it has and ends the stream
            }
            let end_by = self.is_done(stream).then(|| stream.end_by());
            let waits = !stream.window.is_empty() || stream.closing;
            let room = session.flight.room(stream.window.next_bytes());
            let sender = session.sender.clone().filter(|_| room > 0);
            let ready = async {
                match &sender {
                    Some(sender) if stream.window.has_unsent() => sender.reserve().await.ok(),
                    _ => pending().await,
                }
            };
            // Always in this order, so that a simulation can be repeated.
            tokio::select! {
                biased;
                answer = session.answer() => {
                    heard = session.begin_wait();
                    match answer {
                        Ok(Some(progress)) => if let Err(error) = self.progress(stream, progress) {
                            return End::Failed(error);
                        },
                        Ok(None) if stream.closing && stream.window.is_empty() => return End::Closed,
                        Ok(None) => return End::Lost(session.address, Failure::lost("the node closed the append stream unexpectedly")),
                        Err(failure) => return self.ended(stream, session.address, failure),
                    }
                }
                permit = ready => match (permit, stream.window.send(room)) {
                    (Some(permit), Some(piece)) => {
                        if stream.window.durable() == piece.at {
                            // These are the first bytes after a pause, so the time to wait for an answer begins now.
                            heard = session.begin_wait();
                        }
                        permit.send(session.message(piece));
                    }
                    // The connection takes no more; its answer will say why.
                    _ => session.sender = None,
                },
                queued = self.gathering.pause(pause).then(|()| self.queue.recv()), if !stream.closing => match queued {
                    Some(data) => {
                        pause = self.gathering.begin_pause();
                        if stream.window.is_empty() {
                            stream.progressed = Instant::now();
                            heard = stream.progressed;
                        }
                        self.take_queued(data, &mut stream.window);
                    }
                    None => stream.closing = true,
                },
                () = time::sleep_until(end_by.unwrap_or(heard)), if end_by.is_some() => return End::Closed,
                () = &mut keep_up => {
                    self.client.keep_up();
                    keep_up.as_mut().reset(Instant::now() + KEEP_UP_EVERY);
                }
                () = time::sleep_until(heard.max(seen_at_work) + stall), if waits => {
                    if !self.is_under_way(stream, &mut session, heard).await {
                        stream.stalls += 1;
                        return End::Lost(session.address, Failure::timeout(heard.elapsed()));
                    }
                    seen_at_work = Instant::now();
                }
            }
        }
    }

    /// Everything that is queued by now is sent together with the `first` piece.
    fn take_queued(&mut self, first: Bytes, window: &mut Window) {
        window.push(first);
        while let Ok(more) = self.queue.try_recv() {
            window.push(more);
        }
    }

    /// Ends a session whose node is of the wrong cluster, or forwards to a leader that this client can reach.
    fn reason_to_leave(&self, stream: &mut Stream, session: &Session) -> Option<End> {
        if let Err(refusal) = self.client.choice().check(&session.address) {
            return Some(End::Lost(session.address.clone(), Failure::of(&refusal)));
        }
        let (term, leader) = self
            .client
            .directory()
            .shorter_way(&session.address, session.opened_at)?;
        // An idle stream moves with its next bytes, so that an election is not followed by an open of every journal.
        let is_writing = stream.window.has_unsent() && !stream.closing;
        if !is_writing
            || stream.followed == Some(term) && session.opened_at.elapsed() < FOLLOW_AGAIN_AFTER
        {
            return None;
        }
        tracing::debug!(journal = %self.journal, %leader, "append stream follows the leader");
        self.client.directory().hint_leader(&leader);
        stream.followed = Some(term);
        Some(End::Left)
    }

    /// Whether bytes that the node has not answered since `heard` are to be waited for.
    async fn is_under_way(
        &self,
        stream: &mut Stream,
        session: &mut Session,
        heard: Instant,
    ) -> bool {
        // A node that has said that it has the bytes is not waiting for the line.
        let progress = self.state.borrow().progress;
        if session.is_moving(stream.window.oldest_bytes()) && progress.written == progress.durable {
            stream.progressed = Instant::now();
            return true;
        }
        let patience = self.options.give_up_after;
        if patience.is_some_and(|patience| stream.progressed.elapsed() >= patience) {
            return false;
        }
        let node = self.client.at_work(&session.address, STATUS_WITHIN).await;
        let Some(node) = node.filter(|node| session.goes_on_at(node)) else {
            return false;
        };
        if session.is_replicating(&node) {
            stream.progressed = Instant::now();
        }
        heard.max(stream.progressed).elapsed() < STALL_MAX
    }

    /// Processes an answer of the node.
    fn progress(
        &self,
        stream: &mut Stream,
        progress: pb::AppendProgress,
    ) -> Result<(), ClientError> {
        let durable = Offset(progress.durable);
        let before = stream.window.durable();
        let freed = stream
            .window
            .acknowledge(durable)
            .map_err(|out| self.mismatch(durable, out))?;
        if durable > before {
            stream.progressed = Instant::now();
            stream.stalls = 0;
            stream.refusals = 0;
        }
        self.permits.add_permits(freed);
        let sent = stream.window.sent();
        self.state.send_modify(|state| {
            // A full cluster takes one message more at most.
            state.is_full &= durable.since(self.makes_room.until()) <= APPEND_BYTES_MAX as u64;
            let known = &mut state.progress;
            let written = Offset(progress.written).min(sent);
            *known = AppendProgress {
                written: known.written.max(written).max(durable),
                durable: known.durable.max(durable),
                log_index: known.log_index.max(progress.log_index),
            };
        });
        Ok(())
    }

    /// Decides how the session ended, after the node ended it with a status.
    fn ended(&self, stream: &mut Stream, address: String, failure: Failure) -> End {
        let rejected = match &failure.kind {
            FailureKind::Rejected(rejected) => rejected,
            FailureKind::BadRequest => return self.refused(stream, address, failure),
            _ => return End::Lost(address, failure),
        };
        match **rejected {
            // Fenced by another writer, or by an open of this stream that was carried out late. Opening again shows which.
            Rejected::WriterFenced { .. } => End::Lost(address, failure),
            // Bytes were lost on their way to the leader. Opening again shows which, by the tail, which is checked. This stream
            // makes no empty or too large messages, so such a message was damaged on the way.
            Rejected::WrongOffset { .. }
            | Rejected::EmptyAppend { .. }
            | Rejected::TooLarge { .. } => self.refused(stream, address, failure),
            _ => self.failed(stream, &address, failure),
        }
    }

    /// Decides how the session ended, after the node refused the content of a message. This stream makes no such messages, so it
    /// was damaged or lost on the way, and is sent again. But not for ever, because a node of another version would refuse it
    /// each time.
    fn refused(&self, stream: &mut Stream, address: String, failure: Failure) -> End {
        if stream.refusals >= REFUSALS_MAX {
            return self.failed(stream, &address, failure);
        }
        stream.refusals += 1;
        End::Lost(address, failure)
    }

    /// Ends the stream for good, with the error that a node answered.
    fn failed(&self, stream: &Stream, address: &str, failure: Failure) -> End {
        let mut tried = Tried::default();
        tried.record(address, &failure.reason);
        let after = stream.progressed.elapsed();
        // The refused message had no effect, but what was sent before it may have.
        let effect = self.effect(Some(stream));
        End::Failed(failure.into_error(self.what(), tried, after, effect))
    }

    /// Fails when the stream has gone without progress for too long.
    async fn check_patience(
        &self,
        patience: Option<Duration>,
        since: Instant,
        failure: &Failure,
        tried: &Tried,
        effect: Effect,
    ) -> Result<(), ClientError> {
        if patience.is_none_or(|patience| since.elapsed() < patience) {
            return Ok(());
        }
        let (failure, tried) = (failure.clone(), tried.clone());
        let after = since.elapsed();
        Err(self
            .client
            .explain(failure, self.what(), tried, after, effect)
            .await)
    }

    fn report_reconnecting(&mut self, address: &str, failure: &Failure) {
        match failure.kind {
            FailureKind::Connect | FailureKind::Timeout | FailureKind::Lost => {
                self.explained.take_if(|(by, _)| by == address);
            }
            _ => self.explained = Some((address.to_owned(), failure.clone())),
        }
        let failure = self.explained.as_ref().map_or(failure, |(_, it)| it);
        self.state.send_modify(|state| {
            state.is_refused = failure.kind == FailureKind::DiskFull;
            state.is_full |= state.is_refused;
            let attempts = match &state.phase {
                AppendPhase::Reconnecting { attempts, .. } => *attempts,
                _ => 0,
            };
            state.phase = AppendPhase::Reconnecting {
                attempts: attempts + 1,
                reason: failure.reason.clone(),
            };
        });
    }

    /// Whether the stream is being closed and everything appended is durable.
    fn is_done(&self, stream: &Stream) -> bool {
        let closing = stream.closing || self.queue.is_closed();
        closing && self.queue.is_empty() && stream.window.is_empty()
    }

    /// Whether something may still have an effect: bytes that were sent; or an open, which creates the journal and fences its
    /// writer.
    fn effect(&self, stream: Option<&Stream>) -> Effect {
        let sent = |stream: &Stream| stream.window.sent() > stream.window.durable();
        // An answered open has fenced the previous writer, even if the stream then failed elsewhere.
        let only_fenced = stream.is_some() && self.state.borrow().opened.is_none();
        if only_fenced || self.unanswered || stream.is_some_and(sent) {
            Effect::Unknown
        } else {
            Effect::None
        }
    }

    fn superseded(&self, held: FencingToken, newest: Writer) -> ClientError {
        ClientError::Superseded {
            journal: self.journal.clone(),
            held,
            newest: FencingToken {
                writer: newest,
                ..held
            },
        }
    }

    fn mismatch(&self, tail: Offset, out: OutOfWindow) -> ClientError {
        ClientError::TailMismatch {
            journal: self.journal.clone(),
            tail,
            durable: out.durable,
            sent: out.sent,
        }
    }

    fn what(&self) -> String {
        format!("append to journal {}", self.journal)
    }
}
