//! Follows the journals of the workers of `run` while this member leads: records the size of their files, and begins their folds.

use std::collections::BTreeMap;

use tokio::sync::watch;

use super::{Keeper, Problem, ROUND_EVERY, WaitingStates, due::Candidate, source::Stop};
use crate::{
    domain::{JournalId, JournalRef, Offset},
    env::{
        task::JoinSet,
        time::{self, Duration, Instant},
    },
    pb::{FilesSize, tend_history::Step},
    rules::{
        BeginFold, Command, Journal,
        fold::{Count, Urgency, Usage, Walk},
    },
};

/// How long one journal is read before the others have their turn.
const TURN: Duration = Duration::from_millis(500);
/// How often files are counted that have hardly changed.
const COUNT_EVERY: Duration = Duration::from_secs(5);
/// A count reads all indexes, so the next one waits this many times as long as it took, unless much was written.
const COUNT_RESTS: u32 = 30;
/// The longest such rest, and how long a fold waits that frees little.
const PATIENCE: Duration = Duration::from_secs(60);
/// A longer count goes on beside the other journals' turns.
const COUNT_AWAITED: Duration = Duration::from_millis(100);
const LONG_COUNTS_MAX: usize = 2;
/// The memory of all walks, beside the one that was used last.
const WALKS_BYTES_MAX: u64 = 64 << 20;
/// How long after a failure a journal is left alone.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// What this member knows of a journal.
#[derive(Debug)]
struct Followed {
    /// The journal's `cuts`, which change with each cut and each new base. All of this is forgotten then.
    cuts: u64,
    /// `None` while it reads, and after a failure.
    walk: Option<Box<Walk>>,
    read_at: Instant,
    counting: JoinSet<Result<Counted, Stop>>,
    counted: Option<Counted>,
    recorded_at: Option<Instant>,
    /// Since when a fold would free a little.
    useful_since: Option<Instant>,
    /// When the last count was looked at without finding a fold due.
    judged_at: Option<Instant>,
    /// No fold begins before this.
    not_before: Instant,
    /// The journal's end when the last fold was begun.
    begun_at: Option<Offset>,
}

#[derive(Debug)]
struct Counted {
    /// How far the journal was read.
    read_to: Offset,
    /// The last offset at which it can be folded.
    settled: Offset,
    is_in_a_group: bool,
    usage: Usage,
    ended: Instant,
    took: Duration,
}

/// A journal at the beginning of a round.
#[derive(Debug)]
struct Found {
    name: JournalRef,
    journal: Journal,
    size: FilesSize,
    /// See [`Candidate::expired_to`].
    expired_to: Option<Offset>,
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
        recent.begin_round();
        if !keeper.leads() {
            continue;
        }
        let now = keeper.group().time_reached();
        let found = keeper.find(|state, journal, history| {
            let expired = history
                .marks
                .at(now.saturating_sub(state.keep_for_ms(journal)));
            Some(Found {
                name: state
                    .journal_ref(journal)
                    .filter(|_| state.is_volume(journal))?,
                journal: journal.clone(),
                size: history.size,
                expired_to: expired
                    .map(|it| it.offset)
                    .filter(|to| *to > journal.own_from()),
                is_folding: history.pending.is_some(),
                state_waits: waiting_states.borrow().contains(&journal.id),
                has_failed: matches!(history.problem, Problem::Failed(_)),
            })
        });
        let found = found.await;
        all.retain(|id, _| found.binary_search_by_key(id, |it| it.journal.id).is_ok());
        let mut counts = all.values().filter(|it| !it.counting.is_empty()).count();
        for found in found {
            let new = || Followed::new(found.journal.cuts);
            let followed = all.entry(found.journal.id).or_insert_with(new);
            counts -= followed.counting.len();
            if followed.cuts != found.journal.cuts {
                *followed = new();
            }
            if followed
                .turn(&keeper, &found, counts < LONG_COUNTS_MAX)
                .await
            {
                pause = Duration::ZERO;
            }
            counts += followed.counting.len();
        }
        forget_beyond_bound(&mut all);
    }
}

/// Keeps the walks that were used last, as far as their memory allows.
fn forget_beyond_bound(all: &mut BTreeMap<JournalId, Followed>) {
    let mut all: Vec<_> = all.values_mut().collect();
    all.sort_by_key(|followed| std::cmp::Reverse(followed.read_at));
    let mut bytes = 0;
    for followed in all.into_iter().skip(1) {
        bytes += followed.walk.as_ref().map_or(0, |it| it.memory_bytes());
        followed.walk.take_if(|_| bytes > WALKS_BYTES_MAX);
    }
}

