//! Makes the records of a worker of `run` that comes back from an archive, for the first state of a new cluster.

use crate::{
    domain::{
        ClusterVersion, Epoch, FencingToken, JournalId, JournalKind, JournalName, Offset,
        OffsetRange, TakeoverInfo, WorkerId, WorkerRef, Writer, journal::VOLUME_JOURNAL,
    },
    pb,
    rules::{Journal, State, StoreChange, Worker, journal::Fold, lease::Lease},
};

/// Epochs and offsets stay as they were, because hosts compare their copies by them.
#[derive(Debug)]
pub(crate) struct Revived {
    pub(crate) name: WorkerRef,
    pub(crate) epoch: Epoch,
    /// That of its old cluster.
    pub(crate) first_epoch: Epoch,
    /// Between its base and its records; empty if it has no base.
    pub(crate) padding: OffsetRange,
    pub(crate) cut_min: Offset,
    pub(crate) tail: Offset,
    /// The time of its last change.
    pub(crate) unix_ms: u64,
    pub(crate) stopped_by: Option<String>,
    pub(crate) retired_at_unix_ms: Option<u64>,
}

impl State {
    fn revive_worker(&mut self, owner: WorkerId, it: &Revived) {
        self.register(Worker {
            id: owner,
            name: it.name.clone(),
            epoch: it.epoch,
            succession: TakeoverInfo {
                by: "a host of the archived cluster".into(),
                at_unix_ms: it.unix_ms,
                log_index: 0,
            },
            endpoint: None,
            journals: Default::default(),
            checkpoints: Default::default(),
            retired_at_unix_ms: it.retired_at_unix_ms,
            stops: None,
            is_abandoned: false,
        });
        let control = it.stopped_by.clone().map(|by| pb::Control {
            stopped: true,
            by,
            at_unix_ms: it.unix_ms,
            restart_epoch: 0,
        });
        self.put_lease(
            owner,
            Lease {
                control,
                ..Lease::default()
            },
        );
    }

    pub(crate) fn end_revived_base(
        &mut self,
        id: JournalId,
        end: Offset,
        changes: &mut Vec<StoreChange>,
    ) {
        if let Some(fold) = &mut self.journal_mut(id).fold {
            fold.base_end = end;
            let base = fold.base;
            self.journal_mut(base).tail = end;
            changes.extend([id, base].map(StoreChange::Journal));
        }
    }

    /// Returns the worker's journal, whose bytes the caller stores.
    pub(crate) fn revive(&mut self, it: Revived, changes: &mut Vec<StoreChange>) -> Journal {
        let counters = &mut self.counters;
        let (owner, id, base) = (
            WorkerId(counters.next_worker),
            JournalId(counters.next_journal),
            JournalId(counters.next_journal + 1),
        );
        (counters.next_worker, counters.next_journal) = (owner.0 + 1, base.0 + 1);
        (counters.version, counters.first_epoch) = (
            ClusterVersion::NEWEST,
            counters.first_epoch.max(it.first_epoch),
        );
        self.revive_worker(owner, &it);
        let name = (
            JournalName::new(VOLUME_JOURNAL).expect("the name is valid"),
            JournalKind::Ops,
        );
        let empty = Journal::empty(
            id,
            owner,
            name,
            FencingToken {
                epoch: it.epoch,
                writer: Writer(1),
            },
        );
        let mut journal = Journal {
            tail: it.tail,
            writer_from: it.tail,
            ..empty.clone()
        };
        if it.padding.to > Offset::ZERO {
            journal.fold = Some(Fold {
                count: 1,
                base,
                base_end: it.padding.from,
                own_from: it.padding.to,
                cut_min: it.cut_min,
            });
            journal.cuts = 1;
            self.put_journal(Journal {
                id: base,
                base_of: Some(id),
                tail: it.padding.from,
                ..empty
            });
        }
        self.put_journal(journal.clone());
        changes.extend([
            StoreChange::Worker(owner),
            StoreChange::Journal(id),
            StoreChange::Journal(base),
        ]);
        self.mark(id, it.unix_ms, changes);
        journal
    }
}
