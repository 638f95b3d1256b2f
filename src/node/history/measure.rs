//! Follows the journals of the workers of `run` while this member leads: records the size of their files, and begins their folds.

use std::{collections::BTreeMap, mem};

use tokio::sync::watch;

use super::{Keeper, ROUND_EVERY, WaitingStates, source::Stop, trim::is_about_readers};
use crate::{
    codec::ops::fold::{Bounds, Tally},
    domain::{
        BeginFold, Command, Journal, JournalId, JournalRef, Offset, OffsetRange, history::Due,
    },
    env::time::{self, Duration, Instant},
    pb::{FilesSize, tend_history::Step},
};

/// How long one journal is read before the others have their turn.
const TURN: Duration = Duration::from_millis(500);
/// How often a size is recorded that has hardly changed.
const RECORD_EVERY: Duration = Duration::from_secs(5);
/// How long after a failure a journal is left alone.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// What this member knows of a journal.
#[derive(Debug)]
struct Followed {
    /// `None` while it reads, and after a failure.
    tally: Option<Tally>,
    /// The journal's [`end_cuts`](Journal::end_cuts) when the tally began.
    cuts: u64,
    /// Where its own bytes began at the tally's last turn.
    own_from: Offset,
    /// The largest size that is not recorded yet.
    peak_bytes: u64,
    /// Whether its last turn did not take the tally to the tail.
    is_behind: bool,
    read_at: Instant,
    recorded_at: Option<Instant>,
    /// No fold begins before this.
    not_before: Instant,
}

/// A journal at the beginning of a round.
#[derive(Debug)]
struct Found {
    name: JournalRef,
    journal: Journal,
    size: FilesSize,
    is_folding: bool,
    state_waits: bool,
    has_failed: bool,
}

pub(super) async fn run(keeper: Keeper, waiting_states: watch::Receiver<WaitingStates>) {
    let (mut all, mut pause) = (BTreeMap::<JournalId, Followed>::new(), ROUND_EVERY);
    let recent = keeper.view().recent();
    while time::timeout(pause, recent.fills()).await.is_ok()
        || keeper.context.is_still_active(&keeper.active)
    {
        pause = ROUND_EVERY;
        if !keeper.leads() {
            recent.keep(0);
            continue;
        }
        // The log's cache has the same entries.
        recent.keep(keeper.context.memory.log as u64);
        let found = keeper.find(|state, journal, history| {
            Some(Found {
                name: state
                    .journal_ref(journal)
                    .filter(|_| state.is_volume(journal))?,
                journal: journal.clone(),
                size: history.size,
                is_folding: history.pending.is_some(),
                state_waits: waiting_states.borrow().contains(&journal.id),
                has_failed: !history.problem.is_empty() && !is_about_readers(&history.problem),
            })
        });
        let found = found.await;
        all.retain(|id, _| found.binary_search_by_key(id, |it| it.journal.id).is_ok());
        for found in found {
            let followed = all.entry(found.journal.id).or_insert_with(Followed::new);
            if followed.turn(&keeper, found).await {
                pause = Duration::ZERO;
            }
        }
        forget_beyond_bound(&mut all);
    }
}

/// Keeps the tallies that were used last, as far as their memory allows.
fn forget_beyond_bound(all: &mut BTreeMap<JournalId, Followed>) {
    let mut all: Vec<_> = all.values_mut().collect();
    all.sort_by_key(|followed| std::cmp::Reverse(followed.read_at));
    let mut ranges = 0;
    for followed in all {
        ranges += followed.tally.as_ref().map_or(0, Tally::ranges);
        followed.tally.take_if(|_| ranges > Bounds::DEFAULT.ranges);
    }
}

impl Followed {
    fn new() -> Self {
        Self {
            tally: None,
            cuts: 0,
            own_from: Offset::ZERO,
            peak_bytes: 0,
            is_behind: false,
            read_at: Instant::now(),
            recorded_at: None,
            not_before: Instant::now(),
        }
    }

    /// Returns whether there is more to read.
    async fn turn(&mut self, keeper: &Keeper, mut found: Found) -> bool {
        let (id, tail) = (found.journal.id, found.journal.tail);
        if found.size.at == tail.0 {
            self.is_behind = false;
        } else {
            let has_failed = self.tally.is_none() && Instant::now() < self.not_before;
            // A tally that is behind goes on after the fold, which spares it all that is folded.
            if has_failed || (self.is_behind && found.is_folding) {
                return false;
            }
            match self.read(keeper, &found.journal).await {
                Ok(Some(size)) => found.size = self.record(keeper, &found, size).await,
                Ok(None) => return true,
                Err(Stop::Changed) => return false,
                Err(why) => {
                    self.not_before = Instant::now() + RETRY_AFTER;
                    keeper.report(id, why.to_string(), None).await;
                    return false;
                }
            }
        }
        if !found.is_folding && !found.state_waits {
            self.begin_fold_if_due(keeper, found).await;
        }
        self.is_behind
    }

