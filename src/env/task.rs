//! Tasks, blocking work, and the single writer behind a bounded queue.

use std::future::Future;
use std::sync::Arc;
use std::thread::Thread;
use std::time::Duration;

pub use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet, yield_now};

/// Runs a future beside the caller. Dropping the handle detaches it.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    // Boxed, so that the runtime's code is compiled for each output type, and not for each future.
    tokio::spawn(futures::FutureExt::boxed(future))
}

/// Runs blocking work (disk, compression) without delaying other tasks: on a thread of its own, or in a simulation at once. A
/// panic in the work continues in the caller. If the runtime shuts down before the work starts, the future never resolves.
pub async fn blocking<T, W>(work: W) -> T
where
    W: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    #[cfg(not(sim))]
    {
        let result = run_blocking(Box::new(|| Box::new(work()))).await;
        *result.downcast().expect("the work returns this type")
    }
    #[cfg(sim)]
    {
        work()
    }
}

#[cfg(not(sim))]
type AnyResult = Box<dyn std::any::Any + Send>;

/// Not generic, so that the runtime's code is compiled once instead of hundreds of times.
#[cfg(not(sim))]
async fn run_blocking(work: Box<dyn FnOnce() -> AnyResult + Send>) -> AnyResult {
    let work = || {
        waits::allow();
        work()
    };
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => std::future::pending().await,
        },
    }
}

/// Finds tasks that wait for the disk themselves instead of in [`blocking`]: as many of them as there are cores stop everything else,
/// and the other members take the node for lost. Debug builds of a node report each as an ERROR.
#[cfg(not(sim))]
pub mod waits {
    use std::{
        cell::Cell,
        sync::atomic::{AtomicBool, Ordering},
    };

    static ARE_REPORTED: AtomicBool = AtomicBool::new(false);

    thread_local! {
        static IS_FOR_THAT: Cell<bool> = const { Cell::new(false) };
    }

    /// From now on all are reported, in a debug build.
    pub fn report() {
        ARE_REPORTED.store(cfg!(debug_assertions), Ordering::Relaxed);
    }

    /// This thread may wait. It never runs tasks again.
    pub(super) fn allow() {
        IS_FOR_THAT.set(true);
    }

    /// Whether other tasks must wait with this thread.
    pub(super) fn stop_other_tasks() -> bool {
        tokio::task::try_id().is_some() && !IS_FOR_THAT.get()
    }

    /// Called before a wait for the disk.
    pub(in crate::env) fn begin(on: &std::path::Path) {
        if ARE_REPORTED.load(Ordering::Relaxed) && stop_other_tasks() {
            let (on, at) = (on.display(), std::backtrace::Backtrace::force_capture());
            tracing::error!(%on, %at, "a task waits for the disk itself");
        }
    }
}

/// The work of a single writer behind a queue. Called from one thread (in a simulation, from one task), never concurrently.
pub trait BatchWorker: Send + 'static {
    /// One request. Dropped unanswered only if the worker panics.
    type Item: Send + 'static;

    /// How much of [`BatchLimits::weight_max`] an item takes; usually its size in bytes.
    fn weight(item: &Self::Item) -> usize;

    /// Writes a batch, in order. Takes the items out of `items`, which is empty afterwards or dropped.
    fn write(&mut self, items: &mut Vec<Self::Item>);

    /// Syncs and answers everything that [`write`](Self::write) wrote. In a simulation time passes between the two calls, so that
    /// a power cut can happen there.
    fn sync(&mut self);

    /// Answers everything that [`write`](Self::write) wrote although it is not synced: the bug that [`canary`] plants in a
    /// simulation.
    #[cfg(sim)]
    fn answer_before_sync(&mut self);

    /// Called once when [`IDLE_AFTER`] has passed without work.
    fn idle(&mut self);

    /// Called last, when no sender is left and the queue is empty.
    fn stop(&mut self);
}

/// Limits of one batch. An item that exceeds `weight_max` by itself gets a batch of its own.
#[derive(Debug, Clone, Copy)]
pub struct BatchLimits {
    /// Most items in one batch.
    pub items_max: usize,
    /// Largest sum of weights in one batch.
    pub weight_max: usize,
}

/// Time without work after which [`BatchWorker::idle`] is called.
pub const IDLE_AFTER: Duration = Duration::from_millis(50);

/// Why an item was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QueueError {
    /// The queue is full.
    #[error("the queue is full")]
    Full,
    /// The worker has ended.
    #[error("the background task has ended")]
    Ended,
}

/// The sending side of a worker's queue. The worker ends when the last clone is dropped and the queue is empty.
#[derive(Debug)]
pub struct WorkerQueue<T> {
    #[cfg(not(sim))]
    sender: std::sync::mpsc::SyncSender<T>,
    #[cfg(sim)]
    sender: tokio::sync::mpsc::Sender<T>,
    /// Dropped after the sender, so that the worker sees the end of the queue.
    worker: Arc<Wake>,
}

/// Wakes a worker's thread when it is dropped. In a simulation the queue itself wakes the worker.
#[derive(Debug)]
pub struct Wake(Option<Thread>);

