//! The clients of a round: the workloads that the simulation has too (`dos_jepsen::workload`), and these.
//!
//! | module | does |
//! | --- | --- |
//! | `file_process` | runs each life of a worker with files as a process, and kills it |
//! | `mounted` | a program under `dos-cluster run`, which is killed |
//! | `standbys` | the same on two hosts, whose disks hang, are cut off and are damaged |
//! | `bulk` | large journals, which come and go |
//! | `legacy` | a worker of Wallaroo, behind a gateway that is killed |

mod bulk;
pub mod file_process;
mod legacy;
pub mod mounted;
mod standbys;

use std::{cell::Cell, fs::File, io, path::PathBuf, rc::Rc};

use anyhow::{Context, Result};
use dos_jepsen::{
    Event, Name, OpId,
    files::FileEvent,
    nodes::Addresses,
    workload::{Load, Mix, Phase, Surroundings, files, reader, worker},
};
use tokio::task::JoinSet;

use crate::{cluster::Cluster, record::Recorder};

const WORKERS: [&str; 3] = ["w1", "w2", "w3"];
const FILE_WORKERS: [&str; 2] = ["f1", "f2"];
const READERS: [&str; 2] = ["r1", "r2"];
const MIX: Mix = Mix {
    think_ms_max: 25,
    records_max: 300,
    record_bytes_max: 120,
    long_record_bytes: 9_000,
    read_pause_ms_max: 250,
    // Journals grow to megabytes, and the history holds every byte that was read.
    whole_read_percent: 0,
    // A node may move to another address for good.
    one_node_percent: 0,
};

/// Every journal that workers append to.
pub fn journals() -> Vec<Name> {
    [worker::journals(&WORKERS), vec![legacy::journal()]].concat()
}

/// All jobs of a round.
pub fn jobs(round: &str) -> Vec<String> {
    let of_files = FILE_WORKERS
        .iter()
        .chain([&mounted::NAME, &standbys::NAME])
        .map(|worker| files::job(round, worker));
    std::iter::once(round.to_owned()).chain(of_files).collect()
}

/// A round's workers of `run`, as `JOB/WORKER`.
pub fn programs(round: &str) -> [String; 2] {
    [mounted::NAME, standbys::NAME].map(|name| format!("{}/{name}", files::job(round, name)))
}

/// The surroundings of a round's clients.
#[derive(Debug)]
pub struct Clients {
    pub recorder: Recorder,
    pub cluster: Cluster,
    /// For the files of workers.
    pub dir: PathBuf,
    /// The dos-cluster program, for gateways and `run`.
    pub program: PathBuf,
    pub planted_bug: Option<String>,
    pub phase: Cell<Phase>,
}

impl Clients {
    /// Works until the round drains.
    pub async fn run(self: Rc<Self>, job: String, seed: u64) -> Result<()> {
        let load = Load::new(self.clone(), &job, seed, MIX);
        let mut tasks = JoinSet::new();
        for name in WORKERS {
            tasks.spawn_local(worker::run(load.clone(), name));
        }
        for name in READERS {
            let load = load.clone();
            tasks.spawn_local(async move {
                reader::run(&load, name, &journals()).await;
                Ok(())
            });
        }
        for name in FILE_WORKERS {
            tasks.spawn_local(file_process::run(self.clone(), load.clone(), name));
        }
        tasks.spawn_local(mounted::run(self.clone(), load.clone()));
        tasks.spawn_local(standbys::run(self.clone(), load.clone()));
        tasks.spawn_local(legacy::run(self, load.clone()));
        tasks.spawn_local(bulk::run(load));
        while let Some(ended) = tasks.join_next().await {
            ended.context("a client panicked")??;
        }
        Ok(())
    }

    /// Where the nodes are now, as `--endpoints` takes it.
    fn endpoints(&self) -> String {
        Vec::from_iter(self.nodes().into_values()).join(",")
    }

    /// Opens the log of a client's processes.
    fn log(&self, name: &str) -> io::Result<File> {
        let path = self.dir.join(format!("{name}.log"));
        File::options().create(true).append(true).open(path)
    }
}

impl Surroundings for Clients {
    fn phase(&self) -> Phase {
        self.phase.get()
    }

    fn nodes(&self) -> Addresses {
        self.cluster.addresses()
    }

    fn next_op(&self) -> OpId {
        self.recorder.next_op()
    }

    fn push(&self, event: Event) {
        self.recorder.push(event);
    }

    fn push_files(&self, event: FileEvent) {
        self.recorder.push(event);
    }
}
