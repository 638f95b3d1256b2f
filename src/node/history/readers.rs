//! Which beginnings of journals are being read at this member. The leader asks before it drops one.

use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard},
};

use crate::{
    domain::{JournalId, Offset},
    env::{
        sync::Mutex,
        time::{Duration, Instant},
    },
    rules::{Journal, State},
};

/// How long a beginning stays after a call, so that the reader can make the next one.
const STAYS_FOR: Duration = Duration::from_secs(5);

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct Readers(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    /// By journal and `own_from`: how many calls are under way, and when the last one ended.
    beginnings: BTreeMap<(JournalId, Offset), (usize, Instant)>,
    swept_at: Option<Instant>,
}

/// Keeps a beginning until shortly after it is dropped.
#[derive(Debug)]
pub(crate) struct Reading {
    readers: Readers,
    key: (JournalId, Offset),
}

impl Readers {
    fn known(&self) -> MutexGuard<'_, Known> {
        let mut known = self.0.lock();
        if known.swept_at.is_none_or(|at| at.elapsed() >= STAYS_FOR) {
            known.beginnings.retain(|_, used| is_read(used));
            known.swept_at = Some(Instant::now());
        }
        known
    }

    /// Notes that a journal is read with the beginning that it has in this view.
    pub(in crate::node) fn enter(&self, view: &Journal) -> Reading {
        let (key, mut known) = ((view.id, view.own_from()), self.known());
        known.beginnings.entry(key).or_insert((0, Instant::now())).0 += 1;
        Reading {
            readers: self.clone(),
            key,
        }
    }

    /// For each journal, `own_from` of the oldest replaced beginning that is being read.
    pub(in crate::node) fn of_replaced(&self, state: &State) -> BTreeMap<u64, u64> {
        let known = self.known();
        let read = known.beginnings.iter().filter(|(_, used)| is_read(used));
        let replaced = read.filter_map(|((journal, own_from), _)| {
            let is_replaced = *own_from < state.journal_by_id(*journal)?.own_from();
            is_replaced.then_some((journal.0, own_from.0))
        });
        replaced.rev().collect()
    }
}

fn is_read((calls, ended): &(usize, Instant)) -> bool {
    *calls > 0 || ended.elapsed() < STAYS_FOR
}

impl Drop for Reading {
    fn drop(&mut self) {
        if let Some((calls, ended)) = self.readers.known().beginnings.get_mut(&self.key) {
            (*calls, *ended) = (*calls - 1, Instant::now());
        }
    }
}
