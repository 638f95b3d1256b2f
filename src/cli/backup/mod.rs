//! `dos-cluster backup`: copies of a whole cluster, for the day when no machine is left.

mod one_worker;
mod summary;

use std::path::{Path, PathBuf};

use clap::{
    ArgGroup, Args, Subcommand,
    builder::{PathBufValueParser, TypedValueParser},
};

use crate::{
    backup::{
        Source, directory,
        s3::{self, Address, Bucket, Condition, Stored},
        workers,
    },
    console::{
        Context, Exit, Failure,
        arguments::{local_path, looks_like_url},
        signals::until_signal,
    },
    node::backup::{self, OldCluster},
};
use summary::Summary;

/// Make, check, restore and prune backups of the cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster backup create /backups/monday
  dos-cluster backup create s3://backups/prod
  dos-cluster backup verify s3://backups/prod --restore
  dos-cluster backup restore /backups/monday --data-dir /var/lib/dos-cluster

A backup holds all journals, checkpoints and epochs as of one moment. To get back a worker's current files use `dos-cluster restore`,
which needs no backup.

S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and AWS_REGION or, for other stores than Amazon's, AWS_ENDPOINT_URL.")]
pub(super) struct Backup {
    #[command(subcommand)]
    verb: Verb,
    /// Without keys for S3, use the role of this machine or pod, which asks the cloud's metadata or token service
    #[arg(long, global = true)]
    instance_credentials: bool,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Copy everything that the running cluster holds into a directory or a bucket, as of one moment
    #[command(after_help = "\
Examples:
  dos-cluster backup create /backups/monday
  dos-cluster --endpoints n1:7420 backup create s3://backups/prod

Has everything that was acknowledged before it began. Appends go on meanwhile. If it is interrupted, or the disk is full, the same command goes
on where it stopped. A directory holds one backup, which is read once more before it is complete. A prefix in a bucket holds many, and
only data that it lacks is uploaded.")]
    Create {
        /// s3://BUCKET/PREFIX, or a directory: new, empty, or that of an interrupted backup
        #[arg(value_name = "TARGET", value_parser = location())]
        target: Location,
    },
    /// Read every byte of a backup, and compare it with its checksums; exit code 6 if it is damaged
    #[command(after_help = "\
Examples:
  dos-cluster backup verify /backups/monday
  dos-cluster backup verify s3://backups/prod --restore")]
    Verify {
        #[command(flatten)]
        from: Which,
        /// Also restore every worker, in scratch space, and tell the cluster at --endpoints, whose status shows it
        #[arg(long)]
        restore: bool,
    },
    /// List the backups in a bucket
    #[command(after_help = "Example:\n  dos-cluster backup list s3://backups/prod")]
    List {
        /// Where the backups are
        #[arg(value_name = "s3://BUCKET/PREFIX")]
        address: Address,
    },
    /// Remove old backups from a bucket, and the data that only they have
    #[command(after_help = "\
Example:
  dos-cluster backup prune s3://backups/prod --keep-daily 7 --keep-weekly 4 --dry-run

The rules apply to each cluster's backups separately. Its newest good, newest verified and newest restored backup always stay. Safe
while a backup is being made.")]
    Prune {
        /// Where the backups are
        #[arg(value_name = "s3://BUCKET/PREFIX")]
        address: Address,
        #[command(flatten)]
        keep: s3::Keep,
        /// Show what would be removed, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Restore one worker's files from a backup, or the data directory of the first node of a new cluster
    #[command(group(ArgGroup::new("target").required(true).args(["data_dir", "to"])))]
    #[command(after_help = "\
Examples:
  dos-cluster backup restore s3://backups/prod --job shop --worker db --to ./db
  dos-cluster backup restore /backups/monday --data-dir /var/lib/dos-cluster
  dos-cluster serve --data-dir /var/lib/dos-cluster --listen 0.0.0.0:7420 --advertise n1:7420 ...
  dos-cluster join n2:7420

With --to no cluster is needed, and nobody is fenced.

The node that starts from --data-dir is the only member of a new cluster; the others join it with empty directories. Workers keep
the epochs that they had at the time of the backup. One whose own files are intact sends what the backup lacks when it is restarted.
Revocations of certificates made after the backup are forgotten.

Without --retire-old-cluster the cluster of the backup is left alone, so that a backup can be opened beside it. If its members come
back there are two clusters, and clients that have endpoints of both refuse to work.")]
    Restore {
        #[command(flatten)]
        from: Which,
        #[command(flatten)]
        worker: Box<one_worker::OneWorker>,
        /// Data directory to make: new, empty, or that of a stopped server that was never admitted
        #[arg(long, value_name = "DIR", value_parser = local_path())]
        data_dir: Option<PathBuf>,
        /// Give the cluster of the backup up, as `recover` does: its members stop serving when they find this node at the peer
        /// address of one of them
        #[arg(long)]
        retire_old_cluster: bool,
    },
}

/// Where backups are.
#[derive(Debug, Clone)]
enum Location {
    Directory(PathBuf),
    Bucket(Address),
}

fn location() -> impl TypedValueParser<Value = Location> {
    PathBufValueParser::new().try_map(|path| match path.to_str() {
        Some(text) if text.starts_with("s3://") => text.parse().map(Location::Bucket),
        Some(text) if looks_like_url(text) => Err(format!(
            "expected s3://BUCKET/PREFIX; for a directory of this name, write ./{text}"
        )),
        _ => Ok(Location::Directory(path)),
    })
}

/// The backup to read.
#[derive(Debug, Args)]
struct Which {
    /// s3://BUCKET/PREFIX, or the directory of a backup
    #[arg(value_name = "SOURCE", value_parser = location())]
    source: Location,
    /// Which backup of the bucket, as `backup list` names it [default: the newest]
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Where a temporary copy of the backup may go [default: $TMPDIR, or /var/tmp]
    #[arg(long, value_name = "DIR", value_parser = local_path())]
    scratch: Option<PathBuf>,
}

impl Which {
    /// Returns the backup, and the place for scratch space.
    async fn find(
        self,
        open: impl Fn(Address) -> Result<Bucket, Failure>,
    ) -> Result<(Source, PathBuf), Failure> {
        let source = match self.source {
            Location::Directory(_) if self.backup.is_some() => {
                return Err(Failure::usage(
                    "--backup is for S3: a directory holds one backup",
                ));
            }
            Location::Directory(dir) => {
                Source::Directory(dir.clone(), backup::read_manifest(&dir)?)
            }
            Location::Bucket(address) => {
                let bucket = open(address)?;
                let stored = Stored::find(&bucket, self.backup.as_deref()).await?;
                Source::Bucket(bucket, stored)
            }
        };
        // Not /tmp, which is often in memory.
        let usual = std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty());
        let usual = usual.unwrap_or_else(|| "/var/tmp".into());
        Ok((source, self.scratch.unwrap_or_else(|| usual.into())))
    }
}

