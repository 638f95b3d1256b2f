//! Asks the user for the consent that the servers want for a takeover or a rollback.

use std::io::{IsTerminal, stdin};

use super::confirm::confirm;
use crate::{
    client::{Client, ClientError, Consent, Effect},
    codec::wire::checkpoint_id_from_pb,
    console::{Context, Failure, counted, output::plain},
    domain::{CheckpointId, Rejected, WorkerRef, rejected::checkpoints_in_words},
};

/// What `--yes` gives to a takeover. It never lets one worker go back without the others.
pub(super) fn for_takeover(yes: bool) -> Consent {
    Consent {
        discard: yes,
        fence_primary: yes,
        ..Consent::default()
    }
}

/// What `--yes` gives to a rollback.
pub(super) fn for_rollback(yes: bool) -> Consent {
    Consent {
        discard: yes,
        alone: yes,
        ..Consent::default()
    }
}

/// Makes a request with the `given` consent. If the servers want more, asks for it on a terminal,
/// and repeats the request. Fails if the user does not agree; the inner result is the request's.
pub(super) async fn ask_if_needed<T>(
    context: &Context,
    mut given: Consent,
    request: impl AsyncFn(Consent) -> Result<T, ClientError>,
) -> Result<Result<T, ClientError>, Failure> {
    loop {
        let error = match Box::pin(request(given)).await {
            Err(error) if error.effect() == Effect::None && stdin().is_terminal() => error,
            result => return Ok(result),
        };
        let (consent, question, name) = match error.rejected() {
            Some(Rejected::DiscardsCheckpoints { job, after, newest }) => {
                let lost = checkpoints_in_words(*after, *newest);
                let question = format!("In job {job}, discard {lost}, for good");
                (&mut given.discard, question, job.to_string())
            }
            Some(Rejected::LacksDeletedWorkers { job, id, deleted }) => {
                let lacks = counted(*deleted, "deleted worker");
                let question = format!("Roll job {job} back to {id} without the state of {lacks}");
                (&mut given.alone, question, job.to_string())
            }
            Some(Rejected::ProgramRuns { worker, host, .. }) => {
                let question = format!("Kill the program of {worker} on {}", plain(host));
                (&mut given.fence_primary, question, worker.to_string())
            }
            Some(Rejected::WriterIsAlive { worker, kind }) => {
                let question = format!("Fence {worker}, which is {kind} and is running");
                (&mut given.fence_primary, question, worker.to_string())
            }
            _ => return Ok(Err(error)),
        };
        context
            .output
            .talk("note: `dos-cluster restore --copy` gives the files, and changes nothing");
        confirm(context, &question, &[&name]).await?;
        *consent = true;
    }
}

/// Names the confirmed checkpoints that a worker would lose by going back to checkpoint `to`.
pub(super) async fn warn_in_dry_run(
    context: &Context,
    client: &Client,
    worker: &WorkerRef,
    to: CheckpointId,
) -> Result<(), ClientError> {
    let line = client
        .stat_worker(worker)
        .await?
        .and_then(|it| it.part_of_line);
    if let Some(line) = checkpoint_id_from_pb(line).ok().filter(|line| *line > to) {
        context.output.warn(&format!(
            "warning: the recovery line of job {} would go back, which discards {}",
            worker.job,
            checkpoints_in_words(Some(to), line)
        ));
    }
    Ok(())
}
