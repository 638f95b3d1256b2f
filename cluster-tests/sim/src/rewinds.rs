//! An operator makes bookmarks and rewinds to them, while old records expire. A bookmark must keep its files, and a rewind must give them.

use dos_cluster::{
    client::{Client, ClientError},
    domain::WorkerRef,
};
use dos_jepsen::{
    Event,
    dice::Dice,
    workload::{Load, Phase, Surroundings},
};
use tokio::time::{Duration, sleep};
use turmoil::Sim;

use crate::recorder::Shared;

const NAME: &str = "rewinder";

struct Operator {
    client: Client,
    worker: WorkerRef,
    recorder: Shared,
    dice: Dice,
    /// The number that was first read at each bookmark.
    bookmarks: Vec<(String, Option<u8>)>,
}

/// The host ends once the run drains and it has read every bookmark again.
pub fn add(sim: &mut Sim<'_>, load: &Load, recorder: &Shared) {
    let (load, recorder) = (load.clone(), recorder.clone());
    recorder.workers.update(|count| count + 1);
    sim.client(NAME, async move {
        load.reaches(Phase::Faults).await;
        let mut dice = load.dice(NAME);
        let mut it = Operator {
            client: load.client(&mut dice),
            worker: "rewinds/volume".parse()?,
            recorder,
            dice,
            bookmarks: Vec::new(),
        };
        for number in (1..=60).take_while(|_| !load.drains()) {
            if let Err(error) = it.round(number).await {
                it.recorder.note(format!("{NAME}: {error}"));
            }
            sleep(it.dice.millis(500, 3_000)).await;
        }
        while let Some((name, number)) = it.bookmarks.pop() {
            match it.client.simulate_copy(&it.worker, &name).await {
                Ok(found) => it.expect(&name, number, found),
                Err(error) => {
                    it.recorder.note(format!("{NAME}: {error}"));
                    it.bookmarks.push((name, number));
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
        it.recorder.workers.update(|count| count - 1);
        Ok(())
    });
}

impl Operator {
    async fn round(&mut self, number: u8) -> Result<(), ClientError> {
        let (client, worker, name) = (&self.client, &self.worker, format!("mark{number}"));
        client.simulate_bookmark(worker, &name, number).await?;
        client
            .set_retention(Some(&worker.job), None, Some(1_000))
            .await?;
        // A rewind whose answer was lost may have come in between.
        let first = client.simulate_copy(worker, &name).await?;
        self.bookmarks.push((name, first));
        let (name, number) = self.dice.pick(&self.bookmarks);
        self.expect(name, *number, client.simulate_rewind(worker, name).await?);
        self.recorder.report.borrow_mut().rewinds += 1;
        Ok(())
    }

    fn expect(&self, name: &str, number: Option<u8>, found: Option<u8>) {
        if found.is_none() || found != number {
            self.recorder.push(Event::Broken {
                what: format!("bookmark {name} had {number:?}, and now gives {found:?}"),
            });
        }
    }
}
