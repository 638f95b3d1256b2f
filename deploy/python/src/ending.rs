//! Tells the cluster when a worker ends on purpose: the program closes it, and nothing has failed.
//!
//! The interpreter's exit never counts, because nothing tells a library the exit code.

use std::{
    cell::Cell,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use dos_cluster::client::JobWorker;
use pyo3::{exceptions::PySystemExit, prelude::*};

use crate::runtime::{Handle, runtime};

/// Only a warning of `status` depends on the report.
const REPORT_WITHIN: Duration = Duration::from_secs(2);

/// How many threads have died of an exception that may concern any worker.
static FAILED_THREADS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The address of the last exception that has closed a worker. It concerns no other worker.
    static BLAMED: Cell<usize> = const { Cell::new(0) };
}

type Report = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The end of one resume of a worker.
pub(crate) struct Ending {
    report: Handle<Mutex<Report>>,
    failed_threads: u64,
}

impl Ending {
    pub(crate) fn of(worker: &JobWorker) -> Self {
        let finish = worker.finish();
        let report: Report =
            Box::pin(async { drop(tokio::time::timeout(REPORT_WITHIN, finish).await) });
        Self {
            report: Handle::new("worker", Mutex::new(report)),
            failed_threads: FAILED_THREADS.load(Relaxed),
        }
    }

    /// The report, if the worker is closed for the first time, and on purpose. `exception` may be `None`.
    pub(crate) fn take(&self, exception: &Bound<'_, PyAny>) -> Option<Report> {
        let _entered = runtime().ok()?.enter();
        let report = Arc::into_inner(self.report.take()?)?.into_inner().ok()?;
        if !is_success(exception) {
            BLAMED.set(exception.as_ptr().addr());
            return None;
        }
        let is_on_purpose = FAILED_THREADS.load(Relaxed) == self.failed_threads
            && is_running(exception.py()).unwrap_or(false);
        is_on_purpose.then_some(report)
    }
}

fn is_success(exception: &Bound<'_, PyAny>) -> bool {
    let is_zero = |code: Bound<'_, PyAny>| code.is_none() || code.eq(0).unwrap_or(false);
    exception.is_none()
        || exception.is_instance_of::<PySystemExit>()
            && exception.getattr("code").is_ok_and(is_zero)
}

/// False in a handler of `atexit`, which runs after a failure too.
fn is_running(py: Python<'_>) -> PyResult<bool> {
    let thread = py.import("threading")?.call_method0("current_thread")?;
    thread.call_method0("is_alive")?.is_truthy()
}

/// Counts the threads that fail, and then calls the earlier `threading.excepthook`.
#[pyclass(frozen, module = "dos_cluster")]
struct ThreadHook(Py<PyAny>);

#[pymethods]
impl ThreadHook {
    fn __call__(&self, failure: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let exception = failure.getattr("exc_value")?;
        if !is_success(&exception) && BLAMED.get() != exception.as_ptr().addr() {
            FAILED_THREADS.fetch_add(1, Relaxed);
        }
        self.0.call1(failure.py(), (failure,))
    }
}

/// Comes before each resume, because the program may have set a hook of its own since the last.
pub(crate) fn watch_threads(py: Python<'_>) -> PyResult<()> {
    let threading = py.import("threading")?;
    let hook = threading.getattr("excepthook")?;
    if !hook.is_instance_of::<ThreadHook>() {
        threading.setattr("excepthook", ThreadHook(hook.unbind()))?;
    }
    Ok(())
}

/// Sends a report, and waits for it without the GIL.
pub(crate) fn send(py: Python<'_>, report: Option<Report>) {
    if let Some(report) = report
        && let Ok(runtime) = runtime()
    {
        py.detach(|| runtime.block_on(runtime.spawn(report))).ok();
    }
}
