//! One run: hosts, nodes, clients and faults, from the first process to the verdict.

use std::{
    cell::Cell,
    fs,
    io::IsTerminal,
    path::{Path, PathBuf},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use dos_jepsen::{
    Event, Name,
    nodes::{agree, held_by_all},
    workload::Phase,
};
use tokio::{
    task::{LocalSet, spawn_local},
    time::sleep,
};

use crate::{
    archive,
    clients::{self, Clients},
    cluster::Cluster,
    faults::{self, Kind, Site},
    hosts::{self, Host, leftovers::CleanUp},
    nemesis::Nemesis,
    record::{Entry, Recorder, Round},
    report,
    verdict::{self, Verdict},
};

/// A longer run has several rounds, each checked by itself: memory stays bounded.
const ROUND: Duration = Duration::from_secs(600);
/// With a planted bug the run ends after the round in which it was found.
const PLANTED_ROUND: Duration = Duration::from_secs(30);
const FORMED_WITHIN: Duration = Duration::from_secs(30);
/// After the last repair, all clients come to an end, and all nodes hold the same, within this.
const AGREED_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);

/// Start a cluster on hosts of its own, break it again and again, and check what its clients were told
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  dos-jepsen run                                  # ten minutes of everything
  dos-jepsen run --time 8h                        # a soak
  dos-jepsen run --time 2m --faults kill,pause --seed 7

Needs root: each node has a network namespace and a disk of its own. Nothing else of the machine is touched, and all of it is
removed in the end, whatever ends the run.")]
pub struct Options {
    /// How long faults are made; longer, if a kind has not had its turn by then
    #[arg(long, value_name = "DURATION", default_value = "10m")]
    time: humantime::Duration,
    /// Which faults: all, or names and their beginnings (kill,partition-star); `dos-jepsen faults` lists them
    #[arg(long, value_name = "KINDS", default_value = "all")]
    faults: String,
    /// Repeats the schedule of an earlier run [default: a new one]
    #[arg(long)]
    seed: Option<u64>,
    /// How many nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: u8,
    /// The dos-cluster program [default: the one beside this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// See that a planted bug is found: the program must be built with `--features planted-bugs`
    #[arg(long, value_name = "NAME")]
    planted_bug: Option<String>,
    /// Run without certificates
    #[arg(long)]
    plaintext: bool,
    /// Where the run's own directory is made
    #[arg(long, value_name = "DIR", default_value = "runs")]
    dir: PathBuf,
}

/// What a run works with.
struct Run {
    seed: u64,
    kinds: Vec<&'static Kind>,
    time: Duration,
    dir: PathBuf,
    program: PathBuf,
    planted_bug: Option<String>,
    repeat: String,
    recorder: Recorder,
}