impl Drop for Wake {
    fn drop(&mut self) {
        self.0.iter().for_each(Thread::unpark);
    }
}

impl Wake {
    /// Wakes the worker after the tasks that are ready now. A thread that is woken often takes the
    /// caller's processor, and so would delay them.
    pub fn after_ready_tasks(self) {
        if self.0.is_some() {
            spawn(async move { drop(self) });
        }
    }
}

impl<T> Clone for WorkerQueue<T> {
    fn clone(&self) -> Self {
        Self {
            sender: self.sender.clone(),
            worker: self.worker.clone(),
        }
    }
}

impl<T> WorkerQueue<T> {
    /// Queues an item, in call order, or refuses at once: never waits.
    pub fn try_send(&self, item: T) -> Result<(), QueueError> {
        self.try_send_without_waking(item).map(drop)
    }

    /// The same, but a worker that sleeps is woken only when the result is dropped.
    pub fn try_send_without_waking(&self, item: T) -> Result<Wake, QueueError> {
        #[cfg(not(sim))]
        {
            self.sender.try_send(item).map_err(|error| match error {
                std::sync::mpsc::TrySendError::Full(_) => QueueError::Full,
                std::sync::mpsc::TrySendError::Disconnected(_) => QueueError::Ended,
            })?;
        }
        #[cfg(sim)]
        {
            self.sender.try_send(item).map_err(|error| match error {
                tokio::sync::mpsc::error::TrySendError::Full(_) => QueueError::Full,
                tokio::sync::mpsc::error::TrySendError::Closed(_) => QueueError::Ended,
            })?;
        }
        Ok(Wake(self.worker.0.clone()))
    }
}

/// Starts a worker on a thread named `name` (in a simulation: as a task of the current runtime), behind a queue of `queue_len`
/// items. Fails if the operating system cannot start a thread.
pub fn spawn_worker<W: BatchWorker>(
    name: &str,
    queue_len: usize,
    limits: BatchLimits,
    worker: W,
) -> std::io::Result<WorkerQueue<W::Item>> {
    #[cfg(not(sim))]
    {
        let (sender, receiver) = std::sync::mpsc::sync_channel(queue_len);
        let running = std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || run(&receiver, limits, worker))?;
        let worker = Arc::new(Wake(Some(running.thread().clone())));
        Ok(WorkerQueue { sender, worker })
    }
    #[cfg(sim)]
    {
        let _ = name;
        let (sender, receiver) = tokio::sync::mpsc::channel(queue_len);
        tokio::spawn(run(receiver, limits, worker));
        let worker = Arc::new(Wake(None));
        Ok(WorkerQueue { sender, worker })
    }
}

/// Fills `batch` from `next` until a limit is reached or the queue is empty. `batch` must have its first item already. Returns an
/// item that would exceed the weight limit, to start the next batch.
fn gather<W: BatchWorker>(
    batch: &mut Vec<W::Item>,
    limits: BatchLimits,
    mut next: impl FnMut() -> Option<W::Item>,
) -> Option<W::Item> {
    let mut weight: usize = batch.iter().map(W::weight).sum();
    while batch.len() < limits.items_max && weight < limits.weight_max {
        let item = next()?;
        weight = weight.saturating_add(W::weight(&item));
        if weight > limits.weight_max {
            return Some(item);
        }
        batch.push(item);
    }
    None
}

#[cfg(not(sim))]
fn run<W: BatchWorker>(
    receiver: &std::sync::mpsc::Receiver<W::Item>,
    limits: BatchLimits,
    mut worker: W,
) {
    use std::{sync::mpsc::TryRecvError, thread};

    use super::time::uptime;

    let mut batch = Vec::new();
    let mut left_over = None;
    let mut idle_at: Option<Duration> = None;
    loop {
        let first = match left_over.take().map_or_else(|| receiver.try_recv(), Ok) {
            Ok(item) => item,
            Err(TryRecvError::Disconnected) => break,
            Err(TryRecvError::Empty) => {
                match idle_at.map(|at| at.saturating_sub(uptime())) {
                    None => thread::park(),
                    Some(Duration::ZERO) => {
                        worker.idle();
                        idle_at = None;
                    }
                    Some(left) => thread::park_timeout(left),
                }
                continue;
            }
        };
        batch.push(first);
        left_over = gather::<W>(&mut batch, limits, || receiver.try_recv().ok());
        worker.write(&mut batch);
        batch.clear();
        worker.sync();
        idle_at = Some(uptime() + IDLE_AFTER);
    }
    worker.stop();
}

