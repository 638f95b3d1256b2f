//! `dos-cluster backup`: copies of a whole cluster, for the day when no machine is left.

mod archive;
mod disaster;
mod one_worker;
mod prune;
mod summary;

use std::path::{Path, PathBuf};

use clap::{
    ArgGroup, Args, Subcommand,
    builder::{PathBufValueParser, TypedValueParser},
};

use super::when::{self, At};
use crate::{
    backup::{
        Key, Kind, Location, Place, Source, Survivors,
        archive::{Archive, Fallback},
        directory,
        s3::{self, Bucket, Condition, Stored},
        suggest_with, workers,
    },
    console::{Context, Exit, Failure, arguments::local_path, fields, signals::until_signal},
    domain::ClusterId,
    node::backup::{self, OldCluster},
    quote::quoted,
};
use disaster::{Alignment, Goal};
use summary::{Restored, Summary};

/// Make, check, restore and prune backups of the cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster backup create /backups/monday
  dos-cluster backup create s3://backups/prod --key-file backup.key
  dos-cluster backup verify s3://backups/prod --key-file backup.key --restore
  dos-cluster backup restore /backups/monday --data-dir /var/lib/dos-cluster

A backup holds all journals, checkpoints and epochs as of one moment. To get back a worker's current files use `dos-cluster restore`,
which needs no backup. `list`, `verify`, `restore` and `prune` also take the continuous archive of `serve --archive`.

