//! `dos-cluster restore`: restores a worker's files from the cluster.

mod job;
mod legacy;
mod plan;

use std::{collections::BTreeMap, path::PathBuf};

use clap::{ArgGroup, Args};
use serde::Serialize;

use legacy::Legacy;

use super::when::{self, At};
use crate::{
    cli::{consent, worker_name::Named},
    client::{
        Client,
        replay::Refusal,
        restore::{
            RefusalReason, RefusedPath, RestoreOptions, RestorePhase, RestoreProgress,
            RestoreReport, refusal,
        },
    },
    console::{
        Column, Context, Exit, Failure, Progress,
        arguments::{self, PathRule},
        counted,
        exit::or_what_is_there,
        fields, or_dash,
        output::{plain, whoami},
        table,
    },
    domain::{Addresses, ByteSize, JournalKind, RestorePoint, WorkerName, WorkerRef},
    env::sync::Mutex,
    mirror, pb,
    volume::history::{Earlier, exact_time},
};

/// Restore a worker's files from the cluster into a directory
///
/// Takes the worker over, or all workers of a job, unless --copy is given. The files are verified, and appear all at once or not at all.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("who").required(true).args(["name", "worker", "all"])))]
#[command(mut_arg("worker", |it| it.required_unless_present("all")))]
#[command(after_help = "\
Examples:
  dos-cluster restore --job wordcount --worker w1 --to /var/lib/w1
  dos-cluster restore --job wordcount --worker w1 --to /var/lib/w1 --at line
  dos-cluster restore wordcount/w1 --rollback 1 --to /var/lib/w1
  dos-cluster restore shop/db --copy --at '10m ago' --to ./then
  dos-cluster restore --job tour --worker w1 --to ./w1 --map /tmp/w1=state
  dos-cluster restore --job wallaroo --worker worker2 --to /tmp \\
    --control 10.0.0.7:3131 --data 10.0.0.7:3132
  dos-cluster restore --job wallaroo --all --to /tmp

With --copy, nobody is fenced and nothing changes in the cluster. For point-in-time recovery of a
worker of `run`, give a time in its retention window, which `dos-cluster worker show` prints as
RETENTION WINDOW FROM: '10m ago', '09:14' or '2026-12-26 09:14:30' in local time, or RFC 3339.

The latest state of a worker whose directory is scanned, as in Python, is its newest checkpoint.

Otherwise it first fences the old instance of the worker, which can then write
nothing more. With --at line or --at ID the journals in the cluster are truncated there, too, so
that the new instance continues exactly from the restored state. Everything after that is gone for
good. The command asks before it discards checkpoints for an --at ID, and before it fences an
instance that is alive; a script must give --yes. One worker of several cannot go back to a
checkpoint alone, unless `job set --independent` has allowed it.

Exit code 6 if anything does not verify; 4 if the request does not fit what the cluster holds, such
as an unknown --worker or --prefix; 1 if files in the directory are in the way, or the disk is too
small. Until the old instance is fenced, a failure leaves it running.

After `job rollback`, give --rollback with the rollback epoch that it has printed. Such a restore
discards nothing: it is refused with exit code 4 once the worker has resumed elsewhere.

With --all, the job is first rolled back as by `job rollback`. Then the members that the checkpoint consists of are restored. Stop
all members before that. Those that have a directory for themselves get DIR/WORKER.

A worker counts as a legacy one if it has journals P.journal and P.evlog.journal, where P is
APP-WORKER. Its files are put into the directory under their own names. Other workers may share
that directory: only files of this worker are replaced, and only with --force. The legacy
protocol has no fencing, so a process of the old instance that is still alive may connect again
and write: make sure that it is dead. If other workers of the job live, restore a legacy worker
with --at latest: they do not roll back to the recovery line. If the whole job is lost, use
--all.

