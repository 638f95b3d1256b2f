//! `dos-cluster job rollback`.

use clap::Args;
use serde::Serialize;

use crate::{
    cli::{
        consent, going_back,
        when::{self, At},
    },
    client::{Client, ClientError, Floor, RollbackOptions},
    codec::wire::checkpoint_id_from_pb,
    console::{
        Context, Exit, Failure, arguments::checkpoint_name, counted, exit::or_what_is_there,
        fields, output::whoami,
    },
    domain::{JobName, Rejected, RestorePoint, WorkerName, rejected::checkpoints_in_words},
    pb,
    quote::quoted,
    volume::history::When,
};

/// Fence all workers of a job at one checkpoint; each host then restores its own worker
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster job rollback wordcount
  dos-cluster job rollback wordcount --worker w1 --allow-empty -o json

Prints the checkpoint, and the rollback epoch for the ids of the next checkpoints. Everything after
that checkpoint is gone for good. If that includes confirmed checkpoints, the command asks first,
and a script must give --yes. Until a worker is restored, a repeated command changes nothing.
If every host runs this before it starts its worker, give --worker: then all get the same rollback.
Then run `restore --rollback EPOCH` on each host. A removed job comes back at its recovery line.

To undo a deploy, use `dos-cluster deploy --rollback`.")]
pub(super) struct Rollback {
    /// The job
    job: JobName,
    /// The recovery line, a checkpoint or a savepoint
    #[arg(long, value_name = "line|ID|NAME", value_parser = when::at, default_value = "line")]
    at: At,
    /// The worker that requests the rollback; if it was not restored since the last rollback,
    /// nothing changes
    #[arg(long)]
    worker: Option<WorkerName>,
    /// The rollback epoch that has failed; if a rollback has ended it already, nothing changes
    #[arg(long, value_name = "EPOCH", conflicts_with = "worker")]
    failed_epoch: Option<u64>,
    /// If the job has never completed a checkpoint, empty all its journals
    #[arg(long)]
    allow_empty: bool,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before confirmed checkpoints are discarded
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, Serialize)]
struct RolledBack {
    job: String,
    /// `null`: the job's beginning.
    checkpoint: Option<String>,
    rollback_epoch: u64,
    workers: Vec<String>,
    retired_workers: Vec<String>,
    returned_workers: Vec<String>,
    /// The newest confirmed checkpoint that is discarded; `null`: none is.
    discarded_line: Option<String>,
    done: bool,
}

impl Rollback {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let options = RollbackOptions {
            allow_empty: self.allow_empty,
            failed_rollback_epoch: self.failed_epoch,
            worker: self.worker,
            dry_run: self.dry_run,
            consent: consent::for_rollback(self.yes),
            ..options_for(self.at).map_err(going_back::for_programs)?
        };
        let (client, job) = (context.client()?, &self.job);
        let names_checkpoint = options.checkpoint.is_some();
        let attempt = async {
            if !names_checkpoint
                && options.savepoint.is_none()
                && let Err(error) = client.refuse_held_line(job).await
            {
                return Err(explain(&client, error).await);
            }
            roll_back(context, &client, job, options).await
        };
        let is_about_programs = async || !names_checkpoint && has_programs(&client, job).await;
        match attempt.await {
            Ok(done) => show(context, job, done).await,
            Err(failure) if failure.exit == Exit::Refused && is_about_programs().await => {
                Err(going_back::for_programs(failure))
            }
            Err(failure) => Err(failure),
        }
    }
}

/// Whether the job has workers of `run`, removed or not.
async fn has_programs(client: &Client, job: &JobName) -> bool {
    let listed = client.list_workers(Some(job), Floor::Linearizable).await;
    listed.is_ok_and(|it| it.workers.iter().any(|it| it.is_program()))
}

pub(super) fn options_for(at: At) -> Result<RollbackOptions, Failure> {
    let mut options = RollbackOptions {
        by: whoami("dos-cluster job rollback"),
        ..RollbackOptions::default()
    };
    match at {
        At::Point(RestorePoint::Line) => {}
        At::Point(RestorePoint::Checkpoint(id)) | At::Either(RestorePoint::Checkpoint(id), _) => {
            options.checkpoint = Some(id);
        }
        At::Time(When::Bookmark(name)) => options.savepoint = Some(name),
        _ => {
            let message =
                "for workers with checkpoints, --at must be `line`, a checkpoint or a savepoint";
            return Err(Failure::usage(message));
        }
    }
    Ok(options)
}

