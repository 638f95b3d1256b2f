//! Uploads all journals while this member leads. It reads them from the member's store, so nothing queues for the bucket, and
//! a new leader asks the bucket where to go on.
//!
//! ```text
//! uploader   keeps one chain up to date, and checks it     resume     finds where a chain goes on
//! plan       decides what is uploaded; pure                segment    makes the next segment
//! transfer   moves bytes, within a bound on memory         progress   how far an uploader is
//! prefix     finds second writers, and a missing prune     witness    finds servers with another archive
//! receipt    remembers that there was an archive          jobs       finds the jobs that have changed
//! job_uploader   writes a job's manifests                  job_parts  uploads the bytes that they list
//! job_base       uploads a compacted journal's base meanwhile
//! ```

mod base;
mod job_base;
mod job_parts;
mod job_saved;
mod job_uploader;
mod jobs;
mod plan;
mod prefix;
mod progress;
mod receipt;
mod resume;
mod segment;
mod transfer;
mod uploader;
mod witness;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
};

use tokio::sync::watch;

use super::{
    Archive,
    chain::{Chain, REMOVED, SAW},
    format::Gap,
    job::JobChain,
};
use crate::{
    backup::{Error, Key, Kind, Location, Place},
    client::Client,
    console::Failure,
    domain::JournalId,
    env::{
        sync::Mutex,
        task::{self, JoinSet},
        time::{self, Duration, Instant},
    },
    node::{ArchiveFeed, NodeConfig, Stamp, Volumes},
    pb,
    volume::history::exact_time,
};
use prefix::{Findings, Survey};
use progress::Progress;
use receipt::Receipt;
use transfer::Limits;
use uploader::ChainUploader;
use witness::Witness;

const ROUND_EVERY: Duration = Duration::from_millis(250);
const RECEIPT: &str = "archived";
const ASK_AT_START_WITHIN: Duration = Duration::from_secs(3);
/// Gaps and second writers are reported for a day.
const DAY_MS: u64 = 24 * 3_600_000;
/// The status names at most this many of each.
const NAMED_MAX: usize = 16;

/// How often each kind of work is done.
#[derive(Clone, Copy)]
struct Pace {
    upload: Duration,
    /// A follower asks the leader for its newest upload.
    witness: Duration,
    /// The prefix is listed.
    survey: Duration,
    /// Each chain is checked for lost objects.
    check: Duration,
}

impl Pace {
    fn new(place: &Place, upload: Duration) -> Self {
        // A short interval speeds the checks up, but a long one does not delay them.
        let minute = (upload * 6).min(Duration::from_mins(1));
        let survey = match place {
            Place::Directory(_) => minute,
            // Requests to a bucket cost money.
            Place::Bucket(_) => minute * 10,
        };
        Self {
            upload,
            witness: minute,
            survey,
            check: minute * 60,
        }
    }
}

/// The archive of a server. Refuses wrong settings, but does not ask the bucket: a server must start without it.
pub(crate) fn open(config: &NodeConfig) -> Result<Option<Archive>, Failure> {
    let Some(path) = &config.archive else {
        return Ok(None);
    };
    let location = Location::try_from(path.clone())
        .map_err(|why| Failure::usage(format!("--archive: {why}")))?;
    let key = config
        .archive_key_file
        .as_deref()
        .map(Key::read)
        .transpose()?;
    let mut place = Place::open(
        location,
        config.archive_uses_instance,
        config.request_timeout,
    )
    .map_err(|error| error.for_server().before("--archive"))?;
    if let Place::Bucket(bucket) = &mut place {
        bucket.is_in_server = true;
    }
    Ok(Some(Archive::at(place, key)))
}

/// Refuses to start a server that would begin an archive in a bucket without a key. If the bucket cannot tell now, the leader asks
/// again before it uploads. A server that has archived before always starts: an emptied bucket must not keep a cluster down.
pub(crate) async fn check_encryption(
    archive: &Archive,
    config: &NodeConfig,
) -> Result<(), Failure> {
    if config.no_encryption
        || Receipt::open(config.data_dir.join(RECEIPT), archive.to_string())
            .is_for_location()
            .await
    {
        return Ok(());
    }
    match time::timeout(ASK_AT_START_WITHIN, Box::pin(refusal_of_plaintext(archive))).await {
        Ok(Ok(Some(refusal))) => Err(refusal),
        _ => Ok(()),
    }
}

async fn refusal_of_plaintext(archive: &Archive) -> Result<Option<Failure>, Error> {
    let place = &archive.0.place;
    let is_refused = archive.0.key.is_none() && place.is_new_prefix(Kind::Archive).await?;
    Ok(is_refused.then(|| place.lacks_key("--archive-key-file")))
}

