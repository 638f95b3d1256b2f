//! What clients and the status are told of a history.

use crate::{
    domain::{ByteSize, Offset, WorkerRef},
    node::NodeConfig,
    pb::{self, TrimCause},
    quote::quoted,
    rules::{Journal, State, Worker, history::History},
};

/// For how long it is a finding that history was dropped for lack of space.
const DROPPED_SHOWN_MS: u64 = 60 * 60 * 1000;

/// The base that is being made.
pub(in crate::node) fn folding(state: &State, history: &History) -> Option<pb::Folding> {
    let pending = history.pending.as_ref()?;
    Some(pb::Folding {
        at: pending.at.0,
        bytes: state.journal_by_id(pending.base)?.tail.0,
        rewind: pending.rewind.clone(),
    })
}

/// The history of a worker of `run`.
pub(in crate::node) fn of_worker(
    state: &State,
    worker: &Worker,
    now: u64,
) -> Option<pb::HistoryStat> {
    let (journal, history) = state.volume_of(worker)?;
    let keep_bytes = state.keep_bytes(Some(&worker.name.job));
    Some(pb::HistoryStat {
        files_bytes: history.size.bytes,
        old_bytes: history.old_bytes(),
        bookmarked_bytes: history.costs.bookmarks,
        old_bytes_max: history.old_bytes_max(journal, keep_bytes),
        reach_unix_ms: history.marks.first().map(|mark| mark.unix_ms),
        keep_for_ms: state.keep_for_ms(journal),
        shortened: falls_short(state, journal, history, now),
        thinned_from_unix_ms: history
            .reach()
            .filter(|_| history.loose_states().next().is_some()),
        folding: folding(state, history),
        problem: problem_of(state, journal, history).unwrap_or_default(),
        rewound: history.rewound,
    })
}

/// Why a history reaches less far back than its job asks for.
pub(in crate::node) fn falls_short(
    state: &State,
    journal: &Journal,
    history: &History,
    now: u64,
) -> Option<pb::Shortened> {
    history.falls_short(now.saturating_sub(state.keep_for_ms(journal)))
}

/// The `--keep-bytes` with which a history that is too short would have a few whole states beside its newest records.
pub(in crate::node) fn keep_bytes_needed(state: &State, worker: &Worker, now: u64) -> Option<u64> {
    let (journal, history) = state.volume_of(worker)?;
    falls_short(state, journal, history, now).filter(|it| it.cause() == TrimCause::Bytes)?;
    let needed = (6 * history.size.peak_bytes)
        .max(1)
        .next_multiple_of(1 << 30);
    let job = Some(&worker.name.job);
    let fits = state.max_bytes(job).is_none_or(|max| needed < max);
    (fits && needed > history.old_bytes_max(journal, state.keep_bytes(job))).then_some(needed)
}

/// What a worker of `run` had at a time, and all that it can go back to.
pub(in crate::node) fn locate(
    state: &State,
    worker: &Worker,
    unix_ms: u64,
    now: u64,
) -> Option<pb::LocateResponse> {
    let (journal, history) = state.volume_of(worker)?;
    let exclusive_bytes = (unix_ms == u64::MAX).then(|| history.exclusive_bytes(journal));
    let (unix_ms, cut_doubt) = state.cut_time(worker, unix_ms, now);
    let kept_from = history.kept_from(journal).0;
    let is_misdated = |position, date| {
        let state = pb::Moment {
            position,
            unix_ms: date,
        };
        history.dating.limit(state, unix_ms, now).is_some()
    };
    let mark = history
        .marks
        .back_from(unix_ms)
        .find(|it| !is_misdated(it.offset.0, it.unix_ms));
    let doubt = if mark != history.marks.at(unix_ms) {
        pb::Dating::SET_BACK
    } else if history.dating.has_missed(unix_ms) {
        pb::Dating::MISSED
    } else {
        ""
    };
    let next = history
        .marks
        .reaching(Offset(mark.map_or(0, |it| it.offset.0 + 1)));
    // The exact time of a bookmark names that bookmark.
    let named = history
        .timeline
        .bookmarks
        .iter()
        .rfind(|it| it.unix_ms == unix_ms)
        .map(|it| {
            let whole = history
                .state_at(it.position)
                .filter(|it| it.position < kept_from);
            (unix_ms, whole.map_or(it.position, |it| it.own_from))
        });
    let found = named.or(mark.map(|it| (it.unix_ms, it.offset.0)));
    Some(pb::LocateResponse {
        unix_ms: found.map(|it| it.0),
        offset: found.map_or(0, |it| it.1),
        cuts: journal.end_cuts(),
        history: of_worker(state, worker, now),
        next: next.map(|it| pb::Moment {
            position: it.offset.0,
            unix_ms: it.unix_ms,
        }),
        is_doubtful: named.is_none()
            && (!doubt.is_empty()
                || next.is_some_and(|it| it.is_after(now))
                || history.doubts(
                    mark.map_or(Offset(kept_from), |it| it.offset),
                    next.map_or(journal.tail, |it| it.offset),
                )),
        doubt: doubt.into(),
        exclusive_bytes: exclusive_bytes.unwrap_or_default(),
        cut_doubt: cut_doubt.unwrap_or_default(),
        misdated: kept_positions(&history.timeline, is_misdated),
        timeline: Some(history.timeline.clone()),
        spans: spans(journal, history),
        ..pb::LocateResponse::default()
    })
}

/// The positions that have their records.
fn spans(journal: &Journal, history: &History) -> Vec<pb::Span> {
    let gaps = || history.gaps(journal);
    let begins = [history.kept_from(journal).0]
        .into_iter()
        .chain(gaps().map(|it| it.to.0));
    let ends = gaps().map(|it| it.from.0).chain([journal.tail.0]);
    begins
        .zip(ends)
        .map(|(from, to)| pb::Span { from, to })
        .collect()
}

/// The positions of the bookmarks and whole states that are chosen by their position and date.
fn kept_positions(timeline: &pb::Timeline, is_chosen: impl Fn(u64, u64) -> bool) -> Vec<u64> {
    let bookmarks = timeline
        .bookmarks
        .iter()
        .map(|it| (it.position, it.unix_ms));
    let states = timeline.states.iter().map(|it| (it.position, it.unix_ms));
    bookmarks
        .chain(states)
        .filter_map(|(position, date)| is_chosen(position, date).then_some(position))
        .collect()
}

/// The command that restores a worker from this server's archive; empty if it has none.
pub(in crate::node) fn archive_command(config: &NodeConfig, worker: &WorkerRef) -> String {
    let Some(archive) = &config.archive else {
        return String::new();
    };
    let key = config
        .archive_key_file
        .as_ref()
        .map_or("", |_| " --key-file FILE");
    let [archive, job, worker] = [
        &archive.to_string_lossy(),
        worker.job.as_str(),
        worker.worker.as_str(),
    ]
    .map(quoted);
    format!("dos-cluster backup restore {archive}{key} --job={job} --worker={worker}")
}

/// Why a history of this worker is beyond its bound, or cannot be folded.
pub(in crate::node) fn problem(state: &State, worker: &Worker) -> Option<String> {
    let mut journals = worker.journals.values();
    journals.find_map(|id| problem_of(state, state.journal_by_id(*id)?, state.history(*id)?))
}

fn problem_of(state: &State, journal: &Journal, history: &History) -> Option<String> {
    if history.problem != super::Problem::None {
        return Some(history.problem.text().to_owned());
    }
    (state.is_volume(journal) && history.has_outgrown_folds(journal)).then(|| {
        format!(
            "compactions do not keep up with its writes: {} since the last one, for {} of files",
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