S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and AWS_REGION or, for other stores than Amazon's, AWS_ENDPOINT_URL.")]
pub(super) struct Backup {
    #[command(subcommand)]
    verb: Verb,
    /// Without keys for S3, use the role of this machine or pod, which asks the cloud's metadata or token service
    #[arg(long, global = true)]
    instance_credentials: bool,
    /// Key of an encrypted archive or prefix; with it, backups in a new prefix are compressed and encrypted
    #[arg(long, global = true, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Make a key that encrypts an archive, or backups in S3
    #[command(after_help = "Example:\n  dos-cluster backup keygen archive.key")]
    Keygen {
        /// The new file
        #[arg(value_parser = local_path())]
        file: PathBuf,
    },
    /// Copy everything that the running cluster holds into a directory or a bucket, as of one moment
    #[command(after_help = "\
Examples:
  dos-cluster backup create /backups/monday
  dos-cluster --endpoints n1:7420 backup create s3://backups/prod --key-file backup.key

The backup has everything that was acknowledged before it began. Appends continue meanwhile. If
it is interrupted, or the disk is full, the same command resumes where it stopped. A directory
holds one backup, which is read once more before it is complete. A prefix in a bucket holds many,
and only data that it lacks is uploaded. A new prefix needs --key-file or --no-encryption.")]
    Create {
        /// s3://BUCKET/PREFIX, or a directory: new, empty, or that of an interrupted backup
        #[arg(value_name = "TARGET", value_parser = location())]
        target: Location,
        /// Begin a new prefix in a bucket without --key-file, so that whoever reads the bucket reads all data
        #[arg(long)]
        no_encryption: bool,
    },
    /// Read every byte of a backup, and compare it with its checksums; exit code 6 if it is corrupt
    #[command(after_help = "\
Examples:
  dos-cluster backup verify /backups/monday
  dos-cluster backup verify s3://backups/prod --restore")]
    Verify {
        #[command(flatten)]
        from: Which,
        /// Also run a restore test of every worker in scratch space, and report it to the cluster
        /// at --endpoints, whose status shows it
        #[arg(long)]
        restore: bool,
    },
    /// List the backups in a bucket, or the times to which an archive can restore
    #[command(after_help = "Example:\n  dos-cluster backup list s3://backups/prod")]
    List {
        /// s3://BUCKET/PREFIX, or the directory of an archive
        #[arg(value_name = "SOURCE", value_parser = location())]
        address: Location,
    },
    /// Remove old backups from a bucket, and the data that only they have
    #[command(after_help = "\
Example:
  dos-cluster backup prune s3://backups/prod --keep-daily 7 --keep-weekly 4 --dry-run

The rules apply to each cluster's backups separately. Its newest good, newest verified and newest restored backup always stay. Safe
while a backup is being made.

An archive keeps every state of --keep-within, those of bookmarks, and the older ones that the rules choose.")]
    Prune {
        /// s3://BUCKET/PREFIX, or the directory of an archive
        #[arg(value_name = "SOURCE", value_parser = location())]
        address: Location,
        #[command(flatten)]
        keep: s3::Keep,
        /// In an archive, delete all states of the workers that were removed before --keep-within
        #[arg(long)]
        discard_removed: bool,
        /// Show what would be removed, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Restore one worker's files from a backup, or the data directory of the first node of a new cluster
    #[command(group(ArgGroup::new("target").required(true).args(["data_dir", "to"])))]
    #[command(after_help = "\
Examples:
  dos-cluster backup restore s3://backups/archive shop/db --key-file key --at '3d ago' --to ./db
  dos-cluster backup restore s3://backups/prod --job shop --worker db --to ./db
  dos-cluster backup restore /backups/monday --data-dir /var/lib/dos-cluster
  dos-cluster serve --data-dir /var/lib/dos-cluster --listen 0.0.0.0:7420 --advertise n1:7420 ...
  dos-cluster join n2:7420

With --to no cluster is needed, and nobody is fenced.

The node that starts from --data-dir is the only member of a new cluster; the others join it with empty directories. Workers keep
the epochs that they had at the time of the backup. One whose own files are intact sends what the backup lacks when it is restarted.
After a restore to an earlier state than the latest, it keeps those changes to itself and refuses to go on: see --survivors.
An archive gives the newest revocations of certificates. A full backup lacks those that were made after it.

Without --retire-old-cluster the cluster of the backup is left alone, so that a backup can be opened beside it. If its members come
back there are two clusters, and clients that have endpoints of both refuse to work.")]
    Restore {
        #[command(flatten)]
        from: Which,
        #[command(flatten)]
        worker: Box<one_worker::OneWorker>,
        /// State to restore: the newest, the job's recovery line, a checkpoint, a time, a bookmark or a savepoint [default: latest]
        #[arg(long, value_name = "latest|line|ID|TIME|NAME", value_parser = when::at)]
        at: Option<At>,
        /// Restore all workers of a job to the same moment, even if one worker's lag or corruption
        /// makes the others lose more than one archive interval
        #[arg(long, conflicts_with_all = ["at", "to"])]
        consistent: bool,
        /// Give each worker of `run` its own state, even if the workers of a job are then at different moments
        #[arg(long, conflicts_with_all = ["consistent", "to"])]
        independent: bool,
        /// Data directory to make: new, empty, or that of a stopped server that was never admitted
        #[arg(long, value_name = "DIR", value_parser = local_path())]
        data_dir: Option<PathBuf>,
        /// Retire the cluster that was backed up, as `recover` does: its members stop serving when
        /// they find this node at the peer address of one of them
        #[arg(long)]
        retire_old_cluster: bool,
        /// What becomes of the later changes that surviving hosts and workers have [default: refuse with --at TIME or NAME, or if a
        /// newer backup is in the same prefix or parent directory; otherwise upload]
        #[arg(long, value_name = "upload|refuse", conflicts_with = "to")]
        survivors: Option<Survivors>,
        /// If the requested state is missing, unreadable or uncertain, take the closest earlier one, with a warning
        #[arg(long)]
        nearest: bool,
    },
}

fn location() -> impl TypedValueParser<Value = Location> {
    PathBufValueParser::new().try_map(Location::try_from)
}

/// The backup to read.
#[derive(Debug, Args)]
struct Which {
    /// s3://BUCKET/PREFIX, or the directory of a backup or an archive
    #[arg(value_name = "SOURCE", value_parser = location())]
    source: Location,
    /// Which backup of the bucket, as `backup list` names it [default: the newest]
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// The cluster to use, if the archive has several separate histories
    #[arg(long, value_name = "ID")]
    cluster: Option<ClusterId>,
    /// Where a temporary copy of the backup may go [default: $TMPDIR, or /var/tmp]
    #[arg(long, value_name = "DIR", value_parser = local_path())]
    scratch: Option<PathBuf>,
    /// Only `restore` has this flag.
    #[arg(skip)]
    nearest: bool,
}

impl Which {
    /// The same as [`Self::find`], but never chooses between the backups of several clusters.
    async fn find_for_restore<'a>(
        self,
        opener: &Opener<'a>,
    ) -> Result<(Found<'a>, PathBuf), Failure> {
        let is_named = self.backup.is_some();
        let found = self.find(opener).await?;
        if let (Found::Backup(source), false) = (&found.0, is_named)
            && let Source::Bucket(bucket, _) = &**source
        {
            s3::require_one_cluster(bucket).await?;
        }
        Ok(found)
    }

