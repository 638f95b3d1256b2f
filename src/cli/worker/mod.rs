//! `dos-cluster worker`: lists and shows workers, takes them over, rewinds and removes them.

mod bookmark;
mod changes;
mod control;
mod list;
mod rewind;
mod serving;
mod show;
pub(super) mod switchover;

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use super::consent;
use super::removal::{RemovalArguments, ask, kept_in_words, remove};
use crate::{
    client::{Client, Effect, Floor, OpenOptions, TakeoverOptions},
    codec::wire::checkpoint_id_from_pb,
    console::{
        Column, Context, Exit, Failure, Progress,
        arguments::{self, FloorArguments, checkpoint_name, worker_name},
        counted,
        exit::or_what_is_there,
        fields, or_dash,
        output::whoami,
        table,
    },
    domain::{
        ByteSize, Epoch, JobName, RestorePoint, WorkerKind, WorkerRef,
        rejected::checkpoints_in_words,
    },
    pb,
    rules::kinds::advice_for_program_command,
};
use control::Action;
pub(super) use control::Control;

/// Show, stop, rewind, switch over, take over or remove workers
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster worker open wordcount/w1
  dos-cluster worker list
  dos-cluster worker list wordcount
  dos-cluster worker takeover wordcount/w1 --at line
  dos-cluster worker show shop/db
  dos-cluster worker restart shop/db
  dos-cluster worker bookmark shop/db before-migration
  dos-cluster worker rewind shop/db --at '10m ago'
  dos-cluster worker switchover shop/db
  dos-cluster worker rm wordcount/w3

To undo a deploy, use `dos-cluster deploy --rollback`.")]
pub(super) struct Worker {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Register a worker, or attach to it; prints its epoch, which a takeover raises
    #[command(after_help = "\
Examples:
  dos-cluster worker open wordcount/w1
  dos-cluster worker open wordcount/input --kind writer
  dos-cluster worker open shop/db --revive

A script that keeps the epoch, and gives it to `journal append --epoch` and `checkpoint commit
--epoch`, can no longer write once another instance has taken over.")]
    Open {
        /// The worker
        #[arg(value_name = "JOB/WORKER")]
        worker: WorkerRef,
        /// What writes the worker [default: member, if the worker is new or its job has no checkpoint yet]
        #[arg(long)]
        kind: Option<OpenKind>,
        /// Bring back a worker that `worker rm` or `job rm` has removed, with its data
        #[arg(long)]
        revive: bool,
    },
    /// Show the programs with their states and hosts, and all workers with their kinds, epochs, sizes and newest checkpoints
    #[command(after_help = "Example:\n  dos-cluster worker list wordcount")]
    List {
        /// Only workers of this job
        job: Option<JobName>,
        #[command(flatten)]
        floor: FloorArguments,
    },
    /// Show one worker: its primary, standbys, size and retention window
    #[command(after_help = "Example:\n  dos-cluster worker show shop/db")]
    Show {
        /// The worker
        #[arg(value_name = "JOB/WORKER")]
        worker: WorkerRef,
    },
    /// Stop the program of a worker of `run`, and let no host start it
    #[command(after_help = "\
Example:
  dos-cluster worker stop shop/db

Returns when the program is gone, and all that it wrote is durable. On each host, `run` keeps
waiting, even across reboots, until `worker start`. A stopped worker raises no alert, and can be
rewound.")]
    Stop(Control),
    /// Start the program of a stopped worker, and wait until it serves
    #[command(after_help = "Example:\n  dos-cluster worker start shop/db")]
    Start {
        #[command(flatten)]
        control: Control,
        /// Let a host that has missed a deploy take over, with its old version on the new one's files
        #[arg(long)]
        outdated: bool,
    },
    /// Stop the program gracefully, start it again on the same host, and wait until it serves
    #[command(
        after_help = "Example:\n  dos-cluster worker restart shop/db\n\nA stopped worker is started."
    )]
    Restart(Control),
    Bookmark(bookmark::Bookmark),
    Changes(changes::Changes),
    Rewind(rewind::Rewind),
    Switchover(switchover::Switchover),
    /// Fence the current instance of a worker permanently, and truncate its journals at a restore
    /// point; `restore` does this too
    #[command(after_help = "\
