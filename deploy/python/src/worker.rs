//! A running worker of a job.

use std::{collections::BTreeMap, io::ErrorKind, path::PathBuf, sync::Arc};

use dos_cluster::{
    client::{ClientError, JobError, JobWorker, JournaledDir},
    domain::{Addresses, JournalName},
};
use pyo3::{prelude::*, pybacked::PyBackedBytes, types::PyTuple};
use tokio::sync::Mutex;

use crate::{
    errors::{bad_value, parse},
    job::Checkpoint,
    journal::{Journal, Stream},
    runtime::{Handle, change, query},
};

type Streams = BTreeMap<JournalName, Arc<Stream>>;

/// A worker's files and checkpoints.
///
/// Paths are relative to `directory`. Change the files only through these methods, which do not
/// wait for the cluster.
#[pyclass(frozen, module = "dos_cluster")]
pub(crate) struct Worker {
    worker: Handle<JobWorker>,
    streams: Handle<Mutex<Streams>>,
}

impl Worker {
    pub(crate) fn new(worker: JobWorker) -> Self {
        Self {
            worker: Handle::new("worker", worker),
            streams: Handle::new("worker", Mutex::default()),
        }
    }

    fn change_files(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&JournaledDir) -> Result<(), ClientError> + Send,
    ) -> PyResult<()> {
        let worker = self.worker.get()?;
        change(py, None, async {
            match work(worker.files()) {
                Ok(()) => Ok(()),
                Err(error) => Err(worker.explain(error).await),
            }
        })
    }
}

#[pymethods]
impl Worker {
    /// The directory with the worker's files, which any library may read.
    #[getter]
    fn directory(&self) -> PyResult<PathBuf> {
        Ok(self.worker.get()?.files().path().into())
    }

    /// The checkpoint that was restored or made last. Its number is 0 at the job's beginning.
    #[getter]
    fn last_checkpoint(&self) -> PyResult<Checkpoint> {
        Ok(Checkpoint(self.worker.get()?.last_checkpoint()))
    }

    /// Returns the content of a file. A missing file is empty.
    fn read(&self, py: Python<'_>, path: &str) -> PyResult<Vec<u8>> {
        let directory = self.directory()?;
        if path.starts_with('/') || path.split('/').any(|it| it == "..") {
            return Err(bad_value(format!(
                "{path:?} is not a path within the worker's directory"
            )));
        }
        match py.detach(|| std::fs::read(directory.join(path))) {
            Err(error) if error.kind() == ErrorKind::NotFound && directory.exists() => {
                Ok(Vec::new())
            }
            read => Ok(read?),
        }
    }

    /// Replaces the content of a file, or creates the file.
    fn write(&self, py: Python<'_>, path: &str, data: PyBackedBytes) -> PyResult<()> {
        self.change_files(py, |files| {
            files.write_at(path, 0, &data)?;
            files.set_len(path, data.len() as u64)
        })
    }

    /// Overwrites a file from `offset` on. Creates the file if it is missing.
    fn write_at(
        &self,
        py: Python<'_>,
        path: &str,
        offset: u64,
        data: PyBackedBytes,
    ) -> PyResult<()> {
        self.change_files(py, |files| files.write_at(path, offset, &data))
    }

    /// Shortens a file, or extends it with zeros.
    fn truncate(&self, py: Python<'_>, path: &str, length: u64) -> PyResult<()> {
        self.change_files(py, |files| files.set_len(path, length))
    }

    /// Removes a file, if it exists.
    fn remove(&self, py: Python<'_>, path: &str) -> PyResult<()> {
        self.change_files(py, |files| files.remove(path))
    }

    /// Makes the next checkpoint of the files and raw journals. Returns once a majority has it.
    ///
    /// After `OutcomeUnknown` or `Unavailable`, call it again before any further change, or resume.
    #[pyo3(signature = (*, timeout=None))]
    fn checkpoint(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<Checkpoint> {
        let (worker, streams) = (self.worker.get()?, self.streams.get()?);
        change(py, timeout, async {
            let streams = streams.lock().await.clone();
            let mut covered = BTreeMap::new();
            for (name, stream) in streams {
                let end = stream.end();
                stream.sync(end).await?;
                covered.insert(name, end);
            }
            worker.checkpoint_covering(covered).await.map(Checkpoint)
        })
    }

    /// Raises `RolledBack` or `Fenced` if this worker must stop. Call it while waiting for a peer.
    #[pyo3(signature = (*, timeout=None))]
    fn check(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<()> {
        query(py, timeout, self.worker.get()?.check())
    }

    /// Opens a raw journal of this worker. Checkpoints cover it, and rollbacks truncate it.
    ///
    /// A restore puts it into `directory`, so no file may have its name.
    #[pyo3(signature = (name, *, timeout=None))]
    fn open_journal(&self, py: Python<'_>, name: &str, timeout: Option<f64>) -> PyResult<Journal> {
        let (worker, streams, name) = (
            self.worker.get()?,
            self.streams.get()?,
            parse::<JournalName>(name)?,
        );
        let stream = change(py, timeout, async {
            let mut streams = streams.lock().await;
            if !streams.contains_key(&name) {
                let stream = Stream::new(worker.open_journal(name.clone()).await?, Some(&worker));
                streams.insert(name.clone(), stream.into());
            }
            Ok::<_, JobError>(streams[&name].clone())
        })?;
        Ok(Journal(Handle::new("journal", stream)))
    }

    /// Publishes where the other workers reach this one, as {role: "HOST:PORT"}.
    #[pyo3(signature = (addresses, *, timeout=None))]
    fn publish_addresses(
        &self,
        py: Python<'_>,
        addresses: BTreeMap<String, String>,
        timeout: Option<f64>,
    ) -> PyResult<()> {
        let addresses = Addresses::new(addresses).map_err(bad_value)?;
        change(py, timeout, self.worker.get()?.publish_addresses(addresses))
    }

    /// Unlocks the directory. The next resume discards all changes after the recovery line.
    fn close(&self) {
        self.streams.close();
        self.worker.close();
    }

    fn __enter__(this: Py<Self>) -> Py<Self> {
        this
    }

    #[pyo3(signature = (*_exception))]
    fn __exit__(&self, _exception: &Bound<'_, PyTuple>) {
        self.close();
    }
}
