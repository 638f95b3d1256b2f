//! Makes the bases of folds, rewinds and whole states, from this member's copy of the journal.
//!
//! The leader takes them up, and goes on with them if it loses its lead. The next leader makes the same bytes, and sends only those that
//! are missing. So no election undoes any of the work.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures::{TryStreamExt, stream::FuturesOrdered};

use super::{
    Keeper, ROUND_EVERY,
    source::{Stop, Stored},
    space::NO_ROOM,
};
use crate::{
    domain::{JournalId, Offset, Rejected, limits::PADDING_BYTES_MIN},
    env::{
        net::Flight,
        task::{self, JoinHandle},
        time::{self, Duration, Instant},
    },
    node::status::NodeError,
    pb::{
        BaseChoice, Rewind,
        tend_history::{Extend, Finish, Report, Step},
    },
    rules::{
        CHOSEN_CRC32C, Journal,
        fold::{Bounds, Count, Patch, Progress, Usage, Walk},
        history::Pending,
    },
};

/// A long fold keeps no short one waiting, and the memory of all stays bounded.
const FOLDS_AT_ONCE: usize = 2;
const PART_BYTES: usize = 256 << 10;
const PARTS_AT_ONCE: usize = 16;
/// How often damaged bytes are read again, while they are refilled from another member.
const READS_MAX: u32 = 20;
const READ_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// While programs commit, a fold rests as long as it works. Once it has taken this long, it rests [`LONG_RESTS`] times as long.
const SHORT: Duration = Duration::from_millis(500);
const LONG_RESTS: u32 = 7;

/// Why a fold ends before it is finished.
#[derive(Debug)]
pub(super) enum End {
    /// Somebody else has finished it or given it up, or this member must begin it again.
    Left,
    /// It would not shorten the journal.
    Useless,
    /// Bytes are damaged here, and are being refilled.
    Unreadable(String),
    Failed(String),
}

impl From<Stop> for End {
    fn from(stop: Stop) -> Self {
        match stop {
            Stop::Changed => Self::Left,
            Stop::Unreadable(why) => Self::Unreadable(why.to_string()),
            Stop::Unfoldable(why) => Self::Failed(why.to_string()),
        }
    }
}

pub(super) async fn run(keeper: Keeper) {
    let mut running = BTreeMap::<JournalId, (JoinHandle<()>, Arc<AtomicBool>)>::new();
    while keeper.rest(ROUND_EVERY / 4).await {
        running.retain(|_, (task, _)| !task.is_finished());
        if !keeper.leads() {
            continue;
        }
        let is_short = keeper.is_short_of_space();
        let found = keeper.find(|state, journal, history| {
            let pending = history.pending.as_ref()?;
            // A patch frees nothing while a checkpoint needs the old base, so on a short disk the
            // copying waits too.
            let waits = pending
                .own_from
                .or(is_short.then_some(pending.at))
                .and_then(|at| state.fold_waits_for(journal, at));
            waits.is_none().then(|| Fold {
                keeper: keeper.clone(),
                view: state.view(journal, pending.at).journal,
                pending: pending.clone(),
                choice: history.shared.choice.clone(),
                is_volume: state.is_volume(journal),
                is_state: history.timeline.making.is_some(),
                is_waiting: Arc::default(),
                is_dry_run: false,
                copies_pinned: false,
                end: 0,
                crc32c: 0,
                flight: Flight::new(Duration::ZERO),
            })
        });
        let mut found = found.await;
        found.retain(|fold| !running.contains_key(&fold.pending.base));
        found.sort_by_key(|fold| (fold.pending.rewind.is_none(), fold.pending.base));
        for fold in found {
            // Somebody waits for a rewind, so it has a place of its own.
            let working = running
                .values()
                .filter(|(_, is_waiting)| !is_waiting.load(Relaxed));
            if working.count() < FOLDS_AT_ONCE + usize::from(fold.pending.rewind.is_some()) {
                let is_waiting = fold.is_waiting.clone();
                running.insert(fold.pending.base, (task::spawn(fold.run()), is_waiting));
            }
        }
    }
}

/// One new base.
#[derive(Debug)]
pub(super) struct Fold {
    pub(super) keeper: Keeper,
    /// The journal, with the base that the fold reads.
    pub(super) view: Journal,
    pub(super) pending: Pending,
    /// What it keeps of that journal; `None` until that is decided, and for a whole copy.
    pub(super) choice: Option<BaseChoice>,
    pub(super) is_volume: bool,
    /// Whether it becomes a whole or saved state, and leaves the present base alone.
    pub(super) is_state: bool,
    /// Set once a rewind only waits for its holder, which keeps no other fold waiting.
    is_waiting: Arc<AtomicBool>,
    /// Whether this only checks a rewind, which the cluster has not begun.
    is_dry_run: bool,
    /// Whether this member has chosen to copy bytes whose source stays on the disk.
    pub(super) copies_pinned: bool,
    /// The length and the checksum of what is made so far.
    end: u64,
    crc32c: u32,
    flight: Flight,
}

