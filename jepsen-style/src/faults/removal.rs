//! A worker with much of the data is removed. Its commits lie between those of a worker that stays,
//! so the nodes must compact their files to return the space.

use std::time::Duration;

use anyhow::{Context, Result};

use super::{
    Fault, Plan, Site, members,
    tagged::{LARGE_COMMIT_BYTES, SAMPLE_BYTES, Tagged},
};
use crate::hosts::{Host, node::await_some, stored::bytes_of};

const SMALL_COMMIT_BYTES: usize = 3800;
const STORED_WITHIN: Duration = Duration::from_secs(60);
/// The manual's promise.
const FREED_WITHIN: Duration = Duration::from_mins(5);
/// A small store under load may waste a quarter of its space. The rest allows for the sampling.
const WASTE_PERCENT_MAX: u64 = 28;
/// A search of all files takes processor time from the nodes.
const SEARCH_EVERY: Duration = Duration::from_millis(200);

struct Removal {
    removed: Tagged,
    kept: Tagged,
    commit_bytes: usize,
    bytes: u64,
}

pub(super) fn of_small_commits(plan: Plan<'_>) -> Box<dyn Fault> {
    make(plan, SMALL_COMMIT_BYTES, 96)
}

pub(super) fn of_large_commits(plan: Plan<'_>) -> Box<dyn Fault> {
    make(plan, LARGE_COMMIT_BYTES, 24)
}

fn make(plan: Plan<'_>, commit_bytes: usize, journals: usize) -> Box<dyn Fault> {
    Box::new(Removal {
        removed: Tagged::new(plan.dice, journals),
        kept: Tagged::new(plan.dice, journals / 6),
        commit_bytes,
        bytes: 0,
    })
}

impl Removal {
    /// Waits until the removed worker's bytes and all bytes in a node's state meet a condition.
    fn await_bytes(
        &self,
        host: &Host,
        what: &str,
        within: Duration,
        is_met: impl Fn(u64, u64) -> bool,
    ) -> Result<String> {
        let mut seen = String::new();
        let waited = await_some(what, within, || {
            std::thread::sleep(SEARCH_EVERY);
            let files = host.disk.files(&["state", "snapshots"])?;
            let (mut own, all) = (0, bytes_of(&files));
            for file in files.values() {
                own += (self.removed.offsets_in(file)?.len() * SAMPLE_BYTES) as u64;
            }
            seen = format!(
                "{}: {} of {} MiB are the worker's",
                host.name,
                own >> 20,
                all >> 20
            );
            Ok(is_met(own, all).then_some(()))
        });
        waited.with_context(|| seen.clone())?;
        Ok(seen)
    }
}

impl Fault for Removal {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        members::wait_for_all(site)?;
        // About half of all data, as far as a nearly full disk has room for that.
        let stored = bytes_of(&site.hosts[0].disk.files(&["state", "snapshots"])?);
        self.bytes = stored.clamp(24 << 20, 96 << 20);

        let (cluster, bytes) = (&site.cluster, usize::try_from(self.bytes)?);
        cluster.wait(async {
            tokio::try_join!(
                self.removed.write(cluster, bytes, self.commit_bytes),
                self.kept.write(cluster, bytes / 6, self.commit_bytes),
            )
        })?;
        Ok(())
    }

    fn prove(&mut self, site: &mut Site) -> Result<String> {
        let mut seen = Vec::new();
        for host in &site.hosts {
            let is_stored = |own, _| own >= self.bytes * 9 / 10;
            seen.push(self.await_bytes(host, "the worker is stored", STORED_WITHIN, is_stored)?);
        }
        self.removed.remove(site)?;
        Ok(format!("before the removal, {}", seen.join("; ")))
    }

    fn check(&mut self, site: &mut Site) -> Result<()> {
        for host in &site.hosts {
            let is_freed = |own, all| own * 100 <= all * WASTE_PERCENT_MAX;
            self.await_bytes(host, "the space returns", FREED_WITHIN, is_freed)?;
            self.kept.verify(&site.cluster, host)?;
        }
        Ok(())
    }

    /// The nemesis reports a node that has exited meanwhile.
    fn stop(&mut self, site: &mut Site) -> Result<()> {
        self.removed.remove(site)?;
        self.kept.remove(site)
    }
}
