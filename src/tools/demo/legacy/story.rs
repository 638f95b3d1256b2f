//! The acts of the demo: everything that the original's own demos do to their workers, and more.

use std::path::{Path, PathBuf};

use tokio::process::Child;

use super::{
    super::{
        super::dev::{self, DevNode, Layout},
        stage::{self, bytes, millis},
    },
    crew::{Crew, Scene},
    process::{self, Restored},
};
use crate::{
    client::Client,
    console::{Context, Exit, Failure, exit},
    domain::{CheckpointId, NodeId},
    env::{fs, time::Instant},
};

const SERVERS: u16 = 3;
/// Checkpoints in the recovery line before each blow, and after it.
const CHECKPOINTS: u64 = 15;
/// The index of the worker that is hit; worker 0 is the initializer.
const VICTIM: usize = 1;

/// A blow to the victim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Blow {
    /// Its process is killed.
    Process,
    /// Its process is killed, and its files are deleted.
    Host,
    /// The same, and the leading server is killed too.
    HostAndLeader,
    /// The one host of all workers is lost, with everything on it.
    Job,
}

#[derive(Debug)]
struct Act {
    job: &'static str,
    title: &'static str,
    workers: usize,
    blow: Blow,
    /// The hosts that the victim moves to, one for each blow.
    hosts: &'static [usize],
}

const ACTS: [Act; 6] = [
    Act {
        job: "restart-in-place",
        title: "2 workers, one restarted in place",
        workers: 2,
        blow: Blow::Process,
        hosts: &[2],
    },
    Act {
        job: "two-workers",
        title: "2 workers, one moves to another host",
        workers: 2,
        blow: Blow::Host,
        hosts: &[4],
    },
    Act {
        job: "three-workers",
        title: "3 workers, one moves to another host",
        workers: 3,
        blow: Blow::Host,
        hosts: &[4],
    },
    Act {
        job: "worker-and-server",
        title: "a worker and the leading server are lost together",
        workers: 2,
        blow: Blow::HostAndLeader,
        hosts: &[4],
    },
    Act {
        job: "moved-again",
        title: "a worker moves again and again: from host 2 to 4, to 2, to 3",
        workers: 2,
        blow: Blow::Host,
        hosts: &[4, 2, 3],
    },
    Act {
        job: "whole-job",
        title: "the host of all workers is lost, and the whole job rolls back to the recovery line",
        workers: 2,
        blow: Blow::Job,
        hosts: &[1],
    },
];

/// Everything that lasts longer than one act.
struct Theatre<'a> {
    context: &'a Context,
    client: Client,
    layout: Layout,
    dir: PathBuf,
    began: Instant,
}

/// When a blow fell, and the number of the leader that it hit, if any.
struct Fallen {
    at: Instant,
    leader: Option<usize>,
}

/// Runs the demo, and cleans up after it.
pub(super) async fn tell(dir: Option<&Path>, context: &Context) -> Result<Exit, Failure> {
    stage::play(dir, context, async |dir, servers, children| {
        run(context, dir, servers, children).await
    })
    .await
}

async fn run(
    context: &Context,
    dir: &Path,
    servers: &mut Vec<DevNode>,
    children: &mut Vec<Child>,
) -> Result<(), Failure> {
    let began = Instant::now();
    let layout = Layout::open(&dir.join("servers"), Some(SERVERS), None)?;
    dev::start_cluster(context, &layout, servers).await?;
    let theatre = Theatre {
        context,
        client: context.client_of(&layout.endpoints())?,
        layout,
        dir: dir.to_owned(),
        began,
    };
    theatre.tell(&format!(
        "{SERVERS} servers form a cluster; the workers use Wallaroo's files and protocol, each through its own gateway"
    ))?;
    for (act, number) in ACTS.iter().zip(1..) {
        theatre.play(act, number, servers, children).await?;
    }
    theatre.tell(&format!(
        "all {} acts: no sequence number lost, duplicated or reordered",
        ACTS.len()
    ))
}

