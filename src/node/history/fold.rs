//! Makes the bases of folds, rewinds and whole states, from this member's copy of the journal.
//!
//! The leader takes them up, and goes on with them if it loses its lead. The next leader makes the same bytes, and sends only those that
//! are missing. So no election undoes any of the work.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{TryStreamExt, stream::FuturesOrdered};

use super::{Keeper, ROUND_EVERY, rewind::Creation, source::Stop};
use crate::{
    codec::ops::fold::{Bounds, Compactor, Progress},
    domain::{Journal, JournalId, Offset, Rejected, history::Pending, limits::PADDING_BYTES_MIN},
    env::{
        net::Flight,
        task::{self, JoinHandle},
        time::{self, Duration, Instant},
    },
    node::status::NodeError,
    pb::tend_history::{Extend, Finish, Report, Step},
};

/// A long fold keeps no short one waiting, and the memory of all stays bounded.
const FOLDS_AT_ONCE: usize = 2;
const PART_BYTES: usize = 256 << 10;
const PARTS_AT_ONCE: usize = 16;
/// How often damaged bytes are read again, while they are refilled from another member.
const READS_MAX: u32 = 20;
const READ_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// A standby of an earlier release cannot read what a fold has replaced, so it gets this long to pass the fold.
const STANDBY_DELAY: Duration = Duration::from_secs(2);

/// While programs commit, a fold rests as long as it works. Once it has taken this long, it rests [`LONG_RESTS`] times as long.
const SHORT: Duration = Duration::from_millis(500);
const LONG_RESTS: u32 = 7;

/// Why a fold ends before it is finished.
#[derive(Debug)]
enum End {
    /// Somebody else has finished it or given it up, or this member must begin it again.
    Left,
    /// It would not shorten the journal.
    Useless,
    Failed(String),
}

pub(super) async fn run(keeper: Keeper) {
    let mut running = BTreeMap::<JournalId, JoinHandle<()>>::new();
    while keeper.rest(ROUND_EVERY / 4).await {
        running.retain(|_, task| !task.is_finished());
        if !keeper.leads() {
            continue;
        }
        let found = keeper.find(|state, journal, history| {
            let pending = history.pending.as_ref()?;
            let waits = pending
                .own_from
                .and_then(|at| state.fold_waits_for(journal, at));
            waits.is_none().then(|| Fold {
                keeper: keeper.clone(),
                view: state.view(journal, pending.at).journal,
                pending: pending.clone(),
                has_standbys: state
                    .lease(journal.owner)
                    .is_some_and(|it| !it.standbys.is_empty()),
                is_state: history.timeline.making.is_some(),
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
            if running.len() < FOLDS_AT_ONCE + usize::from(fold.pending.rewind.is_some()) {
                running.insert(fold.pending.base, task::spawn(fold.run()));
            }
        }
    }
}

/// One new base.
#[derive(Debug)]
struct Fold {
    keeper: Keeper,
    /// The journal, with the base that the fold reads.
    view: Journal,
    pending: Pending,
    has_standbys: bool,
    /// Whether it becomes a whole state, and replaces nothing.
    is_state: bool,
    /// The length and the checksum of what is made so far.
    end: u64,
    crc32c: u32,
    flight: Flight,
}

impl Fold {
    async fn run(mut self) {
        let problem = match self.make().await {
            Ok(()) | Err(End::Left) => return,
            Err(End::Useless) => String::new(),
            Err(End::Failed(why)) => why,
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
            self.keeper.report(id, problem, Some(base)).await;
        }
    }

    async fn make(&mut self) -> Result<(), End> {
        if let Some(own_from) = self.pending.own_from {
            (self.end, self.crc32c) = self.stored()?;
            return self.finish(own_from).await;
        }
        let began = Instant::now();
        self.keeper.view().stored().await.map_err(|_| End::Left)?;
        if self.pending.rewind.is_some() && self.stored()?.0 == 0 {
            self.keeper
                .check_rewind(self.view.id, self.pending.at)
                .map_err(End::Failed)?;
        }
        let mut compactor = Compactor::new(self.view.padding(), self.pending.at, Bounds::DEFAULT);
        let (mut failed_reads, mut creation) = (0, Creation::default());
        let own_from = loop {
            self.stored()?;
            let step_began = Instant::now();
            let progress;
            (compactor, progress) = self
                .keeper
                .read(&self.view, compactor, Compactor::step)
                .await;
            match progress {
                Ok(Progress::Scanned) => {}
                Ok(Progress::Records(records)) => {
                    if self.pending.rewind.is_some() {
                        creation.note(records.clone());
                    }
                    self.send(records).await?;
                }
                Ok(Progress::Done(at)) => break at,
                Err(Stop::Changed) => return Err(End::Left),
                Err(Stop::Unreadable(_)) if failed_reads < READS_MAX => {
                    failed_reads += 1;
                    time::sleep(READ_AGAIN_AFTER).await;
                }
                Err(why) => return Err(End::Failed(why.to_string())),
            }
            let rests = || match began.elapsed() > SHORT && !self.is_awaited() {
                true => LONG_RESTS,
                false => 1,
            };
            self.keeper
                .yield_to_commits(&self.view, step_began, rests)
                .await;
        };
        if self.pending.rewind.is_some() {
            creation.check().map_err(End::Failed)?;
            self.keeper
                .check_restart(self.view.id, self.end)
                .await
                .map_err(End::Failed)?;
        } else if !self.is_state {
            if own_from <= self.view.own_from() || own_from.0 < self.end + PADDING_BYTES_MIN {
                return Err(End::Useless);
            }
            if self.has_standbys {
                time::sleep_until(began + STANDBY_DELAY).await;
            }
        }
        self.finish(own_from).await
    }

    /// Whether a person or a disk waits for this fold.
    fn is_awaited(&self) -> bool {
        self.pending.rewind.is_some() || self.keeper.space().is_some_and(|it| it.lacks(0) > 0)
    }

    /// The length and the checksum of what the cluster has of the new base, as far as this member knows.
    fn stored(&self) -> Result<(u64, u32), End> {
        if !self.keeper.context.is_still_active(&self.keeper.active) {
            return Err(End::Left);
        }
        let state = self.keeper.view().read();
        let found = state.pending(self.view.id, self.pending.base.0);
        let (pending, base) = found.map_err(|_| End::Left)?;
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
            if let Some(space) = self.keeper.space() {
                space
                    .check_fold((records.len() - done) as u64)
                    .map_err(End::Failed)?;
            }
            match self.send_parts(at, &records, (done, crc32c)).await {
                Ok(()) => return Ok(()),
                Err(error) => tracing::debug!(%error, "a part of a fold is sent again"),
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
            // A leader of 0.2.0 can continue only at multiples of PART_BYTES.
            let next = (PART_BYTES - done % PART_BYTES).min(records.len() - done);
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
                Err(error) => tracing::debug!(%error, "the end of a fold is sent again"),
            }
            time::sleep(ROUND_EVERY).await;
            self.stored()?;
        }
    }
}

fn differs() -> End {
    End::Failed("two members have made different bytes for a fold, so it begins anew".into())
}
