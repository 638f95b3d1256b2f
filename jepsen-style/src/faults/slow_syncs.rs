//! Every sync of a majority of the hosts takes up to a second and a half.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{Fault, Plan, Site, names, progress};

struct SlowSyncs {
    on: Vec<usize>,
    millis: u64,
    kills_leader: bool,
}

pub(super) fn make(plan: Plan<'_>) -> Box<dyn Fault> {
    Box::new(SlowSyncs {
        on: plan.on,
        millis: [400, 900, 1_500][plan.dice.place(3)],
        kills_leader: plan.dice.percent(50),
    })
}

impl Fault for SlowSyncs {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        progress::await_all_nodes(&site.cluster)?;
        self.on
            .iter()
            .try_for_each(|at| site.hosts[*at].preload.delay_syncs(self.millis))
    }

    fn prove(&mut self, site: &mut Site) -> Result<String> {
        // Every majority includes a slow disk.
        let almost = Duration::from_millis(self.millis * 9 / 10);
        site.cluster.wait(async {
            let (client, worker) = (site.cluster.client(0)?, "progress/w".parse()?);
            let answer = tokio::time::timeout(almost, client.open_worker(&worker, None)).await;
            ensure!(
                answer.is_err(),
                "a write was answered within {almost:?}: {answer:?}"
            );
            Ok(format!(
                "{}: a write takes more than {almost:?}",
                names(site, &self.on)
            ))
        })
    }

    fn check(&mut self, site: &mut Site) -> Result<()> {
        progress::check(site, self.kills_leader)
    }

    fn stop(&mut self, site: &mut Site) -> Result<()> {
        self.on
            .iter()
            .try_for_each(|at| site.hosts[*at].preload.delay_syncs(0))
    }
}
