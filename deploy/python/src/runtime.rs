//! Owns the client's thread, and keeps forked processes away from it.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use pyo3::prelude::*;
use tokio::runtime::{Builder, EnterGuard, Runtime};

use crate::{
    errors::{Error, bad_value},
    logging,
};

/// With the process that has its threads.
static RUNTIME: OnceLock<(u32, std::io::Result<Runtime>)> = OnceLock::new();

/// Fails in a forked process, which lacks the threads, and may have inherited their locks.
pub(crate) fn runtime() -> PyResult<&'static Runtime> {
    let (process, runtime) = RUNTIME.get_or_init(|| {
        logging::start();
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

    fn open(&self) -> MutexGuard<'_, Option<Arc<T>>> {
        // Only threads with the GIL take this lock, so a fork never inherits it.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self) -> PyResult<Arc<T>> {
        self.enter().map(|(_, value)| value)
    }

    /// Also enters the runtime. That saves a second test for a fork, which is a system call.
    pub(crate) fn enter(&self) -> PyResult<(EnterGuard<'static>, Arc<T>)> {
        let (entered, open) = (runtime()?.enter(), self.open().clone());
        let open = open.ok_or_else(|| bad_value(format!("the {} is closed", self.kind)))?;
        Ok((entered, open))
    }

    /// Closes it for a caller that has entered the runtime.
    pub(crate) fn take(&self) -> Option<Arc<T>> {
        self.open().take()
    }

    pub(crate) fn close(&self) {
        let Some(open) = self.take() else {
            return;
        };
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
