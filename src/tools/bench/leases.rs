//! L1: measures how far a standby of `run` is behind its holder, and what many idle workers with standbys cost.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed, mpsc},
    thread,
};

use anyhow::{Context as _, Result, ensure};
use tokio::{runtime::Builder, sync::oneshot};

use super::{
    cluster::{Cluster, Meter},
    latency::Latencies,
    line::{Line, float},
    load::Times,
    mounted::{Scratch, caught_up, exit, figure_line, spawn, started},
    native::{self, fresh_worker},
    payload::Pool,
    workload::Name,
};
use crate::{
    client::volume::format::{ROOT, data_path, home_in},
    console::Failure,
    domain::{WorkerName, WorkerRef},
    env::{
        fs, limits, task,
        time::{self, Duration, Instant},
    },
    run::Idlers,
};

/// Longer than a standby waits after an outage.
const AFTER_KILL: Duration = Duration::from_secs(15);

pub(super) async fn run(
    cluster: &mut Cluster,
    pool: &Pool,
    (workers, connections, times): (usize, usize, Times),
    mut print: impl FnMut(Line) -> Result<(), Failure>,
) -> Result<(), Failure> {
    allow_files(workers, connections)?;
    let mut show = |cluster: &Cluster, what: &str, figure, reference| {
        print(figure_line(
            (Name::L1, cluster),
            what,
            (figure, None),
            reference,
        )?)
    };
    let scratch = Scratch::new(cluster.scratch())?;
    let lag = float(lag(cluster, &scratch.0, times.measured).await?.at(0.99));
    show(cluster, "a standby's lag, p99 us", lag, ("goal", 10_000.0))?;

    let w1_p50_us = async |cluster: &Cluster| {
        let outcome = native::load(cluster, pool, Name::W1)
            .await?
            .run(times, || {})
            .await;
        Ok::<_, Failure>(float(outcome.latencies.at(0.5)))
    };
    let alone = w1_p50_us(cluster).await?;
    let crowd = Crowd::start(cluster, (workers, connections), &scratch.0.join("idle")).await?;
    let (client, mut meter) = (cluster.client()?, Meter::new(cluster));
    let leader = cluster.leader(&client).await?;
    time::sleep(times.warm_up).await;
    let entries = client.status().await?.applied_index;
    meter.read();
    time::sleep(times.measured).await;
    meter.read();
    let (entries, seconds) = (
        client.status().await?.applied_index - entries,
        times.measured.as_secs_f64(),
    );
    let cpu_s = meter.used().map_or(0.0, |it| {
        it.after.servers[leader - 1].cpu_s - it.before.servers[leader - 1].cpu_s
    });
    let count = float(workers as u64);
    show(
        cluster,
        &format!("{workers} idle workers: the leader's CPU, % of a core"),
        100.0 * cpu_s / seconds,
        ("goal", 15.0),
    )?;
    show(
        cluster,
        "their log entries/s",
        float(entries) / seconds,
        ("workers", count),
    )?;
    show(
        cluster,
        "W1 beside them, p50 us",
        w1_p50_us(cluster).await?,
        ("W1 alone", alone),
    )?;

    let bulk = native::load(cluster, pool, Name::W4).await?;
    time::sleep(times.warm_up).await;
    cluster.kill(cluster.leader(&client).await?).await?;
    time::sleep(AFTER_KILL).await;
    bulk.stop().await;
    let ([expired, replaced], all) = (crowd.stop().await?.map(float), ("workers", count));
    let what = "leases that ran out, with W4 and a killed leader";
    show(cluster, what, expired, all)?;
    show(cluster, "holders that lost their worker", replaced, all)
}

fn allow_files(workers: usize, connections: usize) -> Result<(), Failure> {
    limits::raise_open_files().context("cannot raise the limit of open files")?;
    let needed = 7 * (workers + connections);
    if limits::open_files() < needed {
        let message = format!(
            "cannot measure L1: {workers} workers need {needed} open files, which is more than \
             this process may open"
        );
        return Err(Failure::usage(message)
            .try_next("a higher `ulimit -Hn`, or fewer --writers or --connections"));
    }
    Ok(())
}

