//! A call of the client, which either blocks a thread of Python or becomes a coroutine.

use std::{
    cell::Cell,
    os::fd::{AsRawFd, OwnedFd},
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use dos_cluster::client::JobError;
use pyo3::{IntoPyObjectExt, prelude::*};
use rustix::event::{EventfdFlags, eventfd};
use tokio::time::Instant;

use crate::{
    arguments::Seconds,
    errors::{Error, OutcomeUnknown, Timeout, exception},
    logging,
    runtime::{Handle, runtime},
};

const SIGNALS_EVERY: Duration = Duration::from_millis(50);

thread_local! {
    /// Set while handlers run within a call, which may hold a lock that they would wait for.
    static IS_INTERRUPTED: Cell<bool> = const { Cell::new(false) };
}

type Work<T> = Pin<Box<dyn Future<Output = Result<T, JobError>> + Send>>;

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

fn run_handlers(handlers: impl FnOnce() -> PyResult<()>) -> PyResult<()> {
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
                        "the timeout has passed; if a worker is late, `dos-cluster job show` names it",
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
        let descriptor = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        let pending = Pending {
            work: Handle::new("call", Mutex::new(work)),
            wakeup: Arc::new(Wakeup(descriptor.map_err(std::io::Error::from)?)),
        };
        py.import("dos_cluster._coroutines")?
            .call_method1("finish", (pending,))
    }
}

/// Makes a Python object of a call's result, which needs the GIL.
type Convert = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// Wakes the event loop without the GIL.
struct Wakeup(OwnedFd);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        // This fails only if the counter is full, and then the descriptor is readable anyway.
        rustix::io::write(&self.0, &1_u64.to_ne_bytes()).ok();
    }
}

/// The `Call` of `_coroutines.py`.
#[pyclass(frozen, module = "dos_cluster")]
struct Pending {
    work: Handle<Mutex<Work<Convert>>>,
    wakeup: Arc<Wakeup>,
}

#[pymethods]
impl Pending {
    fn poll(&self, py: Python<'_>) -> PyResult<Option<(Py<PyAny>,)>> {
        let _entered = runtime()?.enter();
        let (work, waker) = (self.work.get()?, Waker::from(self.wakeup.clone()));

        // The read resets the counter, and fails if that is 0.
        rustix::io::read(&self.wakeup.0, &mut [0; 8]).ok();
        let polled = py.detach(|| {
            let mut work = work.lock().unwrap_or_else(PoisonError::into_inner);
            work.as_mut().poll(&mut Context::from_waker(&waker))
        });

        run_handlers(|| logging::flush(py))?;
        match polled {
            Poll::Ready(done) => Ok(Some((done.map_err(exception)?(py)?,))),
            Poll::Pending => Ok(None),
        }
    }

    fn fileno(&self) -> i32 {
        self.wakeup.0.as_raw_fd()
    }

    fn close(&self) {
        self.work.close();
    }
}
