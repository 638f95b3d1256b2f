//! H1: measures what the history of a worker costs that overwrites the same files again and again: room on each server, time for a
//! restore, bytes written, and the latency of a writer beside it while the history is folded.

use std::path::PathBuf;

use serde::Serialize;

use super::{
    cluster::{Cluster, Meter, Used},
    line::{Head, Printed, float, millis, round},
    load::Outcome,
    native,
    payload::Pool,
    usage::Usage,
    workload::{Name, Shape},
};
use crate::{
    client::{
        Client, Floor, FoldOptions, JournaledDir, JournaledDirOptions, RemoveOptions,
        restore::RestoreOptions,
    },
    console::{Failure, exit, or_dash},
    domain::{CheckpointId, JournalName, JournalRef},
    env::{
        fs::{self, FileSystem},
        time::{Duration, Instant},
    },
};

/// The worker's files.
const FILES: u64 = 4;
const FILE_BYTES: u64 = 4 << 20;
const FILES_BYTES: u64 = FILES * FILE_BYTES;
/// What is written at the end without folding, to compare the writer beside it with: one part in so many, but no more than fits
/// small disks.
const UNFOLDED_PART: u64 = 8;
const UNFOLDED_BYTES_MAX: u64 = 512 << 20;
/// How often a restore is timed of files that were never overwritten, and just after a fold. The disk is at times so busy that one
/// takes twice as long as the next.
const TIMED: usize = 3;
/// Then restores are timed after a fold and so many halves of the files more, up to where the next fold is certain to come.
const HALVES: [u64; 4] = [3, 6, 9, 12];
/// A fold that has not come after so many halves is a fault.
const HALVES_WITHOUT_FOLD_MAX: usize = 1024;

/// The result.
#[derive(Debug, Serialize)]
pub(super) struct History {
    #[serde(flatten)]
    head: Head,
    payload: usize,
    files_mb: f64,
    history_mb: f64,
    mb_s: f64,
    /// How often the history was folded.
    folds: u64,
    /// The most room that any server took after the first fold; none for servers that this command did not start.
    #[serde(skip_serializing_if = "Option::is_none")]
    server_disk_mb: Option<f64>,
    /// The most room that the worker's directory took after the first fold.
    worker_disk_mb: f64,
    /// A restore of the files before they were ever overwritten; just after a fold; and the slowest one at any time.
    restore_new_ms: f64,
    restore_folded_ms: f64,
    restore_max_ms: f64,
    /// Bytes that each server wrote, for each byte of the history.
    #[serde(skip_serializing_if = "Option::is_none")]
    server_write_per_byte: Option<f64>,
    client_rss_peak_mb: f64,
    /// W1 beside the worker, without folding and with it.
    beside_p50_us: [u64; 2],
    beside_p99_us: [u64; 2],
    errors: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<String>,
}

/// The worker, and what was seen of it.
struct Overwriter<'a> {
    cluster: &'a Cluster,
    client: Client,
    pool: &'a Pool,
    /// Two directories: it is restored from one into the other.
    places: [PathBuf; 2],
    dir: JournaledDir,
    journal: JournalRef,
    page_bytes: usize,
    checkpoints: u64,
    seen: Seen,
}

/// What was seen so far.
#[derive(Clone, Default)]
struct Seen {
    /// Bytes written.
    written: u64,
    folds: u64,
    server_disk: Option<u64>,
    worker_disk: u64,
}

/// How long restores took.
struct Restores {
    new: Duration,
    folded: Duration,
    max: Duration,
}

/// Overwrites the files until there were this many bytes of history, then times restores.
pub(super) async fn run(
    cluster: &Cluster,
    pool: &Pool,
    shape: Shape,
    bytes: u64,
) -> Result<History, Failure> {
    let client = cluster.client()?;
    // Opens the connections, and leaves what is timed later where it is: on the servers' disks.
    let mut first = Overwriter::open(cluster, &client, pool, shape.payload).await?;
    let restored = match first.write(FILES_BYTES).await {
        Ok(()) => first.restore().await,
        Err(failure) => Err(failure),
    };
    let owner = first.journal.owner.clone();
    first.remove();
    restored?;
    let mut at_once = RemoveOptions::new("bench");
    at_once.at_once = true;
    client.remove_worker(&owner, at_once).await?;
    let mut worker = Overwriter::open(cluster, &client, pool, shape.payload).await?;
    let measured = measure(&mut worker, bytes).await;
    worker.remove();
    measured
}