    /// Returns the backup or the archive, and the place for scratch space.
    async fn find<'a>(self, opener: &Opener<'a>) -> Result<(Found<'a>, PathBuf), Failure> {
        let found = match opener.open(self.source, None).await? {
            Opened::Archive(_) if self.backup.is_some() => {
                return Err(Failure::usage(
                    "--backup is for full backups, but this location holds an archive: choose a \
                     state with --at",
                ));
            }
            Opened::Archive(commands) => Found::Archive(archive::Commands {
                cluster: self.cluster,
                fallback: if self.nearest {
                    Fallback::TakeNearest
                } else {
                    commands.fallback
                },
                ..commands
            }),
            _ if self.cluster.is_some() => {
                return Err(Failure::usage(
                    "--cluster is for an archive, but this location holds no archive; to choose a \
                     full backup in S3, use --backup",
                ));
            }
            Opened::Directory(_) if self.backup.is_some() => {
                return Err(Failure::usage(
                    "--backup is for S3: a directory holds only one backup, so leave the flag out",
                ));
            }
            Opened::Directory(dir) => {
                Found::Backup(Source::Directory(dir.clone(), backup::read_manifest(&dir)?).into())
            }
            Opened::Bucket(bucket) => {
                let stored = Stored::find(&bucket, self.backup.as_deref()).await?;
                Found::Backup(Source::Bucket(bucket.into(), stored).into())
            }
        };
        // Not /tmp, which is often in memory.
        let usual = std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty());
        let usual = usual.unwrap_or_else(|| "/var/tmp".into());
        Ok((found, self.scratch.unwrap_or_else(|| usual.into())))
    }
}

enum Found<'a> {
    Backup(Box<Source>),
    Archive(archive::Commands<'a>),
}

enum Opened<'a> {
    Directory(PathBuf),
    Bucket(Bucket),
    Archive(archive::Commands<'a>),
}

struct Opener<'a> {
    context: &'a Context,
    instance_credentials: bool,
    key: Option<Key>,
}

impl<'a> Opener<'a> {
    async fn open(&self, location: Location, writes: Option<Kind>) -> Result<Opened<'a>, Failure> {
        let (context, key) = (self.context, self.key.clone());
        let place = Place::open(location, self.instance_credentials, context.timeout)?;
        let kind = match &place {
            // A backup's directory may be new, and each command has its own words for one that is missing.
            Place::Directory(dir) if !dir.root.is_dir() => None,
            place => place.kind(key.as_ref(), writes).await?,
        };
        match place {
            _ if kind == Some(Kind::Archive) => Ok(Opened::Archive(archive::Commands {
                context,
                archive: Archive::at(place, key),
                cluster: None,
                fallback: Fallback::NameNearest,
            })),
            Place::Bucket(bucket) => Ok(Opened::Bucket(bucket.with_key(key))),
            Place::Directory(dir) if key.is_none() => Ok(Opened::Directory(dir.root)),
            _ => Err(Failure::usage(format!(
                "--key-file cannot be used: {place} holds no archive, and full backups are encrypted only in S3"
            ))),
        }
    }
}

impl Backup {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let is_keygen = matches!(self.verb, Verb::Keygen { .. });
        let key = self
            .key_file
            .as_deref()
            .filter(|_| !is_keygen)
            .map(Key::read)
            .transpose()?;
        let opener = Opener {
            context,
            instance_credentials: self.instance_credentials,
            key,
        };
        let done = Box::pin(self.verb.run(opener)).await;
        // A suggested command needs the same access as this one.
        let mut flags = String::new();
        if let Some(file) = self.key_file {
            flags += &format!(" --key-file {}", quoted(&file.to_string_lossy()));
        }
        if self.instance_credentials {
            flags += " --instance-credentials";
        }
        done.map_err(|failure| suggest_with(&flags, failure))
    }
}

impl Verb {
    async fn run(self, opener: Opener<'_>) -> Result<Exit, Failure> {
        let context = opener.context;
        match self {
            Verb::Keygen { file } => keygen(context, &file)?,
            Verb::Create {
                target,
                no_encryption,
            } => Box::pin(create(&opener, target, no_encryption)).await?,
            Verb::Verify { from, restore } => match from.find(&opener).await? {
                (Found::Archive(archive), scratch) => {
                    until_signal(Box::pin(archive.verify(&scratch))).await?
                }
                (Found::Backup(source), scratch) => {
                    let verified = Box::pin(verify(context, &source, &scratch, restore));
                    match *source {
                        // Needs no scratch space.
                        Source::Directory(..) if !restore => verified.await?,
                        _ => until_signal(verified).await?,
                    }
                }
            },
            Verb::List { address } => match opener.open(address, None).await? {
                Opened::Archive(archive) => archive.list().await?,
                Opened::Bucket(bucket) => summary::list(context, &bucket).await?,
                Opened::Directory(dir) => return Err(no_archive(&dir)),
            },
            Verb::Prune {
                address,
                keep,
                discard_removed,
                dry_run,
            } => match opener.open(address, None).await? {
                Opened::Archive(archive) => archive.prune(keep, discard_removed, dry_run).await?,
                Opened::Bucket(bucket) => {
                    prune::backups(context, &bucket, keep, discard_removed, dry_run).await?
                }
                Opened::Directory(dir) => return Err(no_archive(&dir)),
            },
            Verb::Restore {
                from,
                mut worker,
                at,
                consistent,
                independent,
                data_dir,
                retire_old_cluster,
                survivors,
                nearest,
            } => {
                let from = Which { nearest, ..from };
                match data_dir {
                    Some(dir) => {
                        let wanted = (at, Alignment::of(consistent, independent));
                        let past = (retire_old_cluster, survivors);
                        let done = restore_cluster(&opener, from, &dir, past, wanted);
                        Box::pin(done).await?
                    }
                    None => {
                        (worker.at, worker.nearest) = (at, nearest);
                        until_signal(Box::pin(restore_worker(&opener, from, *worker))).await?
                    }
                }
            }
        }
        Ok(Exit::Done)
    }
}

