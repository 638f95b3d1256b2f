//! The workers of one act. The source feeds them, their checkpoints are coordinated as in the original, and the sink releases the
//! results that the recovery line covers.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use futures::future::try_join_all;
use tokio::process::Child;

use super::{
    super::stage::STEP_WITHIN,
    process::{Gateway, Member, Place},
    sink::Sink,
    source,
    talk::{Order, Said},
    validator::Verdict,
};
use crate::{
    client::{Client, Floor},
    console::{Exit, Failure},
    domain::JobName,
    env::time::{self, Duration, Instant},
};

/// Items of the source between two checkpoints.
const ITEMS: u64 = 300;
/// Most checkpoints whose results may wait for the recovery line; then the source waits.
const HELD_MAX: usize = 20;
const ASK_EVERY: Duration = Duration::from_millis(10);

/// The surroundings of an act.
#[derive(Debug)]
pub(super) struct Scene<'a> {
    pub(super) client: &'a Client,
    pub(super) endpoints: Vec<String>,
    pub(super) job: JobName,
    /// The directory of hosts and logs.
    pub(super) dir: PathBuf,
    pub(super) children: &'a mut Vec<Child>,
}

/// The workers of a job, with the application's source and sink. The first worker is the initializer.
#[derive(Debug)]
pub(super) struct Crew<'a> {
    pub(super) scene: Scene<'a>,
    pub(super) names: Vec<String>,
    pub(super) members: Vec<Member>,
    pub(super) sink: Sink,
    /// Position up to which the source was read.
    position: u64,
    /// Position of the source at each checkpoint that a rollback may go to.
    positions: BTreeMap<u64, u64>,
    /// The rollback epoch.
    rollback: u64,
    /// The last checkpoint that was completed.
    complete: u64,
    /// The last known checkpoint of the recovery line.
    pub(super) line: u64,
}

impl<'a> Crew<'a> {
    /// Starts this many workers, each with a gateway that prefers another node. They are on one host, or each has its own.
    pub(super) async fn start(
        scene: Scene<'a>,
        count: usize,
        on_one_host: bool,
    ) -> Result<Self, Failure> {
        let mut crew = Self {
            scene,
            names: (1..=count)
                .map(|number| format!("worker{number}"))
                .collect(),
            members: Vec::new(),
            sink: Sink::default(),
            position: 0,
            positions: BTreeMap::from([(0, 0)]),
            rollback: 0,
            complete: 0,
            line: 0,
        };
        let host = |index| if on_one_host { 1 } else { index + 1 };
        crew.hire_all(host).await?;
        Ok(crew)
    }

    /// Starts all workers, each on the host with the number that `host` answers for its index.
    pub(super) async fn hire_all(&mut self, host: impl Fn(usize) -> usize) -> Result<(), Failure> {
        self.members.clear();
        for (index, name) in self.names.clone().iter().enumerate() {
            let host = self.host(host(index));
            let gateway = self.gateway(index).await?;
            let (member, _) = self.hire(name, &host, gateway, index).await?;
            self.members.push(member);
        }
        Ok(())
    }

    /// The directory that serves as a worker's host.
    pub(super) fn host(&self, number: usize) -> PathBuf {
        self.scene.dir.join(format!("host{number}"))
    }

    /// All endpoints, beginning with this node's.
    pub(super) fn endpoints_from(&self, node: usize) -> Vec<String> {
        let mut endpoints = self.scene.endpoints.clone();
        let count = endpoints.len().max(1);
        endpoints.rotate_left(node % count);
        endpoints
    }

    /// Starts a gateway that prefers this node.
    pub(super) async fn gateway(&mut self, node: usize) -> Result<Gateway, Failure> {
        let endpoints = self.endpoints_from(node);
        let scene = &mut self.scene;
        Gateway::start(scene.children, &endpoints, scene.job.as_str(), &scene.dir).await
    }

    /// Starts a worker's process; also returns the last checkpoint that its files call complete.
    pub(super) async fn hire(
        &mut self,
        name: &str,
        host: &Path,
        gateway: Gateway,
        node: usize,
    ) -> Result<(Member, u64), Failure> {
        let place = Place {
            name,
            workers: &self.names,
            host,
            logs: &self.scene.dir,
        };
        let node = node % self.scene.endpoints.len().max(1);
        Member::start(self.scene.children, place, gateway, node).await
    }

    /// Gives every worker an order, and returns the answers.
    async fn all(&mut self, order: Order) -> Result<Vec<Said>, Failure> {
        let orders = self.members.iter_mut().map(|member| member.order(&order));
        try_join_all(orders).await
    }

