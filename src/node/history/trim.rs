//! Drops old history while this member leads: what no time within the job's retention needs, what is beyond the job's bounds in bytes,
//! and more when disks are short of space. Only then does it drop at once what is being read.

use std::collections::{BTreeMap, VecDeque};

use futures::future::join_all;
use tokio::sync::watch;

use super::{Keeper, ROUND_EVERY, WaitingStates, space::FREED_WITHIN};
use crate::{
    domain::{JournalId, NodeId, Offset},
    env::time::{self, Duration, Instant},
    pb::{
        self, TrimCause,
        change_timeline::Change,
        tend_history::{Step, Trim},
    },
    rules::{
        Journal, State,
        history::{
            Generation, History, Marks, Problem,
            plan::{self, Facts, Lack, Plan},
        },
    },
};

/// How long a replaced base stays in any case: its readers must have time to say so.
const GRACE: Duration = Duration::from_millis(500);
/// How often marks are thinned out.
const THIN_EVERY: Duration = Duration::from_secs(30);
const MEMBER_WITHIN: Duration = Duration::from_millis(500);
/// How long readers may keep a history beyond its bound before that is a problem.
const READERS_FOR: Duration = Duration::from_secs(60);
const MAKE_AGAIN_AFTER: Duration = Duration::from_secs(60);
/// How long a new leader's archive may take to say what it still needs.
const ARCHIVE_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct Trimmer {
    /// The first round as the leader, and whether the archive has caught up or failed since.
    began: Option<Instant>,
    has_heard_archive: bool,
    /// The rounds of the last [`FREED_WITHIN`], the oldest first.
    rounds: VecDeque<Round>,
    thinned_at: Option<Instant>,
    /// Since when readers have kept the oldest generation of a journal, and where that begins.
    kept_since: BTreeMap<JournalId, (Offset, Instant)>,
    /// The position of the whole state that was last begun of a journal, and when it was last under way.
    begun: BTreeMap<JournalId, (u64, Instant)>,
    /// Those of the current round.
    waiting: WaitingStates,
}

#[derive(Debug, Clone, Copy)]
struct Round {
    at: Instant,
    applied_index: u64,
    logged_bytes: u64,
    dropped_bytes: u64,
}

/// The time by which the marks of a journal expire, and whether any do.
#[derive(Debug, Clone, Copy)]
struct Expiry {
    now: u64,
    is_due: bool,
}

pub(super) async fn run(keeper: Keeper, waiting: watch::Sender<WaitingStates>) {
    let mut trimmer = Trimmer::default();
    while keeper.rest(ROUND_EVERY).await {
        match keeper.leads() {
            true => trimmer.round(&keeper).await,
            false => trimmer = Trimmer::default(),
        }
        waiting.send_replace(std::mem::take(&mut trimmer.waiting));
    }
}

/// The facts about a history if nobody reads it and the disks have space.
fn facts(state: &State, journal: &Journal, now: u64) -> Facts {
    Facts {
        now,
        keep_for_ms: state.keep_for_ms(journal),
        keep_bytes: state.keep_bytes(state.worker_by_id(journal.owner).map(|it| &it.name.job)),
        is_volume: state.is_volume(journal),
        makes_states: false,
        read_from: Offset(u64::MAX),
        by_space: Offset::ZERO,
        by_limit: Offset::ZERO,
    }
}

/// The time by which marks expire. It stays behind `now` if the archive still needs the marks from the offset `held` on.
fn marks_now(marks: &Marks, held: Option<Offset>, now: u64, keep_for_ms: u64) -> u64 {
    // A mark expires when its successor is older than the retention.
    let successor =
        held.and_then(|from| marks.reaching(Offset(marks.reaching(from)?.offset.0 + 1)));
    successor.map_or(now, |it| {
        now.min(it.unix_ms.saturating_sub(1).saturating_add(keep_for_ms))
    })
}

/// Whether the marks of a volume need a look.
fn has_marks_due(
    state: &State,
    journal: &Journal,
    history: &History,
    (now, thins): (u64, bool),
) -> bool {
    let is_whole = history
        .marks
        .at(now.saturating_sub(state.keep_for_ms(journal)))
        .is_some();
    history.marks.first().is_none()
        || history.shortened.is_some() && is_whole
        || thins && !state.expired_marks(journal, now).is_empty()
}

