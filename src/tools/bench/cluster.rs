//! The cluster to measure: an existing one, or new servers on this machine that are removed afterwards.

use std::path::{Path, PathBuf};

use super::{
    cold,
    usage::{self, Usage},
};
use crate::{
    client::Client,
    console::{Context, Failure, exit},
    env::{fs, rng},
    storage::identity::parts,
    tools::{
        demo,
        dev::{self, DevNode, Layout},
    },
};

/// A cluster, and how to control its servers.
#[derive(Debug)]
pub(super) struct Cluster {
    context: Context,
    /// Client addresses.
    pub(super) endpoints: Vec<String>,
    /// Addresses for legacy workers.
    pub(super) legacy: Vec<String>,
    servers: Option<Servers>,
}

/// Servers that this command has started.
#[derive(Debug)]
pub(super) struct Servers {
    dir: PathBuf,
    layout: Layout,
    nodes: Vec<DevNode>,
}

impl Cluster {
    /// Uses the cluster that the command line names.
    pub(super) fn given(context: &Context, legacy: &[String]) -> Self {
        Self {
            context: context.clone(),
            endpoints: context.endpoints.clone(),
            legacy: legacy.to_vec(),
            servers: None,
        }
    }

    /// Prepares this many new servers, to be started in a directory of their own; without one, in a temporary directory.
    pub(super) fn fresh(
        context: &Context,
        dir: Option<&Path>,
        nodes: u16,
    ) -> Result<Self, Failure> {
        let dir = dir.map_or_else(temporary, Path::to_owned);
        // The directory is removed with the servers, so it must be empty.
        if fs::list_content(&dir).is_ok_and(|names| !names.is_empty()) {
            let message = format!("cannot start servers in {}: it is not empty", dir.display());
            return Err(Failure::usage(message).try_next("a --dir that does not exist yet"));
        }
        let servers = Servers {
            layout: Layout::open(&dir, Some(nodes), None)?,
            dir,
            nodes: Vec::new(),
        };
        Ok(Self {
            context: context.with_identity(None),
            endpoints: servers.layout.endpoints(),
            legacy: servers.layout.legacy_addresses(),
            servers: Some(servers),
        })
    }

    /// Gives certificates to the servers that this command will start, and to their clients.
    pub(super) fn secure(&mut self, make: super::MakeCertificates) -> Result<(), Failure> {
        if let Some(servers) = &mut self.servers {
            let (nodes, admin) = make(&servers.dir.join("certs"))?;
            servers.layout.certs = Some(nodes);
            self.context = self.context.with_identity(Some(admin));
        }
        Ok(())
    }

    /// Gives more flags to the servers that this command has started, from their next start on.
    pub(super) fn set_flags(&mut self, flags: &[std::ffi::OsString]) {
        if let Some(servers) = &mut self.servers {
            servers.layout.flags = flags.into();
        }
    }

    /// The certificate of its clients.
    pub(super) fn identity(&self) -> Option<&Path> {
        self.context.identity.as_deref()
    }

    /// Starts the servers, if this command has any of its own.
    pub(super) async fn start(&mut self) -> Result<(), Failure> {
        if let Some(servers) = &mut self.servers {
            dev::start_cluster(&self.context, &servers.layout, &mut servers.nodes).await?;
        }
        Ok(())
    }

    /// A client with connections of its own.
    pub(super) fn client(&self) -> Result<Client, Failure> {
        self.context.client_of(&self.endpoints)
    }

    /// Stops the servers that were started, and removes their data.
    pub(super) async fn end(self) -> Result<(), Failure> {
        let Some(mut servers) = self.servers else {
            return Ok(());
        };
        dev::stop_all(&mut servers.nodes, &self.context).await;
        let dir = &servers.dir;
        parts::clear(dir).map_err(|error| Failure::error(error.to_string()))
    }

    /// Whether this command has started the servers, and so may kill and wipe them.
    pub(super) fn is_ours(&self) -> bool {
        self.servers.is_some()
    }

    /// A path for this command's own files, which does not exist yet.
    pub(super) fn scratch(&self) -> PathBuf {
        let servers = self.servers.as_ref();
        servers.map_or_else(temporary, |servers| servers.dir.join("scratch"))
    }

    /// Restarts the servers in order, and drops the page cache of their files, so that whatever is read next comes from the disk.
    pub(super) async fn restart_cold(&mut self) -> Result<(), Failure> {
        let Some(servers) = &mut self.servers else {
            return Ok(());
        };
        dev::stop_all(&mut servers.nodes, &self.context).await;
        servers.nodes.clear();
        dev::start_cluster(&self.context, &servers.layout, &mut servers.nodes).await?;
        let dir = &servers.dir;
        cold::drop_cached(dir).map_err(|error| exit::cannot("drop the page cache for", dir, &error))
    }

    /// The number of the server that leads.
    pub(super) async fn leader(&self, client: &Client) -> Result<usize, Failure> {
        let status = client.status().await?;
        let mut servers = self.endpoints.iter();
        let leader = servers.position(|address| *address == status.leader_address);
        leader.map(|index| index + 1).ok_or_else(|| {
            Failure::error("the servers report no leader").try_next("the same command again")
        })
    }

