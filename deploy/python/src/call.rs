//! A call of the client, which either blocks a thread of Python or becomes a coroutine.

use std::{cell::Cell, pin::Pin, time::Duration};

use dos_cluster::client::JobError;
use pyo3::{IntoPyObjectExt, prelude::*};
use tokio::time::Instant;

use crate::{
    arguments::Seconds,
    coroutine::{self, Convert},
    errors::{Error, OutcomeUnknown, Timeout, exception},
    logging,
    runtime::runtime,
};

const SIGNALS_EVERY: Duration = Duration::from_millis(50);

thread_local! {
    /// Set while handlers run within a call, which may hold a lock that they would wait for.
    static IS_INTERRUPTED: Cell<bool> = const { Cell::new(false) };
}

pub(crate) type Work<T> = Pin<Box<dyn Future<Output = Result<T, JobError>> + Send>>;

/// A result that becomes `None`. A coroutine would return `()` as an empty tuple.
pub(crate) type Nothing = Option<bool>;

pub(crate) fn nothing<T>(_: T) -> Nothing {
    None
}

pub(crate) struct Call<T> {
    work: Work<T>,
    /// Whether it may take effect although it is given up.
    is_change: bool,
}

pub(crate) fn query<T>(
    work: impl Future<Output = Result<T, JobError>> + Send + 'static,
) -> Call<T> {
    Call {
        work: Box::pin(work),
        is_change: false,
    }
}

pub(crate) fn change<T>(
    work: impl Future<Output = Result<T, JobError>> + Send + 'static,
) -> Call<T> {
    Call {
        is_change: true,
        ..query(work)
    }
}

pub(crate) fn refuse_in_handler() -> PyResult<()> {
    match IS_INTERRUPTED.get() {
        true => Err(Error::new_err(
            "a signal handler or log handler cannot use dos_cluster during another call; set a flag instead",
        )),
        false => Ok(()),
    }
}

pub(crate) fn run_handlers(handlers: impl FnOnce() -> PyResult<()>) -> PyResult<()> {
    IS_INTERRUPTED.set(true);
    let handled = handlers();
    IS_INTERRUPTED.set(false);
    handled
}

impl<T: Send + 'static> Call<T> {
    /// Waits without the GIL, and runs Python's signal and log handlers meanwhile.
    pub(crate) fn wait(self, py: Python<'_>, timeout: Option<Seconds>) -> PyResult<T> {
        let (runtime, limit) = (runtime()?, timeout.map_or(Duration::MAX, |it| it.0));
        let _entered = runtime.enter();
        let (mut work, began) = (self.work, Instant::now());
        refuse_in_handler()?;

        loop {
            let slice = limit.saturating_sub(began.elapsed()).min(SIGNALS_EVERY);
            let done = py.detach(|| runtime.block_on(tokio::time::timeout(slice, &mut work)));
            run_handlers(|| logging::flush(py))?;
            if let Ok(done) = done {
                return done.map_err(exception);
            }

            run_handlers(|| py.check_signals())?;
            if began.elapsed() >= limit {
                return Err(match self.is_change {
                    true => OutcomeUnknown::new_err(
                        "the timeout has passed, and the call may still take effect",
                    ),
                    false => Timeout::new_err(
                        "the timeout has passed; if a worker is late, `dos-cluster checkpoint line JOB` names it",
                    ),
                });
            }
        }
    }

    pub(crate) fn into_coroutine(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>>
    where
        T: for<'py> IntoPyObject<'py>,
    {
        let work: Work<Convert> = Box::pin(async {
            let value = self.work.await?;
            Ok(Box::new(move |py: Python<'_>| value.into_py_any(py)) as Convert)
        });
        coroutine::finish(py, work)
    }
}