impl Fold {
    /// Makes all checks of a rewind to an offset, and changes no file.
    pub(super) async fn dry_rewind(
        keeper: Keeper,
        view: Journal,
        at: Offset,
    ) -> Result<(), String> {
        let pending = Pending {
            base: JournalId(0),
            at,
            crc32c: 0,
            rewind: Some(Rewind::default()),
            own_from: None,
            files_bytes: 0,
        };
        let mut fold = Self {
            keeper,
            view,
            pending,
            choice: None,
            is_volume: true,
            is_state: false,
            is_waiting: Arc::default(),
            is_dry_run: true,
            copies_pinned: false,
            end: 0,
            crc32c: 0,
            flight: Flight::new(Duration::ZERO),
        };
        fold.make_through_repairs().await
    }

    async fn make_through_repairs(&mut self) -> Result<(), String> {
        let mut failed_reads = 0;
        loop {
            match Box::pin(self.make()).await {
                Ok(()) | Err(End::Left) => return Ok(()),
                Err(End::Useless) => return Err(String::new()),
                Err(End::Unreadable(_)) if failed_reads < READS_MAX => failed_reads += 1,
                Err(End::Unreadable(why) | End::Failed(why)) => return Err(why),
            }
            time::sleep(READ_AGAIN_AFTER).await;
        }
    }

    async fn run(mut self) {
        let Err(problem) = self.make_through_repairs().await else {
            return;
        };
        let (id, base) = (self.view.id, self.pending.base);
        if self.pending.rewind.is_some() {
            tracing::info!(journal = %id, "a rewind is refused: {problem}");
            self.keeper
                .try_tend(
                    id,
                    Step::Report(Report {
                        problem,
                        base: base.0,
                    }),
                )
                .await;
        } else {
            self.keeper
                .report(id, super::Problem::Failed(problem), Some(base))
                .await;
        }
    }

    async fn make(&mut self) -> Result<(), End> {
        if let Some(own_from) = self.pending.own_from {
            (self.end, self.crc32c) = self.stored()?;
            return self.finish(own_from).await;
        }
        self.keeper.view().stored().await.map_err(|_| End::Left)?;
        if self.is_dry_run {
            self.choice = Some(self.plan().await?);
            return Box::pin(self.read_returning_bytes()).await;
        }

        (self.end, self.crc32c) = (0, 0);
        if self.choice.is_none() && self.stored()?.0 == 0 {
            self.choose().await?;
        }
        let own_from = match self.choice.clone() {
            Some(choice) => self.patch(&choice).await?,
            None => self.copy_whole().await?,
        };
        if let Some(rewind) = &self.pending.rewind {
            Box::pin(self.read_returning_bytes()).await?;
            self.is_waiting.store(true, Relaxed);
            self.await_holder(rewind.id).await?;
        } else if !self.is_state || !self.is_volume {
            let kept = self.choice.iter().flat_map(|it| &it.kept);
            let base_end = self.end + kept.map(|it| it.offsets().bytes()).sum::<u64>();
            if own_from <= self.view.own_from() || own_from.0 < base_end + PADDING_BYTES_MIN {
                return Err(End::Useless);
            }
        }
        self.finish(own_from).await
    }

    /// Indexes the journal up to an offset.
    pub(super) async fn walk(&self, to: Offset, stops: Vec<Offset>) -> Result<Box<Walk>, End> {
        let walk = self.keeper.begin_walk(&self.view, stops);
        let mut walk = self
            .keeper
            .walk(&self.view, walk, to, || self.stored().is_ok())
            .await?;
        if walk.at() < to {
            return Err(End::Left);
        }
        walk.close();
        self.keeper.store_indexes(&self.view, &mut walk).await?;
        self.keeper.view().stored().await.map_err(|_| End::Left)?;
        Ok(walk)
    }

    /// Finds the last offset up to `to` that is neither within a record nor within a group, and counts the files there.
    pub(super) async fn survey(&self, to: Offset) -> Result<(Offset, Usage), End> {
        let mut walk = self.walk(to, Vec::new()).await?;
        while let Some(group) = walk.open_group() {
            walk = self.walk(group, Vec::new()).await?;
        }
        let count = Box::new(Count::new(&walk.pieces()));
        Ok((walk.end(), self.keeper.count(&self.view, count).await?))
    }

    /// Gives up if the disks have filled since the choice. The next fold plans with what is left.
    fn check_space(&self, stored_bytes: u64) -> Result<(), End> {
        let Some(space) = self.keeper.space() else {
            return Ok(());
        };
        let Some(choice) = &self.choice else {
            return space
                .check_whole_copy(self.end - stored_bytes)
                .map_err(End::Failed);
        };

        let left_bytes = choice.copied_bytes.max(self.end) - stored_bytes;
        if !space.lets_finish(left_bytes, self.copies_pinned) {
            return Err(End::Failed(NO_ROOM.into()));
        }
        Ok(())
    }

    async fn patch(&mut self, choice: &BaseChoice) -> Result<Offset, End> {
        let stops = choice
            .kept
            .iter()
            .flat_map(|it| [it.from, it.to])
            .map(Offset);
        let walk = self.walk(Offset(choice.position), stops.collect()).await?;
        self.crc32c = CHOSEN_CRC32C;
        self.write(
            Patch::new(&walk.pieces(), choice, Bounds::PATCH),
            Patch::step,
        )
        .await
    }

