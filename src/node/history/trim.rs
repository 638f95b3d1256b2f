//! Drops old history while this member leads: what no time within the job's retention needs, what is beyond the job's bound in bytes,
//! and more when disks are short of space. Only then does it drop what is being read.

use std::collections::{BTreeMap, VecDeque};

use futures::future::join_all;

use super::{Keeper, ROUND_EVERY};
use crate::{
    domain::{
        Journal, JournalId, NodeId, Offset, State,
        history::{Due, History},
    },
    env::time::{self, Duration, Instant},
    pb::{
        self, TrimCause,
        tend_history::{Step, Trim},
    },
};

/// How long a replaced beginning stays in any case: its readers must have time to say so.
const GRACE: Duration = Duration::from_millis(500);
/// How often marks are thinned out.
const THIN_EVERY: Duration = Duration::from_secs(30);
const MEMBER_WITHIN: Duration = Duration::from_millis(500);
/// How long readers may keep a history beyond its bound before that is a problem.
const READERS_FOR: Duration = Duration::from_secs(60);
/// How long it takes until dropped bytes are free space: two snapshots.
const FREED_WITHIN: Duration = Duration::from_secs(12);
const READERS: &str = "a slow restore, standby or reader keeps old history from being dropped";

/// Whether a history's problem is the one that this task reports and clears.
pub(super) fn is_about_readers(problem: &str) -> bool {
    problem == READERS
}

/// What could be dropped of one history.
#[derive(Debug)]
struct Old {
    journal: Journal,
    /// Without marks, which may be many.
    history: History,
    /// From where on the history stays for its age, and for its bytes.
    by_age: Offset,
    by_bytes: Offset,
    /// Whether its marks need a look.
    has_marks_due: bool,
    /// What a fold that is due would write.
    fold_bytes: u64,
}

#[derive(Debug, Default)]
struct Trimmer {
    /// The rounds of the last [`FREED_WITHIN`], the oldest first.
    rounds: VecDeque<Round>,
    thinned_at: Option<Instant>,
    /// Since when readers have kept the oldest generation of a journal, and where that begins.
    kept_since: BTreeMap<JournalId, (Offset, Instant)>,
}

#[derive(Debug, Clone, Copy)]
struct Round {
    at: Instant,
    applied_index: u64,
    logged_bytes: u64,
    dropped_bytes: u64,
}

pub(super) async fn run(keeper: Keeper) {
    let mut trimmer = Trimmer::default();
    while keeper.rest(ROUND_EVERY).await {
        match keeper.leads() {
            true => trimmer.round(&keeper).await,
            false => trimmer = Trimmer::default(),
        }
    }
}

impl Old {
    fn of(state: &State, journal: &Journal, history: &History, now: u64, thins: bool) -> Self {
        let since = now.saturating_sub(state.keep_for_ms(journal));
        let needed = history.marks.at(since).or(history.marks.first());
        let is_volume = state.is_volume(journal);
        let job = state.worker_by_id(journal.owner).map(|it| &it.name.job);
        let is_whole_again = || needed.is_some_and(|mark| mark.unix_ms <= since);
        let has_marks_due = needed.is_none()
            || history.shortened.is_some() && is_whole_again()
            || thins && !state.expired_marks(journal, now).is_empty();
        let is_due = is_volume && Due::of(journal, history.size).is_due(false);
        Self {
            journal: journal.clone(),
            history: History {
                earlier: history.earlier.clone(),
                pending: history.pending.clone(),
                problem: history.problem.clone(),
                ..History::default()
            },
            by_age: match needed {
                Some(mark) => mark.offset,
                None if is_volume => Offset::ZERO,
                None => journal.own_from(),
            },
            by_bytes: history.within_bytes_from(journal, state.keep_bytes(job)),
            has_marks_due: is_volume && has_marks_due,
            fold_bytes: match &history.pending {
                Some(pending) => {
                    let written = state.journal_by_id(pending.base).map_or(0, |it| it.tail.0);
                    pending.files_bytes.saturating_sub(written)
                }
                None if is_due => history.size.bytes,
                None => 0,
            },
        }
    }

    /// The bytes that go if the history stays from this offset on.
    fn bytes_before(&self, keep_from: Offset) -> u64 {
        let pending = self.history.pending.as_ref();
        let keep_from = pending.map_or(keep_from, |pending| pending.at.min(keep_from));
        let all = self.history.with_next(&self.journal);
        let gone = all.filter(|(_, next)| *next <= keep_from);
        gone.map(|(generation, _)| generation.bytes()).sum()
    }

