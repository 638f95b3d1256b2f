//! Drops old history while this member leads: what no time within the job's retention needs, what is beyond the job's bound in bytes,
//! and more when disks are short of space. Only then does it drop what is being read.

use std::collections::{BTreeMap, VecDeque};

use futures::future::join_all;
use tokio::sync::watch;

use super::{Keeper, ROUND_EVERY, WaitingStates, space::files_bytes};
use crate::{
    domain::{
        Journal, JournalId, NodeId, Offset, State,
        history::{
            Due, Generation, History,
            plan::{self, Facts, Plan},
        },
    },
    env::time::{self, Duration, Instant},
    pb::{
        self, TrimCause,
        change_timeline::Change,
        tend_history::{Step, Trim},
    },
};

/// How long a replaced base stays in any case: its readers must have time to say so.
const GRACE: Duration = Duration::from_millis(500);
/// How often marks are thinned out.
const THIN_EVERY: Duration = Duration::from_secs(30);
const MEMBER_WITHIN: Duration = Duration::from_millis(500);
/// How long readers may keep a history beyond its bound before that is a problem.
const READERS_FOR: Duration = Duration::from_secs(60);
/// How long it takes until dropped bytes are free space: two snapshots.
const FREED_WITHIN: Duration = Duration::from_secs(12);
const MAKE_AGAIN_AFTER: Duration = Duration::from_secs(60);
const READERS: &str = "a slow restore, standby or reader keeps old history from being dropped";

/// Whether a history's problem is the one that this task reports and clears.
pub(super) fn is_about_readers(problem: &str) -> bool {
    problem == READERS
}

#[derive(Debug, Default)]
struct Trimmer {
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
    }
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

/// What the next base of a history will write.
fn coming_bytes(state: &State, journal: &Journal, history: &History) -> u64 {
    match &history.pending {
        Some(pending) => pending
            .files_bytes
            .saturating_sub(state.journal_by_id(pending.base).map_or(0, |it| it.tail.0)),
        None if state.is_volume(journal) && Due::of(journal, history.size).is_due(false) => {
            history.size.bytes
        }
        None => history
            .baseless_bookmarks(journal)
            .next()
            .map_or(0, |it| files_bytes(journal, history, Offset(it.position))),
    }
}

impl Trimmer {
    async fn round(&mut self, keeper: &Keeper) {
        let now = keeper.group().time_reached();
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
        let due = keeper.find(|state, journal, history| {
            let mut facts = facts(state, journal, now);
            facts.by_space = by_space.get(&journal.id).copied().unwrap_or_default();
            let marks = facts.is_volume && has_marks_due(state, journal, history, (now, thins));
            let has_work =
                history.problem == READERS || history.plan(journal, &facts) != Plan::default();
            (marks || has_work).then_some((journal.id, facts, marks))
        });
        let due = due.await;
        let read = if due.is_empty() {
            BTreeMap::new()
        } else {
            readers(keeper).await
        };
        self.kept_since
            .retain(|id, _| due.binary_search_by_key(id, |it| it.0).is_ok());
        for (id, mut facts, marks) in due {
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
            self.carry_out(keeper, id, plan, (now, marks)).await;
            round.dropped_bytes += before.saturating_sub(bytes());
        }
        self.rounds.push_back(round);
    }

    fn plan(&mut self, keeper: &Keeper, id: JournalId, mut facts: Facts) -> Option<Plan> {
        let settled = self
            .rounds
            .iter()
            .rfind(|round| round.at.elapsed() >= GRACE)
            .map_or(0, |round| round.applied_index);
        let state = keeper.view().read();
        let (journal, history) = state.journal_by_id(id).zip(state.history(id))?;
        let fresh = history.earlier.iter().find(|it| it.replaced_at > settled);
        facts.read_from = facts
            .read_from
            .min(fresh.map_or(journal.own_from(), Generation::own_from));
        let mut plan = history.plan(
            journal,
            &Facts {
                makes_states: state.has_bookmarks(),
                ..facts
            },
        );
        // A state that has failed, or that a flood of writes keeps waiting, holds no records unless a bookmark needs it.
        let wanted = plan.make.map(|it| it.position);
        let has_failed = self
            .begun
            .get(&id)
            .is_some_and(|(position, _)| Some(*position) == wanted)
            && history.timeline.making.is_none();
        if has_failed || history.is_ahead_of_folds(journal) {
            plan = history.plan(journal, &facts);
            plan.make
                .take_if(|it| has_failed && Some(it.position) == wanted);
        }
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

    async fn carry_out(
        &mut self,
        keeper: &Keeper,
        id: JournalId,
        plan: Plan,
        (now_unix_ms, marks): (u64, bool),
    ) {
        if let Some((keep_from, cause)) = plan
            .trim
            .or(marks.then_some((Offset::ZERO, TrimCause::Age)))
        {
            keeper
                .try_tend(
                    id,
                    Step::Trim(Trim {
                        keep_from: keep_from.0,
                        now_unix_ms,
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
            problem.as_deref(),
        ) {
            (true, Some("")) => keeper.report(id, READERS.to_owned(), None).await,
            (false, Some(READERS)) => keeper.report(id, String::new(), None).await,
            _ => {}
        }
    }

    /// From where on histories stay so that appends and folds find free space until the next bytes are freed.
    async fn by_space(&self, keeper: &Keeper, round: Round) -> BTreeMap<JournalId, Offset> {
        let appended = round
            .logged_bytes
            .saturating_sub(self.rounds.front().unwrap_or(&round).logged_bytes);
        let folded = keeper
            .find(|state, journal, history| Some(coming_bytes(state, journal, history)))
            .await;
        let lacking = keeper.space().map_or(0, |it| {
            it.lacks(appended + folded.into_iter().max().unwrap_or(0))
        });
        let lacking =
            lacking.saturating_sub(self.rounds.iter().map(|round| round.dropped_bytes).sum());
        if lacking == 0 {
            return BTreeMap::new();
        }
        let all = keeper
            .find(|_, journal, history| Some((journal.id, history.spare_parts(journal))))
            .await;
        let (ids, parts): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        ids.into_iter()
            .zip(plan::by_space(&parts, lacking))
            .collect()
    }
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
