//! The Python package `dos_cluster`: a blocking layer over the Rust client. The doc comments of its
//! classes are their docstrings.

mod cluster;
mod errors;
mod job;
mod journal;
mod runtime;
mod worker;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::{
        cluster::{Cluster, connect},
        job::{Checkpoint, Job},
        journal::Journal,
        worker::Worker,
    };
}