Files that root restores get the owner of the directory, or of its nearest existing parent if it
is new. A directory that cannot be replaced itself, such as a volume, stays, and gets the new
content.")]
pub(super) struct Restore {
    #[command(flatten)]
    named: Named,
    /// Restore all workers of the job
    #[arg(long, conflicts_with_all = ["control", "data"])]
    all: bool,
    /// With --all: if the job has never completed a checkpoint, empty its members' journals
    #[arg(long, conflicts_with_all = ["name", "worker", "at", "dry_run"])]
    allow_empty: bool,
    /// With --all: leave out the job's workers of `run`, instead of refusing the job
    #[arg(long, conflicts_with_all = ["name", "worker"])]
    skip_run_workers: bool,
    /// Directory for the files; it must be empty or missing
    #[arg(long, value_name = "DIR", value_parser = arguments::local_path())]
    to: PathBuf,
    /// Only copy the files: the worker keeps running, and nothing changes in the cluster
    #[arg(long, conflicts_with_all = ["all", "control", "data", "dry_run"])]
    copy: bool,
    /// State to restore: everything durable, the job's recovery line, a checkpoint, or with --copy
    /// a time or bookmark; without --copy the journals in the cluster are truncated there, too
    /// [default: latest; with --all, line]
    #[arg(long, value_name = "latest|line|ID|TIME|NAME", value_parser = when::at)]
    at: Option<At>,
    /// Take the closest earlier state if the cluster lacks the one at the time of --at, or the one that a legacy worker's job needs
    #[arg(long)]
    nearest: bool,
    /// Restore the state of the rollback with this rollback epoch, as `job rollback` printed it;
    /// refused if that rollback is over
    #[arg(long, value_name = "EPOCH", conflicts_with_all = ["all", "at", "copy"])]
    rollback: Option<u64>,
    /// Only this file or directory of a worker of `run` or `job.resume`, relative to the worker's directory; may be repeated
    #[arg(long, value_parser = arguments::inner_path(), requires = "copy", conflicts_with = "force")]
    path: Vec<PathBuf>,
    /// Fetch only from this member, given by its number or its client address; needs space for the journals beside the files
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Replace the content of the directory; refused if other workers have files there
    #[arg(long)]
    force: bool,
    /// Treat paths in the journals that begin with OLD as if they began with NEW, below the directory; may be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = arguments::path_rule_parser())]
    map: Vec<PathRule>,
    /// Application to restore, if a legacy worker has journals of several
    #[arg(long, value_name = "APP")]
    prefix: Option<String>,
    /// Restore it as a native worker, with a directory of its own, even if its journals are named like a legacy worker's
    #[arg(long, conflicts_with_all = ["prefix", "control", "data"])]
    native: bool,
    /// New address of a legacy worker's control channel, for its file and for the cluster
    #[arg(long, value_name = "HOST:PORT")]
    control: Option<String>,
    /// New address of a legacy worker's data channel, for its file and for the cluster
    #[arg(long, value_name = "HOST:PORT")]
    data: Option<String>,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before later checkpoints are discarded, or a running instance is fenced
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, Serialize)]
struct Summary {
    directory: String,
    worker: String,
    epoch: u64,
    checkpoint: Option<String>,
    /// Of a copy at a time: when its files were last changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    at_unix_ms: Option<u64>,
    /// Whether nobody was fenced.
    copy: bool,
    log_index: u64,
    files: u64,
    bytes: u64,
    elapsed_ms: u128,
    journals: Vec<JournalRow>,
    refused: Vec<Refused>,
    torn: Vec<Torn>,
    /// Directories that could not be removed.
    left: Vec<String>,
    /// Only for a legacy worker.
    #[serde(skip_serializing_if = "Option::is_none")]
    legacy: Option<Legacy>,
}

#[derive(Debug, Serialize)]
struct JournalRow {
    journal: String,
    kind: &'static str,
    bytes: u64,
    records: u64,
    unknown_records: u64,
    /// The worker has released the bytes before this offset.
    released: u64,
    /// Bytes from each member, by client address.
    members: BTreeMap<String, u64>,
}

#[derive(Debug, Serialize)]
struct Refused {
    journal: String,
    path: String,
    offset: u64,
    why: String,
    records: u64,
    /// Whether a path rule would help.
    #[serde(skip)]
    unmapped: bool,
}

#[derive(Debug, Serialize)]
struct Torn {
    journal: String,
    at: u64,
    bytes: u64,
    cut: bool,
}