    /// Sends the records that some work makes, and returns the offset whose files they give.
    pub(super) async fn write<W: Send + 'static>(
        &mut self,
        mut work: W,
        step: fn(&mut W, &mut Stored) -> Result<Progress, Stop>,
    ) -> Result<Offset, End> {
        let began = Instant::now();
        loop {
            self.stored()?;
            let step_began = Instant::now();
            let progress;
            (work, progress) = self.keeper.read(&self.view, work, step).await;
            match progress? {
                Progress::Scanned => {}
                Progress::Records(records) => self.send(records).await?,
                Progress::Done(at) => return Ok(at),
            }
            let rests = || match began.elapsed() > SHORT && !self.is_awaited() {
                true => LONG_RESTS,
                false => 1,
            };
            self.keeper
                .yield_to_commits(&self.view, step_began, rests)
                .await;
        }
    }

    /// Whether a person, a disk or a job near its limit waits for this fold.
    fn is_awaited(&self) -> bool {
        self.pending.rewind.is_some()
            || self.keeper.is_short_of_space()
            || self.keeper.is_tight(self.view.owner)
    }

    /// The length and the checksum of what the cluster has of the new base, as far as this member knows.
    pub(super) fn stored(&self) -> Result<(u64, u32), End> {
        if !self.keeper.context.is_still_active(&self.keeper.active) {
            return Err(End::Left);
        }
        if self.is_dry_run {
            return Ok((0, 0));
        }
        let state = self.keeper.view().read();
        let found = state.pending(self.view.id, self.pending.base.0);
        let (pending, base) = found.map_err(|_| End::Left)?;
        // Another member's choice may have come first.
        if state
            .history(self.view.id)
            .is_none_or(|it| it.shared.choice != self.choice)
        {
            return Err(End::Left);
        }
        Ok((base.tail.0, pending.crc32c))
    }

    /// Adds records, through any outage.
    async fn send(&mut self, records: Bytes) -> Result<(), End> {
        let (at, crc32c_before) = (self.end, self.crc32c);
        self.end += records.len() as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, &records);
        loop {
            let (end, stored_crc32c) = self.stored()?;
            if end >= self.end {
                return Ok(());
            }
            let done = usize::try_from(end.saturating_sub(at)).unwrap_or(records.len());
            let crc32c = crc32c::crc32c_append(crc32c_before, &records[..done]);
            if end >= at && crc32c != stored_crc32c {
                return Err(differs());
            }
            self.check_space(at + done as u64)?;
            match self.send_parts(at, &records, (done, crc32c)).await {
                Ok(()) => return Ok(()),
                Err(error) => tracing::debug!(%error, "a part of a compaction is sent again"),
            }
            self.flight = Flight::new(Duration::ZERO);
            time::sleep(ROUND_EVERY).await;
        }
    }

    /// Sends the records at `at`, of which `done` bytes are stored, like the appends of a bulk writer: those yield to small ones.
    async fn send_parts(
        &mut self,
        at: u64,
        records: &Bytes,
        (mut done, mut crc32c): (usize, u32),
    ) -> Result<(), NodeError> {
        let (keeper, id) = (&self.keeper, self.view.id);
        let (admission, mut open) = (keeper.context.admission.stream()?, FuturesOrdered::new());
        loop {
            let next = PART_BYTES.min(records.len() - done);
            let bytes = next.min(self.flight.room(next));
            if bytes == 0 || open.len() == PARTS_AT_ONCE {
                match open.try_next().await? {
                    Some(end) => self.flight.acknowledge(end),
                    None => return Ok(()),
                }
                continue;
            }
            let data = records.slice(done..done + bytes);
            let part = Extend {
                base: self.pending.base.0,
                at: at + done as u64,
                crc32c_before: crc32c,
                crc32c: crc32c::crc32c_append(crc32c, &data),
                data,
            };
            (done, crc32c) = (done + bytes, part.crc32c);
            let (end, admission) = (at + done as u64, admission.clone());
            self.flight.sent(end, bytes);
            open.push_back(async move {
                let _permit = admission.admit(bytes).await;
                keeper.tend(id, Step::Extend(part)).await.map(|()| end)
            });
        }
    }

    async fn finish(&self, own_from: Offset) -> Result<(), End> {
        let finish = Step::Finish(Finish {
            base: self.pending.base.0,
            base_end: self.end,
            crc32c: self.crc32c,
            own_from: own_from.0,
        });
        loop {
            match self.keeper.tend(self.view.id, finish.clone()).await {
                Ok(()) => return Ok(()),
                Err(NodeError::Rejected(Rejected::WrongOffset { .. })) => return Err(differs()),
                Err(error) => tracing::debug!(%error, "the end of a compaction is sent again"),
            }
            time::sleep(ROUND_EVERY).await;
            self.stored()?;
        }
    }
}

fn differs() -> End {
    End::Failed("a compaction gave different results on two members, so it starts again".into())
}
