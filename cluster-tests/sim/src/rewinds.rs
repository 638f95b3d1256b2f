//! An operator makes bookmarks and rewinds to them, while old records expire. A bookmark must keep its files, and a rewind must give them.

use std::collections::BTreeMap;

use dos_cluster::{
    client::{Client, ClientError},
    domain::WorkerRef,
    internals::codec::ops::Op,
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

type Files = BTreeMap<Vec<u8>, Vec<u8>>;

fn replayed(changes: Vec<Op>) -> Files {
    let mut files = Files::new();
    for op in changes {
        let file = files.entry(op.path().to_vec()).or_default();
        match op {
            Op::SetLength { length, .. } => file.resize(length as usize, 0),
            Op::WriteV { offset, data, .. } => {
                let range = offset as usize..offset as usize + data.len();
                file.resize(file.len().max(range.end), 0);
                file[range].copy_from_slice(&data);
            }
            Op::Remove { path } => drop(files.remove(&path[..])),
        }
    }
    files
}

/// Writes files that stay, and then makes holes in them between writes that do not. So bases keep some pieces, and give up others.
fn changes(dice: &mut Dice, number: u8) -> Vec<Op> {
    let write = |path: &str, offset, bytes| Op::WriteV {
        offset,
        path: path.to_owned().into(),
        data: vec![number; bytes].into(),
    };
    let mut changes = Vec::new();
    for _ in 0..3 {
        let path = *dice.pick(&["a", "b", "c", "d", "e", "f"]);
        let resize = |length| Op::SetLength {
            path: path.into(),
            length,
        };
        changes.push(write(path, *dice.pick(&[0, 300]), 1200));
        changes.push(match dice.percent(20) {
            true => Op::Remove { path: path.into() },
            false => resize(1100),
        });
        changes.extend([resize(1600), write("hot", 0, *dice.pick(&[1500, 5000]))]);
    }
    changes
}

struct Operator {
    client: Client,
    worker: WorkerRef,
    recorder: Shared,
    dice: Dice,
    /// The files that were first read at each bookmark.
    bookmarks: Vec<(String, Files)>,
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
        while let Some((name, files)) = it.bookmarks.pop() {
            match it.client.simulate_copy(&it.worker, &name).await {
                Ok(found) => it.expect(&name, &files, found),
                Err(error) => {
                    it.recorder.note(format!("{NAME}: {error}"));
                    it.bookmarks.push((name, files));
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
        client
            .simulate_bookmark(worker, &name, changes(&mut self.dice, number))
            .await?;
        client
            .set_retention(Some(&worker.job), None, Some(1_000))
            .await?;
        // A rewind whose answer was lost may have come in between.
        let first = client.simulate_copy(worker, &name).await?;
        self.bookmarks.push((name, replayed(first)));
        let (name, files) = self.dice.pick(&self.bookmarks);
        self.expect(name, files, client.simulate_rewind(worker, name).await?);
        self.recorder.report.borrow_mut().rewinds += 1;
        Ok(())
    }

    fn expect(&self, name: &str, files: &Files, found: Vec<Op>) {
        if found.is_empty() || replayed(found) != *files {
            self.recorder.push(Event::Broken {
                what: format!("bookmark {name} gives other files than at first"),
            });
        }
    }
}