impl Restore {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let client = context.client()?;
        let by = whoami("dos-cluster restore");
        match self.named.worker_if_any() {
            Some(it) => Box::pin(self.one(context, &client, it.worker, by)).await,
            None => Box::pin(self.whole_job(context, &client, by)).await,
        }
    }

    async fn one(
        self,
        context: &Context,
        client: &Client,
        worker: WorkerName,
        by: String,
    ) -> Result<Exit, Failure> {
        let (is_dry, is_copy, only) = (self.dry_run, self.copy, self.path.clone());
        let worker = WorkerRef {
            job: self.named.job(),
            worker,
        };
        let (point, when) = At::resolve(self.at.clone(), client, &worker, is_copy).await?;
        if when.is_some() && !is_copy {
            return Err(needs_copy());
        }
        let (rollback_epoch, nearest) = (self.rollback, self.nearest);
        let options = self.options(&worker, point, by)?;
        if is_dry {
            return Box::pin(dry_run(context, client, options, rollback_epoch)).await;
        }

        let earlier = when.map(|when| Earlier {
            when,
            until_unix_ms: None,
            nearest,
        });
        let request = async |consent| {
            let drawn = Drawn::new(&worker);
            let draw = |progress| drawn.draw(progress);
            let options = RestoreOptions {
                consent,
                ..options.clone()
            };
            match rollback_epoch {
                Some(epoch) => {
                    let restored = client.restore_after_rollback(options, epoch, &draw);
                    restored.await.map(|it| (it, None))
                }
                None if is_copy => {
                    client
                        .restore_copy(options, (earlier.clone(), &only), &draw)
                        .await
                }
                None => client.restore(options, &draw).await.map(|it| (it, None)),
            }
        };
        let restored = consent::ask_if_needed(context, options.consent, request).await?;

        let (report, located) = match restored {
            Ok(restored) => restored,
            Err(error) => return Err(or_what_is_there(client, error).await),
        };
        if let Some(warning) = located.as_ref().and_then(|it| it.warning()) {
            context.output.warn(&warning);
        }
        let summary = Summary {
            at_unix_ms: located.map(|it| it.unix_ms),
            copy: is_copy,
            ..Summary::of(&worker, report)?
        };
        if !is_copy {
            say_if_it_runs_again(context, client, &worker).await;
        }
        context.output.show(&summary, text)?;
        verdict(context, std::slice::from_ref(&summary))
    }

    fn options(
        self,
        worker: &WorkerRef,
        point: RestorePoint,
        by: String,
    ) -> Result<RestoreOptions, Failure> {
        let addresses = [("control", self.control), ("data", self.data)];
        let addresses = addresses.into_iter();
        let addresses: BTreeMap<_, _> = addresses
            .filter_map(|(role, address)| Some((role.to_owned(), address?)))
            .collect();
        let endpoint = match addresses.is_empty() {
            true => None,
            false => Some(Addresses::new(addresses).map_err(|error| {
                Failure::usage(format!("cannot restore worker {worker}: {error}"))
            })?),
        };
        Ok(RestoreOptions {
            point,
            from: self.from,
            force: self.force,
            map: self.map.iter().map(utf8_rule).collect::<Result<_, _>>()?,
            prefix: self.prefix,
            native: self.native,
            nearest: self.nearest,
            endpoint,
            consent: consent::for_takeover(self.yes),
            ..RestoreOptions::new(worker.clone(), self.to, by)
        })
    }
}

async fn dry_run(
    context: &Context,
    client: &Client,
    mut options: RestoreOptions,
    rollback_epoch: Option<u64>,
) -> Result<Exit, Failure> {
    let worker = options.worker.clone();
    if let Some(epoch) = rollback_epoch {
        options.point = client.rollback_point(&worker, epoch).await?;
    }
    let planned = match client.plan_restore(options).await {
        Ok(planned) => planned,
        Err(error) => return Err(or_what_is_there(client, error).await),
    };
    if let Some(to) = planned.checkpoint {
        consent::warn_in_dry_run(context, client, &worker, to).await?;
    }
    plan::show(context, &worker, planned)
}

fn needs_copy() -> Failure {
    Failure::usage(
        "--at with a bookmark or a time needs --copy, and works for only one worker at a time. \
         Any other restore takes `latest`, `line` or the id of a checkpoint",
    )
    .try_next("the same with --copy, to get the files of that time")
    .try_next(
        "dos-cluster worker rewind JOB/WORKER --at TIME, to return the worker itself to that \
         time",
    )
}

