//! Refuses a worker's changes while one of its checkpoints is awaited.
//!
//! Such a checkpoint saves the journals and the files at different moments. So it could have only
//! half of what another task does between two of its `await`s.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use pyo3::prelude::*;

use crate::errors::Error;

/// Counts the checkpoints that are awaited.
#[derive(Clone, Default)]
pub(crate) struct Gate(Arc<AtomicUsize>);

/// Keeps the gate closed until it is dropped.
pub(crate) struct Closed(Gate);

impl Gate {
    pub(crate) fn close(&self) -> Closed {
        self.0.fetch_add(1, SeqCst);
        Closed(self.clone())
    }

    pub(crate) fn check(&self) -> PyResult<()> {
        match self.0.load(SeqCst) {
            0 => Ok(()),
            _ => Err(Error::new_err(
                "the worker cannot change until its `checkpoint_async` has returned; let the tasks share an asyncio.Lock",
            )),
        }
    }
}

impl Drop for Closed {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, SeqCst);
    }
}
