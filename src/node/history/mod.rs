//! The servers' work on [histories](crate::rules::history). The leader decides what is due; every result is a replicated command.
//!
//! | file | job |
//! | --- | --- |
//! | `measure.rs` | follows the journals of `run`, and begins their folds |
//! | `due.rs` | decides whether a fold is due |
//! | `pieces.rs` | indexes the pieces of a journal, and counts what its files need of them |
//! | `fold.rs` | makes the bases of folds, rewinds and whole states |
//! | `choose.rs` | decides what such a base keeps, within the free space |
//! | `whole_copy.rs` | finishes a base that an earlier release has begun as a whole copy |
//! | `rewind.rs` | refuses a rewind after which the program could not run, and waits for the holder |
//! | `dates.rs` | notes which changes were dated while the clocks disagreed |
//! | `trim.rs` | drops old history for its age, for its bytes, for its job's limit, or because disks are short of space |
//! | `old_checkpoints.rs` | drops the old checkpoints that keep a fold waiting, when space is short |
//! | `readers.rs` | which bases are being read at this member |
//! | `source.rs` | reads a journal from this member's store |
//! | `files.rs` | sends parts of the files to hosts that repair their copies, and all files to workers that resume |
//! | `feed.rs` | gives the journals to the archive |
//! | `space.rs` | how much free space a majority has, and how much of it a fold may use |
//! | `stat.rs` | what clients and the status are told |

mod choose;
mod dates;
mod due;
#[cfg(feature = "cli")]
pub(super) mod feed;
pub(super) mod files;
mod fold;
mod measure;
mod old_checkpoints;
mod pieces;
pub(super) mod readers;
mod rewind;
mod source;
mod space;
pub(super) mod stat;
#[cfg(test)]
mod tests;
mod trim;
mod whole_copy;

use std::{collections::BTreeSet, sync::Arc};

use tokio::sync::watch;

pub(super) use readers::Readers;
pub(super) use space::{Space, check_not_full};

use super::{
    context::{ActiveNode, NodeContext},
    status::NodeError,
};
use crate::{
    domain::{JobName, JournalId, WorkerId},
    env::{
        sync::Mutex,
        task,
        time::{self, Duration, Instant},
    },
    pb::{
        change_timeline::Change,
        tend_history::{Report, Step},
    },
    raft::{Group, Role, StateView},
    rules::{
        ChangeTimeline, Command, Journal, State, TendHistory,
        fold::{Purpose, Rules},
        history::{History, Problem},
    },
};

const ROUND_EVERY: Duration = Duration::from_millis(250);
const PROPOSE_WITHIN: Duration = Duration::from_secs(10);
/// Most histories that are looked at in one go: applying waits for each look.
const AT_ONCE: usize = 64;

/// The journals of which a whole state waits for the end of a fold. Their next fold waits in turn: records are kept until the state is
/// made, so folds without a pause would let them grow without a bound.
type WaitingStates = BTreeSet<JournalId>;

/// Tends the histories as long as `active` runs.
pub(super) fn start(context: &Arc<NodeContext>, active: &Arc<ActiveNode>) {
    let keeper = Keeper::new(context.clone(), active.clone());

    // Programs may append before the first round of any task, so the cache is turned on here.
    // The log's cache has the same entries, so both share one budget.
    keeper.view().recent().keep(context.memory.log as u64);

    let (states_wait, waiting_states) = watch::channel(WaitingStates::new());
    task::spawn(measure::run(keeper.clone(), waiting_states));
    task::spawn(fold::run(keeper.clone()));
    task::spawn(old_checkpoints::run(keeper.clone()));
    task::spawn(dates::run(keeper.clone()));
    task::spawn(trim::run(keeper, states_wait));
}

/// What the tasks share.
#[derive(Debug, Clone)]
struct Keeper {
    context: Arc<NodeContext>,
    active: Arc<ActiveNode>,
    copies: Arc<Mutex<space::RecentCopies>>,
}

impl Keeper {
    fn new(context: Arc<NodeContext>, active: Arc<ActiveNode>) -> Self {
        Self {
            context,
            active,
            copies: Arc::default(),
        }
    }

    fn group(&self) -> &Group {
        self.active.router.group()
    }

    fn view(&self) -> &StateView {
        self.group().view()
    }

    /// Waits for so long; false when the node has stopped.
    async fn rest(&self, pause: Duration) -> bool {
        self.context.stays_active(&self.active, pause).await
    }

    fn space(&self) -> Option<Space> {
        Space::of(&self.active)
    }

    fn is_short_of_space(&self) -> bool {
        self.space().is_some_and(|it| it.lacks(0) > 0)
    }

    fn job_of(&self, worker: WorkerId) -> Option<JobName> {
        let state = self.view().read();
        state.worker_by_id(worker).map(|it| it.name.job.clone())
    }

