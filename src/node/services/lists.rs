//! Lists of the state's records. They are gathered in short looks at the state, for applying waits as long as one takes; and sent in
//! parts, so that no list is too long.

use std::time::Duration;

use futures::stream::BoxStream;
use prost::{Message, length_delimiter_len};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::{
    codec::wire::{job_from_pb, worker_from_pb},
    domain::{JobName, WorkerRef, limits::MESSAGE_BYTES_MAX},
    env::{task, time::Instant},
    node::{access, status::NodeError},
    pb,
    raft::StateView,
    rules::{State, Worker},
};

/// How long one look at the state takes, about.
const LOOK_FOR: Duration = Duration::from_micros(500);
/// About how long one part of a list is. It is encoded in one go, and meanwhile no heartbeat runs on that thread.
const PART_BYTES: usize = 64 << 10;
/// Parts that wait for a slow reader.
const AHEAD: usize = 4;
/// Most bytes of the fields beside the entries in an answer.
const OTHER_FIELDS_BYTES: usize = 32;

const _: () = assert!(
    PART_BYTES * 4 < MESSAGE_BYTES_MAX,
    "a part that one look has made too long still fits a message"
);

/// The parts of a list, as they are sent.
pub(super) type Parts<T> = BoxStream<'static, Result<T, Status>>;

/// The workers that a list is about.
#[derive(Debug)]
pub(super) struct Scope {
    /// `None`: all jobs.
    job: Option<JobName>,
    /// Empty: all workers. Without a job, the workers of this name in all jobs.
    worker: String,
    /// The worker to continue with; `None` at the end.
    next: Option<WorkerRef>,
}

impl Scope {
    /// The workers of a job; with `worker`, only that one; without a job, those of all jobs.
    ///
    /// # Errors
    /// When the name is invalid or unknown: an empty list would look as if all was well.
    fn new(state: &State, job: &str, worker: &str) -> Result<Self, NodeError> {
        let job = (!job.is_empty()).then(|| job_from_pb(job)).transpose()?;
        let first = match &job {
            None => state.workers().next(),
            Some(job) if worker.is_empty() => state.job(job)?.next(),
            Some(job) => {
                let name = pb::WorkerRef {
                    job: job.to_string(),
                    worker: worker.to_owned(),
                };
                Some(state.worker(&worker_from_pb(Some(name))?)?)
            }
        };
        Ok(Self {
            job,
            worker: worker.to_owned(),
            next: first.map(|worker| worker.name.clone()),
        })
    }

    pub(super) fn of_job(state: &State, job: &JobName, worker: &str) -> Result<Self, NodeError> {
        Self::new(state, job.as_str(), worker)
    }

    /// The same for a call that may name no job: then a writer gets its own, which need not exist yet.
    pub(super) fn of(
        caller: &tonic::Extensions,
        state: &State,
        job: &str,
        worker: &str,
    ) -> Result<Self, NodeError> {
        let Some(own) = access::job_in(caller).filter(|_| job.is_empty()) else {
            return Self::new(state, job, worker);
        };
        let first = state.job(own).ok().and_then(|mut all| {
            all.find(|one| worker.is_empty() || one.name.worker.as_str() == worker)
        });
        Ok(Self {
            job: Some(own.clone()),
            worker: worker.to_owned(),
            next: first.map(|worker| worker.name.clone()),
        })
    }

    /// Whether the list is about one worker only.
    pub(super) fn is_one_worker(&self) -> bool {
        self.job.is_some() && !self.worker.is_empty()
    }

    fn is_named(&self, worker: &Worker) -> bool {
        self.worker.is_empty() || self.worker == worker.name.worker.as_str()
    }

    /// Calls `visit` for worker after worker until the time is over. It returns whether it is done with the worker; else it gets the
    /// same one again.
    fn look(&mut self, state: &State, until: Instant, mut visit: impl FnMut(&Worker) -> bool) {
        let Some(first) = self.next.take() else {
            return;
        };
        // The workers of a job follow each other, and so does one that is alone in it.
        let goes_on = |worker: &&Worker| match &self.job {
            Some(job) => worker.name.job == *job && self.is_named(worker),
            None => true,
        };
        let mut workers = state.workers_from(&first).take_while(goes_on).peekable();
        while let Some(worker) = workers.peek() {
            if !self.is_named(worker) || visit(worker) {
                workers.next();
            }
            if Instant::now() >= until {
                break;
            }
        }
        self.next = workers.peek().map(|worker| worker.name.clone());
    }
}

/// Adds the entries of a worker. It may add some only and return false: then it is called again with the same worker.
type EntriesOf<T> = Box<dyn FnMut(&State, &Worker, &mut Vec<T>) -> bool + Send>;

/// A list that is being gathered.
pub(super) struct List<T> {
    view: StateView,
    scope: Scope,
    entries_of: EntriesOf<T>,
}

