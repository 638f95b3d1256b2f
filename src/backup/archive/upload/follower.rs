//! Keeps the chain of one journal up to date. Its records go on while a base is uploaded beside them.

use std::{convert::Infallible, sync::Arc};

use tokio::sync::watch;

use super::{CHECK_INTERVALS, ROUND_EVERY, Shared, explain, segment::End, transfer::Stop};
use crate::{
    backup::archive::{
        chain::{Chain, ChainId, DAMAGED, REMOVED},
        format::{Base, Gap, Header, PART_BYTES},
    },
    console::Failure,
    domain::{Journal, JournalId, Offset, State, history::History},
    env::{
        sync::Mutex,
        task::JoinSet,
        time::{self, Duration, Instant},
    },
    node::{Reading, Stamp},
};

/// So many new bytes are uploaded before the interval has passed.
const DUE_BYTES: u64 = 4 * PART_BYTES;
/// A restore reads at most three times the files, and this.
const SLACK_BYTES: u64 = 96 << 20;
/// A restore needs a request for each segment. So a base is due after a busy day's segments, unless each would cost more of it than this.
const SEGMENTS_MAX: u64 = 8640;
const BASE_BYTES_PER_SEGMENT: u64 = 256 << 10;
/// History that is due to be dropped waits for an archive that is at most so far behind, or twice the files.
const HELD_BYTES: u64 = 1 << 30;
/// It also waits only for so many intervals beyond a minute in which no segment arrives.
const HELD_INTERVALS: u32 = 2;

/// How far a follower is.
#[derive(Default)]
pub(super) struct Progress {
    /// The journal as it was when the archive last had all of it.
    complete: Option<Stamp>,
    /// The time of the oldest change that the archive cannot restore.
    behind_since_ms: Option<u64>,
    pub(super) gap: Option<Gap>,
    /// A time whose state the archive has had.
    archived_ms: Option<u64>,
    pub(super) problem: Option<String>,
    /// Keeps the history from an offset on.
    held: Option<(u64, Reading)>,
    busy_since: Option<Instant>,
}

impl Progress {
    pub(super) fn lag_ms(&mut self, stamp: &Stamp, now: u64) -> Option<u64> {
        (self.complete.as_ref() != Some(stamp))
            .then(|| now.saturating_sub(*self.behind_since_ms.get_or_insert(now)))
    }

    /// A slow bucket costs a gap, and not the servers' disks.
    pub(super) fn release_if_behind(&mut self, stamp: &Stamp, every: Duration) {
        let hangs = self
            .busy_since
            .is_some_and(|it| it.elapsed() > Duration::from_mins(1) + every * HELD_INTERVALS);
        self.held.take_if(|(from, _)| {
            hangs || stamp.tail.saturating_sub(*from) > HELD_BYTES.max(2 * stamp.base_bytes)
        });
    }
}

pub(super) struct Follower {
    pub(super) shared: Arc<Shared>,
    pub(super) id: JournalId,
    pub(super) stamp: watch::Receiver<Stamp>,
    pub(super) progress: Arc<Mutex<Progress>>,
}

/// The base that is being uploaded.
#[derive(Default)]
struct BaseUpload {
    task: JoinSet<Result<Base, Stop>>,
    at: Option<u64>,
}

impl Follower {
    pub(super) async fn run(mut self) {
        // The chain may be newer than the last listing of all.
        let mut known = None;
        loop {
            let Err(stop) = self.follow(&mut known).await;
            let Stop::Failed(failure) = stop else {
                time::sleep(ROUND_EVERY).await;
                continue;
            };
            self.note(|it| (it.problem, it.held) = (Some(explain(&failure)), None));
            self.shared.doubt_bucket();
            time::sleep(self.shared.every).await;
        }
    }

