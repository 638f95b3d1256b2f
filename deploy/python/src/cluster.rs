//! The connection to a cluster.

use std::path::PathBuf;

use dos_cluster::{
    client::{self, AppendOptions, AppendStream, Client, ClientError, ClientOptions, Floor},
    domain::{JournalKind, JournalRef, Offset},
};
use pyo3::{prelude::*, types::PyTuple};

use crate::{
    errors::{exception, parse},
    job::Job,
    journal::{Journal, Stream},
    runtime::{Handle, change, query, runtime, seconds},
};

#[derive(FromPyObject)]
pub(crate) enum Endpoints {
    #[pyo3(annotation = "str")]
    Text(String),
    #[pyo3(annotation = "Sequence[str]")]
    List(Vec<String>),
}

/// Returns a client of a cluster. It connects at its first call.
///
/// `endpoints` and `identity` default to DOS_CLUSTER_ENDPOINTS and DOS_CLUSTER_IDENTITY. `timeout`
/// is how many seconds each request is retried, at any server, before it fails.
#[pyfunction]
#[pyo3(signature = (endpoints=None, *, identity=None, timeout=10.0))]
pub(crate) fn connect(
    endpoints: Option<Endpoints>,
    identity: Option<PathBuf>,
    timeout: f64,
) -> PyResult<Cluster> {
    let _entered = runtime()?.enter();
    let endpoints = match endpoints {
        Some(Endpoints::Text(text)) => text,
        Some(Endpoints::List(list)) => list.join(","),
        None => std::env::var("DOS_CLUSTER_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1".into()),
    };

    let mut options = ClientOptions::new(endpoints.split(','));
    options.timeout = seconds(timeout)?;
    options.attempt_timeout = options.attempt_timeout.min(options.timeout);
    let client = match identity {
        Some(path) => Client::with_identity(options, path),
        None => Client::new(options),
    };
    Ok(Cluster(Handle::new("cluster", client.map_err(exception)?)))
}

/// A client of a cluster. Threads may share it, and all objects that come from it.
#[pyclass(frozen, module = "dos_cluster")]
pub(crate) struct Cluster(Handle<Client>);

#[pymethods]
impl Cluster {
    /// Returns a job. All its workers must name the same `workers`.
    fn job(&self, name: &str, workers: Vec<String>) -> PyResult<Job> {
        let client = self.0.get()?;
        let workers = workers
            .iter()
            .map(|it| parse(it))
            .collect::<PyResult<Vec<_>>>()?;
        Ok(Job(Handle::new(
            "job",
            client::Job::new(&client, parse(name)?, workers),
        )))
    }

    /// Opens the raw journal JOB/WORKER/NAME for appending, and fences its earlier writer.
    ///
    /// No checkpoint covers it. In a job that makes checkpoints, use `Worker.open_journal`.
    #[pyo3(signature = (journal, *, timeout=None))]
    fn open_journal(
        &self,
        py: Python<'_>,
        journal: &str,
        timeout: Option<f64>,
    ) -> PyResult<Journal> {
        let (client, journal) = (self.0.get()?, parse::<JournalRef>(journal)?);
        let stream = change(py, timeout, async {
            let (epoch, _) = client.open_worker(&journal.owner, None).await?;
            let options = AppendOptions {
                give_up_after: None,
                ..AppendOptions::of(&client)
            };
            AppendStream::open(&client, &journal, JournalKind::Raw, epoch, None, options).await
        })?;
        Ok(Journal(Handle::new("journal", Stream::new(stream, None))))
    }

    /// Returns the durable bytes of the journal JOB/WORKER/NAME from `start` on, at most `size`.
    #[pyo3(signature = (journal, start=0, *, size=None, timeout=None))]
    fn read(
        &self,
        py: Python<'_>,
        journal: &str,
        start: u64,
        size: Option<usize>,
        timeout: Option<f64>,
    ) -> PyResult<Vec<u8>> {
        let (client, journal, size) = (self.0.get()?, parse(journal)?, size.unwrap_or(usize::MAX));
        query(py, timeout, async {
            let mut reader = client
                .read(&journal, Offset(start), None, Floor::Linearizable)
                .await?;
            let mut bytes = Vec::new();
            while bytes.len() < size
                && let Some((_, more)) = reader.next().await?
            {
                bytes.extend_from_slice(&more);
            }
            bytes.truncate(size);
            Ok::<_, ClientError>(bytes)
        })
    }

    /// Closes the connections, once no job, worker or journal uses them any more.
    fn close(&self) {
        self.0.close();
    }

    fn __enter__(this: Py<Self>) -> Py<Self> {
        this
    }

    #[pyo3(signature = (*_exception))]
    fn __exit__(&self, _exception: &Bound<'_, PyTuple>) {
        self.close();
    }
}