/// What the next base of a history will still write.
fn coming_bytes(state: &State, _: &Journal, history: &History) -> Option<u64> {
    let pending = history.pending.as_ref()?;
    let all = history
        .shared
        .choice
        .as_ref()
        .map_or(0, |it| it.copied_bytes);
    Some(all.saturating_sub(state.journal_by_id(pending.base)?.tail.0))
}

/// What decides whether records wait for a whole state that no bookmark needs.
#[derive(Debug, Clone, Copy)]
struct States {
    /// False in an old cluster, and while a flood of writes keeps the folds busy.
    are_possible: bool,
    /// The position of a state that has just failed.
    failed: Option<u64>,
}

impl States {
    /// Chooses between the plans with and without such states. A state that has just failed is not begun again.
    fn choose(self, plan: impl Fn(bool) -> Plan) -> Plan {
        let has_failed = |it: pb::Moment| Some(it.position) == self.failed;
        let mut chosen = plan(self.are_possible);
        if chosen.make.is_some_and(has_failed) {
            chosen = plan(false);
            chosen.make.take_if(|it| has_failed(*it));
        }
        chosen
    }
}

impl Trimmer {
    async fn round(&mut self, keeper: &Keeper) {
        let now = match self.awaits_archive(keeper) {
            true => 0,
            false => keeper.group().time_reached(),
        };
        let thins = self.thinned_at.is_none_or(|at| at.elapsed() >= THIN_EVERY);
        if thins {
            self.thinned_at = Some(Instant::now());
        }
        let mut round = Round {
            at: Instant::now(),
            applied_index: keeper.view().applied_index(),
            logged_bytes: keeper.group().wal().stats().synced_bytes,
            dropped_bytes: 0,
        };
        self.rounds
            .retain(|round| round.at.elapsed() < FREED_WITHIN);
        self.begun
            .retain(|_, (_, at)| at.elapsed() < MAKE_AGAIN_AFTER);
        let by_space = self.by_space(keeper, round).await;
        let by_limit = by_limit(keeper);
        let held = keeper.context.held_marks.lock().clone();
        let due = keeper.find(|state, journal, history| {
            let mut facts = facts(state, journal, now);
            facts.by_space = by_space.get(&journal.id).copied().unwrap_or_default();
            facts.by_limit = by_limit.get(&journal.id).copied().unwrap_or_default();
            let now = marks_now(
                &history.marks,
                held.get(&journal.id).copied(),
                now,
                facts.keep_for_ms,
            );
            let marks = facts.is_volume && has_marks_due(state, journal, history, (now, thins));
            let has_work = history.problem == Problem::Readers
                || history.plan(journal, &facts) != Plan::default();
            (marks || has_work).then_some((journal.id, facts, Expiry { now, is_due: marks }))
        });
        let due = due.await;
        let read = if due.is_empty() {
            BTreeMap::new()
        } else {
            readers(keeper).await
        };
        self.kept_since
            .retain(|id, _| due.binary_search_by_key(id, |it| it.0).is_ok());
        for (id, mut facts, expiry) in due {
            facts.read_from = read.get(&id.0).map_or(facts.read_from, |at| Offset(*at));
            let Some(plan) = self.plan(keeper, id, facts) else {
                continue;
            };
            self.report_readers(
                keeper,
                id,
                plan.waits_for_readers.then_some(facts.read_from),
            )
            .await;
            let bytes = || {
                keeper
                    .view()
                    .read()
                    .history(id)
                    .map_or(0, History::old_bytes)
            };
            let before = bytes();
            self.carry_out(keeper, id, plan, expiry).await;
            round.dropped_bytes += before.saturating_sub(bytes());
        }
        self.rounds.push_back(round);
    }

    /// Whether nothing may expire yet. After a long shutdown, even the last changes before it are old, and the archive may lack them.
    fn awaits_archive(&mut self, keeper: &Keeper) -> bool {
        let stat = keeper.context.archive.lock();
        let uploads = stat.as_ref().and_then(|it| it.uploads.as_ref());
        self.has_heard_archive |=
            uploads.is_some_and(|it| it.behind_workers == 0 || !it.problem.is_empty());
        keeper.context.config.archive.is_some()
            && !self.has_heard_archive
            && self.began.get_or_insert_with(Instant::now).elapsed() < ARCHIVE_WITHIN
    }