#[cfg(sim)]
async fn run<W: BatchWorker>(
    mut receiver: tokio::sync::mpsc::Receiver<W::Item>,
    limits: BatchLimits,
    mut worker: W,
) {
    let mut batch = Vec::new();
    let mut left_over = None;
    let mut idle = true;
    loop {
        let received = match left_over.take() {
            Some(item) => Some(item),
            None if idle => receiver.recv().await,
            None => match super::time::timeout(IDLE_AFTER, receiver.recv()).await {
                Ok(received) => received,
                Err(_) => {
                    worker.idle();
                    idle = true;
                    continue;
                }
            },
        };
        let Some(first) = received else { break };
        idle = false;
        batch.push(first);
        left_over = gather::<W>(&mut batch, limits, || receiver.try_recv().ok());
        worker.write(&mut batch);
        batch.clear();
        if canary::answers_before_sync() {
            worker.answer_before_sync();
            super::time::sleep(canary::SYNC_AFTER).await;
        }
        super::time::sleep(simulated_disk_latency()).await;
        worker.sync();
    }
    worker.stop();
}

/// A planted bug: workers answer before they sync. Exists only in a simulation, to show that its checkers find it.
#[cfg(sim)]
pub mod canary {
    use std::{cell::Cell, time::Duration};

    /// How long after its answer a batch is synced: long enough for a power cut in between.
    pub(super) const SYNC_AFTER: Duration = Duration::from_millis(100);

    thread_local! {
        static ANSWERS_BEFORE_SYNC: Cell<bool> = const { Cell::new(false) };
    }

    /// Plants the bug in all workers of this thread.
    pub fn answer_before_sync() {
        ANSWERS_BEFORE_SYNC.set(true);
    }

    pub(super) fn answers_before_sync() -> bool {
        ANSWERS_BEFORE_SYNC.get()
    }
}

/// A random latency between 0.1 and 3 ms, like that of a disk's sync.
#[cfg(sim)]
fn simulated_disk_latency() -> Duration {
    Duration::from_micros(100 + super::rng::u64() % 2_900)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_wait_outside_of_blocking_stops_other_tasks() {
        let in_task = spawn(async { waits::stop_other_tasks() });
        assert!(in_task.await.unwrap());
        let beside = spawn(async { blocking(waits::stop_other_tasks).await });
        assert!(!beside.await.unwrap());
        assert!(!waits::stop_other_tasks(), "this is no task");
    }

    /// Reports each step; a negative item is heavy.
    struct Recorder {
        steps: mpsc::Sender<String>,
        blocked_on: Option<mpsc::Receiver<()>>,
    }

    impl BatchWorker for Recorder {
        type Item = i32;

        fn weight(item: &i32) -> usize {
            if *item < 0 { 100 } else { 1 }
        }

        fn write(&mut self, items: &mut Vec<i32>) {
            if let Some(gate) = self.blocked_on.take() {
                gate.recv().unwrap();
            }
            self.steps.send(format!("{items:?}")).unwrap();
        }

        fn sync(&mut self) {
            self.steps.send("sync".into()).unwrap();
        }

        fn idle(&mut self) {
            self.steps.send("idle".into()).unwrap();
        }

        fn stop(&mut self) {
            self.steps.send("stop".into()).unwrap();
        }
    }

    const LIMITS: BatchLimits = BatchLimits {
        items_max: 3,
        weight_max: 100,
    };

    #[test]
    fn what_is_queued_is_gathered_into_batches_within_the_limits() {
        let (steps, seen) = mpsc::channel();
        let (open, blocked_on) = mpsc::channel();
        let worker = Recorder {
            steps,
            blocked_on: Some(blocked_on),
        };
        let queue = spawn_worker("test", 16, LIMITS, worker).unwrap();
        queue.try_send(-1).unwrap(); // heavy: a batch of its own, and the gate holds it
        for item in [1, 2, 3, 4, -5, 6] {
            queue.try_send(item).unwrap();
        }
        drop(queue);
        open.send(()).unwrap();
        let steps: Vec<_> = seen.iter().collect();
        assert_eq!(
            steps,
            [
                "[-1]",
                "sync",
                "[1, 2, 3]",
                "sync",
                "[4]",
                "sync",
                "[-5]",
                "sync",
                "[6]",
                "sync",
                "stop"
            ]
        );
    }

    #[test]
    fn idle_is_called_once_after_work() {
        let (steps, seen) = mpsc::channel();
        let queue = spawn_worker(
            "test",
            16,
            LIMITS,
            Recorder {
                steps,
                blocked_on: None,
            },
        )
        .unwrap();
        queue.try_send(1).unwrap();
        let first: Vec<_> = seen.iter().take(3).collect();
        assert_eq!(first, ["[1]", "sync", "idle"]);
        assert!(seen.recv_timeout(IDLE_AFTER * 3).is_err());
        drop(queue);
        assert_eq!(seen.recv().unwrap(), "stop");
    }

    #[test]
    fn a_full_queue_refuses_at_once() {
        let (steps, _seen) = mpsc::channel();
        let (open, blocked_on) = mpsc::channel();
        let worker = Recorder {
            steps,
            blocked_on: Some(blocked_on),
        };
        let queue = spawn_worker("test", 2, LIMITS, worker).unwrap();
        let refused = (0..10)
            .map(|item| queue.try_send(item))
            .find_map(Result::err);
        assert_eq!(refused, Some(QueueError::Full));
        open.send(()).unwrap();
    }
}
