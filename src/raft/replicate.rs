//! Replication to one follower: requests out, answers in, both by the task that waits for them.
//!
//! At most [`IN_FLIGHT_MAX`] requests are unanswered: while all are out, the next request grows, so batches form by themselves.
//!
//! A follower whose last answer came after the commit was not needed for it. Such a *spare* one gets small entries in batches, many
//! with one sync, and leaves processors and disks to those that are waited for. When commits pause, it gets them at once.

use std::{
    io,
    pin::{Pin, pin},
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures::{
    FutureExt, Stream, StreamExt,
    stream::{FusedStream, Peekable},
};
use openraft::{
    EntryPayload,
    raft::{AppendEntriesRequest, AppendResult},
};
use tokio::sync::{Semaphore, SemaphorePermit, watch};

use super::{
    connection::{Incoming, Outgoing},
    network::{Rpc, append_result, append_to_pb, unreachable},
    types::{LogId, TypeConfig},
};
use crate::{
    domain::NodeId,
    env::time::{self, Instant},
    pb,
};

/// Unanswered replication requests per follower: 4 to 8 keep a link busy and let batches grow.
const IN_FLIGHT_MAX: usize = 8;
/// A follower that answers none of the requests out for this long is dropped and dialled anew: TCP alone waits for minutes.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How long a request that carries only a commit index waits for entries to go with it; a timer's tick may come on top. That is
/// longer than a writer takes that appends as soon as its previous append is acknowledged. A read at a follower may wait this
/// long for what was acknowledged just before.
const COMMIT_WITHIN: Duration = Duration::from_millis(1);
/// While small entries follow each other, a follower learns of commits this often, and applies many entries at once. A read there may
/// wait as long.
const COMMITS_EVERY: Duration = Duration::from_millis(4);
/// Entries for a spare follower are sent after this time without a commit; so long is one delayed when another member fails.
const SPARE_WITHIN: Duration = Duration::from_millis(2);
/// While commits go on, they are sent after so many of these times, or at this size. A read at that follower may wait as long.
const SPARE_WAITS_MAX: usize = 6;
const SPARE_BYTES_MAX: usize = 64 << 10;
/// See [`finishing_reads`].
const READ_ON_AFTER: Duration = Duration::from_millis(100);

/// Sends requests while the stream is read, and gives their answers, in order. Ends when all are answered: a follower that vanishes
/// after its last answer would not close the connection.
pub(super) fn replicate<S>(
    (mut incoming, outgoing): (Incoming, Outgoing),
    requests: S,
    target: NodeId,
    applied: watch::Receiver<u64>,
) -> impl Stream<Item = Rpc<AppendResult<TypeConfig>>> + Send
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin,
{
    async_stream::stream! {
        let window = Window::new();
        let mut sending = pin!(send(outgoing, requests, &window, &applied));
        let (mut has_ended, mut matched) = (false, 0);
        while !has_ended || window.is_out() {
            let answer = tokio::select! {
                biased;
                answer = answer(&mut incoming, &window) => answer,
                // Sending has failed or ended. Reading finds out why, and there may still be answers.
                _ = &mut sending, if !has_ended => {
                    has_ended = true;
                    continue;
                }
            };
            match answer {
                Ok(Some(answer)) => {
                    window.answered();
                    let result = append_result(answer);
                    let is_late = matches!(&result, Ok(Ok(Some(last))) if last.index <= *applied.borrow());
                    // An answer to a mere commit tells nothing.
                    if let Ok(Ok(Some(last))) = &result && std::mem::replace(&mut matched, last.index) < last.index {
                        window.is_spare.send_if_modified(|is| std::mem::replace(is, is_late) != is_late);
                    }
                    yield result;
                }
                Ok(None) => return,
                Err(error) => {
                    yield Err(unreachable(format!("{target}: {error}")));
                    return;
                }
            }
        }
    }
}

/// The requests that may be sent, and those that are out.
struct Window {
    free: Semaphore,
    unanswered: AtomicUsize,
    is_spare: watch::Sender<bool>,
}

impl Window {
    fn new() -> Self {
        Self {
            free: Semaphore::new(IN_FLIGHT_MAX),
            unanswered: AtomicUsize::new(0),
            is_spare: watch::Sender::new(false),
        }
    }

    fn sent(&self, permit: SemaphorePermit<'_>) {
        permit.forget();
        self.unanswered.fetch_add(1, Ordering::Relaxed);
    }

    fn answered(&self) {
        self.unanswered.fetch_sub(1, Ordering::Relaxed);
        self.free.add_permits(1);
    }

    /// Whether a request is unanswered.
    fn is_out(&self) -> bool {
        self.unanswered.load(Ordering::Relaxed) > 0
    }
}

/// Sends requests until there are no more.
async fn send<S>(
    mut outgoing: Outgoing,
    requests: S,
    window: &Window,
    applied: &watch::Receiver<u64>,
) -> io::Result<()>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    let (mut requests, mut told) = (requests.fuse().peekable(), None);
    // The permit comes before the next request is taken: while none is free, openraft gathers entries.
    while let Ok(permit) = finishing_reads(&mut requests, window.free.acquire()).await {
        let Some(mut request) = next_request(&mut requests).await else {
            break;
        };
        gather_while_spare(
            &mut request,
            &mut requests,
            window.is_spare.subscribe(),
            applied,
        )
        .await;
        postpone_commit(&mut request, &mut told);
        window.sent(permit);
        let (message, payloads) = append_to_pb(request);
        finishing_reads(&mut requests, outgoing.send(&message, payloads)).await?;
    }
    Ok(())
}