    fn plan(&mut self, keeper: &Keeper, id: JournalId, mut facts: Facts) -> Option<Plan> {
        let settled = self
            .rounds
            .iter()
            .rfind(|round| round.at.elapsed() >= GRACE)
            .map_or(0, |round| round.applied_index);
        let state = keeper.view().read();
        let (journal, history) = state.journal_by_id(id).zip(state.history(id))?;
        // Readers that are stuck must not stop a job's appends for good.
        if history.problem == Problem::Readers && facts.by_limit > Offset::ZERO {
            facts.read_from = Offset(u64::MAX);
        }
        let fresh = history.earlier.iter().find(|it| it.replaced_at > settled);
        facts.read_from = facts
            .read_from
            .min(fresh.map_or(journal.own_from(), Generation::own_from));
        let begun = self.begun.get(&id).map(|(position, _)| *position);
        let states = States {
            are_possible: !history.is_ahead_of_folds(journal),
            failed: begun.filter(|_| history.timeline.making.is_none()),
        };
        let mut plan = states.choose(|makes_states| {
            history.plan(
                journal,
                &Facts {
                    makes_states,
                    ..facts
                },
            )
        });
        if let (Some((_, at)), Some(_)) = (self.begun.get_mut(&id), history.timeline.making) {
            *at = Instant::now();
        }
        if plan.make.take_if(|_| history.pending.is_some()).is_some()
            && history.timeline.making.is_none()
        {
            self.waiting.insert(id);
        }
        Some(plan)
    }

    async fn carry_out(&mut self, keeper: &Keeper, id: JournalId, plan: Plan, expiry: Expiry) {
        if let Some((keep_from, cause)) = plan
            .trim
            .or(expiry.is_due.then_some((Offset::ZERO, TrimCause::Age)))
        {
            keeper
                .try_tend(
                    id,
                    Step::Trim(Trim {
                        keep_from: keep_from.0,
                        now_unix_ms: expiry.now,
                        cause: cause.into(),
                    }),
                )
                .await;
        }
        for state in plan.drop {
            keeper.try_change(id, Change::DropState(state.base)).await;
        }
        for bookmark in plan.expired {
            keeper
                .try_change(id, Change::RemoveBookmark(bookmark))
                .await;
        }
        if let Some(moment) = plan.make {
            keeper.try_change(id, Change::MakeState(moment)).await;
            if keeper
                .view()
                .read()
                .history(id)
                .is_some_and(|it| it.timeline.making.is_some())
            {
                self.begun.insert(id, (moment.position, Instant::now()));
            }
        }
    }

    /// Makes it a problem when readers have kept a history beyond its limit for long, from the same offset on.
    async fn report_readers(&mut self, keeper: &Keeper, id: JournalId, from: Option<Offset>) {
        let known = self
            .kept_since
            .remove(&id)
            .filter(|(at, _)| Some(*at) == from);
        self.kept_since
            .extend(from.map(|from| (id, known.unwrap_or((from, Instant::now())))));
        let problem = keeper
            .view()
            .read()
            .history(id)
            .map(|it| it.problem.clone());
        match (
            known.is_some_and(|(_, at)| at.elapsed() >= READERS_FOR),
            problem,
        ) {
            (true, Some(Problem::None)) => keeper.report(id, Problem::Readers, None).await,
            (false, Some(Problem::Readers)) => keeper.report(id, Problem::None, None).await,
            _ => {}
        }
    }

    /// From where on histories stay so that appends and folds find free space until the next bytes are freed.
    async fn by_space(&self, keeper: &Keeper, round: Round) -> BTreeMap<JournalId, Offset> {
        let appended = round
            .logged_bytes
            .saturating_sub(self.rounds.front().unwrap_or(&round).logged_bytes);
        let folded = keeper.find(coming_bytes).await;
        let Some(space) = keeper.space() else {
            return BTreeMap::new();
        };
        let dropped: u64 = self.rounds.iter().map(|round| round.dropped_bytes).sum();
        let coming = appended + folded.into_iter().max().unwrap_or(0);
        let lack = Lack {
            bytes: space.lacks(0).saturating_sub(dropped),
            expected_bytes: space.lacks(coming).saturating_sub(dropped),
            small_bytes: space.full_below_bytes() / 4,
        };
        if lack.expected_bytes == 0 {
            return BTreeMap::new();
        }

        let found = keeper.find(|state, journal, history| {
            let job = state.worker_by_id(journal.owner)?.name.job.clone();
            Some((job, history.spare_parts(journal)))
        });
        let mut jobs = BTreeMap::<_, Vec<_>>::new();
        for (job, parts) in found.await {
            jobs.entry(job).or_default().extend(parts);
        }
        plan::free(jobs.into_values(), lack)
    }
}

