//! The leader's clock is a month ahead or behind. Nothing that is kept for a day may expire through that.

use std::{
    collections::BTreeMap,
    process::Command,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use dos_cluster::{
    client::{Effect, Floor, RemoveOptions},
    domain::{CheckpointId, WorkerRef},
};

use super::{Fault, Plan, Site, progress};
use crate::{cluster::Cluster, shell::run};

const MONTH_SECONDS: i64 = 30 * 24 * 3600;
/// Longer than a leader takes to look for what has expired.
const EXPIRES_WITHIN: Duration = Duration::from_secs(6);

struct WrongClock {
    on: usize,
    seconds: i64,
    /// A job of this fault alone.
    job: String,
}

pub(super) fn make(plan: Plan<'_>) -> Box<dyn Fault> {
    let sign = if plan.dice.percent(50) { 1 } else { -1 };
    Box::new(WrongClock {
        on: plan.on[0],
        seconds: sign * MONTH_SECONDS,
        job: format!("clock{}", plan.dice.between(0, 1 << 48)),
    })
}

impl WrongClock {
    /// Makes what could expire: a checkpoint before the recovery line, and a retired worker.
    async fn make_job(&self, cluster: &Cluster) -> Result<()> {
        let client = progress::patient_client(cluster)?;
        let retired: WorkerRef = format!("{}/retired", self.job).parse()?;
        let active: WorkerRef = format!("{}/active", self.job).parse()?;
        let (epoch, _) = client.open_worker(&active, None).await?;
        for number in 1..=2 {
            let id = CheckpointId {
                rollback_epoch: 0,
                number,
            };
            client
                .commit_checkpoint(&active, epoch, id, BTreeMap::new())
                .await?;
        }
        client.open_worker(&retired, None).await?;
        match client
            .remove_worker(&retired, RemoveOptions::new("wrong-clock"))
            .await
        {
            Err(error) if error.effect() == Effect::None => Err(error.into()),
            _ => Ok(()), // retired or not, it must stay
        }
    }

    async fn check_job(&self, cluster: &Cluster) -> Result<()> {
        let (client, job) = (progress::patient_client(cluster)?, self.job.parse()?);
        let workers = client
            .list_workers(Some(&job), Floor::Linearizable)
            .await?
            .workers
            .len();
        let checkpoints = client
            .list_checkpoints(&job, None, Floor::Linearizable)
            .await?
            .checkpoints
            .len();
        ensure!(
            (workers, checkpoints) == (2, 2),
            "job {job} has only {workers} of 2 workers and {checkpoints} of 2 checkpoints left"
        );
        Ok(())
    }
}

impl Fault for WrongClock {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        if self.seconds > 0 {
            site.cluster.wait(self.make_job(&site.cluster))?;
        }
        site.hosts[self.on].preload.shift_clock(self.seconds)
    }

    fn prove(&mut self, site: &mut Site) -> Result<String> {
        // The node's own time shows only when it logs, so another program reads the clock in the node's environment.
        let host = &site.hosts[self.on];
        let pid = host.node.pid().context("the node does not run")?;
        ensure!(
            host.preload.is_loaded_in(pid)?,
            "{} has the machine's clock",
            host.name
        );
        let mut date = Command::new("date");
        host.preload.apply(date.arg("+%s"));
        let there: i64 = run(&mut date)?.trim().parse()?;
        let off = there - i64::try_from(SystemTime::UNIX_EPOCH.elapsed()?.as_secs())?;
        let seen = format!("{}: the clock is off by {off} s", host.name);
        ensure!(off.abs_diff(self.seconds) < 60, seen);
        Ok(seen)
    }

    fn check(&mut self, site: &mut Site) -> Result<()> {
        progress::check(site, false)?;
        if self.seconds < 0 {
            // What is made now looks old once the clock is right again.
            site.cluster.wait(self.make_job(&site.cluster))?;
            self.stop(site)?;
        }
        std::thread::sleep(EXPIRES_WITHIN);
        site.cluster.wait(self.check_job(&site.cluster))
    }

    fn stop(&mut self, site: &mut Site) -> Result<()> {
        site.hosts[self.on].preload.shift_clock(0)
    }
}
