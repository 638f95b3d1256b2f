//! A1: measures what the archive costs commits and the leader, and what one worker's restore reads of it. The archive is an encrypted
//! directory beside the servers.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    thread,
};

use anyhow::{Context as _, Result};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::process::Child;

use super::{
    cluster::{Cluster, Meter},
    latency::Latencies,
    line::{Line, float},
    mounted::{Scratch, exit, figure_line, spawn, started},
    native::fresh_worker,
    workload::Name,
};
use crate::{
    backup::{Key, Location, Place, archive::Archive},
    console::Failure,
    domain::WorkerRef,
    env::{
        fs, rng, task,
        time::{self, Duration, Instant},
    },
};

const MIB: f64 = (1 << 20) as f64;
const COMMIT_EVERY: Duration = Duration::from_millis(5);
/// The worker that is restored has a file of so many blocks of 64 KiB, which it overwrites many times.
const BLOCKS: u64 = 256;
const OVERWRITES: u64 = 16;

/// A worker whose `run` is up.
struct Holder {
    worker: WorkerRef,
    run: Child,
    dir: Scratch,
}

pub(super) async fn run(
    cluster: &mut Cluster,
    (workers, lasts): (usize, Duration),
    mut print: impl FnMut(Line) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let scratch = Scratch::new(cluster.scratch())?;
    let (dir, key_file, key) = (
        Scratch::new(scratch.0.join("archive"))?,
        scratch.0.join("key"),
        Key::random(),
    );
    key.save(&key_file)?;
    let flags = vec![
        "--archive".into(),
        dir.0.clone().into(),
        "--archive-key-file".into(),
        key_file.into(),
    ];
    let mut show = |cluster: &Cluster, what: &str, figure, reference| {
        print(figure_line(
            (Name::A1, cluster),
            what,
            (figure, None),
            reference,
        )?)
    };

    let mut one = Holder::start(cluster, scratch.0.join("one")).await?;
    let mut latencies = [Latencies::new(), Latencies::new()];
    for round in 0..4 {
        restart(cluster, if round % 2 == 1 { &flags } else { &[] }).await?;
        latencies[round % 2]
            .add(&commit::<4096>(std::slice::from_ref(&one), COMMIT_EVERY, lasts, u64::MAX).await?);
    }
    let [without, with] = latencies.map(|it| float(it.at(0.5)));
    show(
        cluster,
        "200 commits/s with the archive, p50 us",
        with,
        ("without", without),
    )?;
    commit::<65536>(
        std::slice::from_ref(&one),
        Duration::ZERO,
        Duration::MAX,
        BLOCKS * OVERWRITES,
    )
    .await?;
    exit(&mut one.run).await?;

    let (without, with) = peaks_mib(cluster, &scratch.0, &flags, (workers, lasts)).await?;
    let what = format!("{workers} workers, of which a tenth write: the leader's peak MiB");
    show(cluster, &what, with, ("without", without))?;

    let archive = Archive::at(
        Place::open(
            Location::Directory(dir.0.clone()),
            false,
            Duration::from_secs(10),
        )?,
        Some(key),
    );
    let found = archive.survey(Some(&one.worker), None).await?.workers.pop();
    found
        .ok_or_else(|| archive.lacks("worker"))?
        .verify(&scratch.0)
        .await?;
    let goal = 3.0 * float(BLOCKS << 16) / MIB + 128.0;
    show(
        cluster,
        "MiB read to restore 16, after 256 were written",
        float(archive.downloaded_bytes()) / MIB,
        ("goal", goal),
    )?;
    restart(cluster, &[]).await
}

/// The peak of the leader's memory, without the archive and with it. Both include its start, which can hide a smaller need of the archive.
async fn peaks_mib(
    cluster: &mut Cluster,
    dir: &Path,
    flags: &[OsString],
    (workers, lasts): (usize, Duration),
) -> Result<(f64, f64), Failure> {
    let (mut writers, mut peaks) = (crowd(cluster, dir, workers).await?, Vec::new());
    for flags in [&[][..], flags] {
        restart(cluster, flags).await?;
        commit::<65536>(&writers, COMMIT_EVERY, lasts, u64::MAX).await?;
        caught_up(cluster).await?;
        let (leader, mut meter) = (
            cluster.leader(&cluster.client()?).await?,
            Meter::new(cluster),
        );
        meter.read();
        peaks.push(
            float(
                meter
                    .used()
                    .context("cannot read how much memory the servers use")?
                    .after
                    .servers[leader - 1]
                    .peak_rss,
            ) / MIB,
        );
    }
    for writer in &mut writers {
        exit(&mut writer.run).await?;
    }
    Ok((peaks[0], peaks[1]))
}

impl Holder {
    async fn start(cluster: &Cluster, dir: PathBuf) -> Result<Self, Failure> {
        let (worker, dir) = (fresh_worker()?, Scratch::new(dir)?);
        // The lease outlasts a restart of all servers.
        let mut run = spawn(cluster, &worker, &dir, &["--lease", "1m"])?;
        started(&mut run).await?;
        Ok(Self { worker, run, dir })
    }
}

/// Makes so many workers, and keeps the last tenth of them running.
async fn crowd(cluster: &Cluster, dir: &Path, workers: usize) -> Result<Vec<Holder>, Failure> {
    let starts = stream::iter((0..workers).rev()).map(async |left| {
        let mut holder = Holder::start(cluster, dir.join(left.to_string())).await?;
        if left < workers.div_ceil(10) {
            return Ok(Some(holder));
        }
        Ok(exit(&mut holder.run).await.map(|()| None)?)
    });
    starts
        .buffered(8)
        .try_filter_map(async |it| Ok(it))
        .try_collect()
        .await
}

async fn restart(cluster: &mut Cluster, flags: &[OsString]) -> Result<(), Failure> {
    cluster.set_flags(flags);
    cluster.restart_cold().await?;
    caught_up(cluster).await
}

/// Waits until the archive has everything, if there is one.
async fn caught_up(cluster: &Cluster) -> Result<(), Failure> {
    let client = cluster.client()?;
    let applied = client.status().await?.applied_index;
    loop {
        client.find_leader().await;
        match client.status().await?.archive.map(|it| it.uploads) {
            Some(Some(it)) if !it.problem.is_empty() => return Err(Failure::error(it.problem)),
            Some(uploads)
                if uploads
                    .as_ref()
                    .is_none_or(|it| it.behind_workers > 0 || it.applied_index < applied) =>
            {
                time::sleep(Duration::from_millis(100)).await
            }
            _ => return Ok(()),
        }
    }
}

/// Commits random blocks to the holders in turn, for a time or up to a count.
async fn commit<const BYTES: usize>(
    holders: &[Holder],
    every: Duration,
    lasts: Duration,
    count: u64,
) -> Result<Latencies> {
    let paths: Vec<_> = holders.iter().map(|it| it.dir.0.join("file")).collect();
    task::blocking(move || {
        let files = paths
            .iter()
            .map(|it| fs::open_or_create(it))
            .collect::<Result<Vec<_>, _>>()?;
        let (began, mut latencies) = (Instant::now(), Latencies::new());
        for (nth, file) in (0..count)
            .zip(files.iter().cycle())
            .take_while(|_| began.elapsed() < lasts)
        {
            let (block, at) = (rng::bytes::<BYTES>(), Instant::now());
            fs::write_all_at(file, &block, nth % BLOCKS * BYTES as u64)?;
            file.sync_data()?;
            latencies.record(at.elapsed());
            thread::park_timeout(every.saturating_sub(at.elapsed()));
        }
        Ok(latencies)
    })
    .await
}