Examples:
  dos-cluster worker takeover wordcount/w1
  dos-cluster worker takeover wordcount/w1 --at line
  dos-cluster worker takeover wordcount/w1 --at 0:42 --expect-epoch 3
  dos-cluster worker takeover wallaroo/w1 --endpoint control=w1.new:3131 --endpoint data=w1.new:3132")]
    Takeover {
        /// The worker
        #[arg(value_name = "JOB/WORKER")]
        worker: WorkerRef,
        /// Where to truncate the journals: `latest` keeps everything, `line` is the job's recovery
        /// line; or give a checkpoint id
        #[arg(long, default_value = "latest", value_name = "latest|line|ID")]
        #[arg(value_parser = arguments::restore_point)]
        at: RestorePoint,
        /// Refuse unless this is the current epoch; makes the command safe to repeat
        #[arg(long, value_name = "EPOCH")]
        expect_epoch: Option<u64>,
        /// Who takes over, as free text; the fenced instance is told
        #[arg(long, value_name = "TEXT")]
        by: Option<String>,
        /// Address of the new instance in a role; replaces the known addresses in the same command;
        /// may be repeated
        #[arg(long = "endpoint", value_name = "ROLE=HOST:PORT")]
        #[arg(value_parser = arguments::role_and_address)]
        addresses: Vec<(String, String)>,
        /// Do not ask before later checkpoints are discarded, or a running instance is fenced
        #[arg(long, short)]
        yes: bool,
    },
    /// Remove a worker from its job, so that the recovery line no longer waits for it
    ///
    /// Fences it. Its bytes stay as long as the job keeps them, unless --now is given; until then `worker open --revive` or `restore` brings it back, and a restart does not.
    #[command(after_help = "\
Examples:
  dos-cluster worker rm wordcount/w3
  dos-cluster worker rm wordcount/w3 --now --yes")]
    Rm {
        /// The worker
        #[arg(value_name = "JOB/WORKER")]
        worker: WorkerRef,
        #[command(flatten)]
        removal: RemovalArguments,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum OpenKind {
    /// A member of a job with checkpoints: the recovery line waits for it, and a rollback cuts its journals
    Member,
    /// A plain writer, such as a producer: its job's checkpoints and rollbacks leave it alone
    Writer,
}

#[derive(Debug, Serialize)]
struct Opened {
    worker: String,
    epoch: u64,
    created: bool,
}

#[derive(Debug, Serialize)]
struct TakenOver {
    worker: String,
    epoch: u64,
    checkpoint: Option<String>,
    log_index: u64,
    /// The generation of the current endpoint; `null` if there is none.
    endpoint_generation: Option<u64>,
    journals: Vec<TakenJournal>,
}

#[derive(Debug, Serialize)]
struct TakenJournal {
    journal: String,
    kind: &'static str,
    tail: u64,
}

impl Worker {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        match self.verb {
            Verb::Open {
                worker,
                kind,
                revive,
            } => open(context, &worker, kind, revive).await,
            Verb::List { job, floor } => list::list(context, job.as_ref(), floor.floor()).await,
            Verb::Takeover {
                worker,
                at,
                expect_epoch,
                by,
                addresses,
                yes,
            } => {
                let endpoint = if addresses.is_empty() {
                    None
                } else {
                    Some(arguments::addresses(addresses)?)
                };
                let options = TakeoverOptions {
                    expected_epoch: expect_epoch.map(Epoch),
                    point: at,
                    by: by.unwrap_or_else(|| whoami("dos-cluster worker takeover")),
                    endpoint,
                    consent: consent::for_takeover(yes),
                };
                takeover(context, &worker, options).await
            }
            Verb::Show { worker } => show::show(context, &worker).await,
            Verb::Stop(control) => control.run(context, Action::Stop).await,
            Verb::Start { control, outdated } => {
                if outdated {
                    control.allow_outdated(context).await?;
                }
                control.run(context, Action::Start).await
            }
            Verb::Restart(control) => control.run(context, Action::Restart).await,
            Verb::Bookmark(bookmark) => bookmark.run(context).await,
            Verb::Changes(changes) => changes.run(context).await,
            Verb::Rewind(rewind) => rewind.run(context).await,
            Verb::Switchover(switchover) => switchover.run(context).await,
            Verb::Rm { worker, removal } => rm(context, &worker, &removal).await,
        }
    }
}

