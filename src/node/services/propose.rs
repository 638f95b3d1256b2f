//! Has a call's command decided by the cluster.

use tonic::{Request, Response, Status};

use super::deadline;
use crate::{
    codec::{CodecError, wire::outcome_to_pb},
    domain::Command,
    env::time,
    node::{context::NodeContext, status::NodeError},
    pb::{self, outcome::Outcome},
};

/// The whole of a call whose request is a `$command` and whose answer is that command's `$outcome`.
macro_rules! propose {
    ($context:expr, $request:expr, $command:ident => $outcome:ident) => {
        super::propose::decide(
            $context,
            $request,
            $crate::domain::Command::$command,
            |outcome| match outcome {
                $crate::pb::outcome::Outcome::$outcome(answer) => Some(answer),
                _ => None,
            },
        )
        .await
    };
}
pub(super) use propose;

/// Checks a request, dates it and has it decided; its refusal is an error.
pub(super) async fn decide<R, C: TryFrom<R, Error = CodecError>, A>(
    context: &NodeContext,
    request: Request<R>,
    command: fn(C) -> Command,
    answer: fn(Outcome) -> Option<A>,
) -> Result<Response<A>, Status> {
    let until = deadline(request.metadata(), context.config.request_timeout);
    let mut command = command(request.into_inner().try_into().map_err(NodeError::from)?);
    if let Some(date) = command.date_mut() {
        *date = time::unix_millis();
    }
    let active = context.active()?;
    if let Some(why) = active.router.group().view().read().harm_to_run(&command) {
        return Err(NodeError::Refused(why).into());
    }
    // Boxed, or each call that awaits it would contain all of it.
    let proposed = Box::pin(active.router.propose(command, until)).await?;
    let pb::Outcome { outcome } = outcome_to_pb(Ok(proposed.answer.map_err(NodeError::from)?));
    let answer = outcome
        .and_then(answer)
        .ok_or_else(|| NodeError::LeaderLost {
            why: "an answer to another command".to_owned(),
        })?;
    Ok(Response::new(answer))
}
