//! Whether a cluster is well, and what to do if not, as a pure function of its nodes' statuses: they are combined into a [`Report`],
//! and one list of checks makes [`findings`] of that, for `dos-cluster status` and the status page alike.

mod archive;
mod checks;
pub(crate) mod events;
mod finding;
mod job_space;
mod job_view;
pub(crate) mod program;
pub(crate) mod report;
mod rows;
mod tally;
pub(crate) mod words;

pub(crate) use checks::findings;
#[cfg(feature = "cli")]
pub(crate) use checks::way_back;
pub(crate) use finding::{Finding, Severity, Step};
pub(crate) use job_view::for_job;
pub(crate) use report::Report;
pub(crate) use rows::{DiskRow, NodeRow};
pub(crate) use tally::Tally;

/// The metadata by which a call of `Status` asks for what takes a look at every worker. Workers call it too, and go without.
const DETAILS_HEADER: &str = "dos-status-details";

/// Makes a call of `Status` ask for all that the checks need.
pub(crate) fn with_details<T>(mut request: tonic::Request<T>) -> tonic::Request<T> {
    request.metadata_mut().insert(DETAILS_HEADER, 1.into());
    request
}

pub(crate) fn wants_details<T>(request: &tonic::Request<T>) -> bool {
    request.metadata().contains_key(DETAILS_HEADER)
}
