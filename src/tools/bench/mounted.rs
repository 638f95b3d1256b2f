//! M1: measures a directory of `dos-cluster run`, beside a plain one on the same disk and beside W1 and W4.

use std::{
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::{Child, Command},
};

use super::{
    cluster::Cluster,
    latency::Latencies,
    line::{Head, Line, Printed, figure, float, round},
    native::fresh_worker,
    payload::Pool,
    record::Record,
    usage::Usage,
    workload::Name,
};
use crate::{
    console::Failure,
    domain::WorkerRef,
    env::{
        fs, task,
        time::{self, Duration, Instant},
    },
};

const MIB: usize = 1 << 20;
const SMALL_BYTES: u64 = 40 << 20;
/// Of the file that is written to the plain directory, and of what is read: it must fit the page cache.
const CACHED_BYTES: u64 = 256 << 20;
/// Reached with `--bytes 1GiB`; a smaller run makes fewer.
const FILES_MAX: u64 = 100_000;
/// Restarts and promotions, of which the median counts.
const STARTS: usize = 5;

/// A busy machine must not end the program.
const LONG_LEASE: &[&str] = &["--lease", "1m"];

/// One figure.
#[derive(Debug, Serialize)]
struct Figure {
    #[serde(flatten)]
    head: Head,
    what: String,
    mounted: f64,
    plain: Option<f64>,
    /// What the goal compares it with.
    compared_with: &'static str,
    reference: f64,
    ratio: f64,
}

impl Printed for Figure {
    fn row(&self) -> Vec<(&'static str, String)> {
        vec![
            ("workload", self.head.name()),
            ("what", self.what.clone()),
            ("mounted", format!("{:.0}", self.mounted)),
            ("plain", figure(self.plain, 0)),
            (
                "compared with",
                format!("{}: {:.0}", self.compared_with, self.reference),
            ),
            ("ratio", format!("{:.2}", self.ratio)),
        ]
    }
}

/// The line for what was measured under `run`, perhaps also without it, and for what that is compared with.
pub(super) fn figure_line(
    (name, cluster): (Name, &Cluster),
    what: &str,
    (mounted, plain): (f64, Option<f64>),
    (compared_with, reference): (&'static str, f64),
) -> Result<Line, Failure> {
    Line::of(&Figure {
        head: Head::new(name, cluster),
        what: what.into(),
        mounted: round(mounted, 1),
        plain: plain.map(|plain| round(plain, 1)),
        compared_with,
        reference: round(reference, 1),
        ratio: round(mounted / reference, 2),
    })
}

pub(super) async fn run(
    cluster: &Cluster,
    pool: &Pool,
    beside: impl AsyncFn(Name) -> Result<Record, Failure>,
    (lasts, bytes): (Duration, u64),
    mut print: impl FnMut(Line) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut show = |what: &str, mounted, plain, compared_with, reference| {
        print(figure_line(
            (Name::M1, cluster),
            what,
            (mounted, plain),
            (compared_with, reference),
        )?)
    };
    let plain = Scratch::new(cluster.scratch())?;
    let mut site = Site::start(cluster, &plain).await?;
    let (w1, sync) = (beside(Name::W1).await?, move |dir: &Path| {
        sync_p50_us(dir, lasts)
    });
    let (mounted, disk) = site.compare(&plain, sync).await?;
    let (what, p50_us) = ("4 KiB write and fsync, p50 us", float(w1.latency.p50_us));
    show(what, mounted, Some(disk), "W1", p50_us)?;
    let commit = move |dir: &Path| sqlite_commits_s(dir, lasts);
    let (mounted, disk) = site.compare(&plain, commit).await?;
    show("SQLite commits/s", mounted, Some(disk), "W1", w1.ops_s)?;
    let files = FILES_MAX.min(bytes / 10_000);
    site.dir()
        .measure(move |dir| create_files(dir, files))
        .await?;
    let peak = Usage::of(site.holder.id().unwrap_or_default()).peak_rss;
    let what = format!("peak MiB with {files} files");
    show(&what, float(peak >> 20), None, "goal", 100.0)?;
    exit(&mut site.holder).await?;

    let fill = |bytes| {
        let pool = pool.clone();
        move |dir: &Path| stream_mb_s(dir, &pool, bytes)
    };
    site = Site::start(cluster, &plain).await?;
    site.dir().measure(fill(SMALL_BYTES.min(bytes))).await?;
    let small = site.starts_ms().await?;

    site = Site::start(cluster, &plain).await?;
    let w4 = beside(Name::W4).await?;
    let mounted = site.dir().measure(fill(bytes)).await?;
    let disk = plain.measure(fill(CACHED_BYTES.min(bytes))).await?;
    show("writes of 1 MiB, MB/s", mounted, Some(disk), "W4", w4.mb_s)?;
    let read = move |dir: &Path| read_mb_s(dir, lasts);
    let (mounted, disk) = site.compare(&plain, read).await?;
    show("warm reads, MB/s", mounted, Some(disk), "plain", disk)?;
    let (large, mib) = (site.starts_ms().await?, bytes >> 20);
    for (nth, what) in ["restart", "promotion"].into_iter().enumerate() {
        let what = format!("{what} with {mib} MiB, ms");
        show(&what, large[nth], None, "40 MiB", small[nth])?;
    }
    Ok(())
}

/// A directory that is removed in the end.
pub(super) struct Scratch(pub(super) PathBuf);

impl Scratch {
    pub(super) fn new(path: PathBuf) -> Result<Self> {
        fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Self(path))
    }

    async fn measure<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let dir = self.0.clone();
        task::blocking(move || {
            work(&dir).with_context(|| format!("cannot run the benchmark in {}", dir.display()))
        })
        .await
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Still mounted only if the run was interrupted.
        rustix::mount::unmount(&self.0, rustix::mount::UnmountFlags::DETACH).ok();
        fs::remove_dir_all(&self.0).ok();
    }
}

