//! Uploads the journals of `run` while this member leads. It reads them from the member's store, so nothing queues for the bucket, and
//! it keeps no state of its own: a new leader asks the bucket where to go on.
//!
//! ```text
//! follower   one journal: where its chain ends, and what is due     segment   the next segment of a chain
//! transfer   moves bytes, within a bound on memory
//! ```

mod follower;
mod segment;
mod transfer;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use tokio::sync::watch;

use super::{
    Archive,
    chain::{Chain, DAMAGED, REMOVED},
};
use crate::{
    backup::{Error, Key, Kind, Location, Place},
    client::history::exact_time,
    console::Failure,
    domain::JournalId,
    env::{
        sync::Mutex,
        task::{self, JoinSet},
        time::{self, Duration, Instant},
    },
    node::{ArchiveFeed, NodeConfig, Stamp, Volumes},
    pb,
};
use follower::{Follower, Progress};
use transfer::Limits;

const ROUND_EVERY: Duration = Duration::from_millis(250);
/// After so many intervals the bucket is checked for what it has lost, which is an hour by default.
const CHECK_INTERVALS: u32 = 360;
/// For how long a gap is reported.
const GAP_SHOWN_MS: u64 = 24 * 3_600_000;
const GAPS_NAMED_MAX: usize = 16;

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

/// Archives in each term that this member leads, until the process ends.
pub(crate) fn start(archive: Archive, every: Duration, feed: ArchiveFeed) {
    let idle = pb::ArchiveStat {
        location: archive.to_string(),
        key_id: archive.0.key.as_ref().map(Key::id).unwrap_or_default(),
        every_ms: time::millis(every),
        ..pb::ArchiveStat::default()
    };
    feed.report(|stat| *stat = idle);
    task::spawn(async move {
        loop {
            if let Some(volumes) = feed.lead().await {
                let shared = Shared {
                    archive: archive.clone(),
                    volumes,
                    every,
                    limits: Limits::default(),
                    chains: watch::Sender::new(None),
                    problem: Mutex::default(),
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
    every: Duration,
    limits: Limits,
    /// All chains, and when their listing began. `None` while the bucket is in doubt: then no follower begins, so an outage costs one
    /// request at a time.
    chains: watch::Sender<Option<(Instant, Vec<Chain>)>>,
    /// Why the bucket cannot be used.
    problem: Mutex<Option<String>>,
}

/// A follower's task, which ends with this.
struct Followed {
    stamp: watch::Sender<Stamp>,
    progress: Arc<Mutex<Progress>>,
    _task: JoinSet<()>,
}

impl Shared {
    async fn lead(self: Arc<Self>, feed: &ArchiveFeed) {
        let (mut all, mut watcher, mut problem) = (
            BTreeMap::<JournalId, Followed>::new(),
            JoinSet::new(),
            String::new(),
        );
        watcher.spawn(self.clone().watch_bucket());
        while self.volumes.leads() {
            let applied_index = self.volumes.applied_index();
            let (mut stamps, before) = (self.volumes.stamps().await, all.len());
            all.retain(|id, _| stamps.binary_search_by_key(id, |it| it.0).is_ok());
            if all.len() < before {
                self.doubt_bucket();
            }
            // After an election, those that write get the first turns.
            stamps.sort_by_key(|(_, stamp)| std::cmp::Reverse(stamp.changed_ms));
            for (id, stamp) in stamps {
                let followed = all.entry(id).or_insert_with(|| {
                    let (stamp, progress, mut task) = (
                        watch::Sender::new(stamp),
                        Arc::<Mutex<Progress>>::default(),
                        JoinSet::new(),
                    );
                    task.spawn(
                        Follower {
                            shared: self.clone(),
                            id,
                            stamp: stamp.subscribe(),
                            progress: progress.clone(),
                        }
                        .run(),
                    );
                    Followed {
                        stamp,
                        progress,
                        _task: task,
                    }
                });
                followed
                    .stamp
                    .send_if_modified(|known| std::mem::replace(known, stamp) != stamp);
            }
            let uploads = pb::ArchiveUploadStat {
                applied_index,
                ..self.summary(&all)
            };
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
    }

    fn summary(&self, all: &BTreeMap<JournalId, Followed>) -> pb::ArchiveUploadStat {
        let (now, mut problem) = (self.volumes.now(), self.problem.lock().clone());
        let uploaded_bytes = self.archive.0.uploaded_bytes.load(Ordering::Relaxed);
        let mut stat = pb::ArchiveUploadStat {
            workers: all.len() as u64,
            uploaded_bytes,
            ..Default::default()
        };
        for (id, followed) in all {
            let (mut progress, stamp) = (followed.progress.lock(), *followed.stamp.borrow());
            let name = || {
                self.volumes
                    .name(*id)
                    .map(|it| it.to_string())
                    .unwrap_or_default()
            };
            progress.release_if_behind(&stamp, self.every);
            if let Some(lag_ms) = progress.lag_ms(&stamp, now) {
                stat.behind_workers += 1;
                if lag_ms > stat.lag_ms {
                    (stat.lag_ms, stat.lagging_worker) = (lag_ms, name());
                }
            }
            problem = problem.or_else(|| {
                progress
                    .problem
                    .as_ref()
                    .map(|it| format!("{}: {it}", name()))
            });
            if let Some(gap) = progress
                .gap
                .filter(|it| now.saturating_sub(it.to_ms) < GAP_SHOWN_MS)
            {
                stat.gap_workers += 1;
                if stat.gaps.len() < GAPS_NAMED_MAX {
                    stat.gaps.push(format!(
                        "{} from {} to {}",
                        name(),
                        exact_time(gap.from_ms),
                        exact_time(gap.to_ms)
                    ));
                }
            }
        }
        pb::ArchiveUploadStat {
            problem: problem.unwrap_or_default(),
            ..stat
        }
    }

    fn doubt_bucket(&self) {
        self.chains.send_if_modified(|it| it.take().is_some());
    }

    /// Lists the chains at first, after each failure, and now and then.
    async fn watch_bucket(self: Arc<Self>) {
        loop {
            let (began, listed) = (Instant::now(), Box::pin(self.list_chains()).await);
            self.chains
                .send_replace(listed.as_ref().ok().map(|it| (began, it.clone())));
            let noted = async { self.note_removed(&listed?).await }
                .await
                .map_err(Error::for_server);
            *self.problem.lock() = noted.as_ref().err().map(explain);
            time::sleep(self.every).await;
            if noted.is_err() {
                continue;
            }
            let mut chains = self.chains.subscribe();
            time::timeout(
                self.every * CHECK_INTERVALS,
                chains.wait_for(Option::is_none),
            )
            .await
            .ok();
        }
    }

    async fn list_chains(&self) -> Result<Vec<Chain>, Error> {
        self.archive
            .0
            .place
            .kind(self.archive.0.key.as_ref(), Some(Kind::Archive))
            .await?;
        self.archive.chains(None).await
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

    /// Whether a listing that began after `since` shows that a chain is gone or damaged.
    fn has_lost(&self, chain: &Chain, since: Instant) -> bool {
        let listed = self.chains.borrow();
        listed
            .as_ref()
            .is_some_and(|(at, all)| match all.iter().find(|it| it.id == chain.id) {
                Some(found) => found.has_note(DAMAGED),
                None => *at > since,
            })
    }
}

/// A failure in one line.
fn explain(failure: &Failure) -> String {
    match failure.tries.first() {
        Some(cure) => format!("{} (try: {cure})", failure.message),
        None => failure.message.clone(),
    }
}
