//! The machines of a run. Each host has a network namespace, a disk and a node's process of its own.

pub mod certs;
pub mod delay;
pub mod disk;
pub mod leftovers;
pub mod namespace;
pub mod network;
pub mod node;
pub mod preload;
pub mod stored;
pub mod torn_writes;

use std::{net::Ipv4Addr, path::Path};

use anyhow::{Context, Result, bail};

use disk::Disk;
use namespace::Namespace;
use node::Node;
use preload::Preload;

/// One machine.
#[derive(Debug)]
pub struct Host {
    pub name: String,
    pub ip: Ipv4Addr,
    pub namespace: Namespace,
    pub disk: Disk,
    pub node: Node,
    pub preload: Preload,
}

/// What makes hosts needs these programs, and root.
const PROGRAMS: [(&str, &str); 10] = [
    ("cc", "gcc"),
    ("iptables", "iptables"),
    ("ip", "iproute2"),
    ("tc", "iproute2"),
    ("nft", "nftables"),
    ("nsenter", "util-linux"),
    ("mount", "mount"),
    ("fsfreeze", "util-linux"),
    ("mkfs.ext4", "e2fsprogs"),
    ("perl", "perl-base"),
];

/// Whether hosts can be made here; else what to do.
pub fn check_machine() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!(
            "hosts of their own need root: network namespaces and mounts; run this as root, or with sudo"
        );
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_there =
        |program: &str| std::env::split_paths(&path).any(|dir| dir.join(program).exists());
    let missing: Vec<_> = PROGRAMS
        .iter()
        .filter(|(program, _)| !is_there(program))
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    let programs: Vec<_> = missing.iter().map(|(program, _)| *program).collect();
    let packages: Vec<_> = missing.iter().map(|(_, package)| *package).collect();
    bail!(
        "missing: {}; install them: apt-get install {}",
        programs.join(", "),
        packages.join(" ")
    );
}

/// Makes `count` hosts with a network, and the namespace of the clients.
pub fn make(count: u8, program: &Path, dir: &Path) -> Result<(Vec<Host>, Namespace)> {
    let run = std::process::id();
    let prefix = leftovers::prefix_of(run);
    let clients = Namespace::add(format!("{prefix}clients"))?;
    network::make_switch(&clients)?;
    let mut hosts = Vec::new();
    for number in 1..=count {
        let name = format!("n{number}");
        let host = || -> Result<Host> {
            let namespace = Namespace::add(format!("{prefix}{name}"))?;
            let ip = network::address(number);
            network::connect(&clients, &namespace, &name, ip)?;
            let disk = Disk::make(
                dir.join(format!("{name}.disk")),
                leftovers::dir_of(run).join(&name),
            )?;
            let node = Node::new(program, dir.join(format!("{name}.log")));
            Ok(Host {
                name: name.clone(),
                ip,
                namespace,
                disk,
                node,
                preload: Preload::make(&dir.join(format!("{name}.preload")))?,
            })
        };
        hosts.push(host().with_context(|| format!("cannot make host {name}"))?);
    }
    Ok((hosts, clients))
}
