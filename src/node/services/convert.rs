//! Converts records of the state to answers.

use std::collections::BTreeMap;

use crate::{
    codec::wire::{
        checkpoint_id_to_pb, journal_to_pb, kind_to_pb, succession_to_pb, token_to_pb, worker_to_pb,
    },
    domain::{JournalId, Offset},
    node::history,
    pb,
    rules::{Checkpoint, Journal, State, Worker, history::View, recovery_line::JobCheckpoints},
};

pub(in crate::node) fn journal_stat(state: &State, journal: &Journal) -> pb::JournalStat {
    pb::JournalStat {
        journal: state.journal_ref(journal).as_ref().map(journal_to_pb),
        kind: kind_to_pb(journal.kind).into(),
        id: journal.id.0,
        tail: journal.tail.0,
        token: Some(token_to_pb(journal.token)),
        cuts: journal.cuts,
        appending: journal.writer_open,
        restart_cut: None,
        folded: journal.fold.map(Into::into),
        folding: state
            .history(journal.id)
            .and_then(|it| history::stat::folding(state, it)),
        rewound: false,
        first: journal.first.0,
        released: state
            .worker_by_id(journal.owner)
            .map_or(0, |it| state.released_end(it, journal).0),
        confirmed: Some(state.confirmed(journal)),
    }
}

pub(super) fn view_stat(state: &State, view: &View) -> pb::JournalStat {
    pb::JournalStat {
        rewound: view.is_rewound,
        ..journal_stat(state, &view.journal)
    }
}

pub(super) fn worker_stat(state: &State, worker: &Worker, now: u64) -> pb::WorkerStat {
    pb::WorkerStat {
        worker: Some(worker_to_pb(&worker.name)),
        kind: pb::WorkerKind::from(worker.kind).into(),
        epoch: worker.epoch.0,
        succession: Some(succession_to_pb(&worker.succession)),
        journals: u32::try_from(worker.journals.len()).unwrap_or(u32::MAX),
        bytes: state.kept_bytes(worker),
        history: history::stat::of_worker(state, worker, now),
        newest_checkpoint: worker
            .newest_checkpoint()
            .map(|checkpoint| checkpoint_id_to_pb(checkpoint.id)),
        retired_at_unix_ms: worker.retired_at_unix_ms,
        lost_epoch: state.lost_epoch(worker).map(|it| it.0),
        went_back: worker.epoch.era() < state.counters().first_epoch.era(),
        part_of_line: state.line_with(worker).map(checkpoint_id_to_pb),
        rolled_back_from_epoch: state.rolled_back_from(worker).map(|it| it.0),
        stops: state.stops_of(worker),
        is_abandoned: worker.is_abandoned,
        stopped_by: state
            .recovery(&worker.name.job)
            .stop
            .as_ref()
            .map(|it| it.by.clone()),
        lease: state.lease(worker.id).cloned().map(|mut lease| {
            lease.drop_silent(now);
            lease.into()
        }),
    }
}

pub(super) fn checkpoint_stat(
    state: &State,
    worker: &Worker,
    checkpoint: &Checkpoint,
) -> pb::CheckpointStat {
    let named = |offsets: &BTreeMap<JournalId, Offset>| {
        let each = offsets.iter().filter_map(|(id, offset)| {
            Some(pb::NamedOffset {
                journal: state.journal_by_id(*id)?.name.to_string(),
                offset: offset.0,
            })
        });
        each.collect()
    };
    pb::CheckpointStat {
        worker: Some(worker_to_pb(&worker.name)),
        id: Some(checkpoint_id_to_pb(checkpoint.id)),
        offsets: named(&checkpoint.offsets),
        released: named(&checkpoint.released),
        log_index: checkpoint.log_index,
        at_unix_ms: checkpoint.at_unix_ms,
    }
}

pub(super) fn worker_checkpoint(made: &JobCheckpoints, worker: &Worker) -> pb::WorkerCheckpoint {
    let newest = worker.newest_checkpoint();
    pb::WorkerCheckpoint {
        worker: worker.name.worker.to_string(),
        newest: newest.map(|checkpoint| checkpoint_id_to_pb(checkpoint.id)),
        at_unix_ms: newest.map_or(0, |checkpoint| checkpoint.at_unix_ms),
        behind_since_unix_ms: made.behind_since(worker),
    }
}
