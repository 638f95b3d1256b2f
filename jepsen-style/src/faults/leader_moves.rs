//! Leadership is handed over while clients write, as when it follows their commits. The old leader stays up, so streams must move.

use anyhow::{Context, Result};
use dos_cluster::domain::NodeId;

use super::{Fault, Plan, Site, members};

struct LeaderMoves(Option<NodeId>);

pub(super) fn make(_: Plan<'_>) -> Box<dyn Fault> {
    Box::new(LeaderMoves(None))
}

impl Fault for LeaderMoves {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        members::insist("leadership is handed over", site, |first| {
            let client = site.cluster.client(first)?;
            self.0 = Some(site.cluster.wait(client.transfer_leader(None))?);
            Ok(true)
        })
    }

    fn prove(&mut self, _: &mut Site) -> Result<String> {
        Ok(format!(
            "{} leads now",
            self.0.context("no other node leads")?
        ))
    }

    fn stop(&mut self, _: &mut Site) -> Result<()> {
        Ok(())
    }
}