pub fn run(options: Options) -> Result<Verdict> {
    let kinds = faults::chosen(&options.faults)?;
    hosts::check_machine()?;
    hosts::certs::set_identity(!options.plaintext)?;
    let program = program(options.program.as_deref())?;
    let now = SystemTime::now();
    let seed = options.seed.unwrap_or_else(|| seed_of(now));
    let began = humantime::format_rfc3339_seconds(now).to_string();
    let dir = options
        .dir
        .join(format!("{}-{seed}", began.replace(':', "")));
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let dir = dir.canonicalize()?;
    let history = dir.join("history.jsonl");
    let repeat = command_line(&options, seed);
    let run = Run {
        seed,
        kinds,
        time: *options.time,
        dir: dir.clone(),
        program: program.clone(),
        planted_bug: options.planted_bug,
        repeat,
        recorder: Recorder::create(&history)?,
    };

    // Declared first, and so dropped last: everything below is removed then.
    let clean_up = CleanUp::prepare()?;
    let (mut hosts, clients) = hosts::make(options.nodes, &program, &dir)?;
    archive::create(&program, &dir)?;
    if !options.plaintext {
        hosts::certs::create(&program, &hosts)?;
    }
    if let Some(bug) = &run.planted_bug {
        hosts.iter_mut().for_each(|host| host.node.plant(bug));
    }
    // From here on every thread of this process is a client's.
    clients.enter()?;
    let runtime = tokio::runtime::Runtime::new().context("cannot start the clients' threads")?;
    let played = LocalSet::new().block_on(&runtime, run.play(hosts));
    runtime.shutdown_background();
    if let Err(error) = &played {
        eprintln!("the run has ended early: {error:#}");
        // A thread may still be breaking things, until this process is gone.
        clean_up.after_this_process();
    }
    run.recorder.flush()?;

    let findings = verdict::of_file(&history)?;
    let page = dir.join("report.html");
    report::write(&history, &findings, &page)?;
    let verdict = findings.print();
    if let Some(bug) = &run.planted_bug {
        let seconds = run.recorder.elapsed().as_secs();
        let (verdict, found) = match verdict {
            Verdict::Invalid => (Verdict::Valid, "found"),
            _ => (Verdict::Invalid, "NOT found"),
        };
        println!("planted bug {bug}: {found} within {seconds} s");
        return Ok(verdict);
    }
    println!(
        "report:  {}\nhistory: {}\nrepeat:  {}",
        page.display(),
        history.display(),
        run.repeat
    );
    Ok(verdict)
}

/// The command that repeats a run.
fn command_line(options: &Options, seed: u64) -> String {
    let time = options.time.to_string().replace(' ', "");
    let (choice, nodes) = (&options.faults, options.nodes);
    let plaintext = if options.plaintext {
        " --plaintext"
    } else {
        ""
    };
    format!(
        "dos-jepsen run --time {time} --faults {choice} --nodes {nodes} --seed {seed}{plaintext}"
    )
}

/// The program to test; by default from the same build as this one.
fn program(given: Option<&Path>) -> Result<PathBuf> {
    let path = match given {
        Some(path) => path.to_owned(),
        None => std::env::current_exe()?.with_file_name("dos-cluster"),
    };
    let found = path.canonicalize();
    found.with_context(|| {
        format!(
            "there is no program {}: build it, or name another with --program",
            path.display()
        )
    })
}

fn seed_of(now: SystemTime) -> u64 {
    let since = now
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    since.as_secs() % 1_000_000
}

impl Run {
    async fn play(&self, hosts: Vec<Host>) -> Result<()> {
        let addresses = hosts
            .iter()
            .map(|host| (Name::from(&*host.name), host.address()));
        let cluster = Cluster::new(addresses.collect());
        let site = Site {
            hosts,
            cluster: cluster.clone(),
        };
        let mut nemesis = Nemesis::new(site, self.recorder.clone(), self.seed, self.kinds.clone());
        let interrupted = Arc::new(AtomicBool::new(false));
        let playing = async {
            nemesis.site.hosts.iter_mut().try_for_each(Host::start)?;
            form(&cluster).await?;
            for number in 1.. {
                nemesis = self.round(number, nemesis, &cluster, &interrupted).await?;
                if self.recorder.elapsed() >= self.time || self.has_found_planted_bug().await? {
                    break;
                }
            }
            Ok(())
        };
        tokio::select! {
            played = playing => played,
            () = self.tell() => Ok(()),
            _ = tokio::signal::ctrl_c() => {
                interrupted.store(true, Ordering::Relaxed);
                bail!("interrupted")
            }
        }
    }

    async fn has_found_planted_bug(&self) -> Result<bool> {
        if self.planted_bug.is_none() {
            return Ok(false);
        }
        self.recorder.flush()?;
        let history = self.dir.join("history.jsonl");
        let findings = blocking(move || verdict::of_file(&history)).await?;
        Ok(findings.verdict() == Verdict::Invalid)
    }

