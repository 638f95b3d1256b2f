//! The two ways to name a worker: `JOB/WORKER`, or `--job` and `--worker`.

use clap::Args;

use crate::domain::{JobName, WorkerName, WorkerRef};

#[derive(Debug, Args)]
pub(super) struct Named {
    /// The worker, in place of --job and --worker
    #[arg(value_name = "JOB/WORKER", conflicts_with_all = ["job", "worker"])]
    name: Option<WorkerRef>,
    /// Job of the worker
    #[arg(long, required_unless_present = "name")]
    job: Option<JobName>,
    /// Name of the worker
    #[arg(long, required_unless_present = "name")]
    worker: Option<WorkerName>,
}

impl Named {
    pub(super) fn job(&self) -> JobName {
        let job = self.name.as_ref().map(|it| &it.job).or(self.job.as_ref());
        job.expect("clap requires one of them").clone()
    }

    /// For a command that has lifted the requirement of `--worker`.
    pub(super) fn worker_if_any(&self) -> Option<WorkerRef> {
        let of_flags = self.job.clone().zip(self.worker.clone());
        self.name
            .clone()
            .or(of_flags.map(|(job, worker)| WorkerRef { job, worker }))
    }

    pub(super) fn worker(&self) -> WorkerRef {
        self.worker_if_any().expect("clap requires one of them")
    }
}
