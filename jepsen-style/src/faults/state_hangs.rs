//! The leader's `state/` hangs, as if it had a disk of its own, while its log goes on. The node must
//! say that it is not ready, and another one must lead and acknowledge appends.

use std::time::Duration;

use anyhow::Result;

use super::{
    Fault, Plan, Site, progress,
    tagged::{LARGE_COMMIT_BYTES, Tagged},
};
use crate::hosts::node::await_some;

const WITHIN: Duration = Duration::from_secs(90);
const LOOK_EVERY: Duration = Duration::from_millis(100);

struct StateHangs {
    on: usize,
    worker: Tagged,
}

pub(super) fn make(plan: Plan<'_>) -> Box<dyn Fault> {
    Box::new(StateHangs {
        on: plan.on[0],
        worker: Tagged::new(plan.dice, 1),
    })
}

impl Fault for StateHangs {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        site.hosts.iter().try_for_each(progress::await_ready)?;
        site.hosts[self.on].preload.hang_state(true)?;
        // The state syncs when it takes in a new segment of the log.
        let cluster = &site.cluster;
        cluster.wait(self.worker.write(cluster, 6 << 20, 4 * LARGE_COMMIT_BYTES))
    }

    fn prove(&mut self, site: &mut Site) -> Result<String> {
        let host = &site.hosts[self.on];
        await_some("a sync of the state hangs", WITHIN, || {
            Ok((host.preload.hung_syncs()? > 0).then_some(()))
        })?;
        Ok(format!("{}: a sync of the state hangs", host.name))
    }

    fn check(&mut self, site: &mut Site) -> Result<()> {
        let (cluster, host) = (&site.cluster, &site.hosts[self.on]);
        await_some(
            "the node is not ready, and another one leads",
            WITHIN,
            || {
                std::thread::sleep(LOOK_EVERY);
                let leader = cluster.wait(cluster.leader());
                Ok(leader.filter(|leader| **leader != *host.name && !host.is_ready()))
            },
        )?;
        progress::check(site, false)
    }

    fn stop(&mut self, site: &mut Site) -> Result<()> {
        let host = &site.hosts[self.on];
        host.preload.hang_state(false)?;
        progress::await_ready(host)?;
        self.worker.remove(site)
    }
}