pub(super) async fn roll_back(
    context: &Context,
    client: &Client,
    job: &JobName,
    options: RollbackOptions,
) -> Result<pb::RollBackResponse, Failure> {
    let request = async |consent| {
        let options = RollbackOptions {
            consent,
            ..options.clone()
        };
        client.roll_back_job(job, options).await
    };
    match consent::ask_if_needed(context, options.consent, request).await? {
        Ok(done) => Ok(done),
        Err(error) => Err(explain(client, error).await),
    }
}

/// Adds the way on to the refusal of a rollback.
pub(in crate::cli) async fn explain(client: &Client, error: ClientError) -> Failure {
    match error.rejected() {
        Some(Rejected::NoRecoveryLine { late, .. }) if !late.is_empty() => Failure::from(error)
            .try_next("dos-cluster worker rm JOB/WORKER, if one of those workers does not belong \
                to the job")
            .try_next("the same with --allow-empty, to start from the beginning; that empties all journals of the job"),
        _ => or_what_is_there(client, error).await,
    }
}

/// Warns if a rollback discards confirmed checkpoints, or changes which workers the job has.
pub(in crate::cli) fn warn_of_rollback(context: &Context, rollback: &pb::RollBackResponse) {
    let warn = |text: String| context.output.warn(&format!("warning: {text}"));
    if let Ok(line) = checkpoint_id_from_pb(rollback.discarded_line) {
        let discarded = checkpoints_in_words(checkpoint_id_from_pb(rollback.checkpoint).ok(), line);
        warn(format!("the rollback discards {discarded}"));
    }
    if !rollback.retired_workers.is_empty() {
        warn(format!(
            "the rollback removes the workers that joined after the checkpoint: {}. `worker open` adds \
             one again without its later writes, and `restore --worker` with them",
            rollback.retired_workers.join(", ")
        ));
    }
    // A removed job returns as a whole.
    if (1..rollback.workers.len()).contains(&rollback.returned_workers.len()) {
        warn(format!(
            "the rollback brings back the workers that were removed after the checkpoint: {}. The \
             recovery line waits for them until `worker rm` removes them again",
            rollback.returned_workers.join(", ")
        ));
    }
    if rollback.deleted_workers > 0 {
        warn(format!(
            "the checkpoint lacks the state of {}",
            counted(rollback.deleted_workers, "deleted worker")
        ));
    }
}

pub(super) async fn show(
    context: &Context,
    job: &JobName,
    done: pb::RollBackResponse,
) -> Result<Exit, Failure> {
    warn_of_rollback(context, &done);
    let shown = RolledBack {
        job: job.to_string(),
        checkpoint: done.checkpoint.map(checkpoint_name),
        rollback_epoch: done.rollback_epoch,
        workers: done.workers,
        retired_workers: done.retired_workers,
        returned_workers: done.returned_workers,
        discarded_line: done.discarded_line.map(checkpoint_name),
        done: done.is_done,
    };
    context.output.show(&shown, |it| {
        fields(&[
            (
                if it.done {
                    "rolled back"
                } else {
                    "would roll back"
                },
                it.job.clone(),
            ),
            (
                "checkpoint",
                it.checkpoint
                    .clone()
                    .unwrap_or("none: the beginning".into()),
            ),
            ("rollback epoch", it.rollback_epoch.to_string()),
            ("workers", it.workers.join(" ")),
        ])
    })?;

    if shown.done {
        let details = context.client()?.job_details(job).await.unwrap_or_default();
        let name = quoted(job.as_str());
        if details.stop.is_some() {
            context.output.talk(&format!(
                "the job stays stopped until: dos-cluster job start {name}"
            ));
        }
        context.output.talk(&match details.resumes_itself {
            Some(true) => "the workers resume by themselves".into(),
            _ => format!(
                "next, on each worker's host: dos-cluster restore --job={name} --worker WORKER --rollback {} --to DIR",
                shown.rollback_epoch
            ),
        });
    }
    Ok(Exit::Done)
}
