//! While one node is away, a bit flips in the log that another one keeps for it. That node is then
//! restarted. It must repair its log and its state, because the cluster has no majority without it.

use std::{
    os::unix::fs::{FileExt, MetadataExt},
    time::Duration,
};

use anyhow::{Context, Result};

use super::{
    Fault, Plan, Site, members, progress,
    tagged::{LARGE_COMMIT_BYTES, Tagged},
};
use crate::hosts::{node::await_some, stored::Stored};

const WITHIN: Duration = Duration::from_secs(90);
/// More than a segment, so that one with these bytes is not the newest.
const WRITTEN_BYTES: usize = 5 << 20;
const ATTEMPTS_MAX: usize = 8;

struct CorruptKeptLog {
    on: usize,
    away: usize,
    worker: Tagged,
    corrupt: Option<Stored>,
}

pub(super) fn make(plan: Plan<'_>) -> Box<dyn Fault> {
    Box::new(CorruptKeptLog {
        on: plan.on[0],
        away: (plan.on[0] + 1) % plan.hosts,
        worker: Tagged::new(plan.dice, 1),
        corrupt: None,
    })
}

impl CorruptKeptLog {
    /// Flips a bit of the worker's in the log of a stopped node, if two segments have any. The state
    /// then has all entries of the older one.
    fn flip(&mut self, site: &Site) -> Result<()> {
        let mut segments = Vec::from_iter(site.hosts[self.on].disk.files(&["log"])?.into_values());
        segments.retain(|it| it.has_extension("log"));
        segments.sort_by(|one, other| one.path.cmp(&other.path));
        let mut tagged = Vec::new();
        for segment in segments {
            let offsets = self.worker.offsets_in(&segment)?;
            tagged.extend(offsets.first().map(|at| (segment, *at)));
        }

        tagged.pop();
        if let Some((segment, at)) = tagged.pop() {
            let mut byte = [0];
            segment.file.read_exact_at(&mut byte, at)?;
            let file = std::fs::File::options().write(true).open(&segment.path)?;
            file.write_all_at(&[byte[0] ^ 4], at)?;
            file.sync_data()?;
            self.corrupt = Some(segment);
        }
        Ok(())
    }
}

impl Fault for CorruptKeptLog {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        members::wait_for_all(site)?;
        site.hosts.iter().try_for_each(progress::await_ready)?;
        site.hosts[self.away].node.kill()?;

        // A purge may take the segments first.
        for _ in 0..ATTEMPTS_MAX {
            let cluster = &site.cluster;
            cluster.wait(
                self.worker
                    .write(cluster, WRITTEN_BYTES, 4 * LARGE_COMMIT_BYTES),
            )?;
            // Then it has applied them, and its stop writes them to the state.
            self.worker.verify(cluster, &site.hosts[self.on])?;
            site.hosts[self.on].terminate()?;
            self.flip(site)?;

            let host = &mut site.hosts[self.on];
            host.node.has_bad_sector(self.corrupt.is_some());
            host.start()?;
            if self.corrupt.is_some() {
                break;
            }
        }
        Ok(())
    }

    fn prove(&mut self, _: &mut Site) -> Result<String> {
        let corrupt = self
            .corrupt
            .as_ref()
            .context("the log has none of the bytes")?;
        Ok(format!("a bit of {} has flipped", corrupt.path.display()))
    }

    fn check(&mut self, site: &mut Site) -> Result<()> {
        progress::check(site, false)?;
        let host = &site.hosts[self.on];
        self.worker.verify(&site.cluster, host)?;

        let corrupt = self.corrupt.as_ref().context("nothing is corrupt")?;
        await_some("the corrupt file has no name any more", WITHIN, || {
            Ok((corrupt.file.metadata()?.nlink() == 0).then_some(()))
        })
    }

    fn stop(&mut self, site: &mut Site) -> Result<()> {
        self.corrupt = None;
        site.hosts
            .iter_mut()
            .try_for_each(|host| host.restart_if_ended())?;
        site.hosts.iter().try_for_each(progress::await_ready)?;
        site.hosts[self.on].node.has_bad_sector(false);
        self.worker.remove(site)
    }
}