    /// Whether the worker's job is near its limit, or is held back.
    fn is_tight(&self, worker: WorkerId) -> bool {
        let job = self.job_of(worker);
        job.is_some_and(|job| self.active.budgets.is_tight(&job))
    }

    /// The rules for a fold of a volume. A tight job is folded as on a short disk.
    fn fold_rules(&self, worker: WorkerId, space: Option<Space>) -> Rules {
        match self.is_tight(worker) {
            true => Rules {
                added_bytes_max: self.bytes_to_unpin(worker),
                ..self.rules(Purpose::Shrink)
            },
            false => self.rules(space.map_or(Purpose::Fold, Space::purpose)),
        }
    }

    /// How many bytes a fold may add for a tight job. A bookmark pins all records before it until it
    /// has a whole state, and it gets one only after a fold has replaced those records.
    fn bytes_to_unpin(&self, worker: WorkerId) -> u64 {
        let state = self.view().read();
        let volume = state
            .worker_by_id(worker)
            .and_then(|it| state.volume_of(it));
        let pins_records = volume
            .is_some_and(|(journal, history)| history.baseless_bookmarks(journal).count() > 0);
        match pins_records {
            true => self.context.config.piece_bytes / 16,
            false => 0,
        }
    }

    fn check_not_full(&self, worker: WorkerId) -> Result<(), String> {
        let job = self.job_of(worker);
        job.map_or(Ok(()), |job| check_not_full(&self.active, &job))
    }

    fn leads(&self) -> bool {
        self.group().status().role == Role::Leader
            && super::tasks::cluster_version::too_old(&self.active).is_none()
    }

    /// What `look` finds in each history.
    async fn find<T>(&self, look: impl Fn(&State, &Journal, &History) -> Option<T>) -> Vec<T> {
        let (mut found, mut next) = (Vec::new(), Some(JournalId(0)));
        while let Some(first) = next {
            {
                let state = self.view().read();
                let mut histories = state.histories_from(first);
                let some = histories.by_ref().take(AT_ONCE);
                found.extend(some.filter_map(|(journal, history)| look(&state, journal, history)));
                next = histories.next().map(|(journal, _)| journal.id);
            }
            task::yield_now().await;
        }
        found
    }

    async fn propose(&self, command: Command) -> Result<(), NodeError> {
        let until = Instant::now() + PROPOSE_WITHIN;
        let proposed = Box::pin(self.active.router.propose(command, until)).await?;
        proposed.answer?;
        Ok(())
    }

    async fn tend(&self, journal: JournalId, step: Step) -> Result<(), NodeError> {
        let at_unix_ms = time::unix_millis();
        let tend = TendHistory {
            journal,
            at_unix_ms,
            step,
        };
        self.propose(Command::TendHistory(tend)).await
    }

    /// Records what keeps a history from being folded or dropped, and gives up the new base `base`, if any.
    async fn report(&self, journal: JournalId, problem: Problem, base: Option<JournalId>) {
        let (name, is_new) = {
            let state = self.view().read();
            let name = state.journal_by_id(journal);
            let name = name.and_then(|journal| state.journal_ref(journal));
            let known = state.history(journal).map(|history| &history.problem);
            (name, known.is_some_and(|known| *known != problem))
        };
        let problem = problem.text().to_owned();
        if let Some(name) = name.filter(|_| is_new && !problem.is_empty()) {
            tracing::warn!(journal = %name, "the history cannot be shortened: {problem}");
        }
        if is_new || base.is_some() {
            let base = base.map_or(0, |base| base.0);
            let report = Step::Report(Report { problem, base });
            self.try_tend(journal, report).await;
        }
    }

    /// Like [`Keeper::try_tend`].
    async fn try_change(&self, journal: JournalId, change: Change) -> bool {
        let name = {
            let state = self.view().read();
            state
                .journal_by_id(journal)
                .and_then(|it| state.journal_ref(it))
        };
        let Some(name) = name else { return false };
        let command = ChangeTimeline {
            worker: name.owner,
            at_unix_ms: time::unix_millis(),
            change,
        };
        let changed = self.propose(Command::ChangeTimeline(command)).await;
        changed
            .inspect_err(
                |error| tracing::debug!(%journal, %error, "a change of a timeline is postponed"),
            )
            .is_ok()
    }

    /// For a step that the next round repeats if it is still needed. Returns whether it is done.
    async fn try_tend(&self, journal: JournalId, step: Step) -> bool {
        let tended = self.tend(journal, step).await;
        let put_off =
            |error: &_| tracing::debug!(%journal, %error, "work on a history is postponed");
        tended.inspect_err(put_off).is_ok()
    }
}