async fn open(
    context: &Context,
    worker: &WorkerRef,
    kind: Option<OpenKind>,
    revive: bool,
) -> Result<Exit, Failure> {
    let options = OpenOptions {
        kind: kind.map(|it| match it {
            OpenKind::Member => WorkerKind::Member,
            OpenKind::Writer => WorkerKind::Writer,
        }),
        revive,
        ..OpenOptions::default()
    };
    let client = context.client()?;
    let (epoch, created) = client.open_worker_with(worker, options).await?;
    if created {
        say_new(context, &client, worker).await;
    } else if kind.is_none() && !revive && joins_new_job(&client, worker).await {
        let options = OpenOptions {
            kind: Some(WorkerKind::Member),
            ..OpenOptions::default()
        };
        client.open_worker_with(worker, options).await?;
        context.output.talk(&format!(
            "note: worker {worker} was a plain writer, and its job's recovery line now waits for \
             it; `--kind writer` undoes that"
        ));
    }
    let opened = Opened {
        worker: worker.to_string(),
        epoch: epoch.0,
        created,
    };
    context
        .output
        .show(&opened, |opened| opened.epoch.to_string())?;
    Ok(Exit::Done)
}

/// Whether a plain writer is opened before its job's first checkpoint, which is how a script names the job's members.
async fn joins_new_job(client: &Client, worker: &WorkerRef) -> bool {
    let stat = client.stat_worker(worker).await;
    if !matches!(stat, Ok(Some(it)) if it.worker_kind() == WorkerKind::Writer) {
        return false;
    }
    let listed = client.list_checkpoints(&worker.job, None, Floor::Linearizable);
    listed.await.is_ok_and(|it| it.checkpoints.is_empty())
}

/// Says what a new worker is, because that decides whether its job waits for it.
pub(super) async fn say_new(context: &Context, client: &Client, worker: &WorkerRef) {
    // The worker is open, whether or not this answers.
    let Ok(Some(stat)) = client.stat_worker(worker).await else {
        return;
    };
    let effect = match stat.worker_kind() {
        kind if kind.is_member() => ", whose recovery line now waits for it".into(),
        kind => format!(", as {kind}"),
    };
    context.output.talk(&format!(
        "note: worker {worker} is new in job {}{effect}",
        worker.job
    ));
}

async fn takeover(
    context: &Context,
    worker: &WorkerRef,
    options: TakeoverOptions,
) -> Result<Exit, Failure> {
    let client = context.client()?;
    let point = options.point;
    client.refuse_lone_cut(worker, point).await?;
    let request = async |consent| {
        let _progress = Progress::spinner(format!("take {worker} over"));
        let options = TakeoverOptions {
            consent,
            ..options.clone()
        };
        client.takeover_with(worker, options).await
    };
    let taken = match consent::ask_if_needed(context, options.consent, request).await? {
        Ok(taken) => taken,
        Err(error) => {
            let failure = or_what_is_there(&client, error).await;
            if failure.exit != Exit::Timeout {
                return Err(failure);
            }
            let step = format!(
                "dos-cluster worker list {}, to see whether its epoch has risen",
                worker.job
            );
            return Err(failure.try_next(step));
        }
    };

    let taken = TakenOver {
        worker: worker.to_string(),
        epoch: taken.epoch.0,
        checkpoint: taken.checkpoint.map(|id| id.to_string()),
        log_index: taken.log_index,
        endpoint_generation: taken.endpoint.map(|endpoint| endpoint.generation),
        journals: taken
            .journals
            .iter()
            .map(|(name, (_, kind, tail))| TakenJournal {
                journal: name.to_string(),
                kind: kind.as_str(),
                tail: tail.0,
            })
            .collect(),
    };
    context.output.show(&taken, |taken| {
        let header = fields(&[
            ("worker", taken.worker.clone()),
            ("epoch", taken.epoch.to_string()),
            ("checkpoint", or_dash(taken.checkpoint.as_ref())),
            ("log index", taken.log_index.to_string()),
            ("endpoint", or_dash(taken.endpoint_generation)),
        ]);
        let columns: &[Column<TakenJournal>] = &[
            ("journal", |row| row.journal.clone()),
            ("kind", |row| row.kind.to_owned()),
            ("tail", |row| row.tail.to_string()),
        ];
        format!("{header}\n{}", table(&taken.journals, columns))
    })?;
    Ok(Exit::Done)
}

