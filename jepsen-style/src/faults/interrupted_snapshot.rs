//! A node is killed while it receives a snapshot. It then installs a newer one that reuses files of
//! the first, and loses its power. Those files must be on its disk.

use std::{
    collections::BTreeMap, fs, io::Read, os::unix::fs::MetadataExt, path::PathBuf, time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use dos_cluster::pb;

use super::{
    Fault, Plan, Site, members,
    tagged::{LARGE_COMMIT_BYTES, Tagged},
};
use crate::hosts::{
    Host, network,
    node::await_some,
    stored::{Files, bytes_of},
};

const WITHIN: Duration = Duration::from_secs(90);
/// An election or a compaction between the two snapshots may leave them without a common file.
const ATTEMPTS: usize = 4;
/// The node misses at least this much, and is killed when it has received half of that.
const MISSED_BYTES: usize = 20 << 20;
const STEP_BYTES: usize = 2 << 20;
/// Slow enough for the kill to come during the transfer.
const LINK_MEGABITS: u64 = 80;

struct InterruptedSnapshot {
    on: usize,
    worker: Tagged,
    /// The reused files in the state, and their checksums before the power cut.
    reused: BTreeMap<PathBuf, u32>,
}

pub(super) fn make(plan: Plan<'_>) -> Box<dyn Fault> {
    Box::new(InterruptedSnapshot {
        on: plan.on[0],
        worker: Tagged::new(plan.dice, 8),
        reused: BTreeMap::new(),
    })
}

fn status(site: &Site, at: usize) -> Result<pb::StatusResponse> {
    let (cluster, name) = (&site.cluster, &site.hosts[at].name);
    await_some("the node answers", WITHIN, || {
        Ok(cluster.wait(cluster.status(name)).ok())
    })
}

fn leader(site: &Site) -> Result<usize> {
    await_some("there is a leader", WITHIN, || {
        let name = site.cluster.wait(site.cluster.leader());
        Ok(site
            .hosts
            .iter()
            .position(|host| Some(&*host.name) == name.as_deref()))
    })
}

/// A leader offers the same snapshot again until it is restarted. Only a snapshot of the same node
/// has the same files, so that node must lead again.
fn restart_as_leader(site: &mut Site, at: usize) -> Result<()> {
    let member = members::find(site, at)?.context("the leader is no member")?;
    site.hosts[at].node.kill()?;
    site.hosts[at].start()?;

    members::insist("the sender leads again", site, |first| {
        if leader(site)? != at {
            let client = site.cluster.client(first)?;
            site.cluster.wait(client.transfer_leader(Some(member)))?;
        }
        Ok(true)
    })
}

/// The segments of unfinished snapshots that have come over the network.
fn received(host: &Host) -> Result<Files> {
    let mut files = host.disk.files(&["snapshots"])?;
    files.retain(|_, it| {
        it.has_extension("blob")
            && it.path.to_string_lossy().contains("/incoming")
            && it.file.metadata().is_ok_and(|it| it.nlink() == 1)
    });
    Ok(files)
}

/// Starts the node, and kills it in the middle of a snapshot.
fn interrupt(host: &mut Host) -> Result<Files> {
    network::limit_towards(host, Some(LINK_MEGABITS))?;
    let killed = host.start().and_then(|()| {
        await_some("a part of a snapshot arrives", WITHIN, || {
            Ok((bytes_of(&received(host)?) >= MISSED_BYTES as u64 / 2).then_some(()))
        })?;
        host.node.kill()
    });
    network::limit_towards(host, None)?;
    killed?;
    received(host)
}

impl InterruptedSnapshot {
    /// Writes until the leader's status meets a condition.
    fn write_until(
        &mut self,
        site: &Site,
        is_met: impl Fn(pb::StatusResponse) -> bool,
    ) -> Result<()> {
        await_some("the leader compacts its log", WITHIN, || {
            let cluster = &site.cluster;
            cluster.wait(self.worker.write(cluster, STEP_BYTES, LARGE_COMMIT_BYTES))?;
            Ok(is_met(status(site, leader(site)?)?).then_some(()))
        })
    }

    /// Has the node receive both snapshots, and notes the files that its state has from the first.
    fn transfer_twice(&mut self, site: &mut Site) -> Result<()> {
        members::wait_for_all(site)?;
        let host = &mut site.hosts[self.on];
        host.node.kill()?;
        host.disk.remount_ordinary()?;

        let missed = status(site, leader(site)?)?.last_log_index;
        let cluster = &site.cluster;
        cluster.wait(self.worker.write(cluster, MISSED_BYTES, LARGE_COMMIT_BYTES))?;
        let written = status(site, leader(site)?)?.last_log_index;
        self.write_until(site, |it| {
            it.purged_index > missed && it.snapshot_index >= written
        })?;
        let sender = leader(site)?;
        let first = interrupt(&mut site.hosts[self.on])?;

        let interrupted = status(site, sender)?.snapshot_index;
        self.write_until(site, |it| it.snapshot_index > interrupted)?;
        restart_as_leader(site, sender)?;
        site.hosts[self.on].start()?;
        await_some("the node installs the newer snapshot", WITHIN, || {
            Ok((status(site, self.on)?.snapshot_index > interrupted).then_some(()))
        })?;

        for (inode, stored) in site.hosts[self.on].disk.files(&["state"])? {
            if first.get(&inode).is_some_and(|it| it.bytes == stored.bytes) {
                let mut bytes = Vec::new();
                (&stored.file).read_to_end(&mut bytes)?;
                self.reused.insert(stored.path, crc32c::crc32c(&bytes));
            }
        }
        Ok(())
    }
}

impl Fault for InterruptedSnapshot {
    fn start(&mut self, site: &mut Site) -> Result<()> {
        for _ in 0..ATTEMPTS {
            self.transfer_twice(site)?;
            if !self.reused.is_empty() {
                return site.hosts[self.on].disk.power_switch()?.cut();
            }
        }
        bail!("no newer snapshot has reused a file in {ATTEMPTS} attempts")
    }

    fn prove(&mut self, site: &mut Site) -> Result<String> {
        let host = &mut site.hosts[self.on];
        ensure!(
            host.disk.write_unsynced().is_err(),
            "{} still takes writes",
            host.name
        );
        host.node.kill()?;
        host.disk.revive()?;

        let (name, files) = (&host.name, self.reused.len());
        Ok(format!(
            "{name}: the power was cut with {files} reused files in its state"
        ))
    }

    fn check(&mut self, site: &mut Site) -> Result<()> {
        // A compaction may have removed a file just before the cut.
        for (path, checksum) in self.reused.iter().filter(|(path, _)| path.exists()) {
            let is_same = crc32c::crc32c(&fs::read(path)?) == *checksum;
            ensure!(is_same, "{} was not durable", path.display());
        }

        let host = &mut site.hosts[self.on];
        host.start()?;
        self.worker.verify(&site.cluster, host)
    }

    fn stop(&mut self, site: &mut Site) -> Result<()> {
        let host = &mut site.hosts[self.on];
        if self.reused.is_empty() || !host.node.is_running() {
            // The fault has failed half way, and the disk may have the other mount options.
            host.node.kill()?;
            host.disk.unmount()?;
            host.disk.mount()?;
            host.start()?;
        }
        self.worker.remove(site)
    }
}
