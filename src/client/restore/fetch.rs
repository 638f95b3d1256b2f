//! Fetches journals in ranges, from all healthy members at once. If a member cannot serve a range, or its bytes do not verify,
//! the range is fetched from another one.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::{FutureExt, TryStreamExt, stream};
use tokio::sync::Mutex as AsyncMutex;

use super::{
    super::{
        Client, ClientError, Effect, Floor, Tried,
        failure::{Failure, FailureKind},
        local_journal::Segments,
        patience::Wait,
        read::{NodeRead, ReadRange},
        retry::Backoff,
    },
    folds::{Folds, Released},
    options::{RestoreOptions, is_serving},
    resume::{Notes, checksum_on_disk},
    staging::around,
};
use crate::{
    domain::{JournalName, JournalRef, Offset, OffsetRange, Rejected, TakenOver},
    env::{
        sync::Mutex,
        task,
        time::{self, Instant},
    },
    pb,
};

/// About how many bytes are collected before they are written.
const WRITE_BYTES: usize = 1 << 20;

/// How many bytes of each journal were fetched, by member.
pub(super) type Fetched = BTreeMap<JournalName, BTreeMap<String, u64>>;

/// A range to fetch, and the file to write it to.
struct Range {
    journal: JournalRef,
    from: Offset,
    to: Offset,
    /// Where the journal's own bytes begin after the beginning that is restored.
    own_from: Offset,
    directory: PathBuf,
    /// Locked while a range writes to the file: the file system lets only one writer in, and the others would spin.
    writing: Arc<AsyncMutex<()>>,
    /// Which member to ask first, so that the ranges are spread over all members.
    first: usize,
    /// The checksum of what was fetched so far; `None` if the range will not be noted.
    checksum: Option<u32>,
}

/// The context that the fetches of one restore share.
struct FetchContext<'a> {
    client: &'a Client,
    members: Vec<String>,
    /// Members whose last answer failed: asked last.
    failing: Mutex<BTreeSet<String>>,
    fetched: Mutex<Fetched>,
    done: AtomicU64,
    /// Is told how many bytes are there, and how many there will be.
    on_bytes: &'a (dyn Fn(u64, u64) + Send + Sync),
    total: u64,
    floor: Floor,
    notes: Option<Arc<Notes>>,
}

/// Fetches every journal of the takeover into its files in a directory, which have their lengths, but for their padding. At most as many files are
/// open as ranges are fetched at once.
pub(super) async fn fetch(
    client: &Client,
    options: &RestoreOptions,
    (members, floor): (Vec<String>, Floor),
    taken: &TakenOver,
    left_out: (&Folds, &Released),
    (directory, notes): (&Path, Option<Notes>),
    on_bytes: &(dyn Fn(u64, u64) + Send + Sync),
) -> Result<Fetched, ClientError> {
    let ranges = ranges(options, taken, left_out, directory);
    let context = FetchContext {
        client,
        members,
        failing: Mutex::default(),
        fetched: Mutex::default(),
        done: AtomicU64::new(0),
        on_bytes,
        total: ranges.iter().map(|range| range.to.since(range.from)).sum(),
        floor,
        notes: notes.map(Arc::new),
    };
    on_bytes(0, context.total);
    stream::iter(ranges.into_iter().map(Ok))
        .try_for_each_concurrent(options.ranges_at_once.clamp(1, 64), |range| {
            context.complete(range)
        })
        .await?;
    Ok(context.fetched.into_inner())
}

/// The members that say that they serve; all known addresses when none says so.
pub(super) async fn healthy(client: &Client) -> Vec<String> {
    let _ = client.status().await; // learns the members, which refresh then asks
    let answers = client.ask_all().await;
    let mut members: Vec<_> = answers
        .into_iter()
        .filter(|(_, answer)| answer.as_ref().is_ok_and(is_serving))
        .map(|(address, _)| address)
        .collect();
    if members.is_empty() {
        members = client.addresses();
    }
    members.sort();
    members
}

