//! The connection to a cluster.

use std::path::PathBuf;

use dos_cluster::{
    client::{self, AppendOptions, AppendStream, Client, ClientOptions, Consumer, OpenOptions},
    domain::{Cursor, JournalKind, JournalRef, WorkerName},
};
use pyo3::{prelude::*, types::PyTuple};

use crate::{
    arguments::{self, Seconds},
    call::{Call, change, nothing, query},
    errors::exception,
    follower::Follower,
    gate::Gate,
    job::Job,
    journal::{Journal, Stream},
    logging,
    runtime::{Handle, runtime},
};

/// Returns a client of a cluster. It connects at its first call.
///
/// `endpoints` and `identity` default to DOS_CLUSTER_ENDPOINTS and DOS_CLUSTER_IDENTITY. `timeout`
/// is how many seconds each request is retried, at any server, before it fails.
#[pyfunction]
#[pyo3(signature = (endpoints=None, *, identity=None, timeout=10.0))]
pub(crate) fn connect(
    py: Python<'_>,
    #[pyo3(from_py_with = arguments::endpoints)] endpoints: Option<String>,
    #[pyo3(from_py_with = arguments::identity)] identity: Option<PathBuf>,
    #[pyo3(from_py_with = arguments::timeout)] timeout: f64,
) -> PyResult<Cluster> {
    let _entered = runtime()?.enter();
    let endpoints = endpoints.or_else(|| std::env::var("DOS_CLUSTER_ENDPOINTS").ok());

    let mut options = ClientOptions::new(endpoints.as_deref().unwrap_or("127.0.0.1").split(','));
    options.timeout = Seconds::new(timeout)?.0;
    options.attempt_timeout = options.attempt_timeout.min(options.timeout);
    let client = match identity {
        Some(path) => Client::with_identity(options, path),
        None => Client::new(options),
    };
    let client = client.map_err(exception)?;

    logging::flush(py)?;
    Ok(Cluster {
        consumer: Handle::new("cluster", Consumer::new(&client)),
        client: Handle::new("cluster", client),
    })
}

/// A client of a cluster. Threads may share it, and all objects that come from it.
#[pyclass(frozen, module = "dos_cluster")]
pub(crate) struct Cluster {
    client: Handle<Client>,
    consumer: Handle<Consumer>,
}

impl Cluster {
    fn opening(&self, journal: JournalRef) -> PyResult<Call<Journal>> {
        let client = self.client.get()?;
        Ok(change(async move {
            let as_writer = OpenOptions::plain_writer(&journal);
            let (epoch, _) = client.open_worker_with(&journal.owner, as_writer).await?;
            let options = AppendOptions {
                give_up_after: None,
                ..AppendOptions::of(&client)
            };
            let stream =
                AppendStream::open(&client, &journal, JournalKind::Raw, epoch, None, options)
                    .await?;
            Ok(Journal(Handle::new(
                "journal",
                Stream::new(stream, None, Gate::default()),
            )))
        }))
    }

    fn reading(
        &self,
        journal: JournalRef,
        start: Cursor,
        size: Option<usize>,
        confirmed: Option<bool>,
    ) -> PyResult<Call<Vec<u8>>> {
        let (consumer, size) = (self.consumer.get()?, size.unwrap_or(usize::MAX));
        Ok(query(async move {
            Ok(match confirmed {
                None => consumer.read(&journal, start, size).await?,
                Some(true) => consumer.read_confirmed(&journal, start, size).await?,
                Some(false) => consumer.read_unconfirmed(&journal, start, size).await?,
            })
        }))
    }
}

#[pymethods]
impl Cluster {
    /// Returns a job. All its workers must name the same `workers`.
    fn job(
        &self,
        #[pyo3(from_py_with = arguments::name)] name: String,
        #[pyo3(from_py_with = arguments::workers)] workers: Vec<WorkerName>,
    ) -> PyResult<Job> {
        let job = client::Job::new(
            &*self.client.get()?,
            arguments::parse("name", &name)?,
            workers,
        );
        Ok(Job {
            job: Handle::new("job", job),
            consumer: Handle::new("job", self.consumer.get()?),
        })
    }

