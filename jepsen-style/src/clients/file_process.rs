//! Each life of a worker with files is a process, which is killed.
//!
//! The process prints what it does as lines of JSON, each before it does it. A pipe keeps them when it is killed.

use std::{path::PathBuf, process::Stdio, rc::Rc};

use anyhow::{Context, Result};
use clap::Args;
use dos_cluster::{
    client::{Client, ClientOptions},
    domain::WorkerRef,
};
use dos_jepsen::{
    dice::Dice,
    workload::{
        Load,
        files::{self, FileMix, Life, Record},
    },
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::sleep,
};

use super::Clients;
use crate::verdict::Verdict;

const MIX: FileMix = FileMix {
    file_bytes_max: 20_000,
    // About once a second: most lives have a fold that a kill interrupts.
    fold_bytes_min: 20_000,
    think_ms_max: 15,
    checkpoint_percent: 4,
    checkpoints_kept: 3,
};

/// Works until the round drains.
pub(super) async fn run(clients: Rc<Clients>, load: Load, name: &str) -> Result<()> {
    let live = async |life, record: Record<'_>| live(&clients, life, record).await;
    Box::pin(files::run(&load, name, &clients.dir, live)).await
}

/// Runs a process until it is killed.
async fn live(clients: &Clients, life: Life, record: Record<'_>) -> Result<()> {
    let mut process = Command::new(std::env::current_exe()?)
        .args(["worker", "--endpoints", &clients.endpoints()])
        .args(["--worker", &life.worker.to_string()])
        .args(["--seed", &life.seed.to_string(), "--dir"])
        .arg(&life.dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(clients.log(life.worker.worker.as_str())?)
        .kill_on_drop(true)
        .spawn()
        .context("cannot start a worker")?;
    let output = process.stdout.take().context("a worker's output")?;
    let mut lines = BufReader::new(output).lines();
    let end = sleep(Dice::new(life.seed, "lifetime").millis(500, 5_000));
    tokio::pin!(end);
    let mut killed = false;
    loop {
        tokio::select! {
            () = &mut end, if !killed => {
                killed = true;
                // It may have ended by itself, fenced or without a cluster.
                let _ = process.start_kill();
            }
            line = lines.next_line() => {
                let Some(line) = line.context("cannot read what a worker says")? else { break };
                // The last line may be cut.
                if let Ok(event) = serde_json::from_str(&line) {
                    record(event);
                }
            }
        }
    }
    process.wait().await.context("cannot wait for a worker")?;
    Ok(())
}

/// The worker process.
#[derive(Debug, Args)]
pub struct Arguments {
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[arg(long)]
    worker: WorkerRef,
    #[arg(long)]
    dir: PathBuf,
    #[arg(long)]
    seed: u64,
}

/// Works until it is killed.
pub fn work(arguments: Arguments) -> Result<Verdict> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let life = Life {
        worker: arguments.worker,
        dir: arguments.dir,
        seed: arguments.seed,
    };
    let mut print = |event| println!("{}", serde_json::json!(event));
    runtime.block_on(async {
        let client = Client::new(ClientOptions::new(arguments.endpoints))?;
        life.change_files(&client, MIX, &mut print, || false)
            .await?;
        Ok(Verdict::Valid)
    })
}