/// Waits for the follower. If that takes long, the next request is read meanwhile.
///
/// IMPORTANT: an earlier poll may have begun that read. openraft holds a lock until the read ends,
/// and after a change of leader its core waits for that lock.
async fn finishing_reads<S: Stream + Unpin, T>(
    requests: &mut Peekable<S>,
    wait: impl Future<Output = T>,
) -> T {
    let read = async {
        time::sleep(READ_ON_AFTER).await;
        Pin::new(requests).peek().await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        done = wait => done,
        never = read => never,
    }
}

/// Adds later requests to a small one, for as long as the others commit without its follower.
async fn gather_while_spare(
    request: &mut AppendEntriesRequest<TypeConfig>,
    later: &mut (impl FusedStream<Item = AppendEntriesRequest<TypeConfig>> + Unpin),
    mut is_spare: watch::Receiver<bool>,
    applied: &watch::Receiver<u64>,
) {
    for _ in 0..SPARE_WAITS_MAX {
        if !*is_spare.borrow_and_update() || !is_small(request) {
            return;
        }
        let before = *applied.borrow();
        let _ = time::timeout(SPARE_WITHIN, is_spare.changed()).await;
        let Some(Some(later)) = later.next().now_or_never() else {
            return;
        };
        // The requests of one stream follow each other without a gap.
        let has_more = !later.entries.is_empty();
        request.entries.extend(later.entries);
        request.leader_commit = later.leader_commit;
        if !has_more || *applied.borrow() == before {
            return;
        }
    }
}

/// Repeats the commit that was `told` last, if that was just now and the commit of this request's entries will bring a newer one.
fn postpone_commit(
    request: &mut AppendEntriesRequest<TypeConfig>,
    told: &mut Option<(Option<LogId>, Instant)>,
) {
    let last = request.entries.last().map(|entry| entry.log_id);
    let may_wait = is_small(request) && request.leader_commit < last;
    match *told {
        Some((commit, at)) if may_wait && at.elapsed() < COMMITS_EVERY => {
            request.leader_commit = commit;
        }
        _ => *told = Some((request.leader_commit, Instant::now())),
    }
}

/// Whether a request has entries, and sending them costs more than their bytes do.
fn is_small(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.len(),
        _ => 0,
    });
    (1..=SPARE_BYTES_MAX).contains(&bytes.sum())
}

/// The next request to send. One without entries tells a follower how far the log is committed, and so does the one after it:
/// the first is left out if that comes soon, which for a single writer halves the messages of an append.
async fn next_request<S>(input: &mut S) -> Option<AppendEntriesRequest<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + FusedStream + Unpin,
{
    let mut request = input.next().await?;
    let until = Instant::now() + COMMIT_WITHIN;
    while request.entries.is_empty() {
        match time::timeout_at(until, input.next()).await {
            Ok(Some(later)) => request = later,
            // Ended: the stream is asked once more, and says so again.
            Ok(None) | Err(_) => break,
        }
    }
    Some(request)
}