impl Backup {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let open = |address| Bucket::open(address, self.instance_credentials, context.timeout);
        match self.verb {
            Verb::Create { target } => Box::pin(create(context, target, open)).await?,
            Verb::Verify { from, restore } => {
                let (source, scratch) = from.find(open).await?;
                let verified = Box::pin(verify(context, &source, &scratch, restore));
                match source {
                    // Needs no scratch space.
                    Source::Directory(..) if !restore => verified.await?,
                    _ => until_signal(verified).await?,
                }
            }
            Verb::List { address } => summary::list(context, &open(address)?).await?,
            Verb::Prune {
                address,
                keep,
                dry_run,
            } => {
                let bucket = open(address)?;
                let pruned = s3::prune(context, &bucket, keep, dry_run).await?;
                summary::show_pruned(context, &bucket, &pruned)?;
            }
            Verb::Restore {
                from,
                worker,
                data_dir,
                retire_old_cluster,
            } => {
                let is_named = from.backup.is_some();
                let (source, scratch) = from.find(open).await?;
                let mut summary = Summary::of(&source);
                if let Some(data_dir) = data_dir {
                    if let (Source::Bucket(bucket, _), false) = (&source, is_named) {
                        s3::require_one_cluster(bucket).await?;
                    }
                    let old = match retire_old_cluster {
                        true => OldCluster::Retired,
                        false => OldCluster::LeftAlone,
                    };
                    let new = source.restore(context, &data_dir, old).await?;
                    summary.set_restored(&data_dir, new, retire_old_cluster);
                } else {
                    let restore = Box::pin(worker.restore(context, &source, &scratch));
                    summary.workers = Some(vec![until_signal(restore).await?]);
                }
                summary.show(context)?;
            }
        }
        Ok(Exit::Done)
    }
}

async fn create(
    context: &Context,
    target: Location,
    open: impl Fn(Address) -> Result<Bucket, Failure>,
) -> Result<(), Failure> {
    let (source, uploaded_bytes) = match target {
        Location::Directory(dir) => {
            let manifest = directory::create(context, &dir).await?;
            (Source::Directory(dir, manifest), None)
        }
        Location::Bucket(address) => {
            let bucket = open(address)?;
            let (stored, uploaded) = s3::create(context, &bucket).await?;
            (Source::Bucket(bucket, stored), Some(uploaded))
        }
    };
    source.record(context, false).await;
    let mut summary = Summary::of(&source);
    summary.uploaded_bytes = uploaded_bytes;
    summary.show(context)
}

async fn verify(
    context: &Context,
    source: &Source,
    scratch: &Path,
    restore: bool,
) -> Result<(), Failure> {
    let mut summary = Summary::of(source);
    if restore {
        let workers = workers::restore_all(context, source, scratch).await?;
        if workers.iter().all(|row| row.problem.is_none()) {
            source.note(context, Condition::Restored).await;
            source.record(context, true).await;
        }
        summary.workers = Some(workers);
    } else {
        source.verify(context, scratch).await?;
    }
    summary.show(context)
}
