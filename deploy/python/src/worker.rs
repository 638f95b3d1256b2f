//! A running worker of a job.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use dos_cluster::{
    client::{ClientError, JobWorker},
    domain::{Addresses, JournalName},
};
use pyo3::{prelude::*, pybacked::PyBackedBytes, types::PyTuple};
use tokio::sync::Mutex as AsyncMutex;

use crate::{
    arguments::{self, Seconds},
    call::{Call, Nothing, change, nothing, query, refuse_in_handler},
    ending::{self, Ending},
    errors::exception,
    gate::Gate,
    job::Checkpoint,
    journal::{Journal, Stream},
    runtime::Handle,
};

/// The open raw journals, which all `Journal`s of the same name share.
#[derive(Default)]
struct Streams {
    open: Mutex<BTreeMap<JournalName, Arc<Stream>>>,
    /// Locked while one is opened, because a second stream would fence the first.
    opening: AsyncMutex<()>,
}

impl Streams {
    fn open(&self) -> MutexGuard<'_, BTreeMap<JournalName, Arc<Stream>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A worker's files and checkpoints.
///
/// Any library may change the files in `directory`. The methods for files do the same, with paths
/// that are relative to it, and do not wait for the cluster.
#[pyclass(frozen, module = "dos_cluster")]
pub(crate) struct Worker {
    worker: Handle<JobWorker>,
    streams: Handle<Streams>,
    gate: Gate,
    ending: Ending,
}

impl Worker {
    pub(crate) fn new(worker: JobWorker) -> Self {
        Self {
            ending: Ending::of(&worker),
            worker: Handle::new("worker", worker),
            streams: Handle::new("worker", Streams::default()),
            gate: Gate::default(),
        }
    }

    fn unlock(&self) {
        self.streams.close();
        self.worker.close();
    }

    fn change_files(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&JobWorker) -> Result<(), ClientError> + Send,
    ) -> PyResult<()> {
        refuse_in_handler()?;
        self.gate.check()?;
        let (_entered, worker) = self.worker.enter()?;
        match py.detach(|| work(&worker)) {
            Ok(()) => Ok(()),
            Err(error) => change(async move { Err(worker.explain(error).await) }).wait(py, None),
        }
    }

    /// Gives a call its worker once the call begins. A task that is cancelled before that may stay
    /// in memory for long, and must not keep the directory locked.
    fn later(&self) -> PyResult<impl FnOnce() -> Result<Arc<JobWorker>, ClientError> + use<>> {
        let worker = Arc::downgrade(&self.worker.get()?);
        Ok(move || {
            worker.upgrade().ok_or_else(|| ClientError::BadRequest {
                what: "use the worker".into(),
                why: "it is closed".into(),
            })
        })
    }

    fn checkpointing(&self, gate: Option<Gate>) -> PyResult<Call<Checkpoint>> {
        let worker = self.later()?;
        Ok(change(async move {
            let (worker, _closed) = (worker()?, gate.as_ref().map(Gate::close));
            worker.checkpoint().await.map(Checkpoint)
        }))
    }

    fn checking(&self) -> PyResult<Call<Nothing>> {
        let worker = self.later()?;
        Ok(query(async move { worker()?.check().await.map(nothing) }))
    }

    fn opening(&self, name: &str) -> PyResult<Call<Journal>> {
        let (worker, streams) = (self.later()?, self.streams.get()?);
        let (name, gate) = (
            arguments::parse::<JournalName>("name", name)?,
            self.gate.clone(),
        );
        Ok(change(async move {
            let (worker, _turn) = (worker()?, streams.opening.lock().await);
            let known = streams.open().get(&name).cloned();
            let stream = match known {
                Some(stream) => stream,
                None => Stream::new(
                    worker.open_journal(name.clone()).await?,
                    Some(&worker),
                    gate,
                )
                .into(),
            };
            streams.open().insert(name, stream.clone());
            Ok(Journal(Handle::new("journal", stream)))
        }))
    }

    fn publishing(&self, addresses: Addresses) -> PyResult<Call<Nothing>> {
        let worker = self.later()?;
        Ok(change(async move {
            worker()?.publish_addresses(addresses).await.map(nothing)
        }))
    }
}

