//! The Python package `dos_cluster`: a thin layer over the Rust client. The doc comments of its
//! classes are their docstrings.

mod arguments;
mod call;
mod cluster;
mod coroutine;
mod ending;
mod errors;
mod follower;
mod gate;
mod job;
mod journal;
mod logging;
mod runtime;
mod worker;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::{
        cluster::{Cluster, connect},
        follower::Follower,
        job::{Checkpoint, Job},
        journal::Journal,
        worker::Worker,
    };

    #[pymodule_init]
    fn init(module: &pyo3::Bound<'_, pyo3::types::PyModule>) -> pyo3::PyResult<()> {
        // A process may lose access to Python's library before the first message, as by `setuid`.
        module.py().import("logging").map(drop)
    }
}
