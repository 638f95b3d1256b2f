//! A job, and the ids of its checkpoints.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use dos_cluster::{
    client::{self, Consumer, CopyPoint, Floor, ResumeOptions, RollbackOptions},
    domain::{CheckpointId, WorkerName},
    internals::codec::wire::checkpoint_id_from_pb,
};
use pyo3::prelude::*;

use crate::{
    arguments::{self, Seconds},
    call::{Call, Nothing, change, nothing, query},
    ending,
    errors::Timeout,
    runtime::Handle,
    worker::Worker,
};

/// How long a wait that has timed out may take to find the late workers.
const NAME_WITHIN: Duration = Duration::from_millis(500);

type AddressesByWorker = BTreeMap<String, BTreeMap<String, String>>;

/// The id of a checkpoint. It prints as on the command line: ROLLBACK_EPOCH:NUMBER.
#[pyclass(frozen, eq, hash, module = "dos_cluster")]
#[derive(PartialEq, Hash)]
pub(crate) struct Checkpoint(pub(crate) CheckpointId);

#[pymethods]
impl Checkpoint {
    #[new]
    fn new(
        #[pyo3(from_py_with = arguments::rollback_epoch)] rollback_epoch: u64,
        #[pyo3(from_py_with = arguments::number)] number: u64,
    ) -> Self {
        Self(CheckpointId {
            rollback_epoch,
            number,
        })
    }

    /// Grows with each rollback of the job.
    #[getter]
    fn rollback_epoch(&self) -> u64 {
        self.0.rollback_epoch
    }

    /// Counts a worker's checkpoints from 1. Number 0 is the job's empty beginning.
    #[getter]
    fn number(&self) -> u64 {
        self.0.number
    }

    fn __getnewargs__(&self) -> (u64, u64) {
        (self.0.rollback_epoch, self.0.number)
    }

    fn __str__(&self) -> String {
        self.0.to_string()
    }

    fn __repr__(&self) -> String {
        format!("Checkpoint{:?}", self.__getnewargs__())
    }
}

/// Workers that make checkpoints together, and resume together after a failure.
#[pyclass(frozen, module = "dos_cluster")]
pub(crate) struct Job {
    pub(crate) job: Handle<client::Job>,
    /// That of the `Cluster` which has made this job.
    pub(crate) consumer: Handle<Consumer>,
}

impl Job {
    fn resuming(
        &self,
        worker: WorkerName,
        directory: PathBuf,
        exclude: Option<Vec<String>>,
        scan: bool,
    ) -> PyResult<Call<Worker>> {
        let (job, consumer) = (self.job.get()?, self.consumer.get()?);
        Python::attach(ending::watch_threads)?;
        let mut options = ResumeOptions::default();
        (options.exclude, options.scan) = (exclude.unwrap_or_default(), scan);
        Ok(change(async move {
            let resumed = job.resume_with(worker, &directory, options).await?;
            // The worker takes its offsets in its peers' journals from the checkpoint.
            consumer.note_resume(job.name());
            Ok(Worker::new(resumed))
        }))
    }

    fn waiting(&self, id: CheckpointId) -> PyResult<Call<Nothing>> {
        let job = self.job.get()?;
        Ok(query(async move { job.wait(id).await.map(nothing) }))
    }

    /// Asks who has let a wait for checkpoint `id` time out.
    fn blaming(&self, id: CheckpointId) -> PyResult<Call<String>> {
        let job = self.job.get()?;
        Ok(query(async move {
            let asked = job.client().await_line(job.name(), id, Duration::ZERO);
            let why = match tokio::time::timeout(NAME_WITHIN, asked).await {
                Ok(Ok(answer)) if !answer.late.is_empty() => {
                    let names = Vec::from_iter(answer.late.iter().map(|it| it.worker.as_str()));
                    format!("these workers lack it: {}", names.join(", "))
                }
                _ => format!(
                    "if a worker is late, `dos-cluster checkpoint line {}` names it",
                    job.name()
                ),
            };
            Ok(format!(
                "checkpoint {id} of job {} was not confirmed within the timeout; {why}",
                job.name()
            ))
        }))
    }