/// Archives in each term that this member leads, until the process ends. `client` is connected to this member.
pub(crate) fn start(archive: Archive, config: &NodeConfig, feed: ArchiveFeed, client: Client) {
    let (every, no_encryption) = (config.archive_every, config.no_encryption);
    let idle = pb::ArchiveStat {
        location: archive.to_string(),
        key_id: archive.0.key.as_ref().map(Key::id).unwrap_or_default(),
        every_ms: time::millis(every),
        ..pb::ArchiveStat::default()
    };
    feed.report(|stat| *stat = idle);
    let pace = Pace::new(&archive.0.place, every);
    let receipt = Arc::new(Receipt::open(
        config.data_dir.join(RECEIPT),
        archive.to_string(),
    ));
    task::spawn(witness::watch(
        archive.clone(),
        pace,
        feed.clone(),
        client,
        receipt.clone(),
    ));
    task::spawn(async move {
        loop {
            if let Some(volumes) = feed.lead().await {
                let shared = Shared {
                    archive: archive.clone(),
                    volumes,
                    pace,
                    receipt: receipt.clone(),
                    no_encryption,
                    findings: Mutex::default(),
                    limits: Limits::default(),
                    chains: watch::Sender::new(None),
                    problem: Mutex::default(),
                    revocations_problem: Mutex::default(),
                    unsettled: Mutex::default(),
                };
                Arc::new(shared).lead(&feed).await;
                feed.report(|stat| stat.uploads = None);
            }
            time::sleep(ROUND_EVERY).await;
        }
    });
}

/// What the tasks of one term share.
struct Shared {
    archive: Archive,
    volumes: Volumes,
    pace: Pace,
    receipt: Arc<Receipt>,
    /// Whether a new prefix may be begun without a key.
    no_encryption: bool,
    findings: Mutex<Findings>,
    limits: Limits,
    /// `None` while the bucket is in doubt. No uploader begins then, so an outage costs one request at a time.
    chains: watch::Sender<Option<Listed>>,
    /// Why the bucket cannot be used.
    problem: Mutex<Option<String>>,
    revocations_problem: Mutex<Option<String>>,
    /// The unfinished last records of the journals of `run`, which no segment will have.
    unsettled: Mutex<BTreeMap<JournalId, std::ops::Range<u64>>>,
}

/// A listing of all chains.
struct Listed {
    began: Instant,
    chains: Vec<Chain>,
    jobs: Vec<JobChain>,
}

/// The task of a [`ChainUploader`], which ends when this is dropped.
struct Upload {
    stamp: watch::Sender<Stamp>,
    progress: Arc<Mutex<Progress>>,
    task: JoinSet<()>,
}

impl Upload {
    fn start(shared: Arc<Shared>, id: JournalId, stamp: Stamp) -> Self {
        let mut upload = Self {
            stamp: watch::Sender::new(stamp),
            progress: Arc::default(),
            task: JoinSet::new(),
        };
        let uploader = ChainUploader {
            shared,
            id,
            stamp: upload.stamp.subscribe(),
            progress: upload.progress.clone(),
            known: None,
            is_proven: false,
            unreadable: Default::default(),
        };
        upload.task.spawn(uploader.run());
        upload
    }
}

impl Shared {
    async fn lead(self: Arc<Self>, feed: &ArchiveFeed) {
        let mut all = BTreeMap::<JournalId, Upload>::new();
        let (mut jobs, mut stamped_at) = (jobs::JobUploads::default(), None);
        let mut problem = String::new();
        let mut watchers = JoinSet::new();
        watchers.spawn(self.clone().watch_bucket());
        watchers.spawn(self.clone().survey());
        watchers.spawn(self.clone().upload_revocations());
        while self.volumes.leads() {
            let began = (Instant::now(), self.volumes.now());
            let applied_index = self.volumes.applied_index();
            let mut stamps = self.volumes.stamps().await;
            let before = all.len();
            all.retain(|id, _| stamps.binary_search_by_key(id, |it| it.0).is_ok());
            if all.len() < before {
                self.doubt_bucket();
            }
            // After an election, the workers that write get the first turns.
            stamps.sort_by_key(|(_, stamp)| std::cmp::Reverse(stamp.changed_ms));
            let (mut held_marks, mut unsettled) = (BTreeMap::new(), BTreeMap::new());
            for (id, stamp) in stamps {
                let upload = all
                    .entry(id)
                    .or_insert_with(|| Upload::start(self.clone(), id, stamp));
                upload
                    .stamp
                    .send_if_modified(|known| std::mem::replace(known, stamp) != stamp);
                let mut progress = upload.progress.lock();
                progress.release_if_behind(&stamp, self.pace.upload);
                unsettled.extend(progress.unsettled().map(|it| (id, it)));
                held_marks.extend(progress.held.as_ref().map(|it| (id, it.marks_from)));
            }
            self.volumes.hold_marks(held_marks);

            let has_settled =
                std::mem::replace(&mut *self.unsettled.lock(), unsettled.clone()) != unsettled;
            if stamped_at.replace(applied_index) != Some(applied_index) || has_settled {
                jobs.stamp_all(&self).await;
            }
            jobs.update(&self);
            jobs.note_unchanged(began);

            let mut uploads = pb::ArchiveUploadStat {
                applied_index,
                ..self.summary(&all)
            };
            jobs.add_to(&mut uploads, self.volumes.now());
            self.receipt
                .raise(self.volumes.cluster(), JournalId(uploads.archived_journal))
                .await;
            match (problem.is_empty(), uploads.problem.is_empty()) {
                (true, false) => {
                    tracing::warn!("the archive cannot be written: {}", uploads.problem)
                }
                (false, true) => tracing::info!("the archive is written again"),
                _ => {}
            }
            problem.clone_from(&uploads.problem);
            feed.report(|stat| stat.uploads = Some(uploads));
            time::sleep(ROUND_EVERY).await;
        }
        self.volumes.hold_marks(BTreeMap::new());
    }

