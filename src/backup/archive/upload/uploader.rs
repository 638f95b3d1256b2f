//! Keeps the chain of one journal up to date. Its records go on while a base is uploaded, or the chain is checked.

use std::{convert::Infallible, sync::Arc};

use tokio::sync::watch;

use super::{
    ROUND_EVERY, Shared, explain,
    progress::{Held, Progress},
    segment::OpenChain,
    transfer::Stop,
    witness::Witness,
};
use crate::{
    backup::{
        Error,
        archive::{
            chain::{Chain, ChainId, DAMAGED},
            format::{Base, PART_BYTES, Segment},
            listing::{Lack, Listing},
        },
    },
    console::Failure,
    domain::{JournalId, Offset},
    env::{
        sync::Mutex,
        task::{JoinError, JoinSet},
        time::{self, Duration, Instant},
    },
    node::Stamp,
    rules::{Journal, State, history::History},
};

/// This many new bytes are uploaded without waiting for the interval.
const DUE_BYTES: u64 = 4 * PART_BYTES;

pub(super) struct ChainUploader {
    pub(super) shared: Arc<Shared>,
    pub(super) id: JournalId,
    pub(super) stamp: watch::Receiver<Stamp>,
    pub(super) progress: Arc<Mutex<Progress>>,
    /// The chain to write, which the last listing of all chains may lack.
    pub(super) known: Option<ChainId>,
    /// Whether a check has shown that the archive has all that the chain's newest state needs.
    pub(super) is_proven: bool,
    pub(super) unreadable: Unreadable,
}

/// Bytes that this server cannot read. If no repair helps, the chain goes on with a later base.
#[derive(Default)]
pub(super) struct Unreadable {
    /// That of a span's first base, and that of the next records.
    base: Failing,
    records: Failing,
}

/// An offset, and since when reads there fail.
#[derive(Default)]
struct Failing(Option<(Offset, Instant)>);

impl Failing {
    /// Other members repair corruption within seconds.
    const REPAIRED_WITHIN: Duration = Duration::from_secs(20);

    fn note<T>(&mut self, at: Offset, result: Result<T, Stop>) -> Result<T, Stop> {
        self.0.take_if(|it| it.0 != at || result.is_ok());
        if let Err(Stop::Unreadable(_)) = result {
            self.0.get_or_insert((at, Instant::now()));
        }
        result
    }

    fn is_lost(&self, at: Offset) -> bool {
        self.0
            .is_some_and(|(failed, since)| failed == at && since.elapsed() >= Self::REPAIRED_WITHIN)
    }
}

/// The work that goes on beside the upload of records.
#[derive(Default)]
struct Background {
    base: JoinSet<Result<Base, Stop>>,
    /// The offset of the base that is being uploaded.
    base_at: Option<Offset>,
    check: JoinSet<Result<Option<Lack>, Error>>,
    /// `None`: as soon as there is a state to check.
    check_due: Option<Instant>,
}

/// The result of a step.
struct Stepped {
    /// The journal before the step.
    stamp: Stamp,
    /// Whether another step is due at once.
    has_more: bool,
}

impl ChainUploader {
    pub(super) async fn run(mut self) {
        loop {
            let Err(stop) = self.upload().await;
            let (Stop::Failed(failure) | Stop::Unreadable(failure)) = stop else {
                time::sleep(ROUND_EVERY).await;
                continue;
            };
            self.is_proven = false;
            self.note(|it| {
                it.problem = Some(explain(&failure));
                it.held = None;
                it.complete = None;
            });
            self.shared.doubt_bucket();
            time::sleep(self.shared.pace.upload).await;
        }
    }