async fn measure(worker: &mut Overwriter<'_>, bytes: u64) -> Result<History, Failure> {
    let cluster = worker.cluster;
    worker.write(FILES_BYTES).await?;
    let mut new = Vec::with_capacity(TIMED);
    for _ in 0..TIMED {
        new.push(worker.restore().await?);
    }

    let mut meter = Meter::new(cluster);
    let (from, began) = (worker.seen.written, Instant::now());
    let rest = bytes.saturating_sub(from);
    let folding = worker.beside(rest, || meter.read()).await?;
    let measured = (worker.seen.written - from, began.elapsed());
    let used = meter.used();
    let restores = worker.restores(median(new), bytes).await?;

    let seen = worker.seen.clone();
    let never = FoldOptions {
        times: 0,
        ..FoldOptions::default()
    };
    worker.dir.fold_when(never);
    let more = (bytes / UNFOLDED_PART).min(UNFOLDED_BYTES_MAX);
    let unfolded = worker.beside(more, || {}).await?;
    Ok(worker.result(
        &seen,
        &restores,
        [unfolded, folding],
        measured,
        used.as_ref(),
    ))
}

fn median(mut took: Vec<Duration>) -> Duration {
    took.sort_unstable();
    took.get(took.len() / 2).copied().unwrap_or_default()
}

impl<'a> Overwriter<'a> {
    /// A new worker in a job that keeps one checkpoint before its recovery line.
    async fn open(
        cluster: &'a Cluster,
        client: &Client,
        pool: &'a Pool,
        page_bytes: usize,
    ) -> Result<Self, Failure> {
        let worker = native::fresh_worker()?;
        let options = JournaledDirOptions::default();
        let place = cluster.scratch();
        let places = [place.with_extension("a"), place.with_extension("b")];
        let dir = JournaledDir::open(client, &worker, &places[0], options).await?;
        client
            .set_retention(Some(&worker.job), Some(1), None)
            .await?;
        let name = JournalName::new(&format!("{}.journal", worker.worker));
        Ok(Self {
            cluster,
            client: client.clone(),
            pool,
            places,
            dir,
            journal: worker.journal(name.unwrap_or_else(|_| unreachable!("a valid name"))),
            page_bytes,
            checkpoints: 0,
            seen: Seen::default(),
        })
    }

    /// Ends it, and removes its directory.
    fn remove(self) {
        let places = self.places.clone();
        drop(self);
        for place in &places {
            fs::remove_dir_all(place).ok(); // one of them is not there
        }
    }

    /// Overwrites so many bytes of the files, page by page, with a checkpoint after each time that all were overwritten.
    async fn write(&mut self, bytes: u64) -> Result<(), Failure> {
        let end = self.seen.written + bytes;
        while self.seen.written < end {
            let at = self.seen.written % FILES_BYTES;
            let left = (end - self.seen.written).min(FILE_BYTES - at % FILE_BYTES);
            let length =
                usize::try_from(left).map_or(self.page_bytes, |left| left.min(self.page_bytes));
            let page = self.pool.payload(0, self.seen.written, length);
            let file = format!("file{}", at / FILE_BYTES);
            self.dir.write_at(&file, at % FILE_BYTES, &page)?;
            self.seen.written += length as u64;
            if self.seen.written.is_multiple_of(FILES_BYTES) || self.seen.written == end {
                self.checkpoint().await?;
            }
        }
        Ok(())
    }

    /// Commits a checkpoint.
    async fn checkpoint(&mut self) -> Result<(), Failure> {
        self.checkpoints += 1;
        let id = CheckpointId {
            rollback_epoch: 0,
            number: self.checkpoints,
        };
        self.dir.checkpoint(id).await?;
        self.look().await
    }

    /// Looks how often the history was folded, and how much room everything takes.
    async fn look(&mut self) -> Result<(), Failure> {
        let stat = self.client.stat(&self.journal, Floor::Stale).await?.stat;
        let folded = stat.and_then(|stat| stat.folded);
        self.seen.folds = folded.map_or(0, |folded| folded.count);
        if self.seen.folds > 0 {
            self.seen.server_disk = self.seen.server_disk.max(self.cluster.disk_bytes()?);
            let dir = self.dir.path();
            let taken = fs::taken_by_all(dir).map_err(|e| exit::cannot("measure", dir, &e))?;
            self.seen.worker_disk = self.seen.worker_disk.max(taken);
        }
        Ok(())
    }

    /// Writes so many bytes with a writer of W1 beside it, which is measured; calls `at` at both ends.
    async fn beside(&mut self, bytes: u64, at: impl FnMut()) -> Result<Outcome, Failure> {
        let load = native::load(self.cluster, self.pool, Name::W1).await?;
        let (outcome, written) = load.run_during(self.write(bytes), at).await;
        written?;
        Ok(outcome)
    }

