//! One worker. Its incarnations run side by side, for a fenced one does not know it yet.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

use anyhow::Result;
use dos_cluster::{
    client::{Client, ClientError, Consent, TakeoverOptions},
    domain::{CheckpointId, Epoch, JournalName, Offset, Rejected, RestorePoint, WorkerRef},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{Load, PAUSE, Phase, name_of, writer};
use crate::{Event, Name, dice::Dice};

const JOURNALS: [&str; 2] = ["a", "b"];

/// Every journal that these workers append to.
pub fn journals(workers: &[&str]) -> Vec<Name> {
    let of = |worker: &&str| JOURNALS.map(|journal| name_of(worker, journal));
    workers.iter().flat_map(of).collect()
}

/// Works until the run drains, and is taken over every few seconds while there are faults.
pub async fn run(load: Load, name: &'static str) -> Result<()> {
    let mut dice = load.dice(name);
    let id = format!("{}/{name}", load.job).parse()?;
    let worker = Worker { load, name, id };
    let mut lives = JoinSet::new();
    let mut epoch = worker.open(&mut dice).await;
    loop {
        let life = Incarnation {
            worker: worker.clone(),
            epoch,
            client: worker.load.client(&mut dice),
            fenced: Cell::default(),
            durable: RefCell::default(),
        };
        lives.spawn_local(life.run());
        // Opening the worker again must not disturb the incarnation that runs.
        let current = worker.open(&mut dice).await;
        let healed = worker.load.reaches(Phase::Healed);
        if timeout(dice.millis(2_000, 10_000), healed).await.is_ok() {
            return lives.join_all().await.into_iter().collect();
        }
        epoch = Box::pin(worker.race(current, &mut dice)).await;
    }
}

#[derive(Clone)]
pub(super) struct Worker {
    pub(super) load: Load,
    pub(super) name: &'static str,
    pub(super) id: WorkerRef,
}

impl Worker {
    async fn open(&self, dice: &mut Dice) -> Epoch {
        loop {
            match self.load.client(dice).open_worker(&self.id, None).await {
                Ok((epoch, _)) => return epoch,
                Err(error) => self.load.failed(self.name, "open", &error),
            }
            sleep(PAUSE).await;
        }
    }

    /// Two clients take the worker over from the same epoch, until one hears that it has won. Returns the new epoch.
    async fn race(&self, mut from: Epoch, dice: &mut Dice) -> Epoch {
        loop {
            let one = self.take_over(self.load.client(dice), from, "one");
            let other = self.take_over(self.load.client(dice), from, "the other");
            match tokio::join!(one, other) {
                (Ok(epoch), _) | (_, Ok(epoch)) => return epoch,
                (Err(one), Err(other)) => match fenced_by(&one).max(fenced_by(&other)) {
                    // A takeover whose answer was lost: nobody holds that epoch.
                    Some(current) => from = current,
                    None => sleep(PAUSE).await,
                },
            }
        }
    }

    async fn take_over(&self, client: Client, from: Epoch, by: &str) -> Result<Epoch, ClientError> {
        let (takeover, worker) = (self.load.run.next_op(), self.name.into());
        self.load
            .run
            .push(Event::TakeoverBegan { takeover, worker });
        // The old instance is left running, to see that it is fenced.
        let mut consent = Consent::default();
        consent.fence_primary = true;
        let options = TakeoverOptions {
            expected_epoch: Some(from),
            point: RestorePoint::Latest,
            by: by.into(),
            endpoint: None,
            consent,
        };
        let taken = client
            .takeover_with(&self.id, options)
            .await
            .inspect_err(|error| self.load.failed(self.name, "take over", error))?;
        let tails = taken.journals.iter().map(|(name, (.., tail))| (name, tail));
        self.load.run.push(Event::TakenOver {
            takeover,
            worker: self.name.into(),
            epoch: taken.epoch.0,
            tails: self.recorded(tails),
        });
        Ok(taken.epoch)
    }

    /// Offsets in this worker's journals, as the history has them.
    fn recorded<'a>(
        &self,
        offsets: impl Iterator<Item = (&'a JournalName, &'a Offset)>,
    ) -> BTreeMap<Name, u64> {
        offsets
            .map(|(journal, offset)| (name_of(self.name, journal.as_str()), offset.0))
            .collect()
    }
}

/// The worker's current epoch, if a call was refused for having another.
fn fenced_by(error: &ClientError) -> Option<Epoch> {
    match error.rejected()? {
        Rejected::EpochFenced { current, .. } => Some(*current),
        _ => None,
    }
}

/// One life of a worker, under one epoch.
pub(super) struct Incarnation {
    pub(super) worker: Worker,
    pub(super) epoch: Epoch,
    pub(super) client: Client,
    fenced: Cell<bool>,
    /// How far each journal is durable, as told to this incarnation.
    pub(super) durable: RefCell<BTreeMap<JournalName, Offset>>,
}

impl Incarnation {
    async fn run(self) -> Result<()> {
        let [a, b] = JOURNALS.map(|journal| Box::pin(writer::run(&self, journal)));
        let (a, b, ()) = tokio::join!(a, b, self.commit_checkpoints());
        a.and(b)
    }

    pub(super) fn ends(&self) -> bool {
        self.fenced.get() || self.worker.load.drains()
    }

    pub(super) fn failed(&self, call: &str, error: &ClientError) {
        self.worker.load.failed(self.worker.name, call, error);
        if fenced_by(error).is_some() {
            self.fenced.set(true);
        }
    }

    async fn commit_checkpoints(&self) {
        let (worker, load, epoch) = (&self.worker, &self.worker.load, self.epoch.0);
        let mut dice = load.dice(&format!("{} checkpoints {epoch}", worker.name));
        for number in 1.. {
            sleep(dice.millis(200, 2_000)).await;
            if self.ends() {
                break;
            }
            let offsets = self.durable.borrow().clone();
            let commit = load.run.next_op();
            load.run.push(Event::CheckpointBegan {
                commit,
                worker: worker.name.into(),
                epoch,
                id: (epoch, number),
                offsets: worker.recorded(offsets.iter()),
            });
            let id = CheckpointId {
                rollback_epoch: epoch,
                number,
            };
            match self
                .client
                .commit_checkpoint(&worker.id, self.epoch, id, offsets)
                .await
            {
                Ok(_) => load.run.push(Event::CheckpointCommitted { commit }),
                Err(error) => self.failed("commit", &error),
            }
        }
    }
}