/// From where on histories stay so that their jobs keep below their limits.
fn by_limit(keeper: &Keeper) -> BTreeMap<JournalId, Offset> {
    let mut keep_from = BTreeMap::new();
    for job in keeper.active.budgets.with_excess() {
        // The budget may not show yet what the last round has dropped.
        let state = keeper.view().read();
        let lack = Lack {
            bytes: state
                .limited_job_space(&job)
                .unwrap_or_default()
                .excess_bytes(),
            ..Lack::default()
        };
        let workers = state.job(&job).into_iter().flatten();
        let parts = workers
            .flat_map(|it| it.journals.values())
            .filter_map(|id| Some(state.history(*id)?.spare_parts(state.journal_by_id(*id)?)));
        keep_from.extend(plan::free([parts.flatten().collect()], lack));
    }
    keep_from
}

/// For each journal, where the oldest replaced base begins that is being read at any member that answers.
async fn readers(keeper: &Keeper) -> BTreeMap<u64, u64> {
    let (mut all, others): (_, Vec<NodeId>) = {
        let state = keeper.view().read();
        let nodes = state.members().map(|member| member.node);
        let others = nodes.filter(|node| *node != keeper.active.router.me());
        (keeper.context.readers.of_replaced(&state), others.collect())
    };
    let asked = others.into_iter().map(async |node| {
        let mut client = keeper.active.router.links().forward(keeper.group(), node)?;
        let header = Some(keeper.group().peers().header(node));
        let answer = time::timeout(MEMBER_WITHIN, client.readers(pb::ReadersRequest { header }));
        Some(answer.await.ok()?.ok()?.into_inner().own_from)
    });
    for (journal, own_from) in join_all(asked).await.into_iter().flatten().flatten() {
        let oldest = all.entry(journal).or_insert(own_from);
        *oldest = own_from.min(*oldest);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::history::Mark;

    #[test]
    fn marks_wait_for_the_archive() {
        let mut marks = Marks::default();
        for number in 1..=4 {
            marks.push(Mark {
                number,
                unix_ms: number * 1000,
                offset: Offset(number * 10),
            });
        }
        for (held, expired) in [
            (None, 3),
            (Some(0), 0),
            (Some(15), 1),
            (Some(20), 1),
            (Some(40), 3),
        ] {
            let now = marks_now(&marks, held.map(Offset), 60_000, 1000);
            assert_eq!(marks.expired(now, 1000, &[]).len(), expired, "{held:?}");
        }
    }

    #[test]
    fn only_a_bookmark_makes_records_wait_for_a_state_that_cannot_be_made() {
        // A state at position 5 would be welcome.
        for (are_possible, failed, bookmark, made, trims) in [
            (true, None, None, Some(5), false),
            (true, Some(4), None, Some(5), false),
            (true, Some(5), None, None, true),
            (true, Some(5), Some(7), Some(7), false),
            (true, Some(3), Some(3), None, false),
            (false, None, None, None, true),
            (false, None, Some(7), Some(7), false),
        ] {
            let states = States {
                are_possible,
                failed,
            };
            let plan = states.choose(|makes_states| {
                let first = bookmark.into_iter().chain(makes_states.then_some(5)).min();
                Plan {
                    make: first.map(|position| pb::Moment {
                        position,
                        unix_ms: 0,
                    }),
                    trim: first.is_none().then_some((Offset(9), TrimCause::Bytes)),
                    ..Plan::default()
                }
            });
            assert_eq!(plan.make.map(|it| it.position), made, "{states:?}");
            assert_eq!(plan.trim.is_some(), trims, "{states:?}");
        }
    }
}
