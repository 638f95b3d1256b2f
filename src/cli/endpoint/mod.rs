//! `dos-cluster endpoint`: workers' addresses.

mod format;
mod hook;
mod hosts;
mod render;
mod template;
#[cfg(test)]
mod testing;
mod watch;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    client::Floor,
    console::{
        Column, Context, Exit, Failure,
        arguments::{self, FloorArguments},
        fields,
        log::{LogFormat, LogFormatArgument},
        moment,
        output::whoami,
        table,
    },
    domain::{Endpoint as EndpointRecord, JobName, WorkerRef},
};
use hook::{Hook, HookArguments};
use hosts::Scope;
use render::{RenderArguments, Renderer};

/// Set, show and follow the addresses of workers
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster endpoint set wallaroo/w1 control=10.0.0.7:3131 data=10.0.0.7:3132
  dos-cluster endpoint list --job wallaroo
  dos-cluster endpoint watch --job wallaroo --format hosts --out /run/hosts.workers")]
pub(super) struct Endpoint {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Replace all addresses of a worker
    #[command(
        after_help = "Example:\n  dos-cluster endpoint set wallaroo/w1 control=10.0.0.7:3131 --generation 2"
    )]
    Set {
        /// The worker
        #[arg(value_name = "JOB/WORKER")]
        worker: WorkerRef,
        /// The addresses, each in a role: control, data, or any other name
        #[arg(value_name = "ROLE=HOST:PORT", required = true, value_parser = arguments::role_and_address)]
        addresses: Vec<(String, String)>,
        /// Refuse unless this is the current generation (0: no addresses yet); makes the command safe to repeat
        #[arg(long, value_name = "GENERATION")]
        generation: Option<u64>,
        /// Who sets the addresses, as free text
        #[arg(long, value_name = "TEXT")]
        by: Option<String>,
    },
    /// Show the addresses of a worker
    #[command(after_help = "Example:\n  dos-cluster endpoint get wallaroo/w1")]
    Get {
        /// The worker
        #[arg(value_name = "JOB/WORKER")]
        worker: WorkerRef,
        #[command(flatten)]
        floor: FloorArguments,
    },
    /// Show the addresses of all workers that have any
    #[command(after_help = "Example:\n  dos-cluster endpoint list --job wallaroo")]
    List {
        /// Only workers of this job
        #[arg(long)]
        job: Option<JobName>,
        #[command(flatten)]
        floor: FloorArguments,
    },
    /// Show all endpoints of a job, then each change, until a signal; if a node is lost, continue at another one
    #[command(after_help = "\
Examples:
  dos-cluster endpoint watch --job wallaroo
  dos-cluster endpoint watch --job wallaroo --exec ./on-move.sh
  dos-cluster endpoint watch --job wallaroo --format env --out /run/w.env --exec ./reload.sh

Waits for a job that does not exist yet, and for its first endpoint; nothing is written before that. If the file cannot be
written, tries again until it can. The command runs once for each change, one at a time and after the file is written,
with DOS_JOB, DOS_WORKER, DOS_GENERATION, DOS_ADDRESSES and DOS_ADDRESS_<ROLE> in its environment. A command that fails is
reported, and neither ends nor delays the watch. An endpoint that is gone is a change to generation 0, without addresses.")]
    Watch {
        /// The job
        #[arg(long)]
        job: JobName,
        #[command(flatten)]
        hook: HookArguments,
        #[command(flatten)]
        render: RenderArguments,
        #[command(flatten)]
        log: LogFormatArgument,
    },
    /// Write endpoints to a file for other programs, atomically and only when they have changed
    #[command(after_help = "\
Examples:
  dos-cluster endpoint render --job wallaroo --format env
  dos-cluster endpoint render --worker wallaroo/w1 --format wallaroo --prefix App --out /tmp

While no worker has an address, nothing is written, and the exit code is 4.")]
    Render {
        /// All workers of this job
        #[arg(long, required_unless_present = "worker", conflicts_with = "worker")]
        job: Option<JobName>,
        /// Only this worker
        #[arg(long, value_name = "JOB/WORKER")]
        worker: Option<WorkerRef>,
        #[command(flatten)]
        render: RenderArguments,
    },
}

/// A worker's endpoint, as shown. One that is gone has generation 0.
#[derive(Debug, Default, Serialize)]
struct Row {
    worker: String,
    generation: u64,
    addresses: BTreeMap<String, String>,
    set_by: String,
    set_at_unix_ms: u64,
}

const COLUMNS: &[Column<Row>] = &[
    ("worker", |row| row.worker.clone()),
    ("generation", |row| row.generation.to_string()),
    ("addresses", |row| row.addresses()),
    ("set", |row| moment(row.set_at_unix_ms)),
    ("by", |row| row.set_by.clone()),
];

impl Row {
    fn of((worker, endpoint): (&WorkerRef, &EndpointRecord)) -> Self {
        let addresses = endpoint.addresses.iter();
        Self {
            worker: worker.to_string(),
            generation: endpoint.generation,
            addresses: addresses
                .map(|(role, address)| (role.to_owned(), address.to_owned()))
                .collect(),
            set_by: endpoint.by.clone(),
            set_at_unix_ms: endpoint.at_unix_ms,
        }
    }

