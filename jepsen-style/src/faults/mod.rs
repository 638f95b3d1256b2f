//! What can be broken. One fault a file; [`KINDS`] is the list of all.
//!
//! A fault is not believed: each is proved by what can be seen from outside, and a run whose faults were not seen is worth nothing.

mod bad_sector;
mod corrupt_kept_log;
mod damaged_state;
mod disk_fails;
mod disk_full;
mod disk_hangs;
mod disk_nearly_full;
mod interrupted_snapshot;
mod kill;
mod leader_moves;
mod long_round_trips;
mod lossy_link;
mod member_removed;
mod members;
mod new_address;
mod old_copy;
mod partition;
mod pause;
mod power_loss;
mod progress;
mod removal;
mod restart;
mod rolling_restart;
mod slow_link;
mod slow_syncs;
mod state_hangs;
mod tagged;
mod wiped_disk;
mod wrong_clock;

use anyhow::{Result, bail};

use dos_jepsen::dice::Dice;

use crate::{cluster::Cluster, hosts::Host, verdict::Verdict};
use Needs::{Everything, Hosts, Network};
use partition::{bridge, dropping, halves, isolated, one_link, one_way, rejecting, star};

/// Something that is broken, and repaired later.
pub trait Fault {
    /// Breaks it.
    fn start(&mut self, site: &mut Site) -> Result<()>;
    /// Says how it can be seen that it is broken; fails when it cannot.
    fn prove(&mut self, site: &mut Site) -> Result<String>;
    /// Checks what the cluster promises during this fault; fails when a promise is broken.
    fn check(&mut self, _site: &mut Site) -> Result<()> {
        Ok(())
    }
    /// Repairs it, also when it was broken by half.
    fn stop(&mut self, site: &mut Site) -> Result<()>;
}

/// What faults are made on.
#[derive(Debug)]
pub struct Site {
    pub hosts: Vec<Host>,
    pub cluster: Cluster,
}

/// Which hosts a fault is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum On {
    One,
    Leader,
    Majority,
    All,
}

/// What a fault needs for itself. Two faults at once must not need the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// Process and disk of its hosts.
    Hosts,
    /// The network between all of them.
    Network,
    /// That nothing else is broken: it waits for what other faults could hold up for as long as they last, or takes data from a
    /// host, so that another loss beside it would be one of a majority.
    Everything,
}

/// A fault that is about to be made: on these hosts, as these dice say.
pub struct Plan<'a> {
    pub on: Vec<usize>,
    pub hosts: usize,
    pub dice: &'a mut Dice,
}

