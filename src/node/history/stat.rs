//! What clients and the status are told of a history.

use crate::{
    domain::{ByteSize, Journal, State, Worker, history::History},
    pb::{self, TrimCause},
};

/// For how long it is a finding that history was dropped for lack of space.
const DROPPED_SHOWN_MS: u64 = 60 * 60 * 1000;

/// The beginning that is being made.
pub(in crate::node) fn folding(state: &State, history: &History) -> Option<pb::Folding> {
    let pending = history.pending.as_ref()?;
    Some(pb::Folding {
        at: pending.at.0,
        bytes: state.journal_by_id(pending.base)?.tail.0,
        rewind: pending.rewind.clone(),
    })
}

/// The history of a worker of `run`.
pub(in crate::node) fn of_worker(state: &State, worker: &Worker) -> Option<pb::HistoryStat> {
    let (journal, history) = state.volume_of(worker)?;
    let keep_bytes = state.keep_bytes(Some(&worker.name.job));
    Some(pb::HistoryStat {
        files_bytes: history.size.bytes,
        old_bytes: history.old_bytes(),
        old_bytes_max: history.old_bytes_max(journal, keep_bytes),
        reach_unix_ms: history.marks.first().map(|mark| mark.unix_ms),
        keep_for_ms: state.keep_for_ms(journal),
        shortened: history.shortened,
        folding: folding(state, history),
        problem: problem_of(state, journal, history).unwrap_or_default(),
        rewound: history.rewound,
    })
}

/// Why a history of this worker is beyond its bound, or cannot be folded.
pub(in crate::node) fn problem(state: &State, worker: &Worker) -> Option<String> {
    let mut journals = worker.journals.values();
    journals.find_map(|id| problem_of(state, state.journal_by_id(*id)?, state.history(*id)?))
}

fn problem_of(state: &State, journal: &Journal, history: &History) -> Option<String> {
    if !history.problem.is_empty() {
        return Some(history.problem.clone());
    }
    (state.is_volume(journal) && history.has_outgrown_folds(journal)).then(|| {
        format!(
            "folds do not keep up with its writes: {} since the last one, for {} of files",
            ByteSize(journal.stored_bytes()),
            ByteSize(history.size.bytes)
        )
    })
}

/// Whether old history of this worker has lately been dropped for lack of space.
pub(in crate::node) fn was_dropped(state: &State, worker: &Worker, now_unix_ms: u64) -> bool {
    let shortened = state.volume_of(worker).and_then(|(_, it)| it.shortened);
    shortened.is_some_and(|it| {
        it.cause() == TrimCause::Space
            && now_unix_ms.saturating_sub(it.at_unix_ms) < DROPPED_SHOWN_MS
    })
}