impl Counted {
    /// Whether the files are to be counted again, after a walk has gone on.
    fn is_outdated(&self, walk: &Walk, piece_bytes: u64) -> bool {
        let written = walk.at().since(self.read_to);
        let files = self.usage.files_bytes;
        let age = self.ended.elapsed();
        let has_rested = age >= time::rest_after(self.took, COUNT_RESTS, PATIENCE);
        let may_differ = walk.has_cuts || written > files / 64 || age >= COUNT_EVERY;
        written >= piece_bytes.max(files / 32) || written > 0 && has_rested && may_differ
    }
}

impl Followed {
    fn new(cuts: u64) -> Self {
        Self {
            cuts,
            walk: None,
            read_at: Instant::now(),
            counting: JoinSet::new(),
            counted: None,
            recorded_at: None,
            useful_since: None,
            judged_at: None,
            not_before: Instant::now(),
            begun_at: None,
        }
    }

    /// Returns whether there is more to read.
    async fn turn(&mut self, keeper: &Keeper, found: &Found, may_count: bool) -> bool {
        // A new leader need not read the many journals that are idle and too short for any fold.
        let has_expired_waste =
            found.expired_to.is_some() && found.journal.stored_bytes() > found.size.bytes;
        let is_settled = found.size.at == found.journal.tail.0
            && !has_expired_waste
            && found.journal.stored_bytes() < keeper.context.config.piece_bytes / 4;
        if is_settled && !found.has_failed
            || self.walk.is_none() && Instant::now() < self.not_before
        {
            return false;
        }
        let turn = async {
            let has_more = self.read(keeper, &found.journal).await?;
            self.count(keeper, &found.journal, may_count).await?;
            self.record(keeper, found).await;
            if !found.is_folding && !found.state_waits {
                self.begin_fold_if_due(keeper, found).await?;
            }
            Ok(has_more)
        };
        let stop = match Box::pin(turn).await {
            Ok(has_more) => return has_more,
            Err(stop) => stop,
        };
        *self = Self::new(self.cuts);
        if !matches!(stop, Stop::Changed) {
            self.not_before = Instant::now() + RETRY_AFTER;
            keeper
                .report(found.journal.id, Problem::Failed(stop.to_string()), None)
                .await;
        }
        false
    }

    /// Reads for one turn, and returns whether there is more.
    async fn read(&mut self, keeper: &Keeper, journal: &Journal) -> Result<bool, Stop> {
        if self
            .counted
            .as_ref()
            .is_some_and(|it| it.read_to == journal.tail)
        {
            return Ok(false);
        }
        let walk = self
            .walk
            .take()
            .unwrap_or_else(|| keeper.begin_walk(journal, Vec::new()));
        let until = Instant::now() + TURN;
        let walk = keeper
            .walk(journal, walk, journal.tail, || Instant::now() < until)
            .await?;
        self.read_at = Instant::now();
        Ok(self.walk.insert(walk).at() < journal.tail)
    }

    /// Begins a count if one is due, and takes the result of one that has ended.
    async fn count(
        &mut self,
        keeper: &Keeper,
        journal: &Journal,
        may_begin: bool,
    ) -> Result<(), Stop> {
        let piece_bytes = keeper.context.config.piece_bytes;
        let ended = if let Some(walk) = self
            .walk
            .as_mut()
            .filter(|it| it.at() >= journal.own_from())
            && may_begin
            && self.counting.is_empty()
            && self
                .counted
                .as_ref()
                .is_none_or(|it| it.is_outdated(walk, piece_bytes))
        {
            walk.has_cuts = false;
            self.counting
                .spawn(count(keeper.clone(), journal.clone(), walk));
            time::timeout(COUNT_AWAITED, self.counting.join_next())
                .await
                .unwrap_or(None)
        } else {
            self.counting.try_join_next()
        };
        if let Some(ended) = ended {
            self.counted = Some(ended.map_err(|_| Stop::Changed)??);
            self.judged_at = None;
        }
        Ok(())
    }

    fn size(&self) -> Option<FilesSize> {
        self.counted.as_ref().map(|it| FilesSize {
            at: it.settled.0,
            bytes: it.usage.files_bytes,
            peak_bytes: it.usage.files_bytes,
        })
    }