    fn note(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock());
    }

    fn with<T>(&self, look: impl FnOnce(&State, &Journal, &History) -> T) -> Result<T, Stop> {
        self.shared.volumes.with(self.id, look).ok_or(Stop::Changed)
    }

    async fn follow(&mut self, known: &mut Option<ChainId>) -> Result<Infallible, Stop> {
        let mut end = Box::pin(self.resume(known.as_ref())).await?;
        *known = Some(end.chain.id.clone());
        let (mut base, mut chains) = (BaseUpload::default(), self.shared.chains.subscribe());
        loop {
            let began = Instant::now();
            let (stamp, has_more) = Box::pin(self.step(&mut end, &mut base)).await?;
            let (shared, stamps, written) = (&self.shared, &mut self.stamp, Instant::now());
            let due = async {
                if !has_more {
                    stamps.wait_for(|it| *it != stamp).await.ok();
                    let rest =
                        (shared.every.saturating_sub(ROUND_EVERY)).saturating_sub(began.elapsed());
                    time::timeout(
                        rest,
                        stamps.wait_for(|it| it.tail >= stamp.tail + DUE_BYTES),
                    )
                    .await
                    .ok();
                }
            };
            let lost = async {
                while chains.changed().await.is_ok()
                    && !(end.segment.is_some() && shared.has_lost(&end.chain, written))
                {
                }
            };
            tokio::select! {
                biased;
                Some(ended) = base.task.join_next() => {
                    let uploaded = ended.map_err(|error| Failure::error(error.to_string()))??;
                    (end.base, end.is_base_new, base.at) = (Some(uploaded), true, None);
                }
                () = lost => return Err(Stop::Changed),
                () = due => {}
            }
        }
    }

    /// Uploads a segment, and begins a base if one is due. Returns the journal's stamp before that, and whether more is due at once.
    async fn step(&self, end: &mut End, base: &mut BaseUpload) -> Result<(Stamp, bool), Stop> {
        let (now, before) = (self.shared.volumes.now(), end.segment);
        let (stamp, next) = self.with(|state, journal, history| {
            (
                Stamp::of(state, journal, history),
                end.next(state, journal, history, now),
            )
        })?;
        if next.view.end_cuts() != end.cuts {
            return Err(Stop::Changed);
        }
        self.begin_base(end, base)?;
        // The states before a rewind get their base first.
        let waits = next.begins_span() && end.base.is_none() && base.at.is_some();
        let mut has_more = false;
        if !waits {
            if next.begins_span() {
                *base = BaseUpload::default();
            }
            self.note(|it| it.busy_since = Some(Instant::now()));
            has_more = end.extend(&self.shared, &next).await?;
            self.begin_base(end, base)?;
        }
        let is_complete = !has_more && (end.base.is_some() || end.segment.is_none());
        if end.segment != before || is_complete && base.at.is_none() {
            self.note(|it| it.problem = None);
        }
        self.publish(end, base.at, is_complete.then_some(stamp))?;
        if end.segment != before
            && end
                .segment
                .is_some_and(|it| (it.number + 1).is_multiple_of(CHECK_INTERVALS.into()))
        {
            self.check(end).await?;
        }
        Ok((stamp, has_more))
    }

    fn publish(
        &self,
        end: &End,
        uploading: Option<u64>,
        complete: Option<Stamp>,
    ) -> Result<(), Stop> {
        let to = end.segment.map_or(0, |it| it.to);
        let from = uploading.unwrap_or(to);
        let (view, next_ms) = self.with(|state, journal, history| {
            (
                state.view(journal, Offset(from)).journal,
                history.marks.reaching(Offset(to + 1)).map(|it| it.unix_ms),
            )
        })?;
        let hold = || (from.max(view.own_from().0), self.shared.volumes.hold(&view));
        self.note(|it| {
            it.behind_since_ms = match end.base {
                _ if complete.is_some() => None,
                Some(_) => next_ms,
                None => it.behind_since_ms,
            };
            it.archived_ms = it
                .archived_ms
                .or(end.segment.map(|_| end.header.span.unix_ms));
            // Attempts at a bucket that takes nothing must not renew the hold.
            it.held = it.problem.is_none().then(hold);
            (it.complete, it.gap, it.busy_since) = (complete, end.header.gap, None);
        });
        Ok(())
    }

    /// Begins the span's oldest base if it has none, or its newest if a restore would read too much.
    fn begin_base(&self, end: &End, upload: &mut BaseUpload) -> Result<(), Stop> {
        let Some(last) = end.segment.filter(|_| upload.at.is_none()) else {
            return Ok(());
        };
        let wanted = Offset(end.base.map_or(end.header.span.offset, |_| last.to));
        let view = self.with(|state, journal, history| {
            state
                .view(journal, wanted.max(history.kept_from(journal)))
                .journal
        })?;
        let Some(fold) = view.fold.filter(|it| it.cut_min.0 <= last.to) else {
            return Ok(());
        };
        let new = Base {
            valid_from: fold.cut_min.max(fold.own_from).0,
            at: fold.own_from.0,
            bytes: fold.base_end.0,
            id: fold.base.0,
        };
        let is_due = |old: Base| {
            old.at < new.at
                && (old.bytes + last.to - old.at >= 3 * new.bytes + SLACK_BYTES
                    || has_many_segments(end, new.bytes))
        };
        if end.base.is_none_or(is_due) {
            let (shared, chain) = (self.shared.clone(), end.chain.clone());
            upload
                .task
                .spawn(async move { shared.put_base(&chain, &view, new).await });
            upload.at = Some(new.at);
        }
        Ok(())
    }

    /// Looks whether the bucket still lists what the newest state needs, and has the servers fold a journal of many small segments.
    async fn check(&self, end: &End) -> Result<(), Stop> {
        let Some((last, base)) = end.segment.zip(end.base) else {
            return Ok(());
        };
        let (own_from, bytes) =
            self.with(|_, journal, history| (journal.own_from().0, history.size.bytes))?;
        if own_from == base.at && has_many_segments(end, bytes) {
            self.shared
                .volumes
                .fold(self.id, Offset(last.to), end.cuts)
                .await;
        }
        let _memory = self.shared.limits.request(PART_BYTES).await;
        if end.chain.index(|_| true).await?.has(last.to) {
            return Ok(());
        }
        end.chain.note(DAMAGED).await?;
        Err(Failure::error(format!(
            "the bucket has lost objects of {}, so the worker is uploaded anew",
            end.chain.id
        ))
        .into())
    }

    /// Finds the end of the journal's chain, or begins one.
    async fn resume(&self, known: Option<&ChainId>) -> Result<End, Stop> {
        let (archive, volumes) = (&self.shared.archive, &self.shared.volumes);
        let name = volumes.name(self.id).ok_or(Stop::Changed)?;
        let first = ChainId {
            worker: archive.id_of(&name),
            cluster: volumes.cluster(),
            journal: self.id,
            attempt: 0,
        };
        let mut chains: Vec<_> = {
            let mut all = self.shared.chains.subscribe();
            let all = all
                .wait_for(Option::is_some)
                .await
                .map_err(|_| Stop::Changed)?;
            all.iter()
                .flat_map(|it| &it.1)
                .filter(|it| it.id.worker == first.worker)
                .cloned()
                .collect()
        };
        let known = known.unwrap_or(&first);
        if chains.iter().all(|it| it.id != *known) {
            chains.push(Chain::new(archive, known.clone()));
        }
        let own = chains
            .iter()
            .filter(|it| (it.id.cluster, it.id.journal) == (first.cluster, self.id));
        let mut chain = own
            .max_by_key(|it| it.id.attempt)
            .ok_or(Stop::Changed)?
            .clone();
        let mut end = loop {
            if let Some(end) = self.end_of(&chain).await? {
                break end;
            }
            tracing::warn!(worker = %name, chain = %chain.id, "the archive is damaged, or differs from the journal, so the worker is uploaded anew");
            chain = Chain::new(archive, chain.id.next());
        };
        if end.segment.is_none() {
            let lost = self.progress.lock().archived_ms;
            end.header = Header {
                worker: name.to_string(),
                since_ms: self.since_ms(&name).await?,
                gap: lost.map(|from_ms| Gap {
                    from_ms,
                    to_ms: volumes.now(),
                }),
                ..Header::default()
            };
        }
        self.publish(&end, None, None)?;
        Ok(end)
    }

    /// The time from which a new chain counts: that of the first change which the worker's other chains lack.
    async fn since_ms(&self, name: &crate::domain::WorkerRef) -> Result<u64, Stop> {
        let (_memory, mut last_ms) = (self.shared.limits.request(PART_BYTES).await, None);
        for chain in self.shared.archive.chains(Some(name)).await? {
            last_ms = last_ms.max(match chain.head().await {
                Err(error) if error.is_unreadable() => None,
                head => head?.map(|it| it.segment.last_ms.max(it.header.since_ms)),
            });
        }
        let (Some(last_ms), now) = (last_ms, self.shared.volumes.now()) else {
            return Ok(0);
        };
        self.with(|_, _, history| {
            let mut times = history
                .marks
                .within(Offset::ZERO, Offset(u64::MAX))
                .map(|it| it.unix_ms);
            times
                .find(|it| *it > last_ms)
                .unwrap_or(now.max(last_ms + 1))
        })
    }

    /// `None` if the chain cannot be continued.
    async fn end_of(&self, chain: &Chain) -> Result<Option<End>, Stop> {
        if chain.has_note(DAMAGED) || chain.has_note(REMOVED) {
            return Ok(None);
        }
        let turn = self.shared.limits.request(0).await;
        let (segment, bases) = (
            chain.newest().await?.first().map(|it| it.0),
            chain.bases().await?,
        );
        // The chain may have what a later leader has committed.
        self.shared.volumes.confirm().await.ok_or(Stop::Changed)?;
        drop(turn);
        let cuts = self.with(|_, journal, _| journal.end_cuts())?;
        let mut end = End {
            chain: chain.clone(),
            segment,
            header: Header::default(),
            base: None,
            is_base_new: false,
            cuts,
            scanned: None,
        };
        let Some(last) = segment else {
            return Ok(bases.is_empty().then_some(end));
        };
        let _memory = self.shared.limits.request(last.inline_bytes()).await;
        end.header = match chain.segment(last).await {
            Err(error) if error.is_unreadable() => return Ok(None),
            read => Header {
                marks: Vec::new(),
                ..read?.0
            },
        };
        let from = end.header.end_from;
        let (view, is_kept, tail) = self.with(|state, journal, history| {
            (
                state.view(journal, Offset(from)).journal,
                history.kept_from(journal).0 <= from,
                journal.tail,
            )
        })?;
        let is_same = match is_kept {
            true => {
                view.tail.0 >= last.to
                    && self.shared.checksum(&view, from..last.to).await? == end.header.end_crc
            }
            false => tail.0 >= last.to,
        };
        end.base = bases
            .into_iter()
            .chain([Base::default()])
            .filter(|it| it.at >= end.header.span.offset && it.valid_from <= last.to)
            .max();
        end.is_base_new = end.header.based_since.is_none();
        Ok(is_same.then_some(end))
    }
}

fn has_many_segments(end: &End, base_bytes: u64) -> bool {
    let since = end
        .segment
        .zip(end.header.based_since)
        .map_or(0, |(last, first)| last.number.saturating_sub(first));
    !end.is_base_new && since >= SEGMENTS_MAX.max(base_bytes / BASE_BYTES_PER_SEGMENT)
}
