//! A store that waits in the middle of a step until it is let go.

use std::{
    path::Path,
    sync::{Arc, mpsc},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    domain::{JournalId, Offset, OffsetRange},
    env::sync::Mutex,
    rules::State,
    storage::{
        StorageError,
        state::{Chunk, StateBatch, StateStore, open_in_memory},
    },
};

/// Where the store waits.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::raft) enum Step {
    /// With an image that is made, and not handed out yet.
    Snapshot,
    /// Before it reads an image.
    Verify,
}

/// The store; it waits the first time only.
#[derive(Debug)]
pub(in crate::raft) struct SlowStore {
    store: Arc<dyn StateStore>,
    step: Step,
    gate: Mutex<Option<mpsc::Receiver<()>>>,
}

impl SlowStore {
    pub(in crate::raft) fn open(dir: &Path, step: Step) -> (Arc<Self>, mpsc::Sender<()>) {
        let (release, gate) = mpsc::channel();
        let store = Self {
            store: open_in_memory(&dir.join("state")),
            step,
            gate: Mutex::new(Some(gate)),
        };
        (Arc::new(store), release)
    }

    pub(in crate::raft) async fn wait_until_it_waits(&self) {
        while self.gate.lock().is_some() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    fn wait(&self, step: Step) {
        if self.step == step {
            // The gate's lock must not be held meanwhile.
            let gate = self.gate.lock().take();
            if let Some(gate) = gate {
                gate.recv().unwrap();
            }
        }
    }
}

impl StateStore for SlowStore {
    fn applied(&self) -> Result<Option<Bytes>, StorageError> {
        self.store.applied()
    }

    fn load(&self) -> Result<State, StorageError> {
        self.store.load()
    }

    fn write(&self, batch: StateBatch) -> Result<(), StorageError> {
        self.store.write(batch)
    }

    fn read(
        &self,
        journal: JournalId,
        range: OffsetRange,
        bytes_max: usize,
    ) -> Result<Vec<Chunk>, StorageError> {
        self.store.read(journal, range, bytes_max)
    }

    fn found_damaged(&self, journal: JournalId) {
        self.store.found_damaged(journal);
    }

    fn damaged(&self) -> Vec<JournalId> {
        self.store.damaged()
    }

    fn repair(&self, journal: JournalId, at: Offset, data: &[u8]) -> Result<(), StorageError> {
        self.store.repair(journal, at, data)
    }

    fn repaired(&self, journal: JournalId) {
        self.store.repaired(journal);
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.store.flush()
    }

    fn snapshot(&self, dir: &Path) -> Result<(), StorageError> {
        let made = self.store.snapshot(dir);
        self.wait(Step::Snapshot);
        made
    }

    fn verify(&self, dir: &Path) -> Result<Option<Bytes>, StorageError> {
        self.wait(Step::Verify);
        self.store.verify(dir)
    }

    fn install(&self, dir: &Path) -> Result<State, StorageError> {
        self.store.install(dir)
    }

    fn snapshot_applied(&self, dir: &Path) -> Result<Option<Bytes>, StorageError> {
        self.store.snapshot_applied(dir)
    }

    fn bytes(&self) -> u64 {
        self.store.bytes()
    }
}
