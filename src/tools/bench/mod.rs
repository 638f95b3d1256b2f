//! `dos-cluster bench`: measures how fast a cluster is, and which resources it uses. Prints one line of JSON for each run on
//! stdout, and tables on stderr.

mod acks;
mod archive;
mod checkpoints;
mod cluster;
mod cold;
mod failover;
mod fill;
mod history;
mod latency;
mod leases;
mod legacy;
mod line;
mod load;
mod mounted;
mod native;
mod payload;
mod probe;
mod published;
mod record;
mod report;
mod restart;
mod restore;
mod stop;
mod usage;
mod workload;

use std::path::PathBuf;

use clap::Args;

use crate::{
    client::Client,
    console::{Context, Exit, Failure, arguments},
    env::time::Duration,
};
use cluster::{Cluster, Meter};
use line::{Head, Line};
use load::{Load, Times};
use payload::Pool;
use probe::Effort;
use record::Record;
use stop::Stop;
use workload::{Name, Run, Shape};

/// Makes certificates for a cluster on this machine in a directory; returns the folder for its nodes, and the admin's file.
type MakeCertificates = fn(&std::path::Path) -> Result<(PathBuf, PathBuf), Failure>;

/// Measure throughput, latency, restores and failovers
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster bench W1 W3 --start-nodes 3
  dos-cluster bench W3 --endpoints n1:7420,n2:7420,n3:7420 --measure 60s
  dos-cluster bench W2 --start-nodes 3 --writers 64 --window 16 --payload 256
  dos-cluster bench R1 F1 --probe --start-nodes 3 --dir /var/tmp/bench
  dos-cluster bench --report results.jsonl > report.html

Writers always keep their full number of appends in flight; an append counts once a majority has fsynced it. With --probe and
no workload, only the machine is measured. Data written to a cluster given by --endpoints stays there: in a job bench-..., or for
W6 in a worker bench-... of the legacy workers' job. Exit code 6 if F1 finds that acknowledged data was lost.")]
pub(crate) struct Bench {
    /// The workloads to run [default: W1 to W6]
    #[arg(value_name = "WORKLOAD", value_enum, ignore_case = true)]
    workloads: Vec<Name>,
    /// First measure the machine itself: disk syncs, calls, log writes, and a copy over the loopback
    #[arg(long)]
    probe: bool,
    /// Measure nothing; turn the JSON lines of earlier runs in FILE into an HTML page on stdout
    #[arg(long, value_name = "FILE", conflicts_with_all = ["workloads", "start_nodes", "probe"])]
    report: Option<PathBuf>,
    /// For each workload, start this many new servers on this machine, instead of using the cluster at --endpoints
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    start_nodes: Option<u16>,
    /// Run each workload twice: without TLS, then with it
    #[arg(long, requires = "start_nodes")]
    tls: bool,
    /// Directory for the data of started servers and the files of --probe; removed after each workload [default: a temporary
    /// directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Addresses for legacy workers of the cluster at --endpoints, for W6
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        conflicts_with = "start_nodes"
    )]
    legacy_endpoints: Vec<String>,
    /// How long to measure each workload
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = arguments::positive_duration)]
    measure: Duration,
    /// How long the load runs before it is measured
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = arguments::positive_duration)]
    warm_up: Duration,
    /// Number of writers, instead of the workload's own; for S1, the largest number; for L1 and A1, the workers
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    writers: Option<u16>,
    /// Appends in flight for each writer, instead of the workload's own number
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    window: Option<u16>,
    /// Bytes in each append, instead of the workload's own number
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    payload: Option<u32>,
    /// Size of the journal that R1 restores and of the file that --probe copies, instead of 1GiB; of the largest journal in
    /// S1, of all journals in T1, of the history in H1 and of the files in M1, instead of 4GiB
    #[arg(long, value_name = "BYTES", value_parser = arguments::bytes)]
    bytes: Option<u64>,
    /// How often F1 kills the leader [default: 10]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1000))]
    repeat: Option<u16>,
    /// Connections to each node, shared by the writers; in L1, by the hosts, which need two for each worker to have their own
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=2048))]
    connections: u16,
}