/// A new worker on two hosts. Its program is `cat`, which shows that it has started, and exits when its input ends.
struct Site<'a> {
    cluster: &'a Cluster,
    worker: WorkerRef,
    holder: Child,
    /// The holder's comes first.
    dirs: [Scratch; 2],
}

impl<'a> Site<'a> {
    async fn start(cluster: &'a Cluster, scratch: &Scratch) -> Result<Self> {
        let worker = fresh_worker()?;
        let dir = |host| Scratch::new(scratch.0.join(format!("{}-{host}", worker.job)));
        let dirs = [dir("a")?, dir("b")?];
        let mut holder = spawn(cluster, &worker, &dirs[0], LONG_LEASE)?;
        started(&mut holder).await?;
        Ok(Self {
            cluster,
            worker,
            holder,
            dirs,
        })
    }

    fn dir(&self) -> &Scratch {
        &self.dirs[0]
    }

    async fn compare(
        &self,
        plain: &Scratch,
        work: impl FnOnce(&Path) -> Result<f64> + Copy + Send + 'static,
    ) -> Result<(f64, f64)> {
        Ok((self.dir().measure(work).await?, plain.measure(work).await?))
    }

    /// The time from the command to its program's start, and that from the exit of one program to the start of the standby's.
    async fn starts_ms(mut self) -> Result<[f64; 2], Failure> {
        let (mut restarts, mut promotions) = (Latencies::new(), Latencies::new());

        for _ in 0..STARTS {
            exit(&mut self.holder).await?;
            let began = Instant::now();
            self.holder = spawn(self.cluster, &self.worker, self.dir(), LONG_LEASE)?;
            started(&mut self.holder).await?;
            restarts.record(began.elapsed());
        }
        for _ in 0..STARTS {
            self.dirs.reverse();
            let mut standby = spawn(self.cluster, &self.worker, self.dir(), LONG_LEASE)?;
            caught_up(self.cluster, &self.worker, &mut standby).await?;
            let began = Instant::now();
            self.holder.stdin = None;
            started(&mut standby).await?;
            promotions.record(began.elapsed());
            exit(&mut std::mem::replace(&mut self.holder, standby)).await?;
        }
        exit(&mut self.holder).await?;
        Ok([restarts, promotions].map(|times| float(times.at(0.5)) / 1e3))
    }
}

pub(super) fn spawn(
    cluster: &Cluster,
    worker: &WorkerRef,
    dir: &Scratch,
    flags: &[&str],
) -> Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.env_remove("DOS_CLUSTER_IDENTITY").envs(
        cluster
            .identity()
            .map(|path| ("DOS_CLUSTER_IDENTITY", path)),
    );
    command.args([
        "run",
        "--standby",
        "--sync-timeout",
        "1m",
        "--endpoints",
        &cluster.endpoints.join(","),
    ]);
    command
        .args([
            "--job",
            worker.job.as_str(),
            "--worker",
            worker.worker.as_str(),
            "--dir",
        ])
        .arg(&dir.0)
        .args(flags)
        .args(["--", "cat"]);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command.spawn().context("cannot start `dos-cluster run`")
}

