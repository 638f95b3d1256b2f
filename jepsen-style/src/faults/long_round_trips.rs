//! The hosts are as far from each other as continents.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{Fault, Plan, Site, progress};
use crate::hosts::{delay::Delay, network};

const ROUND_TRIP: Duration = Duration::from_millis(300);

struct LongRoundTrips {
    /// One for each host.
    delays: Vec<Delay>,
}

pub(super) fn make(_: Plan<'_>) -> Box<dyn Fault> {
    Box::new(LongRoundTrips { delays: Vec::new() })
}

impl Fault for LongRoundTrips {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        progress::await_all_nodes(&site.cluster)?;
        for host in &site.hosts {
            self.delays.push(Delay::start(host, ROUND_TRIP / 2)?);
        }
        Ok(())
    }

    fn prove(&mut self, site: &mut Site) -> Result<String> {
        let (from, to) = (&site.hosts[0], &site.hosts[1]);
        let took = network::round_trip(from, to)?;
        let seen = format!("{} to {} and back: {took:.0?}", from.name, to.name);
        ensure!(took >= ROUND_TRIP, seen);
        Ok(seen)
    }

    fn check(&mut self, site: &mut Site) -> Result<()> {
        // Always with an election: a busy leader gets by even if its heartbeats time out.
        progress::check(site, true)
    }

    fn stop(&mut self, site: &mut Site) -> Result<()> {
        self.delays
            .drain(..)
            .zip(&site.hosts)
            .try_for_each(|(delay, host)| delay.stop(host))
    }
}
