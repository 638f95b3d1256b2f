//! `dos-cluster worker rewind`.

use std::fmt::Display;

use clap::Args;
use serde::Serialize;

use super::serving::await_restart;
use crate::{
    cli::{
        confirm::confirm,
        when::{self, At},
    },
    client::{Client, ClientError, Effect, ErrorKind},
    console::{
        Context, Exit, Failure, Progress, arguments::positive_duration, fields, output::whoami,
        signals::Signals,
    },
    domain::{RestorePoint, WorkerRef},
    env::time::{self, Duration},
    pb,
    quote::quoted,
    rules::history::UNDO,
    volume::history::{Located, When, exact_time},
};

/// Roll a program's files back to an earlier time (point-in-time recovery); this can be undone
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster worker rewind shop/db --at '10m ago'
  dos-cluster worker rewind shop/db --at before-migration --yes

The program keeps running while its host fetches the data that differs. Then it is killed, and
`run` restarts it on the earlier files. Standbys follow. The replaced files get a bookmark, and
the command prints how to get them back. To look first, use `dos-cluster restore --copy`.
To undo a deploy, with its code, use `dos-cluster deploy --rollback`.

With a live primary, exit code 0 means that the program serves again. Exit code 4 means that
nothing was stopped: the state is not kept exactly or is corrupt, a disk lacks the space, or the
rewind is not confirmed. Ctrl-C ends only the wait, and prints how to undo the rewind.")]
pub(super) struct Rewind {
    /// The worker
    #[arg(value_name = "JOB/WORKER")]
    worker: WorkerRef,
    /// A bookmark, a position, a checkpoint, or a time: '10m ago', '09:14' or '2026-12-26 09:14:30' in local time, or RFC 3339
    #[arg(long, value_name = "TIME|NAME|ID", value_parser = when::at)]
    at: At,
    /// If the state at that time is not known, take the closest earlier one
    #[arg(long)]
    nearest: bool,
    /// How long to wait until the program serves again
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "10m")]
    wait: Duration,
    /// Do not ask
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Serialize)]
struct Rewound {
    worker: String,
    epoch: u64,
    /// When the files that it has now were last changed.
    at_unix_ms: u64,
    /// The time of the files that were replaced, and the command that brings them back.
    undo_unix_ms: u64,
    undo: String,
}

impl Rewind {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let (client, worker, name) = (context.client()?, &self.worker, self.worker.to_string());
        super::require_program(&client, worker, "rewind").await?;
        let to = self.choose(context, &client).await?;
        let stat = client.stat_worker(worker).await?.unwrap_or_default();
        let before = stat.lease.unwrap_or_default();
        let end_of_flags = if name.starts_with('-') { "-- " } else { "" };
        let argument = format!("{end_of_flags}{}", quoted(&name));
        let goes_on = |failure: Failure| Failure {
            effect: Some(Effect::Unknown),
            ..failure.try_next(format!(
                "dos-cluster worker show {argument}, because the servers may still carry out the \
                 rewind"
            ))
        };
        let undo = |at: &dyn Display| match end_of_flags {
            "" => format!("dos-cluster worker rewind {argument} --at {at}"),
            _ => format!("dos-cluster worker rewind --at {at} {argument}"),
        };

        let mut signals = Signals::install()?;
        let done = tokio::select! {
            done = rewind(&client, worker, &to) => done,
            () = signals.next() => {
                let message = format!("stopped waiting, but the rewind of worker {worker} continues");
                let expected = undo(&format!("{UNDO}{}", stat.epoch + 1));
                return Err(goes_on(Failure::new(Exit::Interrupted, message))
                    .try_next(format!("{expected}, to undo the rewind after it ends"))
                    .try_next(format!("dos-cluster worker bookmark --list {argument}, if that \
                         bookmark is missing: a failover can change its name")));
            }
        };
        let (done, undo_at) = done.map_err(|error| match error.kind() {
            ErrorKind::Rejected => error.into(),
            _ => goes_on(error.into()),
        })?;

        let restarted = tokio::select! {
            restarted = await_restart(&client, worker, done.epoch, before.revision) => restarted,
            () = time::sleep_until(time::deadline(self.wait)) => {
                let wait = humantime::format_duration(self.wait);
                Err(Failure::new(Exit::Timeout, format!("its program was not ready within {wait}")))
            }
            () = signals.next() => Err(Failure::new(Exit::Interrupted, "the wait for its program to start was interrupted")),
        };
        let rewound = Rewound {
            undo: undo(&undo_at),
            worker: name,
            epoch: done.epoch,
            at_unix_ms: done.to_unix_ms,
            undo_unix_ms: done.undo_unix_ms,
        };
        context.output.show(&rewound, |rewound| {
            fields(&[
                ("rewound", rewound.worker.clone()),
                ("as of", exact_time(rewound.at_unix_ms)),
                ("to undo it", rewound.undo.clone()),
            ])
        })?;
        restarted.map_err(|failure| Failure {
            message: format!("worker {worker} is rewound, but {}", failure.message),
            effect: Some(Effect::Unknown),
            ..failure
                .try_next("read the output of `run` on its hosts")
                .try_next(rewound.undo)
        })?;
        Ok(Exit::Done)
    }

    /// Finds the files, and has them confirmed.
    async fn choose(&self, context: &Context, client: &Client) -> Result<Located, Failure> {
        let worker = &self.worker;
        let when = match At::resolve(Some(self.at.clone()), client, worker, true).await? {
            (_, Some(when)) => when,
            (RestorePoint::Checkpoint(id), _) => When::Checkpoint(id),
            _ => {
                return Err(Failure::usage(
                    "for a rewind, --at must be a time, a bookmark, a position or the id of a \
                     checkpoint",
                ));
            }
        };
        let locate = async |when: &When| {
            let located = client.locate(worker, when, None).await?;
            if !self.nearest {
                located.require_exact(format!("rewind worker {worker}"))?;
            }
            Ok::<_, ClientError>(located)
        };
        let to = locate(&when).await?;
        if let Some(warning) = to.warning() {
            context.output.warn(&warning);
        }
        if client.is_before_deploy(worker, &to).await? {
            context.output.warn(&format!(
                "warning: those files are from before the last deploy. The current version starts on them, and repeats its migrations. \
                 To go back to the previous version with its files: dos-cluster deploy --ssh HOST,HOST --rollback {}",
                crate::quote::argument(&worker.to_string())
            ));
        }
        if self.yes {
            return Ok(to);
        }
        let question = format!(
            "Kill the program of worker {worker}, and start it on its files as of {}",
            exact_time(to.unix_ms)
        );
        confirm(context, &question, &[&worker.to_string()]).await?;
        Ok(locate(&to.asked).await?)
    }
}

async fn rewind(
    client: &Client,
    worker: &WorkerRef,
    to: &Located,
) -> Result<(pb::Rewound, When), ClientError> {
    let progress = Progress::byte_counter(format!("rewind {worker}"));
    let id = client
        .begin_rewind(worker, to, whoami("dos-cluster worker rewind"))
        .await?;
    client
        .await_rewind(worker, id, |bytes| progress.set(bytes))
        .await
}
