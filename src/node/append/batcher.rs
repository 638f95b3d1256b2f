//! The node's batcher: one task that gathers the queued appends of all streams into batches, and sends them to the leader in
//! order.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::{admission::Permit, forwarder::Forwarder};
use crate::{
    domain::{
        Offset, OffsetRange, Rejected,
        limits::{BATCH_APPENDS_MAX, BATCH_BYTES_MAX},
    },
    env::{task, time},
    node::{metrics::Metrics, router::Router},
    planted::{self, Bug},
    raft::{ProposeError, Proposed},
    rules::{Append, AppendBatch, Appended, Command, Outcome},
};

/// Most batches under way: enough to keep the log's writer and the network busy, few enough that batches grow under load.
const IN_FLIGHT_MAX: usize = 4;
/// Most appends in the queue; their bytes are bounded by admission.
const QUEUE_LEN: usize = 65_536;

/// The outcome of an append.
#[derive(Debug)]
pub(super) enum Settled {
    /// Decided, at this log index.
    Decided(Result<Appended, Rejected>, u64),
    /// The outcome is unknown, for this reason: the stream ends, and its writer opens another.
    Failed(String),
}

/// How far the leader has received a stream's appends. Only a hint, so the batcher wakes nobody up for it.
#[derive(Debug, Clone, Default)]
pub(super) struct Written(Arc<AtomicU64>);

impl Written {
    pub(super) fn get(&self) -> Offset {
        Offset(self.0.load(Ordering::Relaxed))
    }

    pub(super) fn reached(&self, end: Offset) {
        self.0.fetch_max(end.0, Ordering::Relaxed);
    }
}

/// An append that waits for its outcome.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) append: Append,
    pub(super) received_at: time::Instant,
    /// Released when the append is settled.
    pub(super) _permit: Permit,
    /// Where the append's stream takes its outcome. Unbounded, because the stream's permits bound what it holds.
    pub(super) settled: mpsc::UnboundedSender<Settled>,
    pub(super) written: Written,
}

/// A batch of appends, with the streams that wait for their outcomes.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) waiting: Vec<Pending>,
    metrics: Metrics,
}

impl Batch {
    /// The appends, as one command. Payloads are shared, not copied.
    pub(super) fn appends(&self) -> AppendBatch {
        let appends = self.waiting.iter().map(|pending| pending.append.clone());
        AppendBatch {
            appends: appends.collect(),
            at_unix_ms: time::unix_millis(),
        }
    }

    /// Notes that the leader has received the whole batch.
    pub(super) fn written(&self) {
        for pending in &self.waiting {
            if let Some(end) = pending.append.at.advance(pending.append.data.len()) {
                pending.written.reached(end);
            }
        }
    }

    /// Hands each append its answer.
    pub(super) fn decided(self, answers: Vec<Result<Appended, Rejected>>, log_index: u64) {
        let durable = self
            .waiting
            .iter()
            .zip(&answers)
            .filter(|(_, answer)| answer.is_ok());
        let durable = durable.map(|(pending, _)| (pending.received_at, pending.append.data.len()));
        self.metrics.appends().record(durable, log_index);
        for (pending, answer) in self.waiting.into_iter().zip(answers) {
            let _ = pending.settled.send(Settled::Decided(answer, log_index)); // a stream that is gone needs no answer
        }
    }

    /// Hands each append the answer that it gets if all goes well.
    fn hoped_for(self, log_index: u64) {
        let append = |pending: &Pending| {
            let Append { at, data, .. } = &pending.append;
            let to = at.advance(data.len()).unwrap_or(*at);
            let range = OffsetRange { from: *at, to };
            Ok(Appended { range, tail: to })
        };
        let answers = self.waiting.iter().map(append).collect();
        self.decided(answers, log_index);
    }

    /// Tells every stream that the outcome of its append is unknown.
    pub(super) fn failed(self, why: &str) {
        for pending in self.waiting {
            let _ = pending.settled.send(Settled::Failed(why.to_owned()));
        }
    }
}

/// The batcher's queue. Cheap to clone; the batcher ends with the last clone.
#[derive(Debug, Clone)]
pub(in crate::node) struct AppendQueue {
    sender: mpsc::Sender<Pending>,
}

impl AppendQueue {
    /// Starts the node's batcher.
    pub(in crate::node) fn start(router: Router, metrics: Metrics) -> Self {
        let (sender, queue) = mpsc::channel(QUEUE_LEN);
        task::spawn(run(queue, router, metrics));
        Self { sender }
    }

    /// Queues an append, in call order.
    pub(super) async fn send(&self, pending: Pending) {
        // The batcher lives as long as any queue.
        let _ = self.sender.send(pending).await;
    }
}

async fn run(mut queue: mpsc::Receiver<Pending>, router: Router, metrics: Metrics) {
    let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let mut forwarder = Forwarder::default();
    let mut left_over = None;
    let mut leader = router.group().watch_leader();
    loop {
        let first = match left_over.take() {
            Some(pending) => pending,
            None => match queue.recv().await {
                Some(pending) => pending,
                None => return,
            },
        };
        // Get the permit before gathering: while none is free, the queue fills and the batch grows.
        let permit = loop {
            tokio::select! {
                permit = in_flight.clone().acquire_owned() => match permit {
                    Ok(permit) => break permit,
                    Err(_) => return,
                },
                // A former leader whose disk hangs is still alive but never answers, and its batches would keep their permits for
                // ever.
                Ok(()) = leader.changed() => {
                    let now = *leader.borrow_and_update();
                    forwarder.leave_unless(now);
                }
            }
        };
        let batch = Batch {
            waiting: gather(first, &mut queue, &mut left_over),
            metrics: metrics.clone(),
        };
        metrics.batch(batch.waiting.len());
        match router.leader() {
            Some(leader) if leader == router.me() => propose(&router, batch, permit).await,
            Some(leader) => forwarder.send(&router, leader, batch, permit).await,
            None => batch.failed("no leader is known"),
        }
    }
}

fn gather(
    first: Pending,
    queue: &mut mpsc::Receiver<Pending>,
    left_over: &mut Option<Pending>,
) -> Vec<Pending> {
    let mut bytes = first.append.data.len();
    let mut waiting = vec![first];
    while waiting.len() < BATCH_APPENDS_MAX {
        let Ok(next) = queue.try_recv() else { break };
        bytes += next.append.data.len();
        if bytes > BATCH_BYTES_MAX {
            *left_over = Some(next);
            break;
        }
        waiting.push(next);
    }
    waiting
}

async fn propose(router: &Router, batch: Batch, permit: OwnedSemaphorePermit) {
    match router
        .group()
        .submit(Command::Append(batch.appends()))
        .await
    {
        Err(error) => batch.failed(&error.to_string()),
        Ok(decision) => {
            batch.written();
            if planted::has(Bug::AckBeforeMajority) {
                let log_index = router.group().status().last_log_index;
                return batch.hoped_for(log_index);
            }
            task::spawn(async move {
                settle(batch, decision.await);
                drop(permit);
            });
        }
    }
}

fn settle(batch: Batch, decision: Result<Proposed, ProposeError>) {
    match decision {
        Ok(Proposed {
            answer: Ok(Outcome::Appended(answers)),
            log_index,
        }) => batch.decided(answers, log_index),
        Ok(_) => {
            batch.failed("internal error: a batch of appends got the answer to a different request")
        }
        Err(error) => batch.failed(&error.to_string()),
    }
}