    fn copying(
        &self,
        worker: WorkerName,
        directory: PathBuf,
        at: Option<CopyPoint>,
    ) -> PyResult<Call<Checkpoint>> {
        let job = self.job.get()?;
        Ok(query(async move {
            job.copy(worker, &directory, at.unwrap_or_default())
                .await
                .map(Checkpoint)
        }))
    }

    fn adding_savepoint(&self, name: String) -> PyResult<Call<Nothing>> {
        let job = self.job.get()?;
        Ok(change(async move {
            Ok(nothing(
                job.client().add_savepoint(job.name(), &name).await?,
            ))
        }))
    }

    fn removing_savepoint(&self, name: String) -> PyResult<Call<Nothing>> {
        let job = self.job.get()?;
        Ok(change(async move {
            Ok(nothing(
                job.client().remove_savepoint(job.name(), &name).await?,
            ))
        }))
    }

    fn listing_savepoints(&self) -> PyResult<Call<BTreeMap<String, Checkpoint>>> {
        let job = self.job.get()?;
        Ok(query(async move {
            let details = job.client().job_details(job.name()).await?;
            let kept = details.savepoints.into_iter().filter(|it| !it.is_lost);
            let named = kept.filter_map(|it| {
                Some((
                    it.name,
                    Checkpoint(checkpoint_id_from_pb(it.checkpoint).ok()?),
                ))
            });
            Ok(named.collect())
        }))
    }

    fn rewinding(&self, savepoint: String) -> PyResult<Call<Nothing>> {
        let job = self.job.get()?;
        let mut options = RollbackOptions::default();
        (options.savepoint, options.by) = (Some(savepoint), "Job.rewind in Python".into());
        options.consent.discard = true;
        Ok(change(async move {
            Ok(nothing(
                job.client().roll_back_job(job.name(), options).await?,
            ))
        }))
    }

    fn listing_addresses(&self) -> PyResult<Call<AddressesByWorker>> {
        let job = self.job.get()?;
        Ok(query(async move {
            let listed = job
                .client()
                .endpoints(Some(job.name()), None, Floor::Linearizable)
                .await?;
            let workers = listed.endpoints.iter().map(|(name, endpoint)| {
                let by_role = endpoint
                    .addresses
                    .iter()
                    .map(|(role, address)| (role.into(), address.into()));
                (name.worker.to_string(), by_role.collect())
            });
            Ok(workers.collect())
        }))
    }
}

