//! P1: measures the published ports of `dos-cluster run`.
//!
//! The server behind them is a part of this process, and answers each byte with one byte. So nothing but the ports is measured, and a
//! program's own stop and start take no time. The gate covers it all the same, for it waits for every write to the mount.

use std::{net::SocketAddr, path::Path, process::Stdio, sync::Arc};

use anyhow::{Context as _, Result};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdout, Command},
    sync::Mutex,
};

use super::{
    cluster::Cluster,
    latency::Latencies,
    line::{Line, float},
    mounted::{Scratch, caught_up, exit, figure_line, spawn, started},
    native::fresh_worker,
    workload::Name,
};
use crate::{
    console::Failure,
    domain::WorkerRef,
    env::{
        fs, net,
        task::{self, JoinSet},
        time::{self, Duration, Instant},
    },
};

const CLIENTS: usize = 16;
/// The requests: one that writes nothing, and one that commits a row.
const READ: u8 = b'r';
const WRITE: u8 = b'w';

pub(super) async fn run(
    cluster: &Cluster,
    lasts: Duration,
    mut print: impl FnMut(Line) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut show = |what: &str, figure, reference| {
        print(figure_line(
            (Name::P1, cluster),
            what,
            (figure, None),
            reference,
        )?)
    };
    let (scratch, worker) = (Scratch::new(cluster.scratch())?, fresh_worker()?);
    let mut holder = Host::start(cluster, &worker, &scratch.0.join("a")).await?;
    let server = holder.serve().await?;

    let (_haproxy, proxied) = haproxy(&scratch.0, server.address).await?;
    let (own, theirs) = (
        load(holder.gated, READ, 1, lasts).await?,
        load(proxied, READ, 1, lasts).await?,
    );
    show(
        "no write, 1 client, p50 us",
        float(own.at(0.5)),
        ("HAProxy", float(theirs.at(0.5))),
    )?;
    let rate = async |address, request| {
        anyhow::Ok(
            float(load(address, request, CLIENTS, lasts).await?.count()) / lasts.as_secs_f64(),
        )
    };
    show(
        "no write, 16 clients, requests/s",
        rate(holder.gated, READ).await?,
        ("HAProxy", rate(proxied, READ).await?),
    )?;

    let mut rates = Vec::new();
    for (synchronous, address) in [("NORMAL", holder.gated), ("FULL", holder.open)] {
        *server.sqlite.lock().await =
            Some(Sqlite::open(&holder.dir.0.join(synchronous), synchronous).await?);
        rates.push(rate(address, WRITE).await?);
    }
    *server.sqlite.lock().await = None;
    show(
        "SQLite NORMAL, gated, 16 clients, requests/s",
        rates[0],
        ("FULL, no gate", rates[1]),
    )?;

    let mut standby = Host::start(cluster, &worker, &scratch.0.join("b")).await?;
    caught_up(cluster, &worker, &mut standby.run).await?;
    show(
        "through a standby, 16 clients, requests/s",
        rate(standby.gated, READ).await?,
        ("at the primary", rate(holder.gated, READ).await?),
    )?;
    let [switchover, loss] = gaps_ms(cluster, &worker, (holder, server), standby).await?;
    show(
        "longest gap in a switchover, ms",
        switchover,
        ("goal", 300.0),
    )?;
    show(
        "longest gap after the holder's loss, ms",
        loss,
        ("goal", 5000.0),
    )
}

/// What a client of the standby's port sees of a switchover, and then of the new holder's loss.
async fn gaps_ms(
    cluster: &Cluster,
    worker: &WorkerRef,
    (mut holder, server): (Host, Server),
    mut standby: Host,
) -> Result<[f64; 2], Failure> {
    let switchover = async {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([
            "worker",
            "switchover",
            &worker.to_string(),
            "--endpoints",
            &cluster.endpoints.join(","),
        ]);
        command.env(
            "DOS_CLUSTER_IDENTITY",
            cluster.identity().unwrap_or(Path::new("")),
        );
        let output = command.output().await?;
        anyhow::ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    };
    let mut servers = Vec::new();
    let switchover = gap_ms(standby.gated, async {
        servers.push(futures::try_join!(standby.serve(), switchover)?.0);
        Ok(())
    })
    .await?;
    drop(server);
    caught_up(cluster, worker, &mut holder.run).await?;
    let gated = holder.gated;
    let loss = async {
        standby.run.kill().await?;
        servers.push(holder.serve().await?);
        Ok(())
    };
    let loss = gap_ms(gated, loss).await?;
    exit(&mut holder.run).await?;
    Ok([switchover, loss])
}

/// A `run` with a gated port and an open one.
struct Host {
    run: Child,
    gated: SocketAddr,
    open: SocketAddr,
    server: SocketAddr,
    dir: Scratch,
}

impl Host {
    async fn start(cluster: &Cluster, worker: &WorkerRef, dir: &Path) -> Result<Self> {
        let (dir, gated, open, server) = (
            Scratch::new(dir.to_owned())?,
            free_address().await?,
            free_address().await?,
            free_address().await?,
        );
        let flags = [
            format!("--publish={gated}={server}"),
            format!("--publish={open}={server},gate=off"),
        ];
        let run = spawn(cluster, worker, &dir, &[&flags[0], &flags[1]])?;
        Ok(Self {
            run,
            gated,
            open,
            server,
            dir,
        })
    }

    /// Waits until this host is the holder, and starts its server.
    async fn serve(&mut self) -> Result<Server> {
        started(&mut self.run).await?;
        Server::start(self.server, fs::open(&self.dir.0)?).await
    }
}

