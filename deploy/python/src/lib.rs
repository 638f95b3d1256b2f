//! The Python package `dos_cluster`: a thin layer over the Rust client. The doc comments of its
//! classes are their docstrings.

mod arguments;
mod call;
mod cluster;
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
}