#[pymethods]
impl Job {
    /// Fences the worker's earlier process, and restores the recovery line into `directory`.
    ///
    /// The directory must be missing, empty or this worker's; all its content is replaced. If the
    /// worker has run before, the other workers get `RolledBack`, and must resume too. While the
    /// job is stopped, the call waits.
    ///
    /// Checkpoints save the whole directory, except for the patterns in `exclude`. With
    /// `scan=False`, they save only the changes that were made with the worker's methods.
    #[pyo3(signature = (worker, directory, *, exclude=None, scan=true, timeout=None))]
    fn resume(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::worker)] worker: WorkerName,
        #[pyo3(from_py_with = arguments::directory)] directory: PathBuf,
        #[pyo3(from_py_with = arguments::exclude)] exclude: Option<Vec<String>>,
        #[pyo3(from_py_with = arguments::scan)] scan: bool,
        timeout: Option<Seconds>,
    ) -> PyResult<Worker> {
        self.resuming(worker, directory, exclude, scan)?
            .wait(py, timeout)
    }

    /// `resume` for asyncio.
    #[pyo3(signature = (worker, directory, *, exclude=None, scan=true))]
    fn resume_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::worker)] worker: WorkerName,
        #[pyo3(from_py_with = arguments::directory)] directory: PathBuf,
        #[pyo3(from_py_with = arguments::exclude)] exclude: Option<Vec<String>>,
        #[pyo3(from_py_with = arguments::scan)] scan: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.resuming(worker, directory, exclude, scan)?
            .into_coroutine(py)
    }

    /// Waits until every worker has made a checkpoint. Its results may be published then.
    ///
    /// Raises `RolledBack` if a rollback has discarded the checkpoint. A `Timeout` names the late
    /// workers, which may take another half second.
    #[pyo3(signature = (checkpoint, *, timeout=None))]
    fn wait(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::checkpoint)] checkpoint: CheckpointId,
        timeout: Option<Seconds>,
    ) -> PyResult<Nothing> {
        match self.waiting(checkpoint)?.wait(py, timeout) {
            Err(error) if error.is_instance_of::<Timeout>(py) => {
                Err(Timeout::new_err(self.blaming(checkpoint)?.wait(py, None)?))
            }
            waited => waited,
        }
    }

    /// `wait` for asyncio.
    fn wait_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::checkpoint)] checkpoint: CheckpointId,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.waiting(checkpoint)?.into_coroutine(py)
    }

    /// Copies a worker's files into a missing or empty directory, and returns their checkpoint.
    ///
    /// `at` is a savepoint's name or a checkpoint, and by default the recovery line. Nobody is fenced.
    #[pyo3(signature = (worker, directory, *, at=None, timeout=None))]
    fn copy(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::worker)] worker: WorkerName,
        #[pyo3(from_py_with = arguments::directory)] directory: PathBuf,
        #[pyo3(from_py_with = arguments::at)] at: Option<CopyPoint>,
        timeout: Option<Seconds>,
    ) -> PyResult<Checkpoint> {
        self.copying(worker, directory, at)?.wait(py, timeout)
    }

    /// `copy` for asyncio.
    #[pyo3(signature = (worker, directory, *, at=None))]
    fn copy_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::worker)] worker: WorkerName,
        #[pyo3(from_py_with = arguments::directory)] directory: PathBuf,
        #[pyo3(from_py_with = arguments::at)] at: Option<CopyPoint>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.copying(worker, directory, at)?.into_coroutine(py)
    }

    /// Names the recovery line, and keeps it until the savepoint is removed.
    #[pyo3(signature = (name, *, timeout=None))]
    fn add_savepoint(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::name)] name: String,
        timeout: Option<Seconds>,
    ) -> PyResult<Nothing> {
        self.adding_savepoint(name)?.wait(py, timeout)
    }

    /// `add_savepoint` for asyncio.
    fn add_savepoint_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::name)] name: String,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.adding_savepoint(name)?.into_coroutine(py)
    }

    /// Removes a savepoint.
    #[pyo3(signature = (name, *, timeout=None))]
    fn remove_savepoint(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::name)] name: String,
        timeout: Option<Seconds>,
    ) -> PyResult<Nothing> {
        self.removing_savepoint(name)?.wait(py, timeout)
    }

    /// `remove_savepoint` for asyncio.
    fn remove_savepoint_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::name)] name: String,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.removing_savepoint(name)?.into_coroutine(py)
    }

    /// Returns the checkpoint of each savepoint, by its name.
    #[pyo3(signature = (*, timeout=None))]
    fn savepoints(
        &self,
        py: Python<'_>,
        timeout: Option<Seconds>,
    ) -> PyResult<BTreeMap<String, Checkpoint>> {
        self.listing_savepoints()?.wait(py, timeout)
    }

    /// `savepoints` for asyncio.
    fn savepoints_async<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.listing_savepoints()?.into_coroutine(py)
    }

    /// Rolls the job back to a savepoint, and discards all later checkpoints for good.
    #[pyo3(signature = (savepoint, *, timeout=None))]
    fn rewind(
        &self,
        py: Python<'_>,
        #[pyo3(from_py_with = arguments::savepoint)] savepoint: String,
        timeout: Option<Seconds>,
    ) -> PyResult<Nothing> {
        self.rewinding(savepoint)?.wait(py, timeout)
    }

    /// `rewind` for asyncio.
    fn rewind_async<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = arguments::savepoint)] savepoint: String,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.rewinding(savepoint)?.into_coroutine(py)
    }

    /// Returns the addresses that the workers have published last, as {worker: {role: "HOST:PORT"}}.
    #[pyo3(signature = (*, timeout=None))]
    fn addresses(&self, py: Python<'_>, timeout: Option<Seconds>) -> PyResult<AddressesByWorker> {
        self.listing_addresses()?.wait(py, timeout)
    }

    /// `addresses` for asyncio.
    fn addresses_async<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.listing_addresses()?.into_coroutine(py)
    }
}
