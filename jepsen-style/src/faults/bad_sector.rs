//! A sector in a file of a node's state cannot be read: each try fails with EIO. The node must get
//! the data from the others, and stop using the file.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dos_jepsen::dice::Dice;

use super::{
    Fault, Plan, Site, members,
    tagged::{LARGE_COMMIT_BYTES, Tagged},
};
use crate::hosts::{Host, node::await_some, stored::Files};

const WITHIN: Duration = Duration::from_secs(90);
const SEARCH_EVERY: Duration = Duration::from_millis(100);

/// Which kind of file has the sector.
#[derive(Clone, Copy)]
pub(super) enum In {
    /// The bytes of journals. The node must stay up.
    Segment,
    /// A table of RocksDB. The node may exit once, so that its next start refills it.
    Table,
}

struct BadSector {
    on: usize,
    target: In,
    worker: Tagged,
    dice: Dice,
    broken: Files,
}

pub(super) fn make(plan: Plan<'_>, target: In) -> Box<dyn Fault> {
    Box::new(BadSector {
        on: plan.on[0],
        target,
        worker: Tagged::new(plan.dice, 1),
        dice: Dice::new(plan.dice.number(), "bad sector"),
        broken: Files::new(),
    })
}

impl BadSector {
    /// Breaks a sector that holds live data, if there is one in a file that only the state uses.
    fn break_one(&mut self, host: &Host) -> Result<()> {
        let mut files = Vec::from_iter(host.disk.files(&["state"])?);
        let log = host.disk.files(&["log"])?;
        files.retain(|(inode, _)| !log.contains_key(inode));
        self.dice.shuffle(&mut files);

        for (inode, file) in files {
            let offsets = match self.target {
                In::Segment if file.has_extension("blob") => self.worker.offsets_in(&file)?,
                In::Table if file.has_extension("sst") => vec![0],
                _ => continue,
            };
            if !offsets.is_empty() {
                file.break_sector(*self.dice.pick(&offsets))?;
                self.broken.insert(inode, file);
                break;
            }
        }
        Ok(())
    }

    fn is_in_use(&self, host: &Host) -> Result<bool> {
        std::thread::sleep(SEARCH_EVERY);
        let files = host.disk.files(&["state", "snapshots"])?;
        Ok(self.broken.keys().any(|inode| files.contains_key(inode)))
    }

    /// The log may recycle a file that the state has given up, and a disk remaps a bad sector that
    /// is overwritten.
    fn mend(&mut self) -> Result<()> {
        let broken = std::mem::take(&mut self.broken);
        broken.values().try_for_each(|file| file.mend_sector())
    }
}

impl Fault for BadSector {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        let cluster = &site.cluster;
        cluster.wait(self.worker.write(cluster, 2 << 20, LARGE_COMMIT_BYTES))?;
        members::wait_for_all(site)?;
        site.hosts[self.on].node.has_bad_sector(true);
        Ok(())
    }

    fn prove(&mut self, site: &mut Site) -> Result<String> {
        let host = &site.hosts[self.on];
        await_some("a read of the node fails", WITHIN, || {
            let is_in_use = self.is_in_use(host)?;
            if let Some(file) = self.broken.values().find(|it| it.has_failed_a_read()) {
                return Ok(Some(format!(
                    "a read of {} has failed",
                    file.path.display()
                )));
            }
            if is_in_use {
                // This read is meant to fail, unless a scrub or a compaction comes first.
                self.worker.read(&site.cluster, host, 0).ok();
            } else {
                self.mend()?;
                self.break_one(host)?;
            }
            Ok(None)
        })
    }

    fn check(&mut self, site: &mut Site) -> Result<()> {
        let host = &mut site.hosts[self.on];
        let mut may_exit = matches!(self.target, In::Table);
        let replaced = await_some("the file with the bad sector is replaced", WITHIN, || {
            if let Some(status) = host.node.ended()? {
                host.node.loses_synced_data();
                host.start()?;
                ensure!(
                    std::mem::take(&mut may_exit),
                    "{} has ended: {status}",
                    host.name
                );
            }
            let is_refilling = host.disk.data_dir().join("REFILL").exists();
            Ok((!self.is_in_use(host)? && !is_refilling).then_some(()))
        });
        replaced.with_context(|| format!("{:?}", self.broken))?;
        self.mend()?;

        self.worker.verify(&site.cluster, host)
    }

    /// The nemesis reports a node that has exited meanwhile.
    fn stop(&mut self, site: &mut Site) -> Result<()> {
        self.mend()?;
        site.hosts[self.on].node.has_bad_sector(false);
        self.worker.remove(site)
    }
}
