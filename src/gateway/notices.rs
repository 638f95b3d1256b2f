//! Logs the refusals that only the operator can end. A worker repeats its request many times a second.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::{
    domain::WorkerRef,
    env::{sync::Mutex, time::Instant},
};

/// How often one worker's refusal is logged.
const SAY_EVERY: Duration = Duration::from_secs(60);
/// Most workers that are named in that time.
const WORKERS_MAX: usize = 256;

/// When each worker's refusal was last logged. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Notices(Arc<Mutex<BTreeMap<WorkerRef, Instant>>>);

impl Notices {
    pub(super) fn refused(&self, worker: &WorkerRef, why: &str) {
        let mut said = self.0.lock();
        said.retain(|_, at| at.elapsed() < SAY_EVERY);
        if said.len() < WORKERS_MAX && !said.contains_key(worker) {
            said.insert(worker.clone(), Instant::now());
            tracing::warn!(%worker, "a legacy worker is refused: {why}");
        }
    }
}