/// One kind of fault.
pub struct Kind {
    pub name: &'static str,
    pub on: On,
    pub needs: Needs,
    pub make: fn(Plan<'_>) -> Box<dyn Fault>,
}

const fn kind(
    name: &'static str,
    on: On,
    needs: Needs,
    make: fn(Plan<'_>) -> Box<dyn Fault>,
) -> Kind {
    Kind {
        name,
        on,
        needs,
        make,
    }
}

/// All kinds.
pub const KINDS: &[Kind] = &[
    kind("kill-one", On::One, Hosts, kill::make),
    kind("kill-leader", On::Leader, Hosts, kill::make),
    kind("kill-all", On::All, Hosts, kill::make),
    kind("pause-one", On::One, Hosts, pause::make),
    kind("pause-leader", On::Leader, Hosts, pause::make),
    kind("pause-all", On::All, Hosts, pause::make),
    kind("restart-one", On::One, Hosts, restart::make),
    kind("restart-leader", On::Leader, Hosts, restart::make),
    kind("restart-all", On::All, Hosts, restart::make),
    kind("leader-moves", On::Leader, Everything, leader_moves::make),
    kind("partition-leader", On::Leader, Network, |plan| {
        dropping(isolated(plan))
    }),
    kind("partition-halves", On::One, Network, |plan| {
        dropping(halves(plan))
    }),
    kind("partition-one-way", On::One, Network, |plan| {
        dropping(one_way(plan))
    }),
    kind("partition-bridge", On::One, Network, |plan| {
        dropping(bridge(plan))
    }),
    kind("partition-star", On::One, Network, |plan| {
        dropping(star(plan))
    }),
    kind("partition-reject", On::Leader, Everything, |plan| {
        rejecting(one_link(plan))
    }),
    kind("slow-link", On::Leader, Network, slow_link::make),
    kind("lossy-link", On::One, Network, lossy_link::make),
    kind("disk-full", On::One, Hosts, disk_full::make),
    kind("disk-fails", On::One, Everything, disk_fails::make),
    kind("disk-hangs", On::Leader, Hosts, disk_hangs::make),
    kind("state-hangs", On::Leader, Everything, state_hangs::make),
    kind(
        "rolling-restart",
        On::All,
        Everything,
        rolling_restart::make,
    ),
    kind(
        "corrupt-kept-log",
        On::One,
        Everything,
        corrupt_kept_log::make,
    ),
    kind("power-loss-one", On::One, Hosts, power_loss::make),
    kind("power-loss-leader", On::Leader, Hosts, power_loss::make),
    kind("power-loss-all", On::All, Hosts, power_loss::make),
    kind("old-copy", On::One, Everything, old_copy::make),
    kind("damaged-state", On::One, Everything, damaged_state::make),
    kind("wiped-disk", On::One, Everything, wiped_disk::make),
    kind("member-removed", On::One, Everything, member_removed::make),
    kind("new-address", On::One, Everything, new_address::make),
    kind("slow-syncs", On::Majority, Everything, slow_syncs::make),
    kind(
        "long-round-trips",
        On::All,
        Everything,
        long_round_trips::make,
    ),
    kind("wrong-clock", On::Leader, Everything, wrong_clock::make),
    kind(
        "disk-nearly-full",
        On::All,
        Everything,
        disk_nearly_full::make,
    ),
    kind(
        "removal-small",
        On::All,
        Everything,
        removal::of_small_commits,
    ),
    kind(
        "removal-large",
        On::All,
        Everything,
        removal::of_large_commits,
    ),
    kind("bad-sector-segment", On::One, Everything, |plan| {
        bad_sector::make(plan, bad_sector::In::Segment)
    }),
    kind("bad-sector-table", On::One, Everything, |plan| {
        bad_sector::make(plan, bad_sector::In::Table)
    }),
    kind(
        "interrupted-snapshot",
        On::One,
        Everything,
        interrupted_snapshot::make,
    ),
];

/// The kinds that a choice names: `all`, or names and their beginnings, separated by commas.
pub fn chosen(choice: &str) -> Result<Vec<&'static Kind>> {
    let mut chosen: Vec<&Kind> = Vec::new();
    for word in choice.split(',') {
        let is_named = |kind: &&Kind| match word {
            "all" => true,
            _ => {
                kind.name == word
                    || kind
                        .name
                        .strip_prefix(word)
                        .is_some_and(|rest| rest.starts_with('-'))
            }
        };
        let named: Vec<_> = KINDS.iter().filter(is_named).collect();
        if named.is_empty() {
            bail!("there is no fault {word:?}; `dos-jepsen faults` lists them");
        }
        chosen.extend(named);
    }
    chosen.sort_by_key(|kind| kind.name);
    chosen.dedup_by_key(|kind| kind.name);
    Ok(chosen)
}

/// Prints the list.
pub fn list() -> Verdict {
    for kind in KINDS {
        println!("{}", kind.name);
    }
    Verdict::Valid
}

/// The names of hosts, for messages.
pub fn names(site: &Site, on: &[usize]) -> String {
    let names: Vec<_> = on.iter().map(|at| &*site.hosts[*at].name).collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(choice: &str) -> Vec<&'static str> {
        chosen(choice)
            .unwrap()
            .iter()
            .map(|kind| kind.name)
            .collect()
    }

    #[test]
    fn faults_are_chosen_by_name_by_the_beginning_of_it_or_all_at_once() {
        assert_eq!(names("kill-one"), ["kill-one"]);
        assert_eq!(
            names("kill,kill-one"),
            ["kill-all", "kill-leader", "kill-one"]
        );
        assert_eq!(names("all").len(), KINDS.len());
        assert!(chosen("kil").is_err());
    }
}
