//! A raw journal that is open for appending.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use dos_cluster::{
    client::{AppendStream, AppendWatch, ClientError, JobError, JobWorker},
    domain::Offset,
};
use pyo3::{prelude::*, pybacked::PyBackedBytes, types::PyTuple};
use tokio::sync::Mutex;

use crate::{
    arguments::{self, Seconds},
    call::{Call, change, nothing, query, refuse_in_handler},
    errors::{bad_value, exception},
    gate::Gate,
    runtime::{Handle, runtime},
};

/// How long the garbage collector may wait for a journal that was not closed.
const COLLECTED_WITHIN: Duration = Duration::from_secs(3);

pub(crate) struct Stream {
    appends: Mutex<AppendStream>,
    watch: AppendWatch,
    /// The end of the last append that has returned.
    end: AtomicU64,
    worker: Option<Weak<JobWorker>>,
    gate: Gate,
    is_removed: AtomicBool,
}

impl Stream {
    pub(crate) fn new(stream: AppendStream, worker: Option<&Arc<JobWorker>>, gate: Gate) -> Self {
        stream.gather_appends();
        Self {
            watch: stream.watch(),
            end: stream.end().0.into(),
            appends: stream.into(),
            worker: worker.map(Arc::downgrade),
            gate,
            is_removed: false.into(),
        }
    }

    fn end(&self) -> Offset {
        Offset(self.end.load(SeqCst))
    }

    pub(crate) fn note_removed(&self) {
        self.is_removed.store(true, SeqCst);
    }

    async fn append(&self, data: Vec<u8>) -> Result<u64, JobError> {
        let mut appends = self.appends.lock().await;
        if appends.end() != self.end() {
            let what = format!("append to journal {}", appends.journal());
            let why = "an interrupted append has left a part of its bytes; resume the worker, or open the journal again and check its end".into();
            return Err(ClientError::Refused { what, why }.into());
        }

        let appended = self
            .watch
            .reporting_stalls(appends.append(data.into()))
            .await;
        let end = self.explain(appended).await?;
        self.end.store(end.0, SeqCst);
        Ok(end.0)
    }

    async fn sync(&self, offset: Offset) -> Result<u64, JobError> {
        let mut watch = self.watch.clone();
        let waited = self
            .watch
            .reporting_stalls(watch.wait_durable(offset))
            .await;
        Ok(self.explain(waited).await?.durable.0)
    }

    async fn explain<T>(&self, result: Result<T, ClientError>) -> Result<T, JobError> {
        match (result, self.worker.as_ref().and_then(Weak::upgrade)) {
            (Err(error), Some(worker)) => Err(worker.explain(error).await),
            (result, _) => Ok(result?),
        }
    }
}

/// The writer of a raw journal. It sends its bytes again after the loss of a server.
#[pyclass(frozen, module = "dos_cluster")]
pub(crate) struct Journal(pub(crate) Handle<Stream>);

/// Like a file, a journal that was not closed keeps its last appends. That of a worker is kept open by the worker.
impl Drop for Journal {
    fn drop(&mut self) {
        let (Ok(runtime), Ok(stream)) = (runtime(), self.stream()) else {
            return;
        };
        if stream.worker.is_some() {
            return;
        }
        let synced =
            async { tokio::time::timeout(COLLECTED_WITHIN, stream.sync(stream.end())).await };
        if !matches!(runtime.block_on(synced), Ok(Ok(_))) {
            let journal = stream.watch.journal();
            tracing::warn!("journal {journal} was not closed, and its last appends may be lost");
        }
    }
}

impl Journal {
    fn stream(&self) -> PyResult<Arc<Stream>> {
        let stream = self.0.get()?;
        match stream.is_removed.load(SeqCst) {
            true => Err(bad_value("the journal was removed")),
            false => Ok(stream),
        }
    }

    fn appending(&self, data: PyBackedBytes) -> PyResult<Call<u64>> {
        let stream = self.stream()?;
        if stream
            .worker
            .as_ref()
            .is_some_and(|it| it.strong_count() == 0)
        {
            return Err(bad_value("the journal's worker is closed"));
        }
        stream.gate.check()?;
        Ok(change(async move { stream.append(data.to_vec()).await }))
    }