    /// Reads for one turn; returns the size where it has got to, unless that is within the base.
    async fn read(
        &mut self,
        keeper: &Keeper,
        journal: &Journal,
    ) -> Result<Option<FilesSize>, Stop> {
        // A tally goes on in the base that it was reading, or after all that a fold has replaced.
        let own_from = journal.own_from();
        let goes_on = |it: &Tally| {
            self.cuts == journal.end_cuts() && (self.own_from == own_from || it.at() >= own_from)
        };
        let tally = self.tally.take().filter(goes_on);
        let mut tally = tally.unwrap_or_else(|| Tally::new(journal));
        let (to, until, mut is_stored) = (journal.tail, Instant::now() + TURN, false);
        while tally.at() < to && Instant::now() < until {
            let mut recent = match tally.at() {
                from if from < own_from => Vec::new(),
                from => keeper
                    .view()
                    .recent()
                    .take(journal.id, OffsetRange { from, to }),
            };
            let needs_disk = recent.is_empty();
            if needs_disk && !mem::replace(&mut is_stored, true) {
                keeper.view().stored().await?;
            }
            let began = Instant::now();
            let stepped;
            (tally, stepped) = keeper
                .read(journal, tally, move |it, read| match needs_disk {
                    true => it.step(to, read),
                    false => it.step(to, &mut |_| Ok(mem::take(&mut recent))),
                })
                .await;
            stepped?;
            if needs_disk {
                keeper.yield_to_commits(journal, began, || 1).await;
            }
            self.read_at = Instant::now();
        }
        self.peak_bytes = self.peak_bytes.max(tally.take_peak_bytes());
        self.is_behind = tally.at() < to;
        let size = (tally.at() >= own_from).then(|| FilesSize {
            at: tally.settled().0,
            bytes: tally.bytes(),
            peak_bytes: self.peak_bytes,
        });
        (self.tally, self.cuts, self.own_from) = (Some(tally), journal.end_cuts(), own_from);
        Ok(size)
    }

    /// Records a size unless it is nearly the known one; returns it with the peak since the last fold.
    async fn record(&mut self, keeper: &Keeper, found: &Found, size: FilesSize) -> FilesSize {
        let known = found.size;
        let is_other = size.bytes.abs_diff(known.bytes) > known.bytes / 8
            || size.peak_bytes > known.peak_bytes + known.peak_bytes / 8;
        let is_old = self
            .recorded_at
            .is_none_or(|at| at.elapsed() >= RECORD_EVERY);
        if (is_other || is_old && size.at != known.at)
            && keeper.try_tend(found.journal.id, Step::Measure(size)).await
        {
            (self.recorded_at, self.peak_bytes) = (Some(Instant::now()), 0);
        }
        FilesSize {
            peak_bytes: size.peak_bytes.max(known.peak_bytes),
            ..size
        }
    }

    async fn begin_fold_if_due(&mut self, keeper: &Keeper, found: Found) {
        let Found { journal, size, .. } = &found;
        let due = Due::of(journal, *size);
        // Most journals are idle, and spare the look at the disks.
        let space = (due.is_due(true) || due.is_due(false))
            .then(|| keeper.space())
            .flatten();
        if !due.is_due(space.is_some_and(|space| space.lacks(0) > 0)) {
            if found.has_failed {
                keeper.report(journal.id, String::new(), None).await;
            }
            return;
        }
        if let Some(Err(why)) = space.map(|space| space.check_fold(size.bytes)) {
            return keeper.report(journal.id, why, None).await;
        }
        if found.has_failed && Instant::now() < self.not_before {
            return;
        }
        self.not_before = Instant::now() + RETRY_AFTER;
        // The peak belongs to the generation that is about to end.
        if keeper.try_tend(journal.id, Step::Measure(*size)).await {
            self.peak_bytes = 0;
        }
        let begin = Command::BeginFold(BeginFold {
            journal: found.name.clone(),
            epoch: None,
            cuts: Some(journal.end_cuts()),
            at: if self.is_behind {
                journal.tail
            } else {
                Offset(size.at)
            },
            rewind: None,
        });
        if let Err(error) = keeper.propose(begin).await {
            tracing::debug!(journal = %journal.id, %error, "a fold is put off");
        }
    }
}
