//! Restarts one node after the other, and waits for nothing but `/readyz` in between, as the manual
//! says. A node that is ready must have what it missed, and appends must go on all the time.

use anyhow::{Context, Result, ensure};

use super::{
    Fault, Plan, Site, names, progress,
    tagged::{LARGE_COMMIT_BYTES, Tagged},
};

/// What each node misses, besides the workloads' appends.
const MISSED_BYTES: usize = 2 << 20;

struct RollingRestart {
    order: Vec<usize>,
    worker: Tagged,
}

pub(super) fn make(plan: Plan<'_>) -> Box<dyn Fault> {
    let mut order = plan.on;
    plan.dice.shuffle(&mut order);
    Box::new(RollingRestart {
        order,
        worker: Tagged::new(plan.dice, 1),
    })
}

impl Fault for RollingRestart {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        site.hosts.iter().try_for_each(progress::await_ready)?;
        site.hosts[self.order[0]].terminate()
    }

    fn prove(&mut self, site: &mut Site) -> Result<String> {
        let first = &site.hosts[self.order[0]];
        ensure!(!first.is_ready(), "{} still answers", first.name);
        Ok(format!(
            "{}: the first has stopped",
            names(site, &self.order)
        ))
    }

    fn check(&mut self, site: &mut Site) -> Result<()> {
        let cluster = &site.cluster;
        for at in &self.order {
            let host = &mut site.hosts[*at];
            if host.node.is_running() {
                host.terminate()?;
            }
            let written = cluster.wait(self.worker.write(
                cluster,
                MISSED_BYTES,
                4 * LARGE_COMMIT_BYTES,
            ));
            written.with_context(|| format!("appends fail without {}", host.name))?;
            let leader = progress::await_leader(cluster)?;
            let missed = progress::applied_at(cluster, &leader)?;

            host.start()?;
            progress::await_ready(host)?;
            let has = progress::applied_at(cluster, &host.name)?;
            ensure!(
                has >= missed,
                "{} is ready with {has} of {missed} entries",
                host.name
            );
        }
        Ok(())
    }

    fn stop(&mut self, site: &mut Site) -> Result<()> {
        site.hosts
            .iter_mut()
            .try_for_each(|host| host.restart_if_ended())?;
        self.worker.remove(site)
    }
}