/// The times from the return of an `fsync` until a standby's copy has the bytes, while commits follow each other without a pause.
async fn lag(cluster: &Cluster, scratch: &Path, lasts: Duration) -> Result<Latencies, Failure> {
    let (worker, dirs) = (
        fresh_worker()?,
        [
            Scratch::new(scratch.join("a"))?,
            Scratch::new(scratch.join("b"))?,
        ],
    );
    let mut holder = spawn(cluster, &worker, &dirs[0], &[])?;
    started(&mut holder).await?;
    let mut standby = spawn(cluster, &worker, &dirs[1], &[])?;
    caught_up(cluster, &worker, &mut standby).await?;
    let (written, copy) = (
        dirs[0].0.join("log"),
        home_in(&dirs[1].0).join(data_path(ROOT + 1)),
    );
    let (committed, commits) = mpsc::channel();
    let commit = move || {
        let (file, began) = (fs::open_or_create(&written)?, Instant::now());
        for at in (0..).step_by(4096).take_while(|_| began.elapsed() < lasts) {
            fs::write_all_at(&file, &[1; 4096], at)?;
            file.sync_data()?;
            committed.send((at + 4096, Instant::now()))?;
        }
        anyhow::Ok(())
    };
    let observe = move || {
        let mut lags = Latencies::new();
        for (end, at) in commits {
            while fs::metadata(&copy).map_or(0, |found| found.len()) < end {
                ensure!(
                    at.elapsed() < Duration::from_secs(30),
                    "a commit did not reach the standby within 30 s"
                );
                thread::park_timeout(Duration::from_micros(250));
            }
            lags.record(at.elapsed());
        }
        Ok(lags)
    };
    let (committed, lags) = tokio::join!(task::blocking(commit), task::blocking(observe));
    holder.stdin = None;
    exit(&mut holder).await?;
    started(&mut standby).await?;
    exit(&mut standby).await?;
    Ok(lags.and_then(|lags| committed.map(|()| lags))?)
}

/// The idle workers. As in `run`, they have one thread for their copies and one for their renewals.
struct Crowd {
    idlers: Arc<Idlers>,
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<Result<()>>,
}

impl Crowd {
    /// Returns when all standbys have caught up.
    async fn start(
        cluster: &Cluster,
        (count, connections): (usize, usize),
        dir: &Path,
    ) -> Result<Self, Failure> {
        let (job, mut workers) = (fresh_worker()?.job, Vec::new());
        for number in 0..count {
            let worker = WorkerName::new(&format!("w{number}"))
                .context("cannot make a valid worker name")?;
            workers.push(WorkerRef {
                job: job.clone(),
                worker,
            });
        }
        let clients = (0..connections).map(|_| Ok((cluster.client()?, cluster.client()?)));
        let clients = clients.collect::<Result<Vec<_>, Failure>>()?;
        let ((stop, stopped), (end, mut ended)) = (oneshot::channel(), oneshot::channel());
        let idlers = Arc::<Idlers>::default();
        let (kept, dir) = (idlers.clone(), dir.to_owned());
        let keep = move || {
            let renewals = Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()?;
            Builder::new_current_thread()
                .enable_all()
                .build()?
                .block_on(async {
                    tokio::select! {
                        failed = kept.keep(workers, &clients, &dir, renewals.handle()) => Ok(failed?),
                        _ = stopped => Ok(()),
                    }
                })
        };
        thread::Builder::new()
            .spawn(move || end.send(keep()))
            .context("cannot start a thread")?;
        let mut ready = idlers.ready.subscribe();
        tokio::select! {
            _ = ready.wait_for(|ready| *ready == count) => {}
            ended = &mut ended => ended.context("the thread of the idle workers has crashed")??,
        }
        Ok(Self {
            idlers,
            stop,
            ended,
        })
    }

    /// Returns how many leases have run out, and how many holders were replaced.
    async fn stop(self) -> Result<[u64; 2]> {
        let counts = [&self.idlers.expired, &self.idlers.replaced].map(|it| it.load(Relaxed));
        drop(self.stop);
        self.ended
            .await
            .context("the thread of the idle workers has crashed")??;
        Ok(counts)
    }
}
