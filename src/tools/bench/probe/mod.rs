//! `--probe`: measures the machine itself. With that, results of different days or machines can be compared.

mod disk;
mod network;

use std::path::Path;

use serde::Serialize;

use super::{
    cluster,
    line::{Line, Printed, figure, millis, round},
    stop::Stop,
};
use crate::{
    console::{Failure, exit},
    env::{fs, time},
};

/// How long each measurement may take.
#[derive(Debug, Clone, Copy)]
pub(super) struct Effort {
    /// How long each goes on.
    pub(super) lasts: time::Duration,
    /// Size of the file that is copied.
    pub(super) copied_bytes: u64,
}

/// The result for three logs at once.
#[derive(Debug, Clone, Copy, Serialize)]
struct LogRate {
    bytes_per_sync: usize,
    mb_s: f64,
}

/// The results: the limits of the machine.
#[derive(Debug, Serialize)]
struct Limits {
    peer: &'static str,
    workload: &'static str,
    t: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    debug_build: bool,
    /// Time to write and sync 4 KiB with `write` and `fdatasync`, within a file and at its end.
    sync_overwrite_p50_us: u64,
    sync_grow_p50_us: u64,
    /// A unary call of 1 KiB and its answer, between two tasks of this process.
    grpc_p50_us: u64,
    /// How fast three logs together write within existing files.
    three_logs: Vec<LogRate>,
    /// How fast a file in memory is read and sent through a connection.
    loopback_copy_mb_s: f64,
}

/// Runs the measurements with files in a new directory below `dir`, or in a temporary one, which is removed.
pub(super) async fn run(dir: Option<&Path>, effort: Effort, stop: &Stop) -> Result<Line, Failure> {
    let temporary = cluster::temporary();
    let name = temporary.file_name().map(Path::new);
    let dir = match (dir, name) {
        (Some(dir), Some(name)) => dir.join(name),
        _ => temporary,
    };
    fs::create_private_dir_all(&dir).map_err(|error| exit::cannot("create", &dir, &error))?;
    let measured = stop.or(async {
        let measured = measure(&dir, effort).await;
        measured.map_err(|error| exit::cannot("run the benchmark in", &dir, &error))
    });
    let measured = measured.await;
    let removed = fs::remove_dir_all(&dir);
    let limits = measured?;
    removed.map_err(|error| exit::cannot("remove", &dir, &error))?;
    Line::of(&limits)
}

async fn measure(dir: &Path, effort: Effort) -> std::io::Result<Limits> {
    let mut three_logs = Vec::new();
    let (overwrite, grow) = disk::syncs(dir, effort.lasts).await?;
    for bytes_per_sync in disk::SYNC_BYTES {
        let rate = disk::three_logs(dir, bytes_per_sync, effort.lasts).await?;
        three_logs.push(LogRate {
            bytes_per_sync,
            mb_s: round(rate / 1e6, 1),
        });
    }
    let copied = network::copy(dir, effort.copied_bytes).await?;
    let calls = network::calls(effort.lasts).await?;
    Ok(Limits {
        peer: "limit",
        workload: "probe",
        t: time::unix_millis() / 1000,
        debug_build: cfg!(debug_assertions),
        sync_overwrite_p50_us: overwrite.at(0.5),
        sync_grow_p50_us: grow.at(0.5),
        grpc_p50_us: calls.at(0.5),
        three_logs,
        loopback_copy_mb_s: round(copied / 1e6, 0),
    })
}

impl Printed for Limits {
    fn row(&self) -> Vec<(&'static str, String)> {
        let logs = |index: usize| figure(self.three_logs.get(index).map(|log| log.mb_s), 1);
        vec![
            ("limits", self.workload.to_owned()),
            ("sync within ms", millis(self.sync_overwrite_p50_us)),
            ("sync at end ms", millis(self.sync_grow_p50_us)),
            ("call ms", millis(self.grpc_p50_us)),
            ("3 logs 4 KiB MB/s", logs(0)),
            ("64 KiB", logs(1)),
            ("256 KiB", logs(2)),
            ("1 MiB", logs(3)),
            ("loopback MB/s", format!("{:.0}", self.loopback_copy_mb_s)),
        ]
    }
}