    /// Kills one of the servers with `kill -9`.
    pub(super) async fn kill(&mut self, number: usize) -> Result<(), Failure> {
        let (_, node) = self.server(number)?;
        node.kill_9().await;
        Ok(())
    }

    /// Starts a killed server again.
    pub(super) fn start_again(&mut self, number: usize) -> Result<(), Failure> {
        let (layout, node) = self.server(number)?;
        *node = DevNode::start(layout, number)?;
        Ok(())
    }

    /// Removes all data of a killed server.
    pub(super) fn wipe(&mut self, number: usize) -> Result<(), Failure> {
        let (layout, _) = self.server(number)?;
        let dir = layout.path(number, "");
        fs::remove_dir_all(&dir).map_err(|error| exit::cannot("remove", &dir, &error))
    }

    /// The client address of a server.
    pub(super) fn address(&mut self, number: usize) -> Result<String, Failure> {
        Ok(self.server(number)?.0.ports(number).client())
    }

    /// The HTTP address of a server.
    pub(super) fn http_address(&mut self, number: usize) -> Result<String, Failure> {
        Ok(self.server(number)?.0.ports(number).http())
    }

    fn server(&mut self, number: usize) -> Result<(&Layout, &mut DevNode), Failure> {
        let servers = self.servers.as_mut();
        let server = servers.and_then(|servers| {
            let node = servers.nodes.get_mut(number.checked_sub(1)?)?;
            Some((&servers.layout, node))
        });
        server.ok_or_else(|| {
            let message = format!(
                "this workload needs to control server n{number}, but `bench` did not start \
                 that server"
            );
            Failure::usage(message).try_next("--start-nodes 3")
        })
    }

    /// Starts a killed server again, and waits until it has caught up.
    pub(super) async fn bring_back(
        &mut self,
        client: &Client,
        number: usize,
    ) -> Result<(), Failure> {
        if let Some(Servers { layout, nodes, .. }) = &mut self.servers {
            demo::bring_back(client, layout, nodes, number).await?;
        }
        Ok(())
    }

    /// Reads what the servers have used so far; `None` for servers that this command did not start.
    fn read(&self) -> Option<Reading> {
        let servers = self.servers.as_ref()?;
        let pids = servers.nodes.iter().filter_map(DevNode::pid);
        Some(Reading {
            servers: pids.map(Usage::of).collect(),
            client_cpu_s: Usage::of(std::process::id()).cpu_s,
            machine_cpu_s: usage::machine_cpu_s(),
        })
    }

    /// The room that the data of the largest server takes; `None` for servers that this command did not start.
    pub(super) fn disk_bytes(&self) -> Result<Option<u64>, Failure> {
        let Some(servers) = &self.servers else {
            return Ok(None);
        };
        let mut most = None;
        for number in servers.layout.numbers() {
            let dir = servers.layout.path(number, "");
            let taken = fs::taken_by_all(&dir).map_err(|e| exit::cannot("measure", &dir, &e))?;
            most = most.max(Some(taken));
        }
        Ok(most)
    }

    /// Bytes written to the device that holds the servers' data, once everything is written.
    fn device_bytes(&self) -> u64 {
        rustix::fs::sync();
        let servers = self.servers.as_ref();
        servers.map_or(0, |servers| usage::device_write_bytes(&servers.dir))
    }
}

/// A path that does not exist yet.
pub(super) fn temporary() -> PathBuf {
    std::env::temp_dir().join(format!("dos-cluster-bench-{:08x}", rng::u64() >> 32))
}

/// The resources used up to one moment.
#[derive(Debug, Clone)]
pub(super) struct Reading {
    pub(super) servers: Vec<Usage>,
    pub(super) client_cpu_s: f64,
    pub(super) machine_cpu_s: f64,
}

/// The resources used between two moments; bytes on the device are those of the whole run.
#[derive(Debug)]
pub(super) struct Used {
    pub(super) before: Reading,
    pub(super) after: Reading,
    pub(super) device_bytes: u64,
}

/// Measures the resources used by one run. Made before it, and read at both ends of the measured time.
#[derive(Debug)]
pub(super) struct Meter<'a> {
    cluster: &'a Cluster,
    device_bytes: u64,
    readings: Vec<Reading>,
}

impl<'a> Meter<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            device_bytes: cluster.device_bytes(),
            readings: Vec::new(),
        }
    }

    pub(super) fn read(&mut self) {
        self.readings.extend(self.cluster.read());
    }

    /// The resources used between the first and the last reading; `None` for servers that this command did not start.
    pub(super) fn used(self) -> Option<Used> {
        let before = self.readings.first()?.clone();
        let after = self.readings.last()?.clone();
        let device_bytes = self.cluster.device_bytes();
        Some(Used {
            before,
            after,
            device_bytes: device_bytes.saturating_sub(self.device_bytes),
        })
    }
}