    fn summary(&self, all: &BTreeMap<JournalId, Upload>) -> pb::ArchiveUploadStat {
        let now = self.volumes.now();
        let findings = self.findings.lock().clone();
        let problem = self.problem.lock().clone();
        let mut problem = problem.or_else(|| self.revocations_problem.lock().clone());
        let mut stat = pb::ArchiveUploadStat {
            workers: all.len() as u64,
            uploaded_bytes: self.archive.0.uploaded_bytes.load(Ordering::Relaxed),
            other_writers: findings.other_writers,
            unpruned_ms: findings.unpruned_ms,
            ..Default::default()
        };
        let mut newest = None::<Witness>;
        let mut are_all_archived = true;
        for (id, upload) in all {
            let mut progress = upload.progress.lock();
            let stamp = *upload.stamp.borrow();
            let name = || {
                self.volumes
                    .name(*id)
                    .map(|it| it.to_string())
                    .unwrap_or_default()
            };
            are_all_archived &= progress.newest.is_some();
            if are_all_archived {
                stat.archived_journal = id.0;
            }
            let date = |it: &Witness| it.segment.last_date.0;
            if progress.newest.as_ref().map(date) > newest.as_ref().map(date) {
                newest.clone_from(&progress.newest);
            }
            if let Some(lag_ms) = progress.lag_ms(&stamp, now) {
                stat.behind_workers += 1;
                if lag_ms > stat.lag_ms {
                    stat.lag_ms = lag_ms;
                    stat.lagging_worker = name();
                }
            }
            problem = problem.or_else(|| {
                progress
                    .problem
                    .as_ref()
                    .map(|it| format!("{}: {it}", name()))
            });
            if let Some((gap, _)) = progress.gap.filter(|it| now.abs_diff(it.1) < DAY_MS) {
                add_gap(&mut stat, (&name(), 1), gap);
            }
        }
        pb::ArchiveUploadStat {
            problem: problem.unwrap_or_default(),
            newest_object: newest.map(|it| it.to_string()).unwrap_or_default(),
            ..stat
        }
    }

    fn doubt_bucket(&self) {
        self.chains.send_if_modified(|it| it.take().is_some());
    }

    /// Lists the chains at first, after each failure, and now and then.
    async fn watch_bucket(self: Arc<Self>) {
        loop {
            let began = Instant::now();
            let listed = Box::pin(self.list_chains()).await;
            self.chains
                .send_replace(listed.as_ref().ok().map(|it| Listed {
                    began,
                    chains: it.0.clone(),
                    jobs: it.1.clone(),
                }));
            let listed = listed.map(|it| it.0);
            // The first chain of a restored cluster is awaited, because it gets the notes about the other clusters.
            let is_foreign = |it: &Chain| it.id.cluster != self.volumes.cluster();
            let is_new = listed
                .as_ref()
                .is_ok_and(|it| !it.is_empty() && it.iter().all(is_foreign));
            let pause = if is_new {
                self.pace.witness
            } else {
                self.pace.survey
            };
            let noted = async {
                let chains = listed?;
                self.note_removed(&chains).await?;
                self.note_other_clusters(&chains).await
            };
            let noted = noted.await.map_err(Error::for_server);
            *self.problem.lock() = noted.as_ref().err().map(explain);
            time::sleep(self.pace.upload.min(self.pace.survey)).await;
            if noted.is_err() {
                continue;
            }
            let mut chains = self.chains.subscribe();
            time::timeout(
                pause.saturating_sub(self.pace.upload),
                chains.wait_for(Option::is_none),
            )
            .await
            .ok();
        }
    }

