//! Watches endpoints: prints them, writes them to files, and runs a command for each change.

use std::{collections::BTreeMap, pin::pin};

use anyhow::Context as _;

use super::{
    Row,
    format::Endpoints,
    hook::Hook,
    hosts::Scope,
    render::{RenderArguments, Renderer},
};
use crate::{
    client::{Client, ClientError, EndpointWatch, retry::Backoff},
    console::{Context, Exit, Failure, log, output, signals},
    domain::{JobName, Rejected, WorkerRef},
    env::time::{self, Duration},
};

/// First pause between attempts.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Longest pause between attempts, short enough that whoever fixes the cause need not wait.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// How often the file is checked without a change: another program may have replaced it, or its template.
const CHECK_EVERY: Duration = Duration::from_secs(5);

type Changes = BTreeMap<WorkerRef, Row>;

/// Runs until a signal, or until nobody reads what it prints.
pub(super) async fn watch(
    context: &Context,
    job: &JobName,
    render: &RenderArguments,
    hook: &Hook,
) -> Result<Exit, Failure> {
    render.check(true)?;
    log::never_block()?;
    let mut stop = Box::pin(signals::stop_signal()?);
    tokio::select! {
        ended = follow(context, job, render, hook) => ended,
        () = hook.serve(&context.output) => Ok(Exit::Done),
        () = &mut stop => Ok(Exit::Done),
        () = output::output_closed(), if !render.is_given() => Ok(Exit::Done),
    }
}

async fn follow(
    context: &Context,
    job: &JobName,
    render: &RenderArguments,
    hook: &Hook,
) -> Result<Exit, Failure> {
    let mut watch = open(context, &context.client()?, job).await?;
    let scope = Scope {
        job: job.clone(),
        worker: None,
    };
    let mut renderer = Renderer::new(render.clone(), scope, context.output.clone());
    let mut current = Endpoints::new();
    // Changes whose command must run after they are written.
    let mut unwritten = Changes::new();
    let mut attempts = Attempts::default();
    // Nothing is written before the first endpoint, as by `render`.
    let mut writes = false;
    loop {
        let changed = {
            // One wait outlasts all checks of the file, or a node that hangs would never time out.
            let mut next = pin!(next(&mut watch));
            loop {
                if writes && write(context, &mut renderer, &current, &mut attempts)? {
                    hook.queue(std::mem::take(&mut unwritten));
                }
                let pause = attempts.pause().unwrap_or(CHECK_EVERY);
                if let Ok(changed) = time::timeout(pause, &mut next).await {
                    break changed?;
                }
            }
        };
        let changes = apply(&mut current, changed, watch.known());
        if render.is_given() {
            if current.is_empty() {
                let note =
                    format!("note: no worker of job {job} has an endpoint yet: waiting for one");
                context.output.talk(&note);
            }
            writes |= !current.is_empty();
            unwritten.extend(changes);
        } else {
            print(context, &changes).await?;
            hook.queue(changes);
        }
    }
}

/// Waits for the next change. A job that is gone has no endpoints, and may come back.
async fn next(watch: &mut EndpointWatch) -> Result<Endpoints, ClientError> {
    let had_any = !watch.known().is_empty();
    loop {
        match watch.next().await {
            Err(error) if is_unknown_job(&error) && had_any => return Ok(Endpoints::new()),
            Err(error) if is_unknown_job(&error) => {} // the watch pauses between its attempts
            next => return next,
        }
    }
}

fn is_unknown_job(error: &ClientError) -> bool {
    matches!(error.rejected(), Some(Rejected::UnknownJob { .. }))
}

/// Brings `current` up to `known`; returns the changes, removals included.
fn apply(current: &mut Endpoints, changed: Endpoints, known: &Endpoints) -> Changes {
    let rows = changed
        .iter()
        .map(|change| (change.0.clone(), Row::of(change)));
    let mut changes: Changes = rows.collect();
    current.extend(changed);
    if current.len() > known.len() {
        for (worker, _) in current.extract_if(.., |worker, _| !known.contains_key(worker)) {
            let row = Row {
                worker: worker.to_string(),
                ..Row::default()
            };
            changes.insert(worker, row);
        }
    }
    changes
}

/// Writes the file; false if that is to be tried again.
fn write(
    context: &Context,
    renderer: &mut Renderer,
    endpoints: &Endpoints,
    attempts: &mut Attempts,
) -> Result<bool, Failure> {
    match renderer.write(endpoints) {
        Ok(paths) => {
            *attempts = Attempts::default();
            for path in paths {
                context.output.talk(&format!("wrote {}", path.display()));
            }
            Ok(true)
        }
        Err(failure) if failure.exit == Exit::Error => {
            attempts.failed(context, failure);
            Ok(false)
        }
        Err(failure) => Err(failure),
    }
}

/// Starts the watch, once the job exists.
async fn open(context: &Context, client: &Client, job: &JobName) -> Result<EndpointWatch, Failure> {
    let mut pauses = Attempts::default();
    loop {
        match client.watch_endpoints(job).await {
            Ok(watch) => return Ok(watch),
            Err(error) if is_unknown_job(&error) => {
                if pauses.pause().is_none() {
                    let note = format!("note: there is no job {job} yet: waiting for it");
                    context.output.talk(&note);
                }
                time::sleep(pauses.longer()).await;
            }
            // The cluster has answered before, so the addresses are right and this is an outage.
            Err(error)
                if pauses.pause().is_some() && error.rejected().is_none() && !error.is_denied() =>
            {
                time::sleep(pauses.longer()).await
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// The failed attempts that will be repeated.
#[derive(Debug, Default)]
struct Attempts {
    backoff: Option<Backoff>,
    pause: Option<Duration>,
    said: String,
}

impl Attempts {
    /// How long to wait before the next attempt; `None` if nothing has failed.
    fn pause(&self) -> Option<Duration> {
        self.pause
    }

    /// Counts a failure; returns the pause after it.
    fn longer(&mut self) -> Duration {
        let backoff = self
            .backoff
            .get_or_insert_with(|| Backoff::new(PAUSE_MIN, PAUSE_MAX));
        *self.pause.insert(backoff.pause())
    }

    /// Records a failure, and reports it once for each cause.
    fn failed(&mut self, context: &Context, failure: Failure) {
        self.longer();
        if self.said != failure.message {
            self.said.clone_from(&failure.message);
            let failure = failure.after("the write is tried again until it succeeds");
            context.output.failure(&failure);
        }
    }
}

/// Prints a line for each change; for programs, an object.
async fn print(context: &Context, changes: &Changes) -> Result<(), Failure> {
    for row in changes.values() {
        let mut line = if context.output.is_json() {
            serde_json::to_string(&row).context("cannot write JSON")?
        } else {
            format!("{} {} {}", row.worker, row.generation, row.addresses())
        };
        line.push('\n');
        context.output.stream(line.as_bytes()).await?;
    }
    Ok(())
}
