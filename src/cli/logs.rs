//! `dos-cluster logs`.

use std::time::Duration;

use clap::Args;

use crate::{
    console::{Context, Exit, Failure, arguments::positive_duration, output::plain, stop_signal},
    domain::WorkerRef,
    env::time,
    ssh::{self, Entry, Selection, remote::Route},
    volume::history::exact_time,
};

/// Only a deployed program has its output in the hosts' journals. `dev` clusters deploy nothing.
fn suggest_output_of_run(failure: Failure) -> Failure {
    match failure.exit {
        Exit::Usage => failure.try_next("if you started `run` yourself, read its output there"),
        _ => failure,
    }
}

/// Show the output of a deployed program, from all its hosts
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster logs shop/web --follow
  dos-cluster logs shop/web --since 2h

Reads the hosts' systemd journals through ssh. Each line has its time and its host; with -o json
it is an object. A host that does not respond causes a warning, and --follow keeps trying it.
Exit code 3 if none responds.")]
pub(super) struct Logs {
    /// The worker
    #[arg(value_name = "JOB/WORKER")]
    worker: WorkerRef,
    /// Keep printing new lines
    #[arg(short, long)]
    follow: bool,
    /// Show only the last N lines [default: 100; with --since, all]
    #[arg(short = 'n', long, visible_alias = "tail", value_name = "N", value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    lines: Option<u32>,
    /// Show only lines that are newer than this
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    since: Option<Duration>,
    #[command(flatten)]
    route: Route,
}

impl Logs {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let selection = Selection {
            lines: self
                .lines
                .map(|it| it as usize)
                .or(self.since.is_none().then_some(100)),
            since_unix_ms: self
                .since
                .map(|it| time::unix_millis().saturating_sub(time::millis(it))),
            follows: self.follow,
        };
        let show = |entry: &Entry| {
            let line = match context.output.is_json() {
                true => serde_json::json!(entry).to_string(),
                false => format!(
                    "{} {} {}",
                    exact_time(entry.unix_us / 1000),
                    plain(&entry.host),
                    plain(&entry.message.replace('\t', "    "))
                ),
            };
            context.output.raw((line + "\n").as_bytes())
        };
        let stop = stop_signal()?;
        let logs = ssh::logs(context, &self.route, &self.worker, selection, show);
        tokio::select! {
            shown = Box::pin(logs) => shown.map_err(suggest_output_of_run)?,
            _ = stop => {}
        }
        Ok(Exit::Done)
    }
}