    /// Records the size, unless it is nearly the known one.
    async fn record(&mut self, keeper: &Keeper, found: &Found) {
        let known = found.size;
        // A walk that is catching up has older files than the known ones.
        let Some(size) = self.size().filter(|it| it.at >= known.at) else {
            return;
        };
        let is_other = size.bytes.abs_diff(known.bytes) > known.bytes / 32;
        let is_old = self
            .recorded_at
            .is_none_or(|at| at.elapsed() >= COUNT_EVERY);
        if (is_other || is_old && size.at != known.at)
            && keeper.try_tend(found.journal.id, Step::Measure(size)).await
        {
            self.recorded_at = Some(Instant::now());
        }
    }

    /// How urgent a fold is, or why it cannot be made.
    fn judge(&self, keeper: &Keeper, found: &Found) -> Result<Urgency, String> {
        // Readers name a base by its offset, so there is one at most for each.
        let counted = self
            .counted
            .as_ref()
            .filter(|it| it.settled > found.journal.own_from() && !it.is_in_a_group);
        let Some(counted) = counted else {
            return Ok(Urgency::None);
        };

        // A fold that ended without a new base and without a problem would do so again.
        let was_useless = self.begun_at == Some(found.journal.tail) && !found.has_failed;
        let candidate = Candidate {
            journal: &found.journal,
            at: counted.settled,
            usage: &counted.usage,
            expired_to: found.expired_to.filter(|_| !was_useless),
        };
        candidate.judge(keeper)
    }

    async fn begin_fold_if_due(&mut self, keeper: &Keeper, found: &Found) -> Result<(), Stop> {
        let journal = &found.journal;
        let Some(size) = self.size().filter(|_| {
            self.judged_at
                .is_none_or(|at| at.elapsed() >= 4 * ROUND_EVERY)
        }) else {
            return Ok(());
        };
        self.judged_at = Some(Instant::now());
        let is_due = match self.judge(keeper, found) {
            Ok(Urgency::Now) => true,
            Ok(Urgency::Soon) => {
                self.useful_since.get_or_insert_with(Instant::now).elapsed() >= PATIENCE
            }
            Ok(Urgency::None) => {
                self.useful_since = None;
                if found.has_failed {
                    keeper.report(journal.id, Problem::None, None).await;
                }
                false
            }
            Err(why) => {
                keeper.report(journal.id, Problem::Failed(why), None).await;
                false
            }
        };
        if !is_due || Instant::now() < self.not_before {
            return Ok(());
        }
        self.not_before = Instant::now() + RETRY_AFTER;
        let mut at = Offset(size.at);
        if let Some(walk) = &mut self.walk {
            // The fold then finds every index, and reads only what it copies.
            walk.close();
            keeper.store_indexes(journal, walk).await?;
            at = if walk.at() < journal.tail {
                journal.tail
            } else {
                walk.end()
            };
        }
        // The peak belongs to the generation that is about to end.
        keeper.try_tend(journal.id, Step::Measure(size)).await;
        let begin = Command::BeginFold(BeginFold {
            journal: found.name.clone(),
            epoch: None,
            cuts: Some(journal.end_cuts()),
            at,
            rewind: None,
        });
        if let Err(error) = keeper.propose(begin).await {
            tracing::debug!(journal = %journal.id, %error, "a compaction is postponed");
        }
        // The command also succeeds, and does nothing, if a whole state was begun during this turn.
        match is_compacting(keeper, journal.id) {
            true => self.begun_at = Some(journal.tail),
            false => self.not_before = Instant::now(),
        }
        Ok(())
    }
}

/// Whether the journal's new base is that of a compaction, and not of a rewind or a whole state.
fn is_compacting(keeper: &Keeper, journal: JournalId) -> bool {
    let state = keeper.view().read();
    let history = state.history(journal);
    let pending = history
        .filter(|it| it.timeline.making.is_none())
        .and_then(|it| it.pending.as_ref());
    pending.is_some_and(|it| it.rewind.is_none())
}

/// Counts the files at the present end of a walk.
fn count(
    keeper: Keeper,
    journal: Journal,
    walk: &Walk,
) -> impl Future<Output = Result<Counted, Stop>> + use<> {
    let count = Box::new(Count::new(&walk.pieces()));
    let read_to = walk.at();
    let group = walk.open_group();
    let settled = group.unwrap_or(walk.end());
    async move {
        keeper.view().stored().await?;
        let began = Instant::now();
        let usage = keeper.count(&journal, count).await?;
        Ok(Counted {
            read_to,
            settled,
            is_in_a_group: group.is_some(),
            usage,
            ended: Instant::now(),
            took: began.elapsed(),
        })
    }
}