    /// Times [`TIMED`] restores just after folds. Then times restores at several stages of the way
    /// to the next fold, until `bytes` have been written again.
    async fn restores(&mut self, new: Duration, bytes: u64) -> Result<Restores, Failure> {
        let (mut folded, mut max) = (Vec::new(), new);
        let later = std::iter::repeat_n(0, TIMED).chain(HALVES);
        let until = self.seen.written + bytes;
        for halves in later {
            if folded.len() == TIMED && self.seen.written >= until {
                break;
            }
            self.write_until_folded().await?;
            self.write(halves * FILES_BYTES / 2).await?;
            let took = self.restore().await?;
            max = max.max(took);
            if halves == 0 {
                folded.push(took);
            }
        }
        let folded = median(folded);
        Ok(Restores { new, folded, max })
    }

    async fn write_until_folded(&mut self) -> Result<(), Failure> {
        let before = self.seen.folds;
        for _ in 0..HALVES_WITHOUT_FOLD_MAX {
            if self.seen.folds > before {
                return Ok(());
            }
            self.write(FILES_BYTES / 2).await?;
        }
        Err(Failure::error(
            "the servers have not compacted the worker's history, despite further writes",
        ))
    }

    /// Restores the worker, as after the loss of its machine, and lets it go on there; returns how long the restore took.
    async fn restore(&mut self) -> Result<Duration, Failure> {
        let [one, other] = &self.places;
        let (lost, to) = match self.dir.path() == one {
            true => (one, other),
            false => (other, one),
        };
        let worker = &self.journal.owner;
        // What the lost machine had still to write does not hold up another one's disk.
        let disk = FileSystem::of(lost).and_then(|disk| disk.sync());
        disk.map_err(|e| exit::cannot("sync", lost, &e))?;
        let mut options = RestoreOptions::new(worker.clone(), to, "bench");
        options.consent.fence_primary = true;
        let report = self.client.restore(options, &|_| {}).await?;
        let options = JournaledDirOptions::default();
        self.dir = JournaledDir::open(&self.client, worker, to, options).await?;
        fs::remove_dir_all(lost).map_err(|e| exit::cannot("remove", lost, &e))?;
        Ok(report.elapsed)
    }

    fn result(
        &self,
        seen: &Seen,
        restores: &Restores,
        beside: [Outcome; 2],
        (bytes, elapsed): (u64, Duration),
        used: Option<&Used>,
    ) -> History {
        let of = |quantile| {
            beside
                .each_ref()
                .map(|outcome| outcome.latencies.at(quantile))
        };
        let megabytes = |bytes| round(float(bytes) / 1e6, 0);
        let milliseconds = |took: Duration| round(took.as_secs_f64() * 1e3, 1);
        History {
            head: Head::new(Name::H1, self.cluster),
            payload: self.page_bytes,
            files_mb: megabytes(FILES_BYTES),
            history_mb: megabytes(seen.written),
            mb_s: round(float(bytes) / elapsed.as_secs_f64() / 1e6, 1),
            folds: seen.folds,
            server_disk_mb: seen.server_disk.map(megabytes),
            worker_disk_mb: megabytes(seen.worker_disk),
            restore_new_ms: milliseconds(restores.new),
            restore_folded_ms: milliseconds(restores.folded),
            restore_max_ms: milliseconds(restores.max),
            server_write_per_byte: used.map(|used| {
                let pairs = used.before.servers.iter().zip(&used.after.servers);
                let written = pairs.map(|(before, after)| after.write_bytes - before.write_bytes);
                let servers = used.after.servers.len() as u64;
                round(float(written.sum()) / float(servers * bytes), 2)
            }),
            client_rss_peak_mb: megabytes(Usage::of(std::process::id()).peak_rss),
            beside_p50_us: of(0.5),
            beside_p99_us: of(0.99),
            errors: beside.iter().map(|outcome| outcome.errors).sum(),
            last_error: beside.into_iter().find_map(|outcome| outcome.last_error),
        }
    }
}

impl Printed for History {
    fn row(&self) -> Vec<(&'static str, String)> {
        let [unfolded, folding] = self.beside_p99_us.map(millis);
        vec![
            ("workload", self.head.name()),
            ("history MB", format!("{:.0}", self.history_mb)),
            ("MB/s", format!("{:.1}", self.mb_s)),
            ("folds", self.folds.to_string()),
            ("server disk MB", or_dash(self.server_disk_mb)),
            ("written/byte", or_dash(self.server_write_per_byte)),
            ("restore ms: new", format!("{:.0}", self.restore_new_ms)),
            ("folded", format!("{:.0}", self.restore_folded_ms)),
            ("slowest", format!("{:.0}", self.restore_max_ms)),
            ("W1 p99 ms", unfolded),
            ("folding", folding),
            ("errors", self.errors.to_string()),
        ]
    }
}