#[pymethods]
impl Worker {
    /// The directory with the worker's files.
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
    fn read(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::path)] path: String,
    ) -> PyResult<Vec<u8>> {
        let (_entered, worker) = self.worker.enter()?;
        let content = py.detach(|| worker.files().read(&path));
        Ok(content.map_err(exception)?.unwrap_or_default())
    }

    /// Replaces the content of a file, or creates the file.
    fn write(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::path)] path: String,
        #[pyo3(from_py_with = arguments::data)] data: PyBackedBytes,
    ) -> PyResult<()> {
        self.change_files(py, |worker| worker.files().replace(&path, &data))
    }

    /// Overwrites a file from `offset` on. Creates the file if it is missing.
    fn write_at(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::path)] path: String,
        #[pyo3(from_py_with = arguments::offset)] offset: u64,
        #[pyo3(from_py_with = arguments::data)] data: PyBackedBytes,
    ) -> PyResult<()> {
        self.change_files(py, |worker| worker.files().write_at(&path, offset, &data))
    }

    /// Shortens a file, or extends it with zeros.
    fn truncate(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::path)] path: String,
        #[pyo3(from_py_with = arguments::length)] length: u64,
    ) -> PyResult<()> {
        self.change_files(py, |worker| worker.files().set_len(&path, length))
    }

    /// Removes a file, if it exists.
    fn remove(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::path)] path: String,
    ) -> PyResult<()> {
        self.change_files(py, |worker| worker.files().remove(&path))
    }

    /// Makes the next checkpoint of the files and raw journals. Returns once a majority has it.
    ///
    /// No file may change during the call. After a timeout or a cancellation, call it again before
    /// any further change, or resume.
    #[pyo3(signature = (*, timeout=None))]
    fn checkpoint(&self, py: Python<'_>, timeout: Option<Seconds>) -> PyResult<Checkpoint> {
        self.gate.check()?;
        self.checkpointing(None)?.wait(py, timeout)
    }

    /// `checkpoint` for asyncio.
    fn checkpoint_async<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.checkpointing(Some(self.gate.clone()))?
            .into_coroutine(py)
    }

    /// Raises `RolledBack` or `Fenced` if this worker must stop. Call it while waiting for a peer.
    #[pyo3(signature = (*, timeout=None))]
    fn check(&self, py: Python<'_>, timeout: Option<Seconds>) -> PyResult<Nothing> {
        self.checking()?.wait(py, timeout)
    }

    /// `check` for asyncio.
    fn check_async<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.checking()?.into_coroutine(py)
    }

    /// Opens a raw journal of this worker. Checkpoints cover it, and rollbacks truncate it.
    ///
    /// A restore puts it into `directory`, so no file may have its name.
    #[pyo3(signature = (name, *, timeout=None))]
    fn open_journal(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::name)] name: String,
        timeout: Option<Seconds>,
    ) -> PyResult<Journal> {
        self.opening(&name)?.wait(py, timeout)
    }

    /// `open_journal` for asyncio.
    fn open_journal_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::name)] name: String,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.opening(&name)?.into_coroutine(py)
    }

    /// Removes a raw journal of this worker, if it exists.
    ///
    /// The cluster frees its space once the next checkpoint is confirmed, and another one is made.
    fn remove_journal(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::name)] name: String,
    ) -> PyResult<()> {
        let (streams, name) = (
            self.streams.get()?,
            arguments::parse::<JournalName>("name", &name)?,
        );
        self.change_files(py, |worker| {
            if let Some(stream) = streams.open().remove(&name) {
                stream.note_removed();
            }
            worker.remove_journal(name)
        })
    }

    /// Publishes where the other workers reach this one, as {role: "HOST:PORT"}.
    #[pyo3(signature = (addresses, *, timeout=None))]
    fn publish_addresses(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::addresses)] addresses: Addresses,
        timeout: Option<Seconds>,
    ) -> PyResult<Nothing> {
        self.publishing(addresses)?.wait(py, timeout)
    }

    /// `publish_addresses` for asyncio.
    fn publish_addresses_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::addresses)] addresses: Addresses,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.publishing(addresses)?.into_coroutine(py)
    }

    /// Unlocks the directory. The next resume discards all changes after the recovery line.
    ///
    /// Unless an exception is being handled or has ended a thread, this tells the cluster that the
    /// worker has ended on purpose, and waits up to two seconds for that.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.__exit__(&py.import("sys")?.call_method0("exc_info")?.cast_into()?);
        Ok(())
    }

    fn __enter__(this: Py<Self>) -> Py<Self> {
        this
    }

    #[pyo3(signature = (*exception_info))]
    fn __exit__(&self, exception_info: &Bound<'_, PyTuple>) {
        let report = self.ending.take(&raised(exception_info));
        self.unlock();
        ending::send(exception_info.py(), report);
    }

    fn __aenter__(this: Py<Self>, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        query(async { Ok(this) }).into_coroutine(py)
    }

    #[pyo3(signature = (*exception_info))]
    fn __aexit__<'py>(&self, exception_info: &Bound<'py, PyTuple>) -> PyResult<Bound<'py, PyAny>> {
        let report = self.ending.take(&raised(exception_info));
        self.unlock();
        let reported = query(async {
            if let Some(report) = report {
                report.await;
            }
            Ok(nothing(()))
        });
        reported.into_coroutine(exception_info.py())
    }
}

/// The exception among the arguments of `__exit__`, or `None`.
fn raised<'py>(arguments: &Bound<'py, PyTuple>) -> Bound<'py, PyAny> {
    let none = || arguments.py().None().into_bound(arguments.py());
    arguments.get_item(1).unwrap_or_else(|_| none())
}
