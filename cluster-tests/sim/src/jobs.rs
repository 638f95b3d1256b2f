//! A job grows, shrinks and is rolled back, while a sink waits for each of its checkpoints. No
//! discarded checkpoint may be confirmed, and each rollback must give the last complete one.

use std::collections::BTreeMap;

use dos_cluster::{
    client::{Client, ClientError, ErrorKind, Floor, RemoveOptions, RollbackOptions},
    domain::{CheckpointId, Epoch, JobName, Rejected, WorkerRef},
    internals::codec::wire::checkpoint_id_to_pb,
};
use dos_jepsen::{
    Event,
    dice::Dice,
    workload::{Load, Phase, Surroundings},
};
use tokio::time::{Duration, sleep};
use turmoil::Sim;

use crate::recorder::Shared;

const NAME: &str = "rescaler";

struct Coordinator {
    client: Client,
    recorder: Shared,
    dice: Dice,
    job: JobName,
    workers: BTreeMap<String, Epoch>,
    next: CheckpointId,
    /// The last complete checkpoint, with its workers.
    line: Option<(CheckpointId, Vec<String>)>,
    /// Every earlier checkpoint, and whether it was completed.
    outcomes: Vec<(CheckpointId, bool)>,
}

pub fn add(sim: &mut Sim<'_>, load: &Load, recorder: &Shared) {
    let (load, recorder) = (load.clone(), recorder.clone());
    recorder.workers.update(|count| count + 1);
    sim.client(NAME, async move {
        load.reaches(Phase::Faults).await;
        let mut dice = load.dice(NAME);
        let mut it = Coordinator {
            client: load.client(&mut dice),
            recorder,
            dice,
            job: "rescaled".parse()?,
            workers: BTreeMap::new(),
            next: CheckpointId::default(),
            line: None,
            outcomes: Vec::new(),
        };
        it.join("a").await?;
        it.join("b").await?;
        while !load.drains()
            && answered(async || it.client.line(&it.job, Floor::Linearizable).await)
                .await?
                .cluster_version
                < 15
        {
            sleep(Duration::from_millis(200)).await;
        }
        while !load.drains() {
            it.round().await?;
            sleep(it.dice.millis(100, 1_500)).await;
        }
        it.recorder.workers.update(|count| count - 1);
        Ok(())
    });
}

/// Repeats a call until the cluster has carried it out or refused it.
async fn answered<T>(call: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    loop {
        match call().await {
            Err(error) if error.kind() != ErrorKind::Rejected => {
                sleep(Duration::from_millis(100)).await
            }
            answer => return answer,
        }
    }
}

impl Coordinator {
    fn worker(&self, name: &str) -> WorkerRef {
        format!("{}/{name}", self.job)
            .parse()
            .expect("a valid name")
    }

    fn expect(&self, holds: bool, what: String) {
        if !holds {
            self.recorder.push(Event::Broken { what });
        }
    }

    async fn join(&mut self, name: &str) -> Result<(), ClientError> {
        let worker = self.worker(name);
        let (epoch, _) = answered(async || self.client.open_worker(&worker, None).await).await?;
        self.workers.insert(name.into(), epoch);
        Ok(())
    }

    async fn rescale(&mut self) -> Result<(), ClientError> {
        if self.workers.len() < 4 && self.dice.percent(30) {
            self.join(&format!("w{}", self.outcomes.len())).await?;
        } else if self.workers.len() > 2 && self.dice.percent(40) {
            let (name, epoch) = self.workers.pop_first().expect("there are several");
            let mut options = RemoveOptions::new(NAME);
            options.expected_epoch = Some(epoch);
            let worker = self.worker(&name);
            match answered(async || self.client.remove_worker(&worker, options.clone()).await).await
            {
                // An attempt without an answer has removed it.
                Err(error) if matches!(error.rejected(), Some(Rejected::EpochFenced { .. })) => {}
                removed => drop(removed?),
            }
        }
        Ok(())
    }

    async fn round(&mut self) -> Result<(), ClientError> {
        self.rescale().await?;
        self.next.number += 1;
        let (id, crashes) = (self.next, self.dice.percent(40));
        let (client, job) = (self.client.clone(), self.job.clone());
        let sink = async { client.await_line(&job, id, Duration::from_secs(2)).await };
        let work = async {
            for (name, epoch) in self.workers.iter().skip(crashes.into()) {
                let worker = self.worker(name);
                answered(async || {
                    self.client
                        .commit_checkpoint(&worker, *epoch, id, BTreeMap::new())
                        .await
                })
                .await?;
            }
            if crashes {
                return self.roll_back().await;
            }
            self.line = Some((id, self.workers.keys().cloned().collect()));
            Ok(())
        };
        let (waited, worked) = tokio::join!(sink, work);
        worked?;
        self.expect(
            !(crashes && waited.is_ok_and(|it| it.reached)),
            format!("a waiting sink got the discarded checkpoint {id}"),
        );

        self.outcomes.push((id, !crashes));
        let (id, is_complete) = *self.dice.pick(&self.outcomes);
        let late = answered(async || client.await_line(&job, id, Duration::ZERO).await).await;
        let what = format!("checkpoint {id} (complete: {is_complete}) gets {late:?}");
        self.expect(late.is_ok_and(|it| it.reached) == is_complete, what);
        Ok(())
    }

    /// Two hosts ask at once.
    async fn roll_back(&mut self) -> Result<(), ClientError> {
        let mut options = RollbackOptions::default();
        options.allow_empty = true;
        let ask = async || self.client.roll_back_job(&self.job, options.clone()).await;
        let (done, other) = tokio::try_join!(answered(&ask), answered(&ask))?;
        let expected = match &self.line {
            Some((id, workers)) => (Some(checkpoint_id_to_pb(*id)), workers.clone()),
            None => (None, self.workers.keys().cloned().collect()),
        };
        let holds = done == other && (done.checkpoint, done.workers.clone()) == expected;
        self.expect(
            holds,
            format!("a rollback to {expected:?} gives {done:?} and {other:?}"),
        );

        let listed = answered(async || {
            self.client
                .list_workers(Some(&self.job), Floor::Linearizable)
                .await
        })
        .await?;
        let present = listed
            .workers
            .into_iter()
            .filter(|it| it.retired_at_unix_ms.is_none());
        self.workers = present
            .filter_map(|it| Some((it.worker?.worker, Epoch(it.epoch))))
            .collect();
        self.next = CheckpointId {
            rollback_epoch: done.rollback_epoch,
            number: done.checkpoint.map_or(0, |it| it.number),
        };
        self.recorder.report.borrow_mut().rollbacks += 1;
        Ok(())
    }
}
