//! Has a call's command decided by the cluster.

use tonic::{Request, Response, Status};

use super::deadline;
use crate::{
    codec::CodecError,
    env::time::{self, Instant},
    node::{
        context::{ActiveNode, NodeContext},
        status::NodeError,
    },
    pb::{self, outcome::Outcome},
    rules::Command,
    rules::outcome_to_pb,
};

/// The whole of a call whose request is a `$command` and whose answer is that command's `$outcome`.
macro_rules! propose {
    ($context:expr, $request:expr, $command:ident => $outcome:ident) => {
        super::propose::decide(
            $context,
            $request,
            $crate::rules::Command::$command,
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
    let command = command(request.into_inner().try_into().map_err(NodeError::from)?);
    decide_until(context, command, until, answer).await
}

/// The same for a request that is checked already.
pub(super) async fn decide_until<A>(
    context: &NodeContext,
    mut command: Command,
    until: Instant,
    answer: fn(Outcome) -> Option<A>,
) -> Result<Response<A>, Status> {
    if let Some(date) = command.date_mut() {
        *date = time::unix_millis();
    }
    let active = context.active()?;
    refuse_harm(&active, &command)?;
    let is_of_worker = matches!(
        command,
        Command::Takeover(_) | Command::DeleteJournal(_) | Command::RemoveWorker(_)
    );

    // Boxed, or each call that awaits it would contain all of it.
    let proposed = Box::pin(active.router.propose(command, until)).await?;
    let decided = proposed.answer.map_err(NodeError::from)?;
    if is_of_worker && decided == crate::rules::Outcome::JobUnchanged {
        let why = "the request would destroy a savepoint that was created just now; \
                   `dos-cluster job bookmark --list` shows the savepoints";
        return Err(NodeError::Refused(why.into()).into());
    }

    let pb::Outcome { outcome } = outcome_to_pb(Ok(decided));
    let answer = outcome
        .and_then(answer)
        .ok_or_else(|| NodeError::LeaderLost {
            why: "the leader's response does not match the request".to_owned(),
        })?;
    Ok(Response::new(answer))
}

/// Refuses a command that would destroy the files of a worker of `run`, or a savepoint.
pub(super) fn refuse_harm(active: &ActiveNode, command: &Command) -> Result<(), NodeError> {
    let state = active.router.group().view().read();
    let harm = state
        .harm_to_run(command)
        .or_else(|| state.harm_to_savepoints(command));
    harm.map_or(Ok(()), |why| Err(NodeError::Refused(why)))
}