const ALL: [Name; 6] = [Name::W1, Name::W2, Name::W3, Name::W4, Name::W5, Name::W6];

/// Longest time for each part of a probe.
const PROBE_LASTS_MAX: Duration = Duration::from_secs(2);

impl Bench {
    pub(crate) async fn run(
        self,
        context: &Context,
        make_certificates: MakeCertificates,
    ) -> Result<Exit, Failure> {
        if let Some(file) = &self.report {
            context.output.raw(report::of_file(file)?.as_bytes())?;
            return Ok(Exit::Done);
        }
        if cfg!(debug_assertions) {
            context
                .output
                .talk("note: this program was built without optimisation (`cargo build --release` is with it)");
        }
        let runs = self.chosen()?;
        let pool = Pool::new();
        let mut lines = Vec::new();
        let stop = Stop::listen()?;
        let ended = async {
            if self.probe {
                let line = probe::run(self.dir.as_deref(), self.effort(), &stop).await?;
                line.print(&context.output)?;
                lines.push(line);
            }
            for run in runs {
                for tls in [None]
                    .into_iter()
                    .chain(self.tls.then_some(Some(make_certificates)))
                {
                    self.one(context, run, tls, &pool, &stop, &mut lines)
                        .await?;
                }
            }
            Ok(Exit::Done)
        }
        .await;
        Line::tables(&lines, &context.output);
        ended
    }

    /// The runs to make; refuses them all before the first one if one cannot be made.
    fn chosen(&self) -> Result<Vec<Run>, Failure> {
        let has_legacy = self.start_nodes.is_some() || !self.legacy_endpoints.is_empty();
        let mut names = self.workloads.clone();
        if names.is_empty() && !self.probe {
            names.extend(ALL);
            names.retain(|name| has_legacy || *name != Name::W6);
        }
        if names.contains(&Name::W6) && !has_legacy {
            let message = "cannot measure W6: the addresses of the legacy ports are not known";
            let step = "--legacy-endpoints HOST:PORT,... or --start-nodes 3";
            return Err(Failure::usage(message).try_next(step));
        }
        let kills = names.iter().find(|name| name.kills());
        if let Some(name) = kills.filter(|_| self.start_nodes.is_none_or(|nodes| nodes < 3)) {
            let message = format!(
                "cannot measure {name:?}: this workload kills a server, so `bench` must start at \
                 least three servers itself"
            );
            return Err(Failure::usage(message).try_next("--start-nodes 3"));
        }
        Ok(names.into_iter().flat_map(|name| self.runs(name)).collect())
    }

    fn runs(&self, name: Name) -> Vec<Run> {
        let shape = self.shape(name);
        if name == Name::S1 {
            let writers_max = self.writers.map_or(1024, usize::from);
            return Run::growing(shape, writers_max, self.bytes.unwrap_or(4 << 30));
        }
        let journal_bytes = match name {
            Name::R1 => self.bytes.unwrap_or(1 << 30),
            Name::T1 | Name::H1 | Name::M1 => self.bytes.unwrap_or(4 << 30),
            _ => 0,
        };
        vec![Run {
            name,
            shape,
            journal_bytes,
        }]
    }

    fn shape(&self, name: Name) -> Shape {
        let shape = name.shape();
        Shape {
            writers: self.writers.map_or(shape.writers, usize::from),
            window: self.window.map_or(shape.window, usize::from),
            payload: self.payload.map_or(shape.payload, |bytes| bytes as usize),
        }
    }

    fn effort(&self) -> Effort {
        Effort {
            lasts: self.measure.min(PROBE_LASTS_MAX),
            copied_bytes: self.bytes.unwrap_or(1 << 30),
        }
    }

    fn times(&self) -> Times {
        Times {
            warm_up: self.warm_up,
            measured: self.measure,
        }
    }