#[derive(Debug, Serialize)]
struct Removed {
    worker: String,
    /// When its bytes go; `null`: they are gone, or stay until somebody removes them, as `kept` tells.
    kept_until_unix_ms: Option<u64>,
    kept: bool,
}

/// A worker that must be there, in order to do `what` with it.
async fn find(client: &Client, worker: &WorkerRef, what: &str) -> Result<pb::WorkerStat, Failure> {
    let listed = client.list_workers(Some(&worker.job), Floor::Linearizable);
    let (mut workers, name) = (listed.await?.workers.into_iter(), worker.to_string());
    let stat = workers.find(|stat| worker_name(stat.worker.as_ref()) == name);
    stat.ok_or_else(|| {
        let message = format!("cannot {what} worker {worker}: there is no such worker");
        Failure {
            effect: Some(Effect::None),
            ..Failure::refused(message).try_next(format!("dos-cluster worker list {}", worker.job))
        }
    })
}

/// Refuses a command for the programs of `run` if the worker is of another kind.
async fn require_program(client: &Client, worker: &WorkerRef, what: &str) -> Result<(), Failure> {
    let stat = client.stat_worker(worker).await?;
    match stat.and_then(|it| advice_for_program_command(it.worker_kind())) {
        None => Ok(()),
        Some(why) => Err(Failure {
            effect: Some(Effect::None),
            ..Failure::refused(format!("cannot {what} worker {worker}: {why}"))
        }),
    }
}

async fn rm(
    context: &Context,
    worker: &WorkerRef,
    removal: &RemovalArguments,
) -> Result<Exit, Failure> {
    let client = context.client()?;
    let (stat, name) = (&find(&client, worker, "remove").await?, worker.to_string());
    let checkpoint = match stat.newest_checkpoint.map(checkpoint_name) {
        Some(name) => format!(", and its newest checkpoint is {name}"),
        None => String::new(),
    };
    let lost = format!(
        "{} with {}{checkpoint}",
        counted(u64::from(stat.journals), "journal"),
        ByteSize(stat.bytes)
    );
    if removal.now
        && let Ok(line) = checkpoint_id_from_pb(stat.part_of_line)
    {
        context.output.warn(&format!(
            "warning: the recovery line {line} includes {worker}, so {} lose that worker's state",
            checkpoints_in_words(None, line)
        ));
    }
    ask(context, &format!("worker {worker}"), &name, &lost, removal).await?;
    let (_, kept_until) = remove(&client, stat, removal).await?;
    // The removal is done, whether or not this answers.
    if let Ok(job) = client.job_details(&worker.job).await
        && job
            .needed_retired_workers
            .contains(&worker.worker.to_string())
    {
        context.output.talk(&format!(
            "note: the recovery line or a savepoint includes {worker}. The worker's data is kept \
             at least as long as that state, and a rollback to it brings the worker back"
        ));
    }

    let removed = Removed {
        worker: name,
        kept_until_unix_ms: kept_until.filter(|until| *until != u64::MAX),
        kept: kept_until.is_some(),
    };
    context.output.show(&removed, |removed| {
        let bytes = kept_in_words(kept_until);
        format!("removed worker {}: {bytes}", removed.worker)
    })?;
    Ok(Exit::Done)
}