    /// The addresses as `ROLE=HOST:PORT`, separated by blanks.
    fn addresses(&self) -> String {
        let one = |(role, address): (&String, &String)| format!("{role}={address}");
        self.addresses.iter().map(one).collect::<Vec<_>>().join(" ")
    }
}

#[derive(Debug, Serialize)]
struct Set {
    worker: String,
    generation: u64,
}

impl Endpoint {
    /// The format of the log, if the command runs until it is stopped.
    pub(super) fn log_format(&self) -> Option<LogFormat> {
        match &self.verb {
            Verb::Watch { log, .. } => Some(log.log_format),
            _ => None,
        }
    }

    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        match self.verb {
            Verb::Set {
                worker,
                addresses,
                generation,
                by,
            } => {
                let by = by.unwrap_or_else(|| whoami("dos-cluster endpoint set"));
                set(context, &worker, addresses, generation, &by).await
            }
            Verb::Get { worker, floor } => get(context, &worker, floor).await,
            Verb::List { job, floor } => list(context, job.as_ref(), floor).await,
            Verb::Watch {
                job, hook, render, ..
            } => watch::watch(context, &job, &render, &Hook::new(hook)).await,
            Verb::Render {
                job,
                worker,
                render,
            } => rendered(context, job.as_ref(), worker.as_ref(), &render).await,
        }
    }
}

async fn set(
    context: &Context,
    worker: &WorkerRef,
    given: Vec<(String, String)>,
    generation: Option<u64>,
    by: &str,
) -> Result<Exit, Failure> {
    let addresses = arguments::addresses(given)?;
    let client = context.client()?;
    let generation = client.set_endpoint(worker, generation, addresses, by);
    let set = Set {
        worker: worker.to_string(),
        generation: generation.await?,
    };
    context.output.show(&set, |set| {
        fields(&[
            ("worker", set.worker.clone()),
            ("generation", set.generation.to_string()),
        ])
    })?;
    Ok(Exit::Done)
}

async fn get(
    context: &Context,
    worker: &WorkerRef,
    floor: FloorArguments,
) -> Result<Exit, Failure> {
    let client = context.client()?;
    let listed = client.endpoints(None, Some(worker), floor.floor()).await?;
    let Some(row) = listed.endpoints.iter().next().map(Row::of) else {
        return Err(none_of(worker));
    };
    context.output.show(&row, |row| {
        let header = fields(&[
            ("worker", row.worker.clone()),
            ("generation", row.generation.to_string()),
            ("set", moment(row.set_at_unix_ms)),
            ("by", row.set_by.clone()),
        ]);
        let addresses: Vec<_> = row.addresses.clone().into_iter().collect();
        let columns: &[Column<(String, String)>] = &[
            ("role", |(role, _)| role.clone()),
            ("address", |(_, address)| address.clone()),
        ];
        format!("{header}\n{}", table(&addresses, columns))
    })?;
    context
        .output
        .say_if_stale(listed.stale, listed.applied_index);
    Ok(Exit::Done)
}

async fn list(
    context: &Context,
    job: Option<&JobName>,
    floor: FloorArguments,
) -> Result<Exit, Failure> {
    let client = context.client()?;
    let listed = client.endpoints(job, None, floor.floor()).await?;
    let rows = listed.endpoints.iter().map(Row::of);
    context.output.list(
        "endpoints",
        rows,
        COLUMNS,
        listed.stale,
        listed.applied_index,
    )?;
    Ok(Exit::Done)
}

async fn rendered(
    context: &Context,
    job: Option<&JobName>,
    worker: Option<&WorkerRef>,
    render: &RenderArguments,
) -> Result<Exit, Failure> {
    render.check(false)?;
    let client = context.client()?;
    let listed = client.endpoints(job, worker, Floor::Linearizable).await?;
    let Some(first) = listed.endpoints.keys().next() else {
        // The name may be mistyped, so an older file is not replaced by an empty one.
        return Err(match (worker, job) {
            (Some(worker), _) => none_of(worker),
            (None, Some(job)) => none_in(job),
            (None, None) => Failure::refused("no worker has an endpoint yet"),
        });
    };
    let scope = Scope {
        job: first.job.clone(),
        worker: worker.map(|worker| worker.worker.clone()),
    };
    Renderer::new(render.clone(), scope, context.output.clone()).write(&listed.endpoints)?;
    Ok(Exit::Done)
}

fn none_of(worker: &WorkerRef) -> Failure {
    let why = format!("worker {worker} has no endpoint yet: nobody has set its address");
    let step = format!("dos-cluster endpoint set {worker} ROLE=HOST:PORT");
    Failure::refused(why).try_next(step)
}

fn none_in(job: &JobName) -> Failure {
    let why = format!("no worker of job {job} has an endpoint yet: nobody has set an address");
    let step = format!("dos-cluster endpoint set {job}/WORKER ROLE=HOST:PORT");
    Failure::refused(why).try_next(step)
}