    /// Makes one run, on a new cluster or on the given one.
    async fn one(
        &self,
        context: &Context,
        run: Run,
        tls: Option<MakeCertificates>,
        pool: &Pool,
        stop: &Stop,
        lines: &mut Vec<Line>,
    ) -> Result<(), Failure> {
        let mut cluster = match self.start_nodes {
            Some(nodes) => Cluster::fresh(context, self.dir.as_deref(), nodes)?,
            None => Cluster::given(context, &self.legacy_endpoints),
        };
        let print = |line: Line| {
            line.print(&context.output)?;
            lines.push(line);
            Ok(())
        };
        let measured = stop.or(async {
            if let Some(make_certificates) = tls {
                cluster.secure(make_certificates)?;
            }
            cluster.start().await?;
            self.measure(&mut cluster, run, pool, print).await
        });
        let measured = Box::pin(measured).await;
        let ended = cluster.end().await;
        measured.and(ended)
    }

    async fn measure(
        &self,
        cluster: &mut Cluster,
        run: Run,
        pool: &Pool,
        mut print: impl FnMut(Line) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (shape, times) = (run.shape, self.times());
        let line = match run.name {
            Name::C1 => {
                let clients = self.clients(cluster)?;
                Line::of(&checkpoints::run(cluster, &clients, pool, shape, times).await?)
            }
            Name::F1 => {
                let repeat = usize::from(self.repeat.unwrap_or(10));
                let load = (shape, self.warm_up);
                return failover::run(cluster, pool, load, repeat, print).await;
            }
            Name::R1 => return restore::run(cluster, pool, run.journal_bytes, print).await,
            Name::M1 => {
                let beside = |name: Name| {
                    self.appends(
                        cluster,
                        Run {
                            name,
                            shape: name.shape(),
                            journal_bytes: 0,
                        },
                        pool,
                    )
                };
                let sizes = (self.measure, run.journal_bytes);
                return Box::pin(mounted::run(cluster, pool, beside, sizes, print)).await;
            }
            Name::P1 => return Box::pin(published::run(cluster, self.measure, print)).await,
            Name::L1 => {
                let sizes = (shape.writers, self.connections.into(), times);
                return Box::pin(leases::run(cluster, pool, sizes, print)).await;
            }
            Name::A1 => {
                return Box::pin(archive::run(cluster, (shape.writers, self.measure), print)).await;
            }
            Name::T1 => restart::run(cluster, pool, run.journal_bytes).await,
            Name::H1 => {
                Line::of(&Box::pin(history::run(cluster, pool, shape, run.journal_bytes)).await?)
            }
            _ => Line::of(&self.appends(cluster, run, pool).await?),
        };
        print(line?)
    }

    fn clients(&self, cluster: &Cluster) -> Result<Vec<Client>, Failure> {
        (0..self.connections).map(|_| cluster.client()).collect()
    }

    /// Runs writers that append.
    async fn appends(&self, cluster: &Cluster, run: Run, pool: &Pool) -> Result<Record, Failure> {
        let shape = run.shape;
        let mut meter = Meter::new(cluster);
        let worker = native::fresh_worker()?;
        if run.journal_bytes > 0 {
            let journal = native::journal(&worker, 0);
            fill::fill(&cluster.client()?, &journal, pool, run.journal_bytes).await?;
        }
        let (load, conns) = if run.name == Name::W6 {
            let writers = legacy::open(&cluster.legacy, shape).await?;
            (Load::start(writers, shape, pool, None), shape.writers)
        } else {
            let clients = self.clients(cluster)?;
            let writers = native::open(&clients, &worker, shape).await?;
            (Load::start(writers, shape, pool, None), clients.len())
        };
        let outcome = load.run(self.times(), || meter.read()).await;
        let used = meter.used();
        let head = Head::new(run.name, cluster);
        Ok(Record::new(head, run, conns, &outcome, used.as_ref()))
    }
}
