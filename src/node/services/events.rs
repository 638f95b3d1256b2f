//! `Jobs.Events`.

use tonic::Request;

use super::reads;
use crate::{
    codec::wire::{job_from_pb, worker_name_from_pb},
    domain::WorkerRef,
    node::{access, context::NodeContext, status::NodeError},
    pb,
    rules::State,
};

pub(super) async fn list(
    context: &NodeContext,
    request: Request<pb::ListEventsRequest>,
) -> Result<pb::ListEventsResponse, NodeError> {
    let (call, caller, request) = request.into_parts();
    let (view, served) = reads::view(context, &call, request.floor).await?;
    let (now_unix_ms, state) = (context.now(), view.read());
    if !state.lists_events() {
        let why = "the cluster lists its events once all its members run this release";
        return Err(NodeError::Refused(why.into()));
    }
    check_names(&state, &request)?;

    let own = access::job_in(&caller).map(|it| it.as_str());
    let job = own.or(Some(request.job.as_str()).filter(|it| !it.is_empty()));
    let is_wanted = |it: &&pb::Event| {
        it.revision > request.after_revision
            && job.is_none_or(|job| it.job == job)
            && (request.worker.is_empty() || it.worker.is_empty() || it.worker == request.worker)
    };
    Ok(pb::ListEventsResponse {
        events: state.events().filter(is_wanted).cloned().collect(),
        revision: state.events_revision(),
        applied_index: served.applied_index,
        stale: served.stale,
        now_unix_ms,
        complete_since_unix_ms: state.events_complete_since(job).or(Some(now_unix_ms)),
    })
}

/// Refuses a name that is unknown, so that a mistyped one does not look as if nothing had happened. Events outlive their workers.
fn check_names(state: &State, request: &pb::ListEventsRequest) -> Result<(), NodeError> {
    let is_named = |it: &pb::Event| request.worker.is_empty() || it.worker == request.worker;
    if request.job.is_empty() || state.events_of(&request.job).any(is_named) {
        return Ok(());
    }
    let job = job_from_pb(&request.job)?;
    match request.worker.as_str() {
        "" => state.job(&job).map(drop)?,
        name => {
            let worker = worker_name_from_pb(name)?;
            state.worker(&WorkerRef { job, worker }).map(drop)?;
        }
    }
    Ok(())
}