/// Waits until the worker has a standby that has caught up, or until `standby` has exited.
pub(super) async fn caught_up(
    cluster: &Cluster,
    worker: &WorkerRef,
    standby: &mut Child,
) -> Result<(), Failure> {
    let client = cluster.client()?;
    while matches!(standby.try_wait(), Ok(None)) {
        let lease = client
            .stat_worker(worker)
            .await?
            .and_then(|stat| stat.lease);
        if lease
            .unwrap_or_default()
            .standbys
            .iter()
            .any(|standby| standby.caught_up)
        {
            break;
        }
        time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

pub(super) async fn started(run: &mut Child) -> Result<()> {
    if let (Some(input), Some(output)) = (&mut run.stdin, &mut run.stdout)
        && input.write_u8(0).await.is_ok()
        && output.read_u8().await.is_ok()
    {
        return Ok(());
    }
    exit(run).await
}

pub(super) async fn exit(run: &mut Child) -> Result<()> {
    let (status, mut said) = (run.wait().await?, String::new());
    if let Some(errors) = &mut run.stderr {
        errors.read_to_string(&mut said).await?;
    }
    ensure!(
        status.success(),
        "`dos-cluster run` failed ({status}): {said}"
    );
    Ok(())
}

/// Repeats a step for some time; returns the steps a second.
fn repeat(lasts: Duration, mut step: impl FnMut(u64) -> Result<()>) -> Result<f64> {
    let (began, mut steps) = (Instant::now(), 0);
    while began.elapsed() < lasts {
        step(steps)?;
        steps += 1;
    }
    Ok(float(steps) / began.elapsed().as_secs_f64())
}

fn sync_p50_us(dir: &Path, lasts: Duration) -> Result<f64> {
    let (file, mut latencies) = (fs::open_or_create(&dir.join("synced"))?, Latencies::new());
    repeat(lasts, |step| {
        let began = Instant::now();
        fs::write_all_at(&file, &[1; 4096], step * 4096)?;
        file.sync_all()?;
        latencies.record(began.elapsed());
        Ok(())
    })?;
    Ok(float(latencies.at(0.5)))
}

fn sqlite_commits_s(dir: &Path, lasts: Duration) -> Result<f64> {
    const AT_ONCE: u8 = 50;
    let mut command = std::process::Command::new("sqlite3");
    command
        .arg("-bail")
        .arg(dir.join("db"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut shell = command
        .spawn()
        .context("cannot start sqlite3; install it")?;
    let (mut input, output) = shell
        .stdin
        .take()
        .zip(shell.stdout.take())
        .context("cannot connect to the stdin and stdout of sqlite3")?;
    let mut answers = BufReader::new(output).lines();
    let mut ask = move |sql: &str| -> Result<()> {
        writeln!(input, "{sql}")?;
        answers
            .next()
            .context("sqlite3 exited before it answered a query")??;
        Ok(())
    };
    ask("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; CREATE TABLE t(v);")?;
    let inserts = "INSERT INTO t VALUES (randomblob(100));".repeat(AT_ONCE.into()) + "SELECT 1;";
    let rate = repeat(lasts, move |_| ask(&inserts));
    shell.wait()?;
    Ok(rate? * f64::from(AT_ONCE))
}

fn create_files(dir: &Path, files: u64) -> Result<()> {
    for number in 0..files {
        fs::write_all_at(
            &fs::open_or_create(&dir.join(format!("file-{number:08}.dat")))?,
            &[1; 100],
            0,
        )?;
    }
    Ok(fs::sync_dir(dir)?)
}

fn stream_mb_s(dir: &Path, pool: &Pool, bytes: u64) -> Result<f64> {
    let (file, began) = (fs::open_or_create(&dir.join("large"))?, Instant::now());
    for at in (0..bytes).step_by(MIB) {
        fs::write_all_at(&file, &pool.payload(0, at, MIB), at)?;
    }
    file.sync_all()?;
    Ok(float(file.metadata()?.len()) / began.elapsed().as_secs_f64() / 1e6)
}

fn read_mb_s(dir: &Path, lasts: Duration) -> Result<f64> {
    let (file, mut block) = (fs::open(&dir.join("large"))?, vec![0; 64 << 10]);
    let bytes = file.metadata()?.len().min(CACHED_BYTES);
    let mut pass = |_| {
        Ok((0..bytes)
            .step_by(block.len())
            .try_for_each(|at| fs::read_exact_at(&file, &mut block, at))?)
    };
    pass(0)?;
    Ok(repeat(lasts, pass)? * float(bytes) / 1e6)
}
