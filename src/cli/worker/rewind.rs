//! `dos-cluster worker rewind`.

use clap::Args;
use serde::Serialize;

use crate::{
    cli::{confirm::confirm, when},
    client::{
        Client, Effect, ErrorKind,
        history::{When, exact_time},
    },
    console::{Context, Exit, Failure, Progress, fields, output::whoami},
    domain::WorkerRef,
    env::time,
    health::words::quoted,
    pb,
};

/// Have a worker of `run` go on with the files that it had at an earlier time; it can be undone
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster worker rewind shop/db --at '10m ago'
  dos-cluster worker rewind shop/db --at 2026-12-26T09:14:00Z --yes

The program goes on while the servers copy the old files. Then it is killed, and `run` starts it again on them, which this command waits for.
Standbys follow. What
came after that time stays in the history, and the command prints how to get it back. To look first, use `dos-cluster restore --copy`.

Exit code 4 if the time is out of reach, or the rewind is not confirmed.")]
pub(super) struct Rewind {
    /// The worker
    #[arg(value_name = "JOB/WORKER")]
    worker: WorkerRef,
    /// The time: '10m ago', '09:14' or '2026-12-26 09:14:30' in local time, or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = when::when)]
    at: When,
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
        let mut to = client.locate(worker, self.at, None).await?;
        if !self.yes {
            let question = format!(
                "Kill the program of worker {worker}, and start it on its files as of {}",
                exact_time(to.unix_ms)
            );
            confirm(context, &question, &[&name]).await?;
            to = client
                .locate(worker, When::At(to.asked_unix_ms), None)
                .await?;
        }
        let end_of_flags = if name.starts_with('-') { "-- " } else { "" };
        let argument = format!("{end_of_flags}{}", quoted(&name));
        let goes_on = |failure: Failure| Failure {
            effect: Some(Effect::Unknown),
            ..failure.try_next(format!(
                "dos-cluster worker show {argument}, because the servers may still carry it out"
            ))
        };
        let progress = Progress::byte_counter(format!("rewind {worker}"));
        let by = whoami("dos-cluster worker rewind");
        let done = match client.begin_rewind(worker, to, by).await {
            Ok(id) => {
                client
                    .await_rewind(worker, id, |bytes| progress.set(bytes))
                    .await
            }
            Err(error) => Err(error),
        };
        drop(progress);
        let done = done.map_err(|error| match error.kind() {
            ErrorKind::Rejected => error.into(),
            _ => goes_on(error.into()),
        })?;
        if time::timeout(context.timeout, await_restart(&client, worker, done.epoch))
            .await
            .is_err()
        {
            context
                .output
                .talk("note: the program does not serve yet; `run` is starting it on those files");
        }
        let undo_at = exact_time(done.undo_unix_ms);
        let rewound = Rewound {
            undo: match end_of_flags {
                "" => format!("dos-cluster worker rewind {argument} --at {undo_at}"),
                _ => format!("dos-cluster worker rewind --at {undo_at} {argument}"),
            },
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
        Ok(Exit::Done)
    }
}

/// Waits until a live holder has taken the worker over after the rewind, and its program serves. Until then clients may see the old files.
async fn await_restart(client: &Client, worker: &WorkerRef, rewound_epoch: u64) {
    let _progress = Progress::spinner("restarting the program");
    while let Ok(Some(pb::WorkerStat {
        lease: Some(lease),
        epoch,
        ..
    })) = client.stat_worker(worker).await
    {
        let is_alive =
            |it: &pb::Runner| it.seen_unix_ms.saturating_add(it.lease_ms) > time::unix_millis();
        // A holder of release 0.1.0 reports no stage.
        let serves = lease
            .program()
            .is_none_or(|it| it.stage() >= pb::ProgramStage::Serving);
        if !lease.holder.as_ref().is_some_and(is_alive) || epoch > rewound_epoch && serves {
            return;
        }
        time::sleep(time::Duration::from_millis(20)).await;
    }
}