fn no_archive(dir: &Path) -> Failure {
    Failure::usage(format!(
        "{} holds no archive; this command needs an archive's directory or s3://BUCKET/PREFIX",
        dir.display()
    ))
}

fn keygen(context: &Context, file: &Path) -> Result<(), Failure> {
    let (key, name) = (Key::random(), file.display().to_string());
    key.save(file)?;
    context.output.show(
        &serde_json::json!({ "file": name, "key_id": key.id() }),
        |_| fields(&[("file", name.clone()), ("key id", key.id())]),
    )?;
    context.output.talk("note: keep a copy elsewhere than on the servers and in the bucket; without it nothing can be restored");
    Ok(())
}

async fn restore_worker(
    opener: &Opener<'_>,
    from: Which,
    worker: one_worker::OneWorker,
) -> Result<(), Failure> {
    match from.find_for_restore(opener).await? {
        (Found::Archive(archive), scratch) => {
            Box::pin(archive.restore_worker(worker, &scratch)).await
        }
        (Found::Backup(source), scratch) => {
            let mut summary = Summary::of(&source);
            summary.workers = Some(vec![
                Box::pin(worker.restore(opener.context, &source, &scratch)).await?,
            ]);
            summary.show(opener.context)
        }
    }
}

async fn restore_cluster(
    opener: &Opener<'_>,
    from: Which,
    data_dir: &Path,
    (retires, survivors): (bool, Option<Survivors>),
    (at, alignment): (Option<At>, Alignment),
) -> Result<(), Failure> {
    let old = match retires {
        true => OldCluster::Retired,
        false => OldCluster::LeftAlone,
    };
    let source = match from.find_for_restore(opener).await?.0 {
        Found::Archive(archive) => {
            return archive
                .restore_cluster(data_dir, (old, survivors), (Goal::of(at)?, alignment))
                .await;
        }
        Found::Backup(_) if at.is_some() => {
            return Err(Failure::usage(
                "--at cannot be used to restore a whole cluster (--data-dir) from a full backup, \
                 which holds only one point in time",
            ));
        }
        Found::Backup(source) => *source,
    };
    let are_independent = alignment == Alignment::Independent;
    let output = &opener.context.output;
    let survivors = match survivors {
        Some(given) => given,
        None => source.newer_backup().await?.map_or(Survivors::Upload, |newer| {
            output.talk(&format!("note: backup {newer} is newer, so this restore counts as the choice of an earlier state"));
            Survivors::Refuse
        }),
    };
    let new = source.restore(opener.context, data_dir, (old, survivors), are_independent);
    let (new, mut summary) = (new.await?, Summary::of(&source));
    output.talk(survivors.note());
    summary.restored = Some(Restored::new(data_dir, source.manifest().cluster, new, old));
    summary.show(opener.context)
}

async fn create(opener: &Opener<'_>, target: Location, may_be_plain: bool) -> Result<(), Failure> {
    let context = opener.context;
    let (source, uploaded_bytes) = match opener.open(target, Some(Kind::Backups)).await? {
        Opened::Directory(dir) => {
            let manifest = directory::create(context, &dir).await?;
            (Source::Directory(dir, manifest), None)
        }
        Opened::Bucket(bucket) => {
            let place = Place::Bucket(bucket.clone().into());
            if opener.key.is_none() && !may_be_plain && place.is_new_prefix(Kind::Backups).await? {
                return Err(place.lacks_key("--key-file"));
            }
            let (stored, uploaded) = s3::create(context, &bucket).await?;
            (Source::Bucket(bucket.into(), stored), Some(uploaded))
        }
        Opened::Archive(_) => unreachable!("a writer of backups is refused there"),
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
