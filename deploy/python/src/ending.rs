//! Tells the cluster when a worker ends on purpose: it is closed, or the interpreter exits, without an exception.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use dos_cluster::{client::JobWorker, domain::WorkerRef};
use pyo3::{
    exceptions::{PyException, PyKeyboardInterrupt, PySystemExit},
    prelude::*,
};

use crate::runtime::runtime;

/// Only a warning of `status` depends on the report.
const REPORT_WITHIN: Duration = Duration::from_secs(2);

type Report = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The last resume of each worker that is not closed yet.
fn open() -> MutexGuard<'static, BTreeMap<WorkerRef, (Ending, Report)>> {
    static OPEN: Mutex<BTreeMap<WorkerRef, (Ending, Report)>> = Mutex::new(BTreeMap::new());
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One resume of a worker. Only its clones have the same allocation.
#[derive(Clone)]
pub(crate) struct Ending(Arc<WorkerRef>);

impl Ending {
    pub(crate) fn of(worker: &JobWorker) -> Self {
        let (ending, finish) = (Self(worker.name().clone().into()), worker.finish());
        let report = Box::pin(async { drop(tokio::time::timeout(REPORT_WITHIN, finish).await) });
        open().insert(worker.name().clone(), (ending.clone(), report));
        ending
    }

    /// The report, unless it was taken before or the worker ends because of this `exception`, which may be `None`.
    pub(crate) fn take(&self, exception: &Bound<'_, PyAny>) -> Option<Report> {
        // A forked process may have inherited the lock.
        let _entered = runtime().ok()?.enter();
        let is_on_purpose = is_on_purpose(exception);
        // Ctrl-C reaches a coroutine as a cancellation, so the interpreter's exit must decide.
        let is_failure =
            exception.is_instance_of::<PyException>() || exception.is_instance_of::<PySystemExit>();
        if !is_on_purpose && !is_failure {
            return None;
        }
        let mut open = open();
        open.get(&self.0)
            .filter(|it| Arc::ptr_eq(&it.0.0, &self.0))?;
        let (_, report) = open.remove(&self.0)?;
        is_on_purpose.then_some(report)
    }
}

fn is_on_purpose(exception: &Bound<'_, PyAny>) -> bool {
    let is_success = || {
        let code = exception.getattr("code");
        code.is_ok_and(|it| it.is_none() || it.eq(0).unwrap_or(false))
    };
    exception.is_none()
        || exception.is_instance_of::<PyKeyboardInterrupt>()
        || exception.is_instance_of::<PySystemExit>() && is_success()
}

/// Sends reports, and waits for them without the GIL.
pub(crate) fn send(py: Python<'_>, reports: impl IntoIterator<Item = Report>) {
    if let Ok(runtime) = runtime() {
        let tasks = Vec::from_iter(reports.into_iter().map(|it| runtime.spawn(it)));
        for task in tasks {
            py.detach(|| runtime.block_on(task)).ok();
        }
    }
}

/// For `atexit`. The interpreter has noted an exception that nobody has caught.
#[pyfunction]
pub(crate) fn end_open_workers(py: Python<'_>) -> PyResult<()> {
    let uncaught = py.import("sys")?.getattr_opt("last_value")?;
    if uncaught.is_none_or(|it| is_on_purpose(&it)) && crate::runtime::is_started() {
        let open = std::mem::take(&mut *open());
        send(py, open.into_values().map(|(_, report)| report));
    }
    Ok(())
}