    /// Where the first generation begins that was replaced after a log index.
    fn replaced_after(&self, log_index: u64) -> Offset {
        let mut earlier = self.history.earlier.iter();
        let found = earlier.find(|generation| generation.replaced_at > log_index);
        found.map_or(self.journal.own_from(), |generation| generation.own_from())
    }
}

impl Trimmer {
    async fn round(&mut self, keeper: &Keeper) {
        let now = keeper.group().time_reached();
        let thins = self.thinned_at.is_none_or(|at| at.elapsed() >= THIN_EVERY);
        if thins {
            self.thinned_at = Some(Instant::now());
        }
        let all = keeper
            .find(|state, journal, history| Some(Old::of(state, journal, history, now, thins)));
        let all = all.await;
        let mut round = Round {
            at: Instant::now(),
            applied_index: keeper.view().applied_index(),
            logged_bytes: keeper.group().wal().stats().synced_bytes,
            dropped_bytes: 0,
        };
        self.rounds
            .retain(|round| round.at.elapsed() < FREED_WITHIN);
        let settled = self
            .rounds
            .iter()
            .rfind(|round| round.at.elapsed() >= GRACE);
        let settled_index = settled.map_or(0, |round| round.applied_index);
        let for_space = self.for_space(keeper, &all, round);
        let has_surplus = |old: &Old| old.bytes_before(old.by_age.max(old.by_bytes)) > 0;
        let read = match all.iter().any(has_surplus) {
            true => readers(keeper).await,
            false => BTreeMap::new(),
        };
        let mut kept_since = BTreeMap::new();
        for (old, by_space) in all.iter().zip(for_space) {
            let id = old.journal.id;
            let unread = read.get(&id.0).map_or(Offset(u64::MAX), |at| Offset(*at));
            let allowed = unread.min(old.replaced_after(settled_index));
            let (mut keep_from, mut cause) = (old.by_age.min(allowed), TrimCause::Age);
            for (from, why) in [
                (old.by_bytes.min(allowed), TrimCause::Bytes),
                (by_space, TrimCause::Space),
            ] {
                if old.bytes_before(from) > old.bytes_before(keep_from) {
                    (keep_from, cause) = (from, why);
                }
            }
            let bytes = old.bytes_before(keep_from);
            let trim = Step::Trim(Trim {
                keep_from: keep_from.0,
                now_unix_ms: now,
                cause: cause.into(),
            });
            if (bytes > 0 || old.has_marks_due) && keeper.try_tend(id, trim).await {
                round.dropped_bytes += bytes;
            }
            if old.bytes_before(old.by_bytes) > bytes {
                let known = self.kept_since.get(&id).filter(|(at, _)| *at == unread);
                kept_since.insert(id, known.copied().unwrap_or((unread, round.at)));
            }
            let is_kept = kept_since
                .get(&id)
                .is_some_and(|(_, at)| at.elapsed() >= READERS_FOR);
            match (is_kept, old.history.problem.as_str()) {
                (true, "") => keeper.report(id, READERS.to_owned(), None).await,
                (false, READERS) => keeper.report(id, String::new(), None).await,
                _ => {}
            }
        }
        self.kept_since = kept_since;
        self.rounds.push_back(round);
    }

    /// From where on each history stays so that appends and folds find room until the next bytes are freed. The oldest go first.
    fn for_space(&self, keeper: &Keeper, all: &[Old], round: Round) -> Vec<Offset> {
        let mut keep_from = vec![Offset::ZERO; all.len()];
        let Some(space) = keeper.space() else {
            return keep_from;
        };
        let first = self.rounds.front().unwrap_or(&round);
        let appended = round.logged_bytes.saturating_sub(first.logged_bytes);
        let folded = all.iter().map(|old| old.fold_bytes).max().unwrap_or(0);
        let dropped = self.rounds.iter().map(|round| round.dropped_bytes).sum();
        let mut lacking = space.lacks(appended + folded).saturating_sub(dropped);
        if lacking == 0 {
            return keep_from;
        }
        let generations = all.iter().enumerate().flat_map(|(place, old)| {
            let earlier = old.history.with_next(&old.journal);
            earlier.map(move |(it, next)| (it.replaced_at, it.bytes(), place, next))
        });
        let mut generations: Vec<_> = generations.collect();
        generations.sort_unstable();
        for (_, bytes, place, next) in generations {
            if lacking > 0 {
                (keep_from[place], lacking) = (next, lacking.saturating_sub(bytes));
            }
        }
        keep_from
    }
}

/// For each journal, where the oldest replaced beginning begins that is being read at any member that answers.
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
