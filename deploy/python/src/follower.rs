//! An iterator over the confirmed bytes of a raw journal.

use std::sync::Arc;

use dos_cluster::{
    client::{Chunk, Client, ClientError, Consumer},
    domain::{Cursor, JournalRef},
};
use pyo3::prelude::*;
use tokio::{
    sync::{Mutex, watch},
    task::JoinSet,
};

use crate::{
    arguments::Seconds,
    call::{Call, query},
    job::Checkpoint,
    runtime::Handle,
};

const CHUNK_BYTES_MAX: usize = 4 << 20;

struct Reader {
    consumer: Consumer,
    /// The next chunk. A wait that is given up leaves the fetch running, so short waits add up.
    fetch: JoinSet<Result<Chunk, ClientError>>,
}

/// Becomes the `Chunk` of `_chunk.py`.
struct Fetched(Chunk);

impl<'py> IntoPyObject<'py> for Fetched {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let class = py.import("dos_cluster._chunk")?.getattr("Chunk")?;
        let chunk = class.call1((self.0.bytes,))?;
        chunk.setattr("checkpoint", Checkpoint(self.0.checkpoint))?;
        Ok(chunk)
    }
}

/// Yields a journal's bytes as the job confirms them, with `for` or `async for`. It never ends.
///
/// A chunk ends where a checkpoint does, or after 4 MiB.
#[pyclass(frozen, module = "dos_cluster")]
pub(crate) struct Follower {
    /// Locked while a chunk is awaited.
    reader: Handle<Mutex<Reader>>,
    journal: JournalRef,
    cursor: Arc<watch::Sender<Cursor>>,
    timeout: Option<Seconds>,
}

impl Follower {
    pub(crate) fn new(
        client: &Client,
        journal: JournalRef,
        start: Cursor,
        timeout: Option<Seconds>,
    ) -> Self {
        Self {
            reader: Handle::new(
                "follower",
                Mutex::new(Reader {
                    consumer: Consumer::new(client),
                    fetch: JoinSet::new(),
                }),
            ),
            journal,
            cursor: Arc::new(watch::Sender::new(start)),
            timeout,
        }
    }

    fn next(&self) -> PyResult<Call<Fetched>> {
        let (reader, journal) = (self.reader.get()?, self.journal.clone());
        let cursor = self.cursor.clone();
        Ok(query(async move {
            let mut reader = reader.lock().await;
            if reader.fetch.is_empty() {
                let (consumer, from) = (reader.consumer.clone(), cursor.borrow().clone());
                let next =
                    async move { consumer.next_chunk(&journal, &from, CHUNK_BYTES_MAX).await };
                reader.fetch.spawn(next);
            }

            let fetched = reader.fetch.join_next().await.expect("a fetch was begun");
            let chunk = fetched.expect("a fetch is aborted only with its follower")?;
            cursor.send_replace(chunk.cursor.clone());
            Ok(Fetched(chunk))
        }))
    }
}

#[pymethods]
impl Follower {
    /// The place after the last chunk. Store it, and pass it to `Cluster.follow` to continue there.
    #[getter]
    fn cursor(&self) -> String {
        self.cursor.borrow().to_string()
    }

    /// The offset after the last chunk. Unlike `cursor`, it is refused as a start after a rewind.
    #[getter]
    fn position(&self) -> u64 {
        self.cursor.borrow().offset().0
    }

    fn __iter__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Fetched> {
        self.next()?.wait(py, self.timeout)
    }

    fn __aiter__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __anext__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.next()?.into_coroutine(py)
    }
}