    fn syncing(&self, offset: Option<u64>) -> PyResult<Call<u64>> {
        let stream = self.stream()?;
        let (offset, end) = (offset.map_or(stream.end(), Offset), stream.end());
        if offset > end {
            return Err(bad_value(format!(
                "offset {offset} is after the journal's end, {end}"
            )));
        }
        Ok(change(async move { stream.sync(offset).await }))
    }
}

#[pymethods]
impl Journal {
    /// The offset after the last appended byte.
    #[getter]
    fn end(&self) -> PyResult<u64> {
        Ok(self.0.get()?.end().0)
    }

    /// Appends bytes, and returns the offset after them. They are durable only after `sync`.
    ///
    /// Waits while 8 MiB are on their way. A crash may leave only the first part of an append.
    #[pyo3(signature = (data, *, timeout=None))]
    fn append(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::data)] data: PyBackedBytes,
        timeout: Option<Seconds>,
    ) -> PyResult<u64> {
        self.appending(data)?.wait(py, timeout)
    }

    /// `append` for asyncio.
    fn append_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::data)] data: PyBackedBytes,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.appending(data)?.into_coroutine(py)
    }

    /// Waits until a majority has fsynced all bytes, or those before `offset`. Returns their end.
    #[pyo3(signature = (offset=None, *, timeout=None))]
    fn sync(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::optional_offset)] offset: Option<u64>,
        timeout: Option<Seconds>,
    ) -> PyResult<u64> {
        self.syncing(offset)?.wait(py, timeout)
    }

    /// `sync` for asyncio.
    #[pyo3(signature = (offset=None))]
    fn sync_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::optional_offset)] offset: Option<u64>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.syncing(offset)?.into_coroutine(py)
    }

    /// Gives up the bytes before `offset`, from the worker's next checkpoint on. Offsets stay.
    ///
    /// The cluster frees them once no checkpoint or savepoint that it keeps needs them.
    fn release(&self, #[pyo3(from_py_with = arguments::offset)] offset: u64) -> PyResult<()> {
        refuse_in_handler()?;
        let stream = self.stream()?;
        stream.gate.check()?;
        let worker = stream.worker.as_ref().ok_or_else(|| {
            bad_value("a checkpoint releases bytes, so open the journal with `Worker.open_journal`")
        })?;
        let worker = worker.upgrade();
        let worker = worker.ok_or_else(|| bad_value("the journal's worker is closed"))?;
        let name = &stream.watch.journal().journal;
        worker.release(name, Offset(offset)).map_err(exception)
    }

    /// Syncs the journal, and closes it.
    #[pyo3(signature = (*, timeout=None))]
    fn close(&self, py: Python<'_>, timeout: Option<Seconds>) -> PyResult<()> {
        if self.stream().is_ok() {
            self.sync(py, None, timeout)?;
        }
        self.0.close();
        Ok(())
    }

    fn __enter__(this: Py<Self>) -> Py<Self> {
        this
    }

    /// After an exception, this does not wait for the cluster.
    #[pyo3(signature = (kind, /, *_rest))]
    fn __exit__(&self, kind: &Bound<'_, PyAny>, _rest: &Bound<'_, PyTuple>) -> PyResult<()> {
        if !kind.is_none() {
            self.0.close();
        }
        self.close(kind.py(), None)
    }

    fn __aenter__(this: Py<Self>, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        query(async { Ok(this) }).into_coroutine(py)
    }

    #[pyo3(signature = (kind, /, *_rest))]
    fn __aexit__<'py>(
        &self,
        kind: &Bound<'py, PyAny>,
        _rest: &Bound<'py, PyTuple>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let unsynced = self.stream().ok().filter(|_| kind.is_none());
        self.0.close();
        let closing = change(async move {
            match unsynced {
                Some(stream) => stream.sync(stream.end()).await.map(nothing),
                None => Ok(None),
            }
        });
        closing.into_coroutine(kind.py())
    }
}