impl Theatre<'_> {
    /// Prints a line of the story, with its time.
    fn tell(&self, line: &str) -> Result<(), Failure> {
        let at = self.began.elapsed().as_secs_f64();
        let output = &self.context.output;
        output.raw(format!("{at:7.2} s  {line}\n").as_bytes())
    }

    async fn play(
        &self,
        act: &Act,
        number: usize,
        servers: &mut [DevNode],
        children: &mut Vec<Child>,
    ) -> Result<(), Failure> {
        self.tell(&format!("act {number}: {}", act.title))?;
        let dir = self.dir.join(act.job);
        fs::create_dir_all(&dir).map_err(|error| exit::cannot("create", &dir, &error))?;
        let job = act.job.parse();
        let scene = Scene {
            client: &self.client,
            endpoints: self.layout.endpoints(),
            job: job.map_err(|error| Failure::error(format!("{error}")))?,
            dir,
            children,
        };
        let mut crew = Crew::start(scene, act.workers, act.blow == Blow::Job).await?;
        crew.work(CHECKPOINTS).await?;
        for host in act.hosts {
            let fallen = self.strike(act.blow, &mut crew, servers).await?;
            match act.blow {
                Blow::Process => self.restart(&mut crew).await?,
                Blow::Host | Blow::HostAndLeader => {
                    self.migrate(&mut crew, *host, fallen.leader).await?;
                }
                Blow::Job => self.restore_all(&mut crew, *host).await?,
            }
            self.go_on(&mut crew, &fallen).await?;
            if let Some(leader) = fallen.leader {
                stage::bring_back(&self.client, &self.layout, servers, leader).await?;
                let leader = NodeId(leader as u64);
                self.tell(&format!("{leader} has restarted and caught up"))?;
            }
            crew.work(CHECKPOINTS).await?;
        }
        let verdict = crew.finish().await?;
        self.tell(&format!(
            "verdict: {} numbers of {} keys, none lost, none duplicated, none out of order",
            verdict.numbers, verdict.keys
        ))
    }

    /// Kills the victim in the middle of a checkpoint: its data is written, but not its id.
    async fn strike(
        &self,
        blow: Blow,
        crew: &mut Crew<'_>,
        servers: &mut [DevNode],
    ) -> Result<Fallen, Failure> {
        let leader = match blow {
            Blow::HostAndLeader => {
                let status = self.client.status().await?;
                Some(usize::try_from(status.leader_id).unwrap_or_default())
            }
            Blow::Process | Blow::Host | Blow::Job => None,
        };
        if blow != Blow::Job {
            crew.until_durable().await?;
        }
        let id = crew.begin_checkpoint().await?;
        let at = Instant::now();
        let leading = leader.and_then(|leader| servers.get_mut(leader.checked_sub(1)?));
        if let Some(node) = leading {
            node.kill_9().await;
        }
        if blow == Blow::Job {
            for member in &crew.members {
                member.kill(crew.scene.children).await;
                member.gateway.kill(crew.scene.children).await;
            }
            remove_host(&crew.members[VICTIM].host)?;
            let released = crew.sink.released();
            self.tell(&format!(
                "kill -9: all workers, while checkpoint {id} is under way; their host is lost, with their files and gateways; results up to checkpoint {released} were output"
            ))?;
            return Ok(Fallen { at, leader });
        }
        let victim = &crew.members[VICTIM];
        victim.kill(crew.scene.children).await;
        let mut lost = format!("kill -9: {}", victim.name);
        if let Some(leader) = leader {
            lost.push_str(&format!(
                " and the leading server, {}",
                NodeId(leader as u64)
            ));
        }
        lost.push_str(&format!(", while checkpoint {id} is under way"));
        if blow != Blow::Process {
            victim.gateway.kill(crew.scene.children).await;
            remove_host(&victim.host)?;
            lost.push_str("; its host is lost, with its files and its gateway");
        }
        let released = crew.sink.released();
        lost.push_str(&format!(
            "; results up to checkpoint {released} were output"
        ));
        self.tell(&lost)?;
        Ok(Fallen { at, leader })
    }

    /// Starts the victim again in the same place.
    async fn restart(&self, crew: &mut Crew<'_>) -> Result<(), Failure> {
        let victim = crew.members.remove(VICTIM);
        let (member, to) = crew
            .hire(&victim.name, &victim.host, victim.gateway, victim.node)
            .await?;
        let line = format!("{} starts on its own files: checkpoint {to}", member.name);
        crew.members.insert(VICTIM, member);
        self.tell(&line)
    }

    /// Restores all workers on a host, at the recovery line, and starts them there.
    async fn restore_all(&self, crew: &mut Crew<'_>, number: usize) -> Result<(), Failure> {
        let asked = Instant::now();
        let (host, job) = (crew.host(number), crew.scene.job.as_str());
        let restored = process::restore_all(&crew.scene.endpoints, job, &host).await?;
        let checkpoints = restored.workers.iter().map(restored_to);
        let checkpoints = checkpoints.collect::<Result<Vec<_>, _>>()?;
        let (Some(to), true) = (
            checkpoints.first(),
            checkpoints.windows(2).all(|pair| pair[0] == pair[1]),
        ) else {
            let message =
                format!("the workers were restored at different checkpoints: {checkpoints:?}");
            return Err(Failure::new(Exit::Verification, message));
        };
        self.tell(&format!(
            "dos-cluster restore --job {job} --all --to host{number}: checkpoint {to}, {} workers, in {}",
            checkpoints.len(),
            millis(asked.elapsed())
        ))?;
        crew.hire_all(|_| number).await
    }

    /// Restores the victim on another host, through another node than it wrote to, and starts it there with a gateway that
    /// prefers yet another node.
    async fn migrate(
        &self,
        crew: &mut Crew<'_>,
        number: usize,
        dead: Option<usize>,
    ) -> Result<(), Failure> {
        let victim = crew.members.remove(VICTIM);
        let asked = Instant::now();
        let host = crew.host(number);
        let count = crew.scene.endpoints.len();
        let is_dead = |node: usize| dead == Some(node % count + 1);
        let mut others = (1..count).map(|step| (victim.node + step) % count);
        let node = others.find(|node| !is_dead(*node)).unwrap_or(victim.node);
        let endpoints = crew.endpoints_from(node);
        // If a server is lost, restore from all the others.
        let from = dead.is_none().then(|| endpoints[0].as_str());
        let job = crew.scene.job.as_str();
        let restored = process::restore(&endpoints, from, job, &victim.name, &host).await?;
        let to = restored_to(&restored)?;
        self.tell(&format!(
            "dos-cluster restore --job {job} --worker {} --to host{number}: checkpoint {to}, epoch {}, {}, in {}",
            victim.name,
            restored.epoch,
            origins(&restored),
            millis(asked.elapsed())
        ))?;
        let gateway = crew.gateway(node + 1).await?;
        let (member, known) = crew.hire(&victim.name, &host, gateway, node + 1).await?;
        crew.members.insert(VICTIM, member);
        if known != to {
            let message =
                format!("checkpoint {to} was restored, but the files are at checkpoint {known}");
            return Err(Failure::new(Exit::Verification, message));
        }
        Ok(())
    }

    /// Rolls all workers back, and waits for the first new checkpoint in the recovery line.
    async fn go_on(&self, crew: &mut Crew<'_>, fallen: &Fallen) -> Result<(), Failure> {
        let (to, again) = crew.roll_back().await?;
        let id = crew.begin_checkpoint().await?;
        crew.end_checkpoint(id).await?;
        crew.until_line(id).await?;
        self.tell(&format!(
            "all {} workers rolled back to checkpoint {to}, {again} results were recomputed; checkpoint {id} is in the recovery line {} after the kill",
            crew.members.len(),
            millis(fallen.at.elapsed())
        ))
    }
}

/// Removes the directory that serves as a host.
fn remove_host(host: &Path) -> Result<(), Failure> {
    fs::remove_dir_all(host).map_err(|error| exit::cannot("remove", host, &error))
}

/// The number of the checkpoint that the restored files call complete.
fn restored_to(restored: &Restored) -> Result<u64, Failure> {
    let id = &restored.legacy.rolls_back_to;
    let id: Result<CheckpointId, _> = id.parse();
    id.map(|id| id.number)
        .map_err(|error| Failure::new(Exit::Verification, error.to_string()))
}

/// Describes how many bytes came from which member.
fn origins(restored: &Restored) -> String {
    let mut members = std::collections::BTreeMap::<&str, u64>::new();
    for journal in &restored.journals {
        for (member, bytes) in &journal.members {
            *members.entry(member).or_default() += bytes;
        }
    }
    let total: u64 = restored.journals.iter().map(|journal| journal.bytes).sum();
    let parts = members
        .iter()
        .map(|(member, count)| format!("{} from {member}", bytes(*count)));
    let parts: Vec<String> = parts.collect();
    format!("{} of journal ({})", bytes(total), parts.join(", "))
}
