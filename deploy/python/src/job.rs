//! A job, and the ids of its checkpoints.

use std::{collections::BTreeMap, path::PathBuf};

use dos_cluster::{
    client::{self, Floor, RollbackOptions},
    codec::wire::checkpoint_id_from_pb,
    domain::CheckpointId,
};
use pyo3::prelude::*;

use crate::{
    errors::parse,
    runtime::{Handle, change, query},
    worker::Worker,
};

/// The id of a checkpoint. It prints as on the command line: ROLLBACK_EPOCH:NUMBER.
#[pyclass(frozen, eq, hash, module = "dos_cluster")]
#[derive(PartialEq, Hash)]
pub(crate) struct Checkpoint(pub(crate) CheckpointId);

#[pymethods]
impl Checkpoint {
    #[new]
    fn new(rollback_epoch: u64, number: u64) -> Self {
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
pub(crate) struct Job(pub(crate) Handle<client::Job>);

#[pymethods]
impl Job {
    /// Fences the worker's earlier process, and restores the recovery line into `directory`.
    ///
    /// The directory must be missing, empty or this worker's; all its content is replaced. If the
    /// worker has run before, the other workers get `RolledBack`, and must resume too.
    #[pyo3(signature = (worker, directory, *, timeout=None))]
    fn resume(
        &self,
        py: Python<'_>,
        worker: &str,
        directory: PathBuf,
        timeout: Option<f64>,
    ) -> PyResult<Worker> {
        // The program may change its working directory later.
        let (job, directory) = (self.0.get()?, std::path::absolute(directory)?);
        change(py, timeout, job.resume(parse(worker)?, &directory)).map(Worker::new)
    }

    /// Waits until every worker has made a checkpoint. Its results may be published then.
    ///
    /// Raises `RolledBack` if a rollback has discarded the checkpoint.
    #[pyo3(signature = (checkpoint, *, timeout=None))]
    fn wait(&self, py: Python<'_>, checkpoint: &Checkpoint, timeout: Option<f64>) -> PyResult<()> {
        query(py, timeout, self.0.get()?.wait(checkpoint.0))
    }

    /// Names the recovery line, and keeps it until the savepoint is removed.
    #[pyo3(signature = (name, *, timeout=None))]
    fn add_savepoint(&self, py: Python<'_>, name: &str, timeout: Option<f64>) -> PyResult<()> {
        let job = self.0.get()?;
        change(py, timeout, job.client().add_savepoint(job.name(), name)).map(drop)
    }

    /// Removes a savepoint.
    #[pyo3(signature = (name, *, timeout=None))]
    fn remove_savepoint(&self, py: Python<'_>, name: &str, timeout: Option<f64>) -> PyResult<()> {
        let job = self.0.get()?;
        change(py, timeout, job.client().remove_savepoint(job.name(), name)).map(drop)
    }

    /// Returns the checkpoint of each savepoint, by its name.
    #[pyo3(signature = (*, timeout=None))]
    fn savepoints(
        &self,
        py: Python<'_>,
        timeout: Option<f64>,
    ) -> PyResult<BTreeMap<String, Checkpoint>> {
        let job = self.0.get()?;
        let details = query(py, timeout, job.client().job_details(job.name()))?;
        let kept = details.savepoints.into_iter().filter(|it| !it.is_lost);
        Ok(kept
            .filter_map(|it| {
                Some((
                    it.name,
                    Checkpoint(checkpoint_id_from_pb(it.checkpoint).ok()?),
                ))
            })
            .collect())
    }

    /// Rolls the job back to a savepoint, and discards all later checkpoints for good.
    #[pyo3(signature = (savepoint, *, timeout=None))]
    fn rewind(&self, py: Python<'_>, savepoint: String, timeout: Option<f64>) -> PyResult<()> {
        let job = self.0.get()?;
        let mut options = RollbackOptions::default();
        (options.savepoint, options.by) = (Some(savepoint), "Job.rewind in Python".into());
        change(py, timeout, job.client().roll_back_job(job.name(), options)).map(drop)
    }

    /// Returns the addresses that the workers have published last, as {worker: {role: "HOST:PORT"}}.
    #[pyo3(signature = (*, timeout=None))]
    fn addresses(
        &self,
        py: Python<'_>,
        timeout: Option<f64>,
    ) -> PyResult<BTreeMap<String, BTreeMap<String, String>>> {
        let job = self.0.get()?;
        let listed = query(
            py,
            timeout,
            job.client()
                .endpoints(Some(job.name()), None, Floor::Linearizable),
        )?;
        let workers = listed.endpoints.iter().map(|(name, endpoint)| {
            let by_role = endpoint
                .addresses
                .iter()
                .map(|(role, address)| (role.into(), address.into()));
            (name.worker.to_string(), by_role.collect())
        });
        Ok(workers.collect())
    }
}