    /// Prints how it goes; never ends.
    async fn tell(&self) {
        for second in 1..=u64::MAX {
            sleep(Duration::from_secs(1)).await;
            let line = format!("{second:>5} s  {}", self.recorder.progress());
            if std::io::stderr().is_terminal() {
                // Over the line before, which the next line of output replaces.
                eprint!("\x1b[K{line}\r");
            } else if second % 10 == 0 {
                eprintln!("{line}");
            }
            // A run that is killed leaves a history all the same.
            let _ = self.recorder.flush();
        }
    }

    async fn round(
        &self,
        number: u64,
        mut nemesis: Nemesis,
        cluster: &Cluster,
        stopped: &Arc<AtomicBool>,
    ) -> Result<Nemesis> {
        let (recorder, job) = (&self.recorder, format!("round{number}"));
        recorder.push(Entry::Round(Round {
            job: job.as_str().into(),
            seed: self.seed,
            nodes: cluster.addresses().into_keys().collect(),
            faults: self.kinds.iter().map(|kind| kind.name.into()).collect(),
            repeat: self.repeat.clone(),
        }));
        let clients = Rc::new(Clients {
            recorder: recorder.clone(),
            cluster: cluster.clone(),
            dir: self.dir.clone(),
            program: self.program.clone(),
            planted_bug: self.planted_bug.clone(),
            phase: Cell::new(Phase::Faults),
        });
        let load = spawn_local(clients.clone().run(job.clone(), self.seed));
        let lasts = self.planted_bug.as_ref().map_or(ROUND, |_| PLANTED_ROUND);
        let until = self.time.min(recorder.elapsed() + lasts);
        let every_kind = self.planted_bug.is_none();
        let stopped = stopped.clone();
        // Faults are made with programs and signals, which block.
        nemesis = blocking(move || {
            nemesis.rage(until, every_kind, &stopped)?;
            nemesis.heal()?;
            Ok(nemesis)
        })
        .await?;
        clients.phase.set(Phase::Healed);
        nemesis = blocking(move || {
            nemesis.recovers(&clients::journals())?;
            Ok(nemesis)
        })
        .await?;
        clients.phase.set(Phase::Drain);
        let Ok(ended) = tokio::time::timeout(AGREED_WITHIN, load).await else {
            return self.broken(format!(
                "clients still wait for an answer {AGREED_WITHIN:?} after the last repair"
            ));
        };
        ended.context("a client panicked")??;
        let nodes = cluster.addresses();
        if let Err(differences) = agree(&nodes, AGREED_WITHIN).await {
            return self.broken(differences.to_string());
        }
        let jobs = clients::jobs(&job);
        for held in held_by_all(&nodes, &jobs, AGREED_WITHIN).await? {
            recorder.push(Event::Final(held));
        }
        self.check_archive(cluster.clone(), job).await?;
        recorder.push(Entry::Done {});
        Ok(nemesis)
    }

    async fn check_archive(&self, cluster: Cluster, job: String) -> Result<()> {
        let (program, dir) = (self.program.clone(), self.dir.clone());
        let checked =
            blocking(move || archive::check(&program, &dir, &cluster, &clients::programs(&job)))
                .await;
        checked.or_else(|error| {
            self.broken(format!("the archive lacks the cluster's files: {error:#}"))
        })
    }

    /// Ends the run with a promise that the cluster has not kept.
    fn broken<T>(&self, what: String) -> Result<T> {
        self.recorder.push(Event::Broken { what: what.clone() });
        bail!(what)
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| anyhow!("the nemesis panicked: {error}"))?
}

/// Forms the cluster, once all nodes wait for it.
async fn form(cluster: &Cluster) -> Result<()> {
    let addresses: Vec<String> = cluster.addresses().into_values().collect();
    let client = cluster.client(0)?;
    let forming = async {
        while client.init(&addresses).await.is_err() {
            if cluster.leader().await.is_some() {
                return; // formed by an attempt whose answer was lost
            }
            sleep(POLL).await;
        }
    };
    let formed = tokio::time::timeout(FORMED_WITHIN, forming).await;
    formed.with_context(|| format!("the cluster is not formed within {FORMED_WITHIN:?}"))
}
