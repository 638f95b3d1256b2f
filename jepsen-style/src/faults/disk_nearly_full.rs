//! All disks become 70 to 90 % full. They stay so for the rest of the round, under the other faults.

use anyhow::{Result, ensure};

use super::{Fault, Plan, Site};

struct NearlyFull {
    percents: Vec<u64>,
}

pub(super) fn make(plan: Plan<'_>) -> Box<dyn Fault> {
    let percents = (0..plan.hosts).map(|_| plan.dice.between(71, 89)).collect();
    Box::new(NearlyFull { percents })
}

impl Fault for NearlyFull {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        for (host, percent) in site.hosts.iter_mut().zip(&self.percents) {
            host.disk.full_percent = *percent;
            host.disk.adjust_ballast()?;
        }
        Ok(())
    }

    fn prove(&mut self, site: &mut Site) -> Result<String> {
        let mut seen = Vec::new();
        for host in &site.hosts {
            let (used, size) = host.disk.usage()?;
            let percent = (used * 100 + size / 2) / size;
            let how = format!("{}: {percent} % full", host.name);
            ensure!((70..=90).contains(&percent), "{how}");
            seen.push(how);
        }
        Ok(seen.join("; "))
    }

    fn stop(&mut self, _: &mut Site) -> Result<()> {
        Ok(())
    }
}