    fn note(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock());
    }

    pub(super) fn with<T>(
        &self,
        look: impl FnOnce(&State, &Journal, &History) -> T,
    ) -> Result<T, Stop> {
        self.shared.volumes.with(self.id, look).ok_or(Stop::Changed)
    }

    async fn upload(&mut self) -> Result<Infallible, Stop> {
        let mut open = Box::pin(self.resume()).await?;
        self.known = Some(open.chain.id.clone());
        self.publish(&open, None, None)?;
        let mut background = Background::default();
        let mut chains = self.shared.chains.subscribe();
        let crashed = |error: JoinError| Failure::error(error.to_string());
        loop {
            let began = Instant::now();
            let stepped = Box::pin(self.step(&mut open, &mut background)).await;
            let stepped = self.unreadable.records.note(open.end.offset(), stepped)?;
            let written = Instant::now();
            let shared = &self.shared;
            let stamps = &mut self.stamp;
            let due = async {
                if !stepped.has_more {
                    stamps.wait_for(|it| *it != stepped.stamp).await.ok();
                    let rest = shared
                        .pace
                        .upload
                        .saturating_sub(ROUND_EVERY + began.elapsed());
                    time::timeout(
                        rest,
                        stamps.wait_for(|it| it.tail >= stepped.stamp.tail + DUE_BYTES),
                    )
                    .await
                    .ok();
                }
            };
            let lost = async {
                while chains.changed().await.is_ok()
                    && !(open.end.segment.is_some() && shared.has_lost(&open.chain, written))
                {
                }
            };
            let check_due = background.check_due.filter(|_| background.check.is_empty());
            tokio::select! {
                biased;
                Some(ended) = background.base.join_next() => {
                    let at = open.end.base_wanted_at();
                    open.end.base = Some(self.unreadable.base.note(at, ended.map_err(crashed)?)?);
                    open.end.is_base_new = true;
                    // The old base may be pruned from now on, so its check is given up for one of the new base.
                    background = Background::default();
                }
                Some(ended) = background.check.join_next() => match ended.map_err(crashed)?? {
                    Some(lack) => return Err(self.give_up(&open.chain, &lack).await),
                    None => {
                        self.is_proven = true;
                        self.ask_for_fold(&open).await?;
                    }
                },
                () = lost => return Err(Stop::Changed),
                () = time::sleep_until(check_due.unwrap_or(began)), if check_due.is_some() => background.check_due = None,
                () = due => {}
            }
        }
    }

    /// Uploads a segment, and begins a base or a check if one is due.
    async fn step(
        &self,
        open: &mut OpenChain,
        background: &mut Background,
    ) -> Result<Stepped, Stop> {
        let now = self.shared.volumes.now();
        let before = open.end.segment;
        let skips = self.unreadable.records.is_lost(open.end.offset());
        let next =
            self.with(|state, journal, history| open.next(state, journal, history, now, skips))?;
        if next.view.end_cuts() != open.cuts {
            return Err(Stop::Changed);
        }
        self.begin_base(open, background)?;
        // The states before a rewind get their base first.
        let waits = next.start.begins_span()
            && open.end.base.is_none()
            && background.base_at.is_some()
            && !self.unreadable.base.is_lost(open.end.base_wanted_at());
        let mut has_more = false;
        if !waits {
            if next.start.begins_span() {
                *background = Background::default();
            }
            self.note(|it| it.busy_since = Some(Instant::now()));
            has_more = open.extend(&self.shared, &next).await?;
            self.begin_base(open, background)?;
        }
        self.begin_check(open, background);
        let end = &open.end;
        let is_complete =
            !has_more && (end.base.is_some() && self.is_proven || end.segment.is_none());
        if end.segment != before || is_complete && background.base_at.is_none() {
            self.note(|it| it.problem = None);
        }
        self.publish(open, background.base_at, is_complete.then_some(next.stamp))?;
        Ok(Stepped {
            stamp: next.stamp,
            has_more,
        })
    }

    fn publish(
        &self,
        open: &OpenChain,
        base_at: Option<Offset>,
        complete: Option<Stamp>,
    ) -> Result<(), Stop> {
        let end = &open.end;
        let from = base_at.unwrap_or(end.offset());
        let view = self.with(|state, journal, _| state.view(journal, from).journal)?;
        let next_mark =
            self.with(|_, _, history| history.marks.reaching(Offset(end.offset().0 + 1)).copied())?;
        let mut progress = self.progress.lock();
        progress.behind_since_ms = match end.base {
            _ if complete.is_some() => None,
            Some(_) if self.is_proven => next_mark.map(|it| it.unix_ms),
            Some(_) => progress.behind_since_ms.or(next_mark.map(|it| it.unix_ms)),
            None => progress.behind_since_ms,
        };
        // Attempts at a bucket that takes nothing must not renew the hold.
        progress.held = progress.problem.is_none().then(|| Held {
            records_from: from.max(view.own_from()),
            marks_from: end.offset(),
            _reading: self.shared.volumes.hold(&view),
        });
        if let Some(segment) = end.segment {
            progress.newest = Some(Witness {
                chain: open.chain.id.clone(),
                segment,
            });
        }
        progress.complete = complete;
        progress.gap = (end.header.gap).map(|it| (it, it.to_ms.max(end.header.gap_found_ms)));
        progress.busy_since = None;
        Ok(())
    }

    fn begin_base(&self, open: &OpenChain, background: &mut Background) -> Result<(), Stop> {
        let view = self.with(|state, journal, history| {
            let wanted =
                Some(open.end.base_wanted_at()).filter(|it| !self.unreadable.base.is_lost(*it));
            let at = wanted
                .unwrap_or(open.end.offset())
                .max(history.kept_from(journal));
            state.view(journal, at).journal
        })?;
        let Some(fold) = view.fold.filter(|_| background.base_at.is_none()) else {
            return Ok(());
        };
        let base = Base {
            valid_from: fold.cut_min.max(fold.own_from),
            at: fold.own_from,
            bytes: fold.base_end.0,
            id: fold.base.0,
            is_list: true,
        };
        if open.end.is_base_due(base) {
            let shared = self.shared.clone();
            let chain = open.chain.clone();
            background
                .base
                .spawn(async move { shared.put_base(&chain, &view, base).await });
            background.base_at = Some(fold.own_from);
        }
        Ok(())
    }

    fn begin_check(&self, open: &OpenChain, background: &mut Background) {
        if let (None, Some(base), Some(last)) =
            (background.check_due, open.end.base, open.end.segment)
        {
            background.check_due = Some(Instant::now() + self.shared.pace.check);
            background
                .check
                .spawn(check(self.shared.clone(), open.chain.clone(), base, last));
        }
    }

    /// Has the servers fold a journal of many small segments, so that there is a new base to upload.
    async fn ask_for_fold(&self, open: &OpenChain) -> Result<(), Stop> {
        let end = &open.end;
        let is_due = self.with(|_, journal, _| {
            end.base.is_some_and(|it| it.at == journal.own_from()) && end.has_many_segments()
        })?;
        if is_due {
            self.shared
                .volumes
                .fold(self.id, end.offset(), open.cuts)
                .await;
        }
        Ok(())
    }

    /// Leaves a chain that cannot restore its newest state. The next one begins with a gap, which `status` reports.
    async fn give_up(&mut self, chain: &Chain, lack: &Lack) -> Stop {
        let object = chain.place().url(lack.folder, &lack.name);
        let what = if lack.is_cold {
            "is in a cold storage class"
        } else {
            "is missing"
        };
        tracing::warn!("{object} {what}, so the worker is uploaded again");
        self.known = Some(chain.id.next());
        self.is_proven = false;
        self.note(|it| it.complete = None);
        if !lack.is_cold
            && let Err(failure) = chain.note(DAMAGED).await
        {
            return failure.into();
        }
        Stop::Changed
    }
}

/// Finds an object that the state at the end of `last` lacks. One wrong listing proves no loss, so a second one must confirm it.
async fn check(
    shared: Arc<Shared>,
    chain: Chain,
    base: Base,
    last: Segment,
) -> Result<Option<Lack>, Error> {
    let _turn = shared.limits.checks.acquire().await;
    if Listing::from_base(&chain, base)
        .await?
        .0
        .lack_in_state(base, last)
        .is_none()
    {
        return Ok(None);
    }
    time::sleep(ROUND_EVERY).await;
    Ok(Listing::from_base(&chain, base)
        .await?
        .0
        .lack_in_state(base, last))
}