    /// Uploads each revocation at once, and now and then replaces those that the archive has lost.
    async fn upload_revocations(self: Arc<Self>) {
        let (mut count, mut checked_at) = (0, Instant::now());
        loop {
            time::sleep(ROUND_EVERY).await;
            let known = if checked_at.elapsed() < self.pace.check {
                count
            } else {
                0
            };
            // Nothing is written before the prefix is known to be the right one.
            let is_usable = self.chains.borrow().is_some();
            let Some(serials) = self.volumes.revocations_beyond(known).filter(|_| is_usable) else {
                continue;
            };

            let uploaded = Box::pin(self.archive.add_revocations(&serials)).await;
            let problem = uploaded
                .err()
                .map(|it| format!("revocations: {}", explain(&it.for_server())));
            self.revocations_problem.lock().clone_from(&problem);
            match problem {
                None => (count, checked_at) = (serials.len(), Instant::now()),
                Some(_) => time::sleep(self.pace.upload).await,
            }
        }
    }

    /// Surveys each listing of the chains. It may take many requests, for which no upload waits.
    async fn survey(self: Arc<Self>) {
        let mut survey = Survey::default();
        let mut listed = self.chains.subscribe();
        listed.mark_changed();
        while listed.changed().await.is_ok() {
            let Some(chains) = listed
                .borrow_and_update()
                .as_ref()
                .map(|it| it.chains.clone())
            else {
                continue;
            };
            match Box::pin(survey.update(&self, &chains)).await {
                Ok(findings) => *self.findings.lock() = findings,
                Err(error) => tracing::info!(%error, "the survey of the archive is postponed"),
            }
            time::sleep(self.pace.survey / 2).await;
        }
    }

    async fn list_chains(&self) -> Result<(Vec<Chain>, Vec<JobChain>), Error> {
        self.archive
            .0
            .place
            .kind(self.archive.0.key.as_ref(), Some(Kind::Archive))
            .await?;
        if !self.no_encryption
            && let Some(refusal) = refusal_of_plaintext(&self.archive).await?
        {
            return Err(refusal.into());
        }
        self.archive.all_chains("").await
    }

    /// Notes which workers were removed, so that no restore of the cluster brings them back.
    async fn note_removed(&self, chains: &[Chain]) -> Result<(), Error> {
        for chain in chains {
            if chain.id.cluster == self.volumes.cluster()
                && !chain.has_note(REMOVED)
                && self.volumes.was_removed(chain.id.journal)
            {
                chain.note(REMOVED).await?;
            }
        }
        Ok(())
    }

    /// Notes which other clusters have chains here. Two clusters that saw each other ran side by side, whatever their clocks said.
    async fn note_other_clusters(&self, chains: &[Chain]) -> Result<(), Error> {
        let (own, foreign): (Vec<_>, Vec<_>) = chains
            .iter()
            .partition(|it| it.id.cluster == self.volumes.cluster());
        let notes: BTreeSet<_> = foreign
            .iter()
            .map(|it| format!("{SAW}{}", it.id.cluster))
            .collect();
        for note in notes {
            if !own.iter().any(|it| it.has_note(&note))
                && let Some(chain) = own.first()
            {
                chain.note(&note).await?;
            }
        }
        Ok(())
    }

    /// Whether a listing that began after `since` shows that a chain is gone or damaged.
    fn has_lost(&self, chain: &Chain, since: Instant) -> bool {
        let listed = self.chains.borrow();
        listed.as_ref().is_some_and(|listed| {
            match listed.chains.iter().find(|it| it.id == chain.id) {
                Some(found) => found.is_given_up(),
                None => listed.began > since,
            }
        })
    }
}

/// Reports the gap of a worker, or of so many workers of a job.
fn add_gap(stat: &mut pb::ArchiveUploadStat, (name, workers): (&str, u64), gap: Gap) {
    stat.gap_workers += workers;
    if stat.gaps.len() < NAMED_MAX {
        stat.gaps.push(format!("{name} {}", times_of(gap)));
    }
}

fn times_of(gap: Gap) -> String {
    match gap.from_ms {
        0 => format!(
            "before {} that the servers no longer had: their objects are lost, corrupt, or in a cold storage class",
            exact_time(gap.to_ms)
        ),
        from_ms => format!("from {} to {}", exact_time(from_ms), exact_time(gap.to_ms)),
    }
}

/// A failure in one line.
fn explain(failure: &Failure) -> String {
    match failure.tries.first() {
        Some(cure) => format!("{} (try: {cure})", failure.message),
        None => failure.message.clone(),
    }
}
