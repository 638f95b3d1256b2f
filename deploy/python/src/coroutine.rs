//! The client's half of `_coroutines.py`. All calls of an event loop share one descriptor.

use std::{
    os::fd::{AsRawFd, OwnedFd},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Wake, Waker},
};

use pyo3::{prelude::*, sync::PyOnceLock};
use rustix::event::{EventfdFlags, eventfd};

use crate::{
    call::{Work, run_handlers},
    errors::exception,
    logging,
    runtime::{Handle, runtime},
};

/// Makes a Python object of a call's result, which needs the GIL.
pub(crate) type Convert = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

pub(crate) fn finish(py: Python<'_>, work: Work<Convert>) -> PyResult<Bound<'_, PyAny>> {
    static FINISH: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    let pending = Pending(Handle::new("call", Mutex::new(work)));
    FINISH
        .import(py, "dos_cluster._coroutines", "finish")?
        .call1((pending,))
}

/// The keys of the calls that can make progress. The descriptor is readable while there are any.
struct Woken {
    descriptor: OwnedFd,
    keys: Mutex<Vec<u64>>,
}

impl Woken {
    fn keys(&self) -> MutexGuard<'_, Vec<u64>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Wakes one call in its event loop, without the GIL.
struct Wakeup(Arc<Woken>, u64);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.keys().push(self.1);
        // This fails only if the counter is full, and then the descriptor is readable anyway.
        rustix::io::write(&self.0.descriptor, &1_u64.to_ne_bytes()).ok();
    }
}

#[pyclass(frozen, module = "dos_cluster")]
struct Wakeups(Arc<Woken>);

#[pymethods]
impl Wakeups {
    fn fileno(&self) -> i32 {
        self.0.descriptor.as_raw_fd()
    }

    fn take(&self, py: Python<'_>) -> PyResult<Vec<u64>> {
        runtime()?;
        run_handlers(|| logging::flush(py))?;
        // The read resets the counter, and fails if that is 0.
        rustix::io::read(&self.0.descriptor, &mut [0; 8]).ok();
        Ok(std::mem::take(&mut self.0.keys()))
    }
}

/// The `Call` of `_coroutines.py`.
#[pyclass(frozen, module = "dos_cluster")]
struct Pending(Handle<Mutex<Work<Convert>>>);

#[pymethods]
impl Pending {
    #[staticmethod]
    fn new_wakeups() -> PyResult<Wakeups> {
        let descriptor = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        Ok(Wakeups(Arc::new(Woken {
            descriptor: descriptor.map_err(std::io::Error::from)?,
            keys: Mutex::default(),
        })))
    }

    fn poll(&self, py: Python<'_>, wakeups: &Wakeups, key: u64) -> PyResult<Option<(Py<PyAny>,)>> {
        let (_entered, work) = self.0.enter()?;
        let waker = Waker::from(Arc::new(Wakeup(wakeups.0.clone(), key)));
        let polled = py.detach(|| {
            let mut work = work.lock().unwrap_or_else(PoisonError::into_inner);
            work.as_mut().poll(&mut Context::from_waker(&waker))
        });

        run_handlers(|| logging::flush(py))?;
        match polled {
            Poll::Ready(done) => {
                self.0.take();
                Ok(Some((done.map_err(exception)?(py)?,)))
            }
            Poll::Pending => Ok(None),
        }
    }

    fn close(&self) {
        self.0.close();
    }
}
