//! `dos-cluster worker switchover`.

use std::time::Duration;

use clap::Args;
use serde::Serialize;

use crate::{
    console::{
        Context, Exit, Failure, Progress, arguments::positive_duration, fields, signals::Signals,
    },
    domain::WorkerRef,
    env::time::{self, Instant},
    operations,
};

/// Move the program of a worker of `run` to a standby, and wait until it serves there
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster worker switchover shop/db
  dos-cluster worker switchover shop/db --to host2

The primary stops the program gracefully, and becomes a standby. New connections to published
ports wait meanwhile. The program serves when its --check has passed and it listens at its first
published port, where these are configured.

Exit code 4 if there is no standby that has caught up, or the cluster is full; nothing is stopped then.")]
pub(super) struct Switchover {
    /// The worker
    #[arg(value_name = "JOB/WORKER")]
    worker: WorkerRef,
    /// The standby's host, as `worker show` prints it; its pid may be left out [default: any that has caught up]
    #[arg(long, value_name = "HOST")]
    to: Option<String>,
    /// How long to wait until the program serves
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "10m")]
    wait: Duration,
}

#[derive(Debug, Serialize)]
struct Switched {
    worker: String,
    from: String,
    to: String,
    /// From the holder's consent until the program served.
    took_ms: u64,
}

impl Switchover {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let client = context.client()?;
        let stat = super::find(&client, &self.worker, "switch over").await?;
        super::require_program(&client, &self.worker, "switch over").await?;
        let switchover = operations::Switchover {
            client: &client,
            worker: &self.worker,
        };
        let mut signals = Signals::install()?;
        let interrupted = || {
            switchover.unfinished(
                Exit::Interrupted,
                "interrupted, but a switchover that has begun goes on".into(),
            )
        };
        let (step, from, to) = tokio::select! {
            begun = switchover.begin(stat.lease, self.to.as_deref()) => begun?,
            () = signals.next() => return Err(interrupted()),
        };

        let progress = Progress::spinner(format!("moving the program to {}", to.host));
        let began = Instant::now();
        let moved = tokio::select! {
            moved = time::timeout(self.wait, switchover.await_serving(step, &to.host)) => moved,
            () = signals.next() => return Err(interrupted()),
        };
        moved.unwrap_or_else(|_| {
            let message = format!(
                "the program did not serve on {} within {}; the switchover goes on",
                to.host,
                humantime::format_duration(self.wait)
            );
            Err(switchover.unfinished(Exit::Timeout, message))
        })?;
        drop(progress);
        let switched = Switched {
            worker: self.worker.to_string(),
            from: from.host,
            to: to.host,
            took_ms: time::millis(began.elapsed()),
        };
        context.output.show(&switched, |it| {
            fields(&[
                ("switched", it.worker.clone()),
                ("from", it.from.clone()),
                ("to", it.to.clone()),
                ("took", format!("{} ms", it.took_ms)),
            ])
        })?;
        Ok(Exit::Done)
    }
}
