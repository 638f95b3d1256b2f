//! `dos-cluster job set`: changes a job's retention, size limit and archiving, and
//! whether its workers are independent.

use clap::{ArgGroup, Args};
use serde_json::{Value, json};

use super::{
    archived, bound_in_words,
    expiry::{self, Keeps},
    how_long, kept_in_job,
};
use crate::{
    client::{Client, Floor},
    console::{Context, Exit, Failure, arguments},
    domain::{ByteSize, JobName, Rejected, Retention},
    pb,
    rules::job::space::UNLIMITED,
};

/// Set a job's retention and its size limit
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("kept").required(true).multiple(true).args(["keep_checkpoints", "keep_for", "keep_bytes", "use_defaults", "archive", "max_bytes", "independent"])))]
#[command(after_help = "\
Examples:
  dos-cluster job set wordcount --keep-checkpoints 10 --keep-for 24h
  dos-cluster job set shop --keep-for 3d --keep-bytes 20GiB
  dos-cluster job set shop --max-bytes 100GiB
  dos-cluster job set --defaults --keep-for 7d
  dos-cluster job set wordcount --use-defaults

A worker of `run` can be restored to any time within --keep-for (point-in-time recovery), as far
as --keep-bytes allows. For other workers, a checkpoint before the recovery line is deleted once
it exceeds --keep-checkpoints or --keep-for. The recovery line and newer checkpoints are always
kept. The bytes of a worker that `worker rm` has retired stay as long as --keep-for says.

A job near --max-bytes loses old history. At the limit its writes wait, as in a full cluster. The
limit can be set before the job exists, and stays when the job is removed.

If the new settings delete checkpoints, history or a removed worker that the job has now, the
command names them and asks first. Exit code 4 if that is not confirmed.")]
pub(super) struct Set {
    /// The job
    #[arg(required_unless_present = "defaults")]
    job: Option<JobName>,
    /// Set it for all jobs that have no setting of their own
    #[arg(long, conflicts_with = "job")]
    defaults: bool,
    /// Drop the job's own retention: the defaults apply again
    #[arg(long, conflicts_with_all = ["defaults", "keep_checkpoints", "keep_for", "keep_bytes"])]
    use_defaults: bool,
    /// Do not ask before deleting what the new settings no longer keep
    #[arg(long, short)]
    yes: bool,
    /// Maximum number of checkpoints before the recovery line that each worker keeps
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(..=i64::from(Retention::ALL.checkpoints)))]
    keep_checkpoints: Option<u32>,
    /// Retention window: how long history is kept, such as 24h or 7d; or `forever`
    #[arg(long, value_name = "TIME", value_parser = keep_for)]
    keep_for: Option<u64>,
    /// Maximum size of the old history of each worker of `run`, such as 20GiB; or `auto`: 1
    /// GiB, or twice the largest size of its files
    #[arg(long, value_name = "SIZE", value_parser = keep_bytes)]
    keep_bytes: Option<Bytes>,
    /// Maximum size of the whole job on each server, with its history, such as 100GiB; `none`; or
    /// `default`: the limit set with --defaults
    #[arg(long, value_name = "SIZE", value_parser = max_bytes)]
    max_bytes: Option<Bytes>,
    /// Which of the job's workers are copied to the servers' --archive
    #[arg(long, value_enum, conflicts_with = "defaults")]
    archive: Option<Archived>,
    /// The job's workers use no results of each other, so each may be restored at a checkpoint
    /// alone
    #[arg(long, value_name = "true|false", conflicts_with = "defaults")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    independent: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Archived {
    All,
    RunOnly,
}

/// Parses how long something is kept, to milliseconds.
fn keep_for(text: &str) -> Result<u64, String> {
    if text == "forever" {
        return Ok(Retention::ALL.time_ms);
    }
    let parsed = humantime::parse_duration(text);
    let kept = parsed.map_err(|error| format!("{error}; write it as 90m, 24h, 7d or forever"))?;
    u64::try_from(kept.as_millis())
        .map_err(|_| "that is too long; write `forever` instead".to_owned())
}

/// A size; `None` drops the setting.
#[derive(Debug, Clone, Copy)]
struct Bytes(Option<u64>);

fn keep_bytes(text: &str) -> Result<Bytes, String> {
    match text {
        "auto" => Ok(Bytes(None)),
        "0" => Ok(Bytes(Some(0))),
        _ => arguments::bytes(text).map(|bytes| Bytes(Some(bytes))),
    }
}

fn max_bytes(text: &str) -> Result<Bytes, String> {
    match text {
        "default" => Ok(Bytes(None)),
        "none" => Ok(Bytes(Some(UNLIMITED))),
        // A forgotten unit would delete the job's history at once.
        _ if text
            .parse()
            .is_ok_and(|bytes: u32| (1..1 << 20).contains(&bytes)) =>
        {
            Err(format!(
                "without a unit, this limit is less than 1 MiB; add a unit, as in {text}GiB"
            ))
        }
        _ => match arguments::bytes(text) {
            Ok(bytes) => Ok(Bytes(Some(bytes))),
            Err(why) => Err(format!("{why}, or as `none` or `default`")),
        },
    }
}