/// The next answer; an error when requests are out, none is answered, and none is still crossing a slow line.
async fn answer(
    incoming: &mut Incoming,
    window: &Window,
) -> io::Result<Option<pb::RaftAppendResponse>> {
    loop {
        // Requests sent while this waits have not been out for the whole time.
        let (was_out, trickled) = (window.is_out(), incoming.traffic.trickled());
        match time::timeout(ANSWER_WITHIN, incoming.message()).await {
            Ok(answer) => return answer,
            Err(_) if was_out && window.is_out() && incoming.traffic.trickled() == trickled => {
                let why = format!("no replication request has been answered for {ANSWER_WITHIN:?}");
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        env::{net, task},
        raft::{
            connection::{self, Handshake},
            types::{Entry, Proposal, Vote},
        },
    };
    use openraft::EntryPayload;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    type Request = AppendEntriesRequest<TypeConfig>;

    #[tokio::test(start_paused = true)]
    async fn a_follower_that_hangs_does_not_keep_the_logs_reader_locked() {
        let lock = tokio::sync::Mutex::new(());
        let read = async {
            let _locked = lock.lock().await;
            time::sleep(Duration::from_millis(1)).await;
            7
        };
        let mut requests = Box::pin(futures::stream::once(read)).peekable();
        assert_eq!(requests.next().now_or_never(), None);
        assert!(lock.try_lock().is_err());

        let unlocked = finishing_reads(&mut requests, lock.lock());
        assert!(time::timeout(2 * READ_ON_AFTER, unlocked).await.is_ok());
        assert_eq!(requests.next().await, Some(7));
    }

    fn log_id(index: u64) -> LogId {
        LogId {
            leader_id: openraft::impls::leader_id_adv::LeaderId {
                term: 1,
                node_id: 1,
            },
            index,
        }
    }

    fn request(commit: u64, entries: std::ops::Range<u64>) -> Request {
        let entry = |index| Entry {
            log_id: log_id(index),
            payload: EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote: Vote::new(1, 1),
            prev_log_id: None,
            entries: entries.map(entry).collect(),
            leader_commit: Some(log_id(commit)),
        }
    }

    fn with_payload(mut request: Request, bytes: usize) -> Request {
        for entry in &mut request.entries {
            entry.payload =
                EntryPayload::Normal(Proposal(bytes::Bytes::from(vec![0; bytes]).into()));
        }
        request
    }

    /// The commit and the number of entries of each request that is sent, and after how many milliseconds.
    async fn sent(requests: Vec<(u64, Request)>) -> Vec<(u64, usize, u128)> {
        let (sender, receiver) = mpsc::unbounded_channel();
        task::spawn(async move {
            for (after_micros, request) in requests {
                time::sleep(Duration::from_micros(after_micros)).await;
                sender.send(request).unwrap();
            }
        });
        let mut input = UnboundedReceiverStream::new(receiver).fuse();
        let began = Instant::now();
        let mut sent = Vec::new();
        while let Some(request) = next_request(&mut input).await {
            let commit = request.leader_commit.map_or(0, |commit| commit.index);
            sent.push((commit, request.entries.len(), began.elapsed().as_millis()));
        }
        sent
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_goes_with_the_entries_that_come_soon_and_alone_if_none_do() {
        let (commit, entries) = (request(4, 0..0), request(5, 5..7));
        let both = sent(vec![(0, commit.clone()), (0, entries.clone())]).await;
        assert_eq!(both, [(5, 2, 0)]);
        let apart = sent(vec![(0, commit.clone()), (5_000, entries.clone())]).await;
        assert_eq!(apart, [(4, 0, 1), (5, 2, 5)]);
        let last = sent(vec![(0, entries), (0, commit)]).await;
        assert_eq!(last, [(5, 2, 0), (4, 0, 0)], "the stream has ended");
    }

    /// After how many milliseconds a follower is sent an entry. For `commits_ms` others follow, and are committed without it.
    async fn held_ms(is_spare: bool, bytes: usize, commits_ms: u64) -> u128 {
        let mut first = with_payload(request(0, 1..2), bytes);
        let mut later = futures::stream::iter((2..).map(|at| request(at, at..at + 1))).fuse();
        let ((commit, applied), (_sender, is_spare)) =
            (watch::channel(0), watch::channel(is_spare));
        task::spawn(async move {
            for index in 1..=commits_ms {
                time::sleep(Duration::from_millis(1)).await;
                commit.send_replace(index);
            }
        });
        let began = Instant::now();
        gather_while_spare(&mut first, &mut later, is_spare, &applied).await;
        assert!(
            first
                .entries
                .iter()
                .zip(1..)
                .all(|(entry, index)| entry.log_id.index == index)
        );
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn small_entries_wait_for_a_spare_follower_only_while_commits_go_on() {
        assert_eq!(held_ms(false, 100, 99).await, 0, "it is needed");
        assert_eq!(held_ms(true, 1 << 20, 99).await, 0, "bulk");
        assert_eq!(held_ms(true, 100, 0).await, 2, "the other has failed");
        assert_eq!(held_ms(true, 100, 3).await, 6, "it fails meanwhile");
        assert_eq!(held_ms(true, 100, 99).await, 12, "at most");
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_is_postponed_briefly_and_only_if_another_follows() {
        let mut told = None;
        let mut sent = |commit, entries, bytes| {
            let mut request = with_payload(request(commit, entries), bytes);
            postpone_commit(&mut request, &mut told);
            request.leader_commit.map(|commit| commit.index)
        };
        assert_eq!(sent(1, 2..3, 100), Some(1), "the first");
        assert_eq!(sent(2, 3..4, 100), Some(1));
        assert_eq!(sent(3, 0..0, 0), Some(3), "it comes alone");
        assert_eq!(sent(4, 4..5, 100), Some(4), "all is committed");
        assert_eq!(sent(5, 5..7, 1 << 20), Some(5), "bulk");
        assert_eq!(sent(6, 7..8, 100), Some(5));
        time::sleep(COMMITS_EVERY).await;
        assert_eq!(sent(7, 8..9, 100), Some(7));
    }

    /// Its machine died, or the link to it: it closes nothing.
    #[tokio::test]
    async fn replication_ends_with_the_last_answer_though_the_follower_does_not_close_the_connection()
     {
        let listener = net::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let follower = task::spawn(async move {
            let handshake = Handshake::read_from(listener.accept().await.into())
                .await
                .unwrap();
            let (mut incoming, mut outgoing) = handshake.accept().await.unwrap();
            for _ in 0..2 {
                let _: pb::RaftAppendRequest = incoming.message().await.unwrap().unwrap();
                let answer = pb::RaftAppendResponse {
                    result: Some(pb::raft_append_response::Result::Matching(
                        pb::RaftMatching::default(),
                    )),
                    ..Default::default()
                };
                outgoing.send(&answer, []).await.unwrap();
            }
            (incoming, outgoing)
        });
        let dialer = net::Dialer::default();
        let connection = connection::connect(&dialer, &address, pb::PeerHeader::default());
        let requests = futures::stream::iter([request(1, 0..2), request(1, 2..4)]);
        let answers = replicate(
            connection.await.unwrap(),
            requests,
            NodeId(2),
            watch::channel(0).1,
        );
        let answers = time::timeout(Duration::from_secs(4), answers.collect::<Vec<_>>());
        let answers = answers.await.expect("it ends");
        assert!(
            matches!(answers[..], [Ok(Ok(None)), Ok(Ok(None))]),
            "{answers:?}"
        );
        drop(follower.await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn commits_after_one_another_do_not_put_each_other_off() {
        let commits = (1..=8).map(|at| (1_000, request(at, 0..0)));
        let sent = sent(commits.collect()).await;
        let last = sent.last().copied();
        assert!(last.is_some_and(|(commit, ..)| commit == 8), "{sent:?}");
        assert!(sent.len() >= 4, "{sent:?}");
    }
}