async fn free_address() -> Result<SocketAddr> {
    Ok(net::bind("127.0.0.1:0").await?.local_addr()?)
}

/// Starts HAProxy in TCP mode; returns it and its address once it answers.
async fn haproxy(dir: &Path, server: SocketAddr) -> Result<(Child, SocketAddr)> {
    let (address, path) = (free_address().await?, dir.join("haproxy.cfg"));
    let config = format!(
        "listen bench\n mode tcp\n bind {address}\n server only {server}\n timeout connect 1m\n timeout client 1m\n timeout server 1m\n"
    );
    fs::write_all_at(&fs::open_or_create(&path)?, config.as_bytes(), 0)?;
    let started = Command::new("haproxy")
        .args(["-db", "-q", "-f"])
        .arg(path)
        .kill_on_drop(true)
        .spawn();
    let mut child =
        started.context("cannot start `haproxy`, which workload P1 needs for comparison")?;
    while ask_once(address).await.is_err() {
        anyhow::ensure!(
            child.try_wait()?.is_none(),
            "haproxy exited before it forwarded a request"
        );
        time::sleep(Duration::from_millis(10)).await;
    }
    Ok((child, address))
}

struct Server {
    address: SocketAddr,
    sqlite: Arc<Mutex<Option<Sqlite>>>,
    _accepting: JoinSet<()>,
    /// `run` forwards clients only to a process that works in its mount.
    _mount: fs::File,
}

impl Server {
    async fn start(address: SocketAddr, mount: fs::File) -> Result<Self> {
        let (listener, sqlite) = (
            net::bind(&address.to_string()).await?,
            Arc::<Mutex<Option<Sqlite>>>::default(),
        );
        let (shared, mut accepting) = (sqlite.clone(), JoinSet::new());
        accepting.spawn(async move {
            loop {
                let (mut client, sqlite) = (listener.accept().await, shared.clone());
                // A failure ends the connection, which its client reports.
                task::spawn(async move {
                    while let Ok(request) = client.read_u8().await {
                        if request == WRITE {
                            let mut sqlite = sqlite.lock().await;
                            sqlite
                                .as_mut()
                                .context(
                                    "the benchmark's server got a write request, but has no \
                                     database open",
                                )?
                                .ask("INSERT INTO t VALUES (randomblob(100))")
                                .await?;
                        }
                        client.write_u8(request).await?;
                    }
                    anyhow::Ok(())
                });
            }
        });
        Ok(Self {
            address,
            sqlite,
            _accepting: accepting,
            _mount: mount,
        })
    }
}

/// The program `sqlite3` on a new database.
struct Sqlite(Child, BufReader<ChildStdout>);

impl Sqlite {
    async fn open(path: &Path, synchronous: &str) -> Result<Self> {
        let mut command = Command::new("sqlite3");
        command
            .arg("-bail")
            .arg(path)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let mut child = command.spawn().context("cannot start `sqlite3`")?;
        let answers = BufReader::new(
            child
                .stdout
                .take()
                .context("cannot read the output of sqlite3")?,
        );
        let mut sqlite = Self(child, answers);
        sqlite
            .ask(&format!(
                "PRAGMA journal_mode=WAL; PRAGMA synchronous={synchronous}; CREATE TABLE t(v)"
            ))
            .await?;
        Ok(sqlite)
    }

    async fn ask(&mut self, sql: &str) -> Result<()> {
        let input = self.0.stdin.as_mut().context("cannot write to sqlite3")?;
        input
            .write_all(format!("{sql}; SELECT '!';\n").as_bytes())
            .await?;
        anyhow::ensure!(
            self.1.read_until(b'!', &mut Vec::new()).await? > 0,
            "sqlite3 exited before it answered a query"
        );
        Ok(())
    }
}

/// Has so many clients ask one request after the other.
async fn load(
    address: SocketAddr,
    request: u8,
    clients: usize,
    lasts: Duration,
) -> Result<Latencies> {
    let (until, mut all, mut tasks) = (time::deadline(lasts), Latencies::new(), JoinSet::new());
    for _ in 0..clients {
        tasks.spawn(async move {
            let (mut server, mut times) =
                (net::connect(&address.to_string()).await?, Latencies::new());
            while let began = Instant::now()
                && began < until
            {
                server.write_u8(request).await?;
                server.read_u8().await?;
                times.record(began.elapsed());
            }
            anyhow::Ok(times)
        });
    }
    while let Some(times) = tasks.join_next().await {
        all.add(&times?.with_context(|| format!("a request to {address} has failed"))?);
    }
    Ok(all)
}

async fn ask_once(address: SocketAddr) -> std::io::Result<u8> {
    let mut server = net::connect(&address.to_string()).await?;
    server.write_u8(READ).await?;
    server.read_u8().await
}

/// The longest time without an answer, for a client that connects anew for each request, until the first answer after `event`.
async fn gap_ms(address: SocketAddr, event: impl Future<Output = Result<()>>) -> Result<f64> {
    let is_over = std::cell::Cell::new(false);
    let ask = async {
        let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
        loop {
            let was_over = is_over.get();
            match ask_once(address).await {
                Ok(_) => {
                    longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed())
                }
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
                    return Err(error).context(
                        "the published port refused a connection during the switchover or failover",
                    );
                }
                Err(_) => continue,
            }
            if was_over {
                return Ok(longest.as_secs_f64() * 1e3);
            }
            time::sleep(Duration::from_millis(2)).await;
        }
    };
    let event = async { event.await.map(|()| is_over.set(true)) };
    Ok(tokio::try_join!(ask, event)?.0)
}
