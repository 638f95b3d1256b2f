//! `dos-cluster mirror`: streams the journal files that a worker writes by itself to the cluster.

mod metrics;
mod report;

use std::path::PathBuf;

use clap::Args;

use super::metrics::MetricsListen;
use crate::{
    cli::worker_name::Named,
    console::{
        Context, Exit, Failure, arguments,
        log::{self, LogFormatArgument},
        output,
        signals::Signals,
    },
    domain::{JournalKind, WorkerRef},
    env::time,
    mirror::{
        DirMirror, IN_USE_PATIENCE, MirrorError, MirrorOptions, MirrorSettings, NamePattern, Step,
        preview,
    },
};
use report::Reporter;

/// Stream growing journal files of a directory to the cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster mirror --job wallaroo --worker worker1 /var/lib/wallaroo
  dos-cluster mirror --job wallaroo --worker worker1 /var/lib/wallaroo \\
    --metrics-listen 127.0.0.1:7460
  dos-cluster mirror --job wallaroo --worker worker1 /var/lib/wallaroo --once

New files are mirrored as they appear. After an outage of either side, each file continues where the cluster's journal \
ends. Only files that grow can be mirrored: one that is shorter than its journal, differs from it, or is changed in place \
is refused, and so is one that another process is streaming. The other files continue, and the exit code is 4: at the \
end, or once no file can continue. It is 4 too if a file that matches the pattern cannot be mirrored at all; -o json lists \
these under \"skipped\". \
At SIGTERM or SIGINT, the mirror copies what the files have at that moment, reads them again to check the copies, and ends. \
Exit code 8 if the copying takes longer than --timeout, or at a second signal.

When the worker is taken over, the mirror stops with exit code 4, and so does every later mirror of this directory: \
the file .dos-mirror-WORKER@JOB in it records the epoch and the cluster that it was mirrored to. A directory that cannot \
be written is mirrored without that record, unless the worker was ever taken over; --state-dir keeps the record elsewhere. \
While its job is stopped, the mirror waits, and it goes on after `job start`; with --once it exits with 4.

With --delete, a file that is removed from the directory is not an error, and its journal is removed
too, with earlier checkpoints that cover it, unless the recovery line or a newer checkpoint needs
it. `checkpoint commit --files-in DIR` leaves such journals out. Only a journal whose bytes all came
from this very directory is removed, so the journals of another host stay: --dry-run shows both
kinds. While the directory has no file to mirror, nothing is removed.

If several workers share a directory, run one mirror for each, with a pattern such as --journal '*-worker2*.journal'. \
Without --kind, a file *.journal other than *.evlog.journal must consist of file operations, as Wallaroo writes them, and is \
refused otherwise. Give --kind raw for any other file of such a name.")]
#[command(allow_missing_positional = true)]
pub(super) struct Mirror {
    #[command(flatten)]
    named: Named,
    /// Directory of the files
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Pattern for the names of journal files: * matches any characters, ? matches one
    #[arg(long, value_name = "GLOB", default_value = "*.journal")]
    journal: NamePattern,
    /// How a restore treats the files: `ops` replays them as file operations, `raw` only writes them back [default: ops for
    /// *.journal except *.evlog.journal, otherwise raw]
    #[arg(long, value_parser = arguments::journal_kind, value_name = "ops|raw")]
    kind: Option<JournalKind>,
    /// Copy the files as they are now, wait until everything is durable, and end
    #[arg(long)]
    once: bool,
    /// Also remove the journals of files that are gone from the directory, once no checkpoint from the recovery line on needs them
    #[arg(long)]
    delete: bool,
    /// Show which journals --delete would remove, and do nothing
    #[arg(long, requires = "delete")]
    dry_run: bool,
    /// Also stream journals that another process is streaming, and fence that process
    #[arg(long)]
    steal: bool,
    /// Continue even if the worker was taken over, or mirrored to another cluster, since this directory was last mirrored; needed
    /// only once
    #[arg(long)]
    adopt: bool,
    /// Directory for the mirror's own files, which record the epoch and what was sent [default: DIR]
    #[arg(long, value_name = "PATH")]
    state_dir: Option<PathBuf>,
    #[command(flatten)]
    metrics: MetricsListen,
    #[command(flatten)]
    pub(super) format: LogFormatArgument,
}

impl Mirror {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let client = context.client()?;
        let worker = self.named.worker();
        let options = self.options(&worker);
        let settings = MirrorSettings {
            delete: self.delete,
            state_dir: self.state_dir.clone(),
        };
        if self.dry_run {
            let (gone, unseen) = preview(&client, &options, &settings).await?;
            return report::show_gone(context, &gone, &unseen);
        }
        // On a terminal, lines must take turns with the progress bar.
        if !self.once && !output::stderr_is_terminal() {
            log::never_block()?;
        }
        let mut signals = Signals::install()?;
        let listener = self.metrics.bind(context).await?;
        let mut mirror = DirMirror::start_with(&client, options, settings);
        let view = mirror.view();
        let shown = view.clone();
        let serving =
            listener.serve(move || metrics::text(&shown.snapshot(), shown.refused_count()));
        let mut reporter = Reporter::new(context, worker, view);
        let ended = loop {
            tokio::select! {
                biased;
                step = mirror.next() => match step {
                    Ok(Step::News) => reporter.news(),
                    Ok(Step::Ended) => break Ok(Ended::Through),
                    Err(error) => break Err(error),
                },
                () = reporter.tick() => {}
                () = signals.next() => break drain(context, &mut mirror, &mut signals).await,
            }
        };
        drop(serving);
        let is_late = matches!(ended, Ok(Ended::Late));
        reporter.finish(is_late, ended.err())
    }

    fn options(&self, worker: &WorkerRef) -> MirrorOptions {
        MirrorOptions {
            worker: worker.clone(),
            directory: self.directory.clone(),
            pattern: self.journal.clone(),
            kind: self.kind,
            once: self.once,
            steal: self.steal,
            adopt: self.adopt,
            patience: IN_USE_PATIENCE,
        }
    }
}

/// How a mirror ended, if not by its own fault.
enum Ended {
    /// What the files had is durable.
    Through,
    /// Some of it is not known to be durable, and was not waited for any longer.
    Late,
}

/// Ends the mirror after a signal: waits until what the files have now is durable. Gives up at a second signal, and after
/// `--timeout` unless a file is being compared, which takes as long as the file is large.
async fn drain(
    context: &Context,
    mirror: &mut DirMirror,
    signals: &mut Signals,
) -> Result<Ended, MirrorError> {
    mirror.stop();
    let view = mirror.view();
    let overdue = async {
        let mut compared = None;
        loop {
            time::sleep(context.timeout).await;
            let now = view.comparison();
            if std::mem::replace(&mut compared, now) == now {
                break;
            }
        }
    };
    tokio::select! {
        biased;
        ended = mirror.ended() => ended.map(|()| Ended::Through),
        () = signals.next() => Ok(Ended::Late),
        () = overdue => Ok(Ended::Late),
    }
}
