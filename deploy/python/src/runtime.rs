//! Runs the client's futures for Python's threads, and keeps forked processes away from them.

use std::{
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use dos_cluster::client::JobError;
use pyo3::prelude::*;
use tokio::{
    runtime::{Builder, Runtime},
    time::Instant,
};
use tracing_subscriber::filter::LevelFilter;

use crate::errors::{Error, OutcomeUnknown, Timeout, bad_value, exception};

const SIGNALS_EVERY: Duration = Duration::from_millis(50);

thread_local! {
    /// Set while signal handlers run within a call, which may hold a lock that they would wait for.
    static IS_INTERRUPTED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// With the process that has its threads.
static RUNTIME: OnceLock<(u32, std::io::Result<Runtime>)> = OnceLock::new();

/// Fails in a forked process, which lacks the threads, and may have inherited their locks.
pub(crate) fn runtime() -> PyResult<&'static Runtime> {
    let (process, runtime) = RUNTIME.get_or_init(|| {
        tracing_subscriber::fmt()
            .with_max_level(LevelFilter::WARN)
            .with_writer(std::io::stderr)
            .init();
        (
            std::process::id(),
            Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build(),
        )
    });
    if *process != std::process::id() {
        return Err(Error::new_err(
            "dos_cluster cannot be used in a process that was forked after connect(); \
             fork before connecting, or use multiprocessing's start method 'spawn'",
        ));
    }
    runtime
        .as_ref()
        .map_err(|why| Error::new_err(format!("cannot start the client's thread: {why}")))
}

pub(crate) fn seconds(timeout: f64) -> PyResult<Duration> {
    match timeout >= 0.0 {
        true => Ok(Duration::try_from_secs_f64(timeout).unwrap_or(Duration::MAX)),
        false => Err(bad_value(format!(
            "a timeout must be 0 seconds or more, not {timeout}"
        ))),
    }
}

/// Waits for a call that changes nothing.
pub(crate) fn query<T: Send, E: Into<JobError> + Send>(
    py: Python<'_>,
    timeout: Option<f64>,
    call: impl Future<Output = Result<T, E>> + Send,
) -> PyResult<T> {
    let late =
        || Timeout::new_err("the timeout has passed; `dos-cluster job show` names late workers");
    block_on(py, timeout, call)?
        .ok_or_else(late)?
        .map_err(exception)
}

/// Waits for a call that may take effect although it is given up.
pub(crate) fn change<T: Send, E: Into<JobError> + Send>(
    py: Python<'_>,
    timeout: Option<f64>,
    call: impl Future<Output = Result<T, E>> + Send,
) -> PyResult<T> {
    let late =
        || OutcomeUnknown::new_err("the timeout has passed, and the call may still take effect");
    block_on(py, timeout, call)?
        .ok_or_else(late)?
        .map_err(exception)
}

/// Waits without the GIL, and runs Python's signal handlers meanwhile. `None` after the timeout.
fn block_on<T: Send>(
    py: Python<'_>,
    timeout: Option<f64>,
    call: impl Future<Output = T> + Send,
) -> PyResult<Option<T>> {
    let (runtime, limit) = (runtime()?, timeout.map_or(Ok(Duration::MAX), seconds)?);
    if IS_INTERRUPTED.get() {
        return Err(Error::new_err(
            "a signal handler cannot use dos_cluster during another call; set a flag instead",
        ));
    }

    let _entered = runtime.enter();
    let (mut call, began) = (Box::pin(call), Instant::now());
    loop {
        let slice = limit.saturating_sub(began.elapsed()).min(SIGNALS_EVERY);
        if let Ok(done) = py.detach(|| runtime.block_on(tokio::time::timeout(slice, &mut call))) {
            return Ok(Some(done));
        }

        IS_INTERRUPTED.set(true);
        let handled = py.check_signals();
        IS_INTERRUPTED.set(false);
        handled?;
        if began.elapsed() >= limit {
            return Ok(None);
        }
    }
}

/// The client's half of a Python object. Calls that are under way keep it alive after a close.
pub(crate) struct Handle<T> {
    kind: &'static str,
    open: Mutex<Option<Arc<T>>>,
}

impl<T> Handle<T> {
    pub(crate) fn new(kind: &'static str, value: impl Into<Arc<T>>) -> Self {
        Self {
            kind,
            open: Mutex::new(Some(value.into())),
        }
    }

    pub(crate) fn get(&self) -> PyResult<Arc<T>> {
        runtime()?;
        let open = self
            .open
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        open.ok_or_else(|| bad_value(format!("the {} is closed", self.kind)))
    }

    pub(crate) fn close(&self) {
        // Only threads with the GIL take this lock, so a fork never inherits it.
        let open = self
            .open
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        match runtime().map(Runtime::enter) {
            Ok(_entered) => drop(open),
            // The connections and the directory's lock belong to the parent process.
            Err(_) => std::mem::forget(open),
        }
    }
}

impl<T> Drop for Handle<T> {
    fn drop(&mut self) {
        self.close();
    }
}