/// Says so if the fence of a restore does not last, because a host of `run` stands by.
async fn say_if_it_runs_again(context: &Context, client: &Client, worker: &WorkerRef) {
    let Ok(Some(pb::WorkerStat {
        lease: Some(lease), ..
    })) = client.stat_worker(worker).await
    else {
        return;
    };
    let holder = lease.holder.iter().filter(|holder| holder.guarded);
    if let Some(runner) = holder.chain(&lease.standbys).next() {
        context.output.talk(&format!("note: {} has --standby, so it starts the program again unless it is stopped; --copy gives the files without a restart", plain(&runner.host)));
    }
}

/// Says what to know about the restored workers, and fails if not all of their paths could be restored.
fn verdict(context: &Context, summaries: &[Summary]) -> Result<Exit, Failure> {
    for summary in summaries {
        say_torn(context, summary);
        for row in summary.journals.iter().filter(|it| it.released > 0) {
            context.output.talk(&format!(
                "note: the worker has released journal {} up to offset {}, so its file has zeros \
                 before that",
                row.journal, row.released
            ));
        }
        if let Some(legacy) = &summary.legacy {
            legacy.say(context, &summary.worker);
        }
        for left in &summary.left {
            let note = format!("note: {left} is of no use any more and could not be removed");
            context.output.talk(&note);
        }
    }
    summaries.iter().try_for_each(require_known_records)?;
    let mut incomplete = summaries
        .iter()
        .filter(|summary| !summary.refused.is_empty());
    let Some(Summary {
        worker, refused, ..
    }) = incomplete.next()
    else {
        return Ok(Exit::Done);
    };
    let refusal = refusal(refused.len(), &refused[0].path, &refused[0].why);
    let message = format!("restore of worker {worker} is not complete: {refusal}");
    let failure = Failure::error(message);
    Err(if refused.iter().any(|refused| refused.unmapped) {
        failure.try_next(
            "the same with --force and --map OLD=NEW, to map the recorded path OLD \
            to a path NEW inside the --to directory",
        )
    } else {
        failure
    })
}

pub(super) fn utf8_rule(rule: &PathRule) -> Result<(String, String), Failure> {
    let text = |bytes: &[u8]| {
        String::from_utf8(bytes.to_vec()).map_err(|_| {
            let shown = bytes.escape_ascii();
            Failure::usage(format!(
                "cannot use --map with {shown}: the path is not UTF-8"
            ))
        })
    };
    Ok((text(&rule.old)?, text(&rule.new)?))
}

/// The progress bar of the current phase.
pub(super) struct Drawn {
    /// The worker, or the job.
    who: String,
    bar: Mutex<Option<(RestorePhase, Progress)>>,
}

impl Drawn {
    pub(super) fn new(who: &impl ToString) -> Self {
        Self {
            who: who.to_string(),
            bar: Mutex::default(),
        }
    }

    pub(super) fn draw(&self, progress: RestoreProgress) {
        let mut bar = self.bar.lock();
        match &*bar {
            Some((phase, drawn)) if *phase == progress.phase => {
                drawn.set(progress.bytes_done);
                return;
            }
            _ => {}
        }
        *bar = None; // cleared before the next one is drawn
        let (who, total) = (&self.who, progress.bytes_total);
        let next = match progress.phase {
            RestorePhase::TakingOver => Progress::spinner(format!("take {who} over")),
            RestorePhase::Fetching => Progress::bytes(total, format!("fetch {who}")),
            RestorePhase::Replaying => Progress::bytes(total, format!("replay {who}")),
            RestorePhase::Finishing => Progress::spinner(format!("sync and rename {who}")),
        };
        next.set(progress.bytes_done);
        *bar = Some((progress.phase, next));
    }
}

impl Refused {
    fn of(refused: RefusedPath) -> Self {
        Self {
            journal: refused.journal.to_string(),
            path: refused.path,
            offset: refused.offset.0,
            unmapped: refused.why == RefusalReason::Path(Refusal::Unmapped),
            why: refused.why.to_string(),
            records: refused.records,
        }
    }
}