    /// Opens the raw journal JOB/WORKER/NAME for appending, and fences its earlier writer.
    ///
    /// No checkpoint covers it, so it is refused for a worker of `Job.resume`: use
    /// `Worker.open_journal` there.
    #[pyo3(signature = (journal, *, timeout=None))]
    fn open_journal(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::journal)] journal: JournalRef,
        timeout: Option<Seconds>,
    ) -> PyResult<Journal> {
        self.opening(journal)?.wait(py, timeout)
    }

    /// `open_journal` for asyncio.
    fn open_journal_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::journal)] journal: JournalRef,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.opening(journal)?.into_coroutine(py)
    }

    /// Returns the bytes of the journal JOB/WORKER/NAME from `start` on, at most `size`.
    ///
    /// Of a job with checkpoints, these are the confirmed bytes, unless this client has resumed one
    /// of its workers. `confirmed=True` always gives only those, and `False` all durable bytes.
    /// Raises `RolledBack` if bytes before `start` were discarded.
    #[pyo3(
        signature = (journal, start=Cursor::default(), *, size=None, confirmed=None, timeout=None),
        text_signature = "($self, journal, start=0, *, size=None, confirmed=None, timeout=None)"
    )]
    fn read(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::journal)] journal: JournalRef,
        #[pyo3(from_py_with = arguments::start)] start: Cursor,
        #[pyo3(from_py_with = arguments::size)] size: Option<usize>,
        #[pyo3(from_py_with = arguments::confirmed)] confirmed: Option<bool>,
        timeout: Option<Seconds>,
    ) -> PyResult<Vec<u8>> {
        self.reading(journal, start, size, confirmed)?
            .wait(py, timeout)
    }

    /// `read` for asyncio.
    #[pyo3(
        signature = (journal, start=Cursor::default(), *, size=None, confirmed=None),
        text_signature = "($self, journal, start=0, *, size=None, confirmed=None)"
    )]
    fn read_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::journal)] journal: JournalRef,
        #[pyo3(from_py_with = arguments::start)] start: Cursor,
        #[pyo3(from_py_with = arguments::size)] size: Option<usize>,
        #[pyo3(from_py_with = arguments::confirmed)] confirmed: Option<bool>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.reading(journal, start, size, confirmed)?
            .into_coroutine(py)
    }

    /// Returns an iterator over the confirmed bytes of the journal JOB/WORKER/NAME from `start` on.
    ///
    /// `start` is a stored `Follower.cursor`, or an offset. `timeout` is how long a `for` loop waits
    /// for each chunk.
    #[pyo3(
        signature = (journal, start=Cursor::default(), *, timeout=None),
        text_signature = "($self, journal, start=0, *, timeout=None)"
    )]
    fn follow(
        &self,
        #[pyo3(from_py_with = arguments::journal)] journal: JournalRef,
        #[pyo3(from_py_with = arguments::start)] start: Cursor,
        timeout: Option<Seconds>,
    ) -> PyResult<Follower> {
        Ok(Follower::new(&*self.client.get()?, journal, start, timeout))
    }

    /// Closes the connections, once no job, worker or journal uses them any more.
    fn close(&self) {
        self.consumer.close();
        self.client.close();
    }

    fn __enter__(this: Py<Self>) -> Py<Self> {
        this
    }

    #[pyo3(signature = (*_exception))]
    fn __exit__(&self, _exception: &Bound<'_, PyTuple>) {
        self.close();
    }

    fn __aenter__(this: Py<Self>, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        query(async { Ok(this) }).into_coroutine(py)
    }

    #[pyo3(signature = (*_exception))]
    fn __aexit__<'py>(&self, _exception: &Bound<'py, PyTuple>) -> PyResult<Bound<'py, PyAny>> {
        self.close();
        query(async { Ok(nothing(())) }).into_coroutine(_exception.py())
    }
}
