//! The hosts that run the workloads of `dos_jepsen::workload`, with the product's own client library.

use std::path::Path;

use dos_jepsen::workload::{
    Load, Phase,
    files::{self, FileMix, Life, Record},
    reader, worker,
};
use tokio::time::Instant;
use turmoil::Sim;

use crate::{
    plan::{FILE_WORKER, JOB, Plan, WORKERS},
    recorder::Shared,
};

const FILE_MIX: FileMix = FileMix {
    file_bytes_max: 2_000,
    fold_bytes_min: 6_000,
    think_ms_max: 60,
    checkpoint_percent: 8,
    checkpoints_kept: 2,
};

/// Adds a host for each worker. It works from when the cluster is formed until the run drains.
pub fn add(sim: &mut Sim<'_>, plan: &Plan, recorder: &Shared) {
    let load = Load::new(recorder.clone(), JOB, plan.seed, plan.mix);
    crate::jobs::add(sim, &load, recorder);
    crate::leases::add(sim, &load, recorder);
    crate::rewinds::add(sim, &load, recorder);
    for name in WORKERS.into_iter().chain([FILE_WORKER]) {
        let (load, recorder) = (load.clone(), recorder.clone());
        recorder.workers.update(|count| count + 1);
        sim.client(name, async move {
            load.reaches(Phase::Faults).await;
            match name {
                FILE_WORKER => keep_files(&load).await?,
                _ => append_and_read(&load, name).await?,
            }
            recorder.workers.update(|count| count - 1);
            Ok(())
        });
    }
}

async fn append_and_read(load: &Load, name: &'static str) -> turmoil::Result {
    let journals = worker::journals(&WORKERS);
    let reads = reader::run(load, name, &journals);
    let (worked, ()) = tokio::join!(worker::run(load.clone(), name), reads);
    Ok(worked?)
}

async fn keep_files(load: &Load) -> turmoil::Result {
    let mut dice = load.dice("lives");
    let client = load.client(&mut dice);
    let live = async |life: Life, record: Record<'_>| {
        let dies_at = Instant::now() + dice.millis(500, 8_000);
        let dies = || Instant::now() > dies_at || load.drains();
        if let Err(error) = life.change_files(&client, FILE_MIX, record, dies).await {
            load.failed(FILE_WORKER, "change files", &error);
        }
        Ok(())
    };
    Ok(files::run(load, FILE_WORKER, Path::new("/"), live).await?)
}