impl<T: Message + 'static> List<T> {
    /// A list of what `entries_of` adds for each worker.
    pub(super) fn new(
        view: &StateView,
        scope: Scope,
        entries_of: impl FnMut(&State, &Worker, &mut Vec<T>) -> bool + Send + 'static,
    ) -> Self {
        Self {
            view: view.clone(),
            scope,
            entries_of: Box::new(entries_of),
        }
    }

    /// Gathers entries until they take `bytes_max` in an answer, or a little more, or the list ends.
    async fn gather(&mut self, bytes_max: usize) -> (Vec<T>, usize) {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while self.scope.next.is_some() && bytes <= bytes_max {
            let before = entries.len();
            {
                let state = self.view.read();
                let visit = |worker: &Worker| (self.entries_of)(&state, worker, &mut entries);
                self.scope.look(&state, Instant::now() + LOOK_FOR, visit);
            }
            let lengths = entries[before..].iter().map(Message::encoded_len);
            bytes += lengths
                .map(|length| 1 + length_delimiter_len(length) + length)
                .sum::<usize>();
            // Heartbeats and commits run on the same threads.
            task::yield_now().await;
        }
        (entries, bytes)
    }

    /// The whole list, for one answer.
    ///
    /// # Errors
    /// `ListTooLong`.
    pub(super) async fn whole(mut self) -> Result<Vec<T>, NodeError> {
        let bytes_max = MESSAGE_BYTES_MAX - OTHER_FIELDS_BYTES;
        match self.gather(bytes_max).await {
            (entries, bytes) if bytes <= bytes_max => Ok(entries),
            _ => Err(NodeError::ListTooLong),
        }
    }

    /// As much of the list as fits one answer.
    pub(super) async fn begin(mut self) -> Vec<T> {
        self.gather(MESSAGE_BYTES_MAX / 2).await.0
    }

    /// Sends the list in parts, each in the answer that `answer` makes; an empty list is one part.
    pub(super) fn parts<A: Send + 'static>(
        mut self,
        answer: impl Fn(Vec<T>) -> A + Send + Sync + 'static,
    ) -> Parts<A> {
        let (output, parts) = mpsc::channel(AHEAD);
        task::spawn(async move {
            // Wait for room first, so that a slow reader does not keep entries in memory.
            while let Ok(room) = output.reserve().await {
                room.send(Ok(answer(self.gather(PART_BYTES).await.0)));
                if self.scope.next.is_none() {
                    break;
                }
            }
        });
        Box::pin(ReceiverStream::new(parts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        domain::Rejected,
        rules::{Command, OpenWorker},
    };

    fn state(workers: &[&str]) -> State {
        let mut state = State::default();
        for worker in workers {
            let open = Command::OpenWorker(OpenWorker::new(worker.parse().unwrap(), None, 1));
            state.execute(1, 0, &open, &mut Vec::new()).unwrap();
        }
        state
    }

    /// The workers in the scope, and the looks that it took to see them when each ends as soon as it may.
    fn visited(state: &State, job: &str, worker: &str) -> (Vec<String>, usize) {
        let mut scope = Scope::new(state, job, worker).unwrap();
        let (mut names, mut looks) = (Vec::new(), 0);
        let mut is_done = true;
        while scope.next.is_some() {
            scope.look(state, Instant::now(), |worker| {
                // Each worker takes two visits.
                is_done = !is_done;
                names.extend(is_done.then(|| worker.name.to_string()));
                is_done
            });
            looks += 1;
        }
        (names, looks)
    }

    #[test]
    fn a_look_ends_when_its_time_is_over_and_the_next_one_goes_on_there() {
        let state = state(&["a/1", "a/2", "b/1", "b/3", "c/1"]);
        for (job, worker, expected) in [
            ("", "", vec!["a/1", "a/2", "b/1", "b/3", "c/1"]),
            ("", "1", vec!["a/1", "b/1", "c/1"]),
            ("b", "", vec!["b/1", "b/3"]),
            ("b", "1", vec!["b/1"]),
        ] {
            let (names, looks) = visited(&state, job, worker);
            assert_eq!(names, expected);
            assert!(looks >= expected.len(), "{looks}");
        }
        assert_eq!(visited(&State::default(), "", ""), (Vec::new(), 0));
    }

    #[test]
    fn a_job_or_a_worker_that_nobody_has_is_refused_and_named() {
        let state = state(&["tour/w1"]);
        let refused = |job, worker| Scope::new(&state, job, worker).unwrap_err();
        assert!(matches!(
            refused("nojob", ""),
            NodeError::Rejected(Rejected::UnknownJob { job }) if job.as_str() == "nojob"
        ));
        for job in ["tour", "nojob"] {
            let said = refused(job, "nobody").to_string();
            assert!(said.contains("dos-cluster worker list"), "{said}");
        }
        assert!(matches!(refused("a/b", ""), NodeError::BadRequest(_)));
    }
}