impl Set {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let (client, job) = (context.client()?, self.job.as_ref());
        let mut set = json!({ "job": job.map(JobName::as_str) });
        let mut lines = Vec::new();
        if !self.yes {
            let word = job.map_or("defaults", JobName::as_str);
            expiry::ask(context, &self.losses(&client).await?, word).await?;
        }

        // First, because a cluster that is not upgraded yet refuses it.
        if let Some(Bytes(bytes)) = self.max_bytes {
            let limit = client.set_max_bytes(job, bytes).await?;
            set["max_bytes"] = limit.into();
            lines.push(limit_in_words(job, limit));
        }
        if let Some((job, archive)) = job.zip(self.archive) {
            let run_only = archive == Archived::RunOnly;
            client.archive_run_only(job, run_only).await?;
            set["archive"] = archived(run_only).into();
            lines.push(format!("job {job} archives: {}", archived(run_only)));
        }
        if let Some((job, is)) = job.zip(self.independent) {
            client.set_independent(job, is).await?;
            set["independent"] = is.into();
            let how = if is { "do not depend" } else { "depend" };
            lines.push(format!("the workers of job {job} {how} on each other"));
        }

        // Without these flags, the job keeps following the default retention.
        if self.use_defaults
            || self.keep_checkpoints.is_some()
            || self.keep_for.is_some()
            || self.keep_bytes.is_some()
        {
            lines.push(self.set_retention(&client, &mut set).await?);
        }
        context.output.show(&set, |_| lines.join("\n"))?;
        Ok(Exit::Done)
    }

    /// What the jobs have now, and lose with these settings.
    async fn losses(&self, client: &Client) -> Result<Vec<String>, Failure> {
        let listed = client.list_jobs(self.job.as_ref(), Floor::Linearizable);
        let listed = match listed.await {
            // A limit can be set before the job exists.
            Err(error) if matches!(error.rejected(), Some(Rejected::UnknownJob { .. })) => {
                return Ok(Vec::new());
            }
            listed => listed?,
        };
        let mut losses = Vec::new();
        for job in &listed.jobs {
            let mut new = self.applied_to(job);
            if self.use_defaults {
                // Without values this changes nothing, and returns the defaults.
                new.retention = client.set_retention(None, None, None).await?;
                new.keep_bytes = listed.default_keep_bytes;
            }
            losses.extend(expiry::losses_by_settings(client, job, new).await?);
        }
        Ok(losses)
    }

    /// A job's settings with the given values.
    fn applied_to(&self, job: &pb::JobStat) -> Keeps {
        let mut new = Keeps::of(job);
        if !self.defaults || !job.own_retention {
            let Retention {
                checkpoints,
                time_ms,
            } = new.retention;
            new.retention = Retention {
                checkpoints: self.keep_checkpoints.unwrap_or(checkpoints),
                time_ms: self.keep_for.unwrap_or(time_ms),
            };
            new.keep_bytes = self.keep_bytes.map_or(new.keep_bytes, |it| it.0);
        }
        new.max_bytes = self.max_bytes.map_or(new.max_bytes, |it| it.0);
        new
    }

    /// Adds the retention that applies now to `set`, and returns it in words.
    async fn set_retention(&self, client: &Client, set: &mut Value) -> Result<String, Failure> {
        let job = self.job.as_ref();
        // First, because a cluster that is not upgraded yet refuses it.
        if let Some(Bytes(bytes)) = self.keep_bytes {
            client.set_keep_bytes(job, bytes).await?;
        }
        let retention = match job {
            Some(job) if self.use_defaults => client.reset_retention(job).await?,
            job => {
                client
                    .set_retention(job, self.keep_checkpoints, self.keep_for)
                    .await?
            }
        };
        let listed = client.list_jobs(job, Floor::Linearizable).await?;
        let keep_bytes = match job {
            Some(_) => listed.jobs.first().and_then(|job| job.keep_bytes),
            None => listed.default_keep_bytes,
        };

        let keep_for_ms = Some(retention.time_ms).filter(|time| *time != Retention::ALL.time_ms);
        set["keep_checkpoints"] = retention.checkpoints.into();
        set["keep_for_ms"] = keep_for_ms.into();
        set["keep_bytes"] = keep_bytes.into();

        let has_checkpoints = job.is_none()
            || self.keep_checkpoints.is_some()
            || listed.jobs.iter().any(|job| job.has_checkpoints);
        let who = match job {
            Some(job) => format!("job {job} keeps"),
            None => "jobs without a setting of their own keep".to_owned(),
        };
        Ok(format!(
            "{who} {} {}{}",
            kept_in_job(has_checkpoints.then_some(retention.checkpoints)),
            how_long(retention.time_ms),
            bound_in_words(keep_bytes)
        ))
    }
}

fn limit_in_words(job: Option<&JobName>, limit: Option<u64>) -> String {
    let who = match job {
        Some(job) => format!("job {job}"),
        None => "each job without a limit of its own".to_owned(),
    };
    match limit {
        Some(bytes) => format!("{who} may take {} on each server", ByteSize(bytes)),
        None => format!("{who} may take any amount of space"),
    }
}