impl Summary {
    /// Also forgets as what the files were mirrored: they belong to the new incarnation now, so a mirror of them starts anew.
    fn of(worker: &WorkerRef, report: RestoreReport) -> Result<Self, Failure> {
        mirror::forget(&report.directory, worker)?;
        let journals = report.journals.iter();
        let raw = journals.filter(|journal| journal.kind == JournalKind::Raw);
        let raw = raw.count() as u64; // each is a file by itself
        Ok(Self {
            directory: report.directory.display().to_string(),
            worker: worker.to_string(),
            epoch: report.epoch.0,
            checkpoint: report.checkpoint.map(|id| id.to_string()),
            at_unix_ms: None,
            copy: false,
            log_index: report.log_index,
            files: report.files + raw,
            bytes: report.journals.iter().map(|journal| journal.bytes).sum(),
            elapsed_ms: report.elapsed.as_millis(),
            journals: report
                .journals
                .into_iter()
                .map(|journal| JournalRow {
                    journal: journal.name.to_string(),
                    kind: journal.kind.as_str(),
                    bytes: journal.bytes,
                    records: journal.records,
                    unknown_records: journal.unknown_records,
                    released: journal.released.0,
                    members: journal.members,
                })
                .collect(),
            refused: report.refused.into_iter().map(Refused::of).collect(),
            legacy: report.legacy.map(Legacy::of),
            left: report
                .left
                .iter()
                .map(|path| path.display().to_string())
                .collect(),
            torn: report
                .torn
                .into_iter()
                .map(|torn| Torn {
                    journal: torn.journal.to_string(),
                    at: torn.at.0,
                    bytes: torn.bytes,
                    cut: torn.cut,
                })
                .collect(),
        })
    }
}

fn text(summary: &Summary) -> String {
    let fetched = summary.journals.iter().flat_map(|row| row.members.values());
    let mut header = vec![
        (
            if summary.copy { "copied" } else { "restored" },
            format!("{} into {}", summary.worker, summary.directory),
        ),
        ("epoch", summary.epoch.to_string()),
        ("checkpoint", or_dash(summary.checkpoint.as_ref())),
        ("files", summary.files.to_string()),
        (
            "downloaded",
            format!("{} in {} ms", ByteSize(fetched.sum()), summary.elapsed_ms),
        ),
    ];
    if let Some(unix_ms) = summary.at_unix_ms {
        header.insert(1, ("as of", exact_time(unix_ms)));
    }
    if let Some(legacy) = &summary.legacy {
        header.push(("starts from", legacy.rolls_back_to.clone()));
    }
    let header = fields(&header);
    let columns: &[Column<JournalRow>] = &[
        ("journal", |row| row.journal.clone()),
        ("kind", |row| row.kind.to_owned()),
        ("tail", |row| row.bytes.to_string()),
        ("records", |row| {
            or_dash((row.kind != JournalKind::Raw.as_str()).then_some(row.records))
        }),
        ("from", |row| {
            let members = row.members.iter();
            let members =
                members.map(|(address, bytes)| format!("{address} ({})", ByteSize(*bytes)));
            members.collect::<Vec<_>>().join(" ")
        }),
    ];
    let mut shown = format!("{header}\n{}", table(&summary.journals, columns));
    if !summary.refused.is_empty() {
        let columns: &[Column<Refused>] = &[
            ("refused path", |refused| refused.path.clone()),
            ("journal", |refused| refused.journal.clone()),
            ("offset", |refused| refused.offset.to_string()),
            ("why", |refused| refused.why.clone()),
        ];
        shown.push_str("\n\n");
        shown.push_str(&table(&summary.refused, columns));
    }
    shown
}

/// Fails if the replay has skipped a record, whose change the files then lack.
fn require_known_records(summary: &Summary) -> Result<(), Failure> {
    let Some(row) = summary.journals.iter().find(|it| it.unknown_records > 0) else {
        return Ok(());
    };
    let message = format!(
        "restore of worker {} is not complete: journal {} has {} with a version or an operation \
         that this release does not know",
        summary.worker,
        row.journal,
        counted(row.unknown_records, "record")
    );
    Err(Failure::error(message).try_next("the release that has written the journal"))
}

fn say_torn(context: &Context, summary: &Summary) {
    for torn in &summary.torn {
        let Torn {
            journal,
            at,
            bytes,
            cut,
        } = torn;
        let bytes = counted(*bytes, "byte");
        let what = if summary.copy {
            "it was left out"
        } else if *cut {
            "it was cut off, here and in the cluster"
        } else {
            "a checkpoint covers it, so it was left"
        };
        context.output.talk(&format!(
            "note: the last record of journal {journal}, {bytes} at {at}, is incomplete: {what}"
        ));
    }
}
