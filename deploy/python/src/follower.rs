//! An iterator over the confirmed bytes of a raw journal.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use dos_cluster::{
    client::{Client, ClientError, Consumer},
    domain::{JournalRef, Offset},
};
use pyo3::prelude::*;
use tokio::{sync::Mutex, task::JoinSet};

use crate::{
    arguments::Seconds,
    call::{Call, query},
    runtime::Handle,
};

const CHUNK_BYTES_MAX: usize = 4 << 20;

struct Reader {
    consumer: Consumer,
    /// The next chunk. A wait that is given up leaves the fetch running, so short waits add up.
    fetch: JoinSet<Result<Vec<u8>, ClientError>>,
}

/// Yields a journal's bytes as the job confirms them, with `for` or `async for`. It never ends.
///
/// A chunk ends where a checkpoint does, or after 4 MiB.
#[pyclass(frozen, module = "dos_cluster")]
pub(crate) struct Follower {
    /// Locked while a chunk is awaited.
    reader: Handle<Mutex<Reader>>,
    journal: JournalRef,
    position: Arc<AtomicU64>,
    timeout: Option<Seconds>,
}

impl Follower {
    pub(crate) fn new(
        client: &Client,
        journal: JournalRef,
        start: u64,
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
            position: Arc::new(start.into()),
            timeout,
        }
    }

    fn next(&self) -> PyResult<Call<Vec<u8>>> {
        let (reader, journal, position) = (
            self.reader.get()?,
            self.journal.clone(),
            self.position.clone(),
        );
        Ok(query(async move {
            let mut reader = reader.lock().await;
            if reader.fetch.is_empty() {
                let (consumer, from) = (reader.consumer.clone(), Offset(position.load(SeqCst)));
                reader.fetch.spawn(async move {
                    consumer
                        .next_confirmed(&journal, from, CHUNK_BYTES_MAX)
                        .await
                });
            }

            let fetched = reader.fetch.join_next().await.expect("a fetch was begun");
            let chunk = fetched.expect("a fetch is aborted only with its follower")?;
            position.fetch_add(chunk.len() as u64, SeqCst);
            Ok(chunk)
        }))
    }
}

#[pymethods]
impl Follower {
    /// The offset after the last chunk. Pass it to `Cluster.follow` to continue from there.
    #[getter]
    fn position(&self) -> u64 {
        self.position.load(SeqCst)
    }

    fn __iter__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Vec<u8>> {
        self.next()?.wait(py, self.timeout)
    }

    fn __aiter__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __anext__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.next()?.into_coroutine(py)
    }
}