/// Splits the journals into ranges.
fn ranges(
    options: &RestoreOptions,
    taken: &TakenOver,
    (folds, released): (&Folds, &Released),
    directory: &Path,
) -> Vec<Range> {
    let range_bytes = options.range_bytes.max(64 << 10);
    let mut ranges = Vec::new();
    for (name, (_, _, tail)) in &taken.journals {
        let padding = folds.get(name).copied().unwrap_or_default();
        let writing = Arc::new(AsyncMutex::new(()));
        for OffsetRange { mut from, to: end } in around(padding, *tail) {
            from = from.max(released.get(name).copied().unwrap_or_default());
            while from < end {
                // Most ranges stay the same after a fold, so that a later restore finds them in the notes.
                let to = Offset((from.0 / range_bytes + 1).saturating_mul(range_bytes)).min(end);
                ranges.push(Range {
                    journal: options.worker.journal(name.clone()),
                    from,
                    to,
                    own_from: padding.to,
                    directory: directory.to_owned(),
                    writing: writing.clone(),
                    first: ranges.len(),
                    checksum: Some(0),
                });
                from = to;
            }
        }
    }
    ranges
}

impl FetchContext<'_> {
    /// Fetches a range and notes it, unless an interrupted restore has left it.
    async fn complete(&self, mut range: Range) -> Result<(), ClientError> {
        let (name, from, to) = (range.journal.journal.clone(), range.from, range.to);
        let file = Segments::open(&range.directory, &name);
        let file =
            file.map_err(|e| ClientError::local("open a journal in", &range.directory, e))?;
        let (file, whole) = (Arc::new(file), OffsetRange { from, to });
        if let Some(noted) = self.notes.as_ref().and_then(|it| it.checksum(&name, whole)) {
            let file = file.clone();
            if task::blocking(move || checksum_on_disk(&file, whole)).await == Some(noted) {
                self.advance(to.since(from));
                return Ok(());
            }
        }
        self.fetch_range(&mut range, &file).await?;
        if let Some((notes, checksum)) = self.notes.clone().zip(range.checksum) {
            let noted = task::blocking(move || notes.add(&name, whole, checksum)).await;
            noted.map_err(|e| {
                ClientError::local("record the progress of fetching", file.path(), e)
            })?;
        }
        Ok(())
    }

    /// Fetches a range from any member; if one fails, continues at the next.
    async fn fetch_range(
        &self,
        range: &mut Range,
        file: &Arc<Segments>,
    ) -> Result<(), ClientError> {
        let mut tried = Tried::default();
        let mut worst: Option<Failure> = None;
        let mut backoff = Backoff::of_calls();
        let mut progressed = Instant::now();
        loop {
            for address in self.order(range.first) {
                let (from, done) = (range.from, self.done.load(Ordering::Relaxed));
                let result = self.fetch_from(&address, range, file).await?;
                // On a slow line, one range may get nothing while the others arrive.
                let is_slow = result
                    .as_ref()
                    .is_err_and(|it| it.kind == FailureKind::Timeout);
                if range.from > from || is_slow && self.done.load(Ordering::Relaxed) > done {
                    progressed = Instant::now();
                }
                let Err(failure) = result else {
                    self.failing.lock().remove(&address);
                    return Ok(());
                };
                self.failing.lock().insert(address.clone());
                tried.record(&address, &failure.reason);
                let is_final = !failure.may_retry(true);
                if worst
                    .as_ref()
                    .is_none_or(|w| failure.weight() >= w.weight())
                {
                    worst = Some(failure);
                }
                if is_final {
                    break;
                }
            }
            let patience = self.client.options().timeout;
            let give_up = progressed.elapsed() >= patience
                || worst.as_ref().is_some_and(|worst| !worst.may_retry(true));
            if give_up {
                let what = format!(
                    "restore journal {} from {} to {}",
                    range.journal, range.from, range.to
                );
                let after = progressed.elapsed();
                return Err(match worst {
                    Some(worst) => match worst.into_error(what, tried, after, Effect::None) {
                        // The checkpoint of a copy has expired meanwhile.
                        error if matches!(error.rejected(), Some(Rejected::Released { .. })) => {
                            let journal = range.journal.clone();
                            ClientError::JournalCut { journal }
                        }
                        error => error,
                    },
                    None => ClientError::CannotConnect { what, tried },
                });
            }
            time::sleep(backoff.pause()).await;
        }
    }

    /// Fetches as much of a range as one member will give.
    async fn fetch_from(
        &self,
        address: &str,
        range: &mut Range,
        file: &Arc<Segments>,
    ) -> Result<Result<(), Failure>, ClientError> {
        let wanted = ReadRange {
            journal: range.journal.clone(),
            from: range.from,
            to: Some(range.to),
            floor: self.floor,
        };
        let silence = self.client.options().attempt_timeout;
        let wait = Wait::new(silence, silence, true);
        let mut read = match NodeRead::open(self.client, address, &wanted, wait).await {
            Ok(read) => read,
            Err(failure) => return Ok(Err(failure)),
        };
        let own_from = read.header.stat.as_ref().map(pb::JournalStat::own_from);
        if own_from.is_some_and(|it| it != range.own_from && range.from < it.max(range.own_from)) {
            return Err(ClientError::JournalCut {
                journal: range.journal.clone(),
            });
        }
        let (name, stat) = (&range.journal.journal, read.header.stat.as_ref());
        let is_noted = self
            .notes
            .as_ref()
            .is_some_and(|it| it.is_about(name, stat));
        range.checksum = range.checksum.filter(|_| is_noted);
        loop {
            let (pieces, end) = arrived(&mut read).await;
            let bytes = pieces.iter().map(|(_, data)| data.len() as u64).sum();
            if bytes > 0 {
                if let Some(checksum) = &mut range.checksum {
                    *checksum = pieces.iter().fold(*checksum, |so_far, (_, data)| {
                        crc32c::crc32c_append(so_far, data)
                    });
                }
                let turn = range.writing.clone().lock_owned().await;
                let to = file.clone();
                let written = task::blocking(move || {
                    let written = write(&to, &pieces);
                    drop(turn);
                    written
                });
                let written = written.await;
                written.map_err(|e| ClientError::local("write", file.path(), e))?;
                range.from = read.at;
                self.count(&range.journal.journal, address, bytes);
            }
            if let Some(end) = end {
                return Ok(end);
            }
        }
    }

    fn count(&self, journal: &JournalName, address: &str, bytes: u64) {
        let mut fetched = self.fetched.lock();
        let members = fetched.entry(journal.clone()).or_default();
        *members.entry(address.to_owned()).or_default() += bytes;
        drop(fetched);
        self.advance(bytes);
    }

    fn advance(&self, bytes: u64) {
        let done = self.done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        (self.on_bytes)(done, self.total);
    }

    /// All members, beginning with number `first`; those that failed come last.
    fn order(&self, first: usize) -> Vec<String> {
        let failing = self.failing.lock();
        let count = self.members.len();
        let mut order: Vec<_> = (0..count)
            .map(|step| self.members[(first + step) % count].clone())
            .collect();
        order.sort_by_key(|address| failing.contains(address));
        order
    }
}

/// Waits for the next piece, and takes the ones that have arrived after it. They are written together, because each write needs a
/// turn of a thread. Also returns how the read ended, if it did.
async fn arrived(read: &mut NodeRead) -> (Vec<(Offset, Bytes)>, Option<Result<(), Failure>>) {
    let mut pieces = Vec::new();
    let mut bytes = 0;
    let mut next = Some(read.next().await);
    loop {
        match next {
            Some(Ok(Some((at, data)))) => {
                bytes += data.len();
                pieces.push((at, data));
            }
            Some(Ok(None)) => return (pieces, Some(Ok(()))),
            Some(Err(failure)) => return (pieces, Some(Err(failure))),
            None => return (pieces, None),
        }
        next = if bytes < WRITE_BYTES {
            read.next().now_or_never()
        } else {
            None
        };
    }
}

fn write(file: &Segments, pieces: &[(Offset, Bytes)]) -> io::Result<()> {
    pieces
        .iter()
        .try_for_each(|(at, data)| file.write_all_at(data, *at))
}