    /// Feeds more items and begins a checkpoint: the initializer has begun it, and every worker has written its data.
    pub(super) async fn begin_checkpoint(&mut self) -> Result<u64, Failure> {
        let (from, to) = (self.position, self.position + ITEMS);
        for said in self.all(Order::Feed { from, to }).await? {
            if let Said::Fed { emissions } = said {
                self.sink.take(emissions);
            }
        }
        self.position = to;
        let rollback = self.rollback;
        let initializer = self
            .members
            .first_mut()
            .context("the demo's job has no workers")?;
        let id = match initializer.order(&Order::Begin { rollback }).await? {
            Said::Begun { id } => id,
            other => return Err(initializer.unexpected(&other)),
        };
        self.all(Order::Data { id }).await?;
        Ok(id)
    }

    /// Completes the checkpoint: every worker writes its id after the data, and is then told that it is complete.
    pub(super) async fn end_checkpoint(&mut self, id: u64) -> Result<(), Failure> {
        self.all(Order::Id { id }).await?;
        self.sink.commit(id);
        self.complete = id;
        self.positions.insert(id, self.position);
        let rollback = self.rollback;
        let commit = Order::Commit { id, rollback };
        if let Some(initializer) = self.members.first_mut() {
            initializer.order(&commit).await?;
        }
        let others = self.members.iter_mut().skip(1);
        try_join_all(others.map(|member| member.order(&commit))).await?;
        Ok(())
    }

    /// Goes on until the recovery line has advanced by this many checkpoints.
    pub(super) async fn work(&mut self, checkpoints: u64) -> Result<(), Failure> {
        let target = self.line + checkpoints;
        while self.line < target {
            let id = self.begin_checkpoint().await?;
            self.end_checkpoint(id).await?;
            self.look().await?;
            if self.sink.held() >= HELD_MAX {
                self.until_line(id).await?;
            }
        }
        Ok(())
    }

    /// Reads the recovery line once.
    pub(super) async fn look(&mut self) -> Result<(), Failure> {
        let line = match self
            .scene
            .client
            .line(&self.scene.job, Floor::Linearizable)
            .await
        {
            Ok(answer) => answer.line.map_or(0, |line| line.number),
            // The job exists only after its first bytes.
            Err(error) if error.rejected().is_some() => 0,
            Err(error) => return Err(error.into()),
        };
        self.line = line;
        self.sink.release(line);
        self.positions = self.positions.split_off(&self.sink.released());
        Ok(())
    }

    /// Waits until the cluster has all of the last complete checkpoint. The original's checkpoints do not wait for that: a worker
    /// that is lost before may lack one that the job goes back to.
    pub(super) async fn until_durable(&mut self) -> Result<(), Failure> {
        self.until_line(self.complete).await
    }

    /// Waits until the recovery line has reached a checkpoint.
    pub(super) async fn until_line(&mut self, id: u64) -> Result<(), Failure> {
        let deadline = Instant::now() + STEP_WITHIN;
        loop {
            self.look().await?;
            if self.line >= id {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let line = self.line;
                let message = format!(
                    "the recovery line did not reach checkpoint {id} in time: it is still at \
                     {line}"
                );
                return Err(Failure::new(Exit::Timeout, message)
                    .try_next(format!("see the logs in {}", self.scene.dir.display())));
            }
            time::sleep(ASK_EVERY).await;
        }
    }

    /// Rolls every worker, the source and the sink back to the initializer's last complete checkpoint; returns that, and how many
    /// results will come again.
    pub(super) async fn roll_back(&mut self) -> Result<(u64, usize), Failure> {
        let initializer = self
            .members
            .first_mut()
            .context("the demo's job has no workers")?;
        let id = match initializer.order(&Order::Recover).await? {
            Said::GoesBackTo { id } => id,
            other => return Err(initializer.unexpected(&other)),
        };
        let again = self.sink.roll_back(id);
        let again = again.map_err(|error| Failure::new(Exit::Verification, error.to_string()))?;
        let Some(position) = self.positions.get(&id).copied() else {
            let message = format!(
                "cannot roll back to checkpoint {id}: the demo recorded no input position for it"
            );
            return Err(Failure::new(Exit::Verification, message));
        };
        self.position = position;
        self.positions.retain(|at, _| *at <= id);
        self.rollback += 1;
        self.complete = id;
        self.all(Order::Rollback { id }).await?;
        Ok((id, again))
    }

    /// Makes one more checkpoint, releases all results, and returns the verdict.
    pub(super) async fn finish(mut self) -> Result<Verdict, Failure> {
        let id = self.begin_checkpoint().await?;
        self.end_checkpoint(id).await?;
        self.until_line(id).await?;
        let verdict = self.sink.validator.judge(&source::counts(self.position));
        for member in &self.members {
            member.kill(self.scene.children).await;
            member.gateway.kill(self.scene.children).await;
        }
        verdict.map_err(|fault| Failure::new(Exit::Verification, fault.to_string()))
    }
}
