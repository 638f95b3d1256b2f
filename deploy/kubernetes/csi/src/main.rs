//! The CSI driver of dos-cluster. `src/docs/kubernetes.md` is its manual.
//!
//! ```text
//! node        on each node: mounts a volume into pods, by one `dos-cluster run`
//! controller  makes, grows and retires volumes, and evicts the pods of a lost node
//! orphans     finds the workers that have lost their claim, and prints volumes for them
//! volume      what a PersistentVolume of this driver says
//! cache       Kubernetes' objects, as a watch keeps them
//! ```
//!
//! The two programs do not talk to each other. Each reads PersistentVolumes from Kubernetes, and leases from the cluster.

mod cache;
mod controller;
mod node;
mod orphans;
mod volume;

use std::{collections::HashMap, process::ExitCode, time::Duration};

use anyhow::Result;
use clap::{Parser, Subcommand};
use dos_cluster::{
    client::{Client, ClientError, ClientOptions, Floor},
    domain::{JobName, WorkerRef},
    internals::codec::wire::worker_from_pb,
    pb::WorkerStat,
};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use cache::Kubernetes;

/// The name of the driver, and of its provisioner.
const DRIVER: &str = "dos-cluster";
/// For how many seconds an API server may be silent: in general, and where a failover waits for it.
const API_SILENCE_S: u32 = 15;
const FAILOVER_SILENCE_S: u32 = 4;

/// The CSI driver of dos-cluster. Its certificate is named by DOS_CLUSTER_IDENTITY
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Client addresses of any servers of the cluster
    #[arg(
        long,
        env = "DOS_CLUSTER_ENDPOINTS",
        value_delimiter = ',',
        required = true
    )]
    endpoints: Vec<String>,
    /// Log filter: a level, or directives such as warn,dos_csi=info
    #[arg(long, env = "DOS_CSI_LOG", default_value = "warn,dos_csi=info")]
    log: String,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make, grow and retire volumes, and evict the pods of lost nodes; any number may run at once
    Controller,
    /// Serve the kubelet of one node
    Node(node::Options),
    /// Print PersistentVolumes for the workers that have none, so that claims of their names get their files; changes nothing
    Volumes(orphans::Options),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let log = tracing_subscriber::fmt().json().flatten_event(true);
    log.with_env_filter(EnvFilter::new(&arguments.log))
        .with_writer(std::io::stderr)
        .init();
    match serve(arguments).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(arguments: Arguments) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = async move {
        terminate.recv().await;
    };
    // A server may be lost together with a node, so a silent one is given up soon. Each further attempt gets more time.
    let cluster = Client::new(ClientOptions {
        timeout: Duration::from_secs(7),
        attempt_timeout: Duration::from_millis(500),
        connect_timeout: Duration::from_millis(500),
        endpoints: arguments.endpoints,
    })?;
    let api = Kubernetes::connect(API_SILENCE_S).await?;
    match arguments.command {
        Command::Controller => tokio::select! {
            never = controller::run(api, Kubernetes::connect(FAILOVER_SILENCE_S).await?, cluster) => match never {},
            () = stop => Ok(()),
        },
        Command::Node(options) => node::run(options, api, cluster, stop).await,
        Command::Volumes(options) => orphans::print(options, api.client, cluster).await,
    }
}

/// The workers of a job, or of all jobs.
async fn workers(
    cluster: &Client,
    job: Option<&JobName>,
) -> Result<HashMap<WorkerRef, WorkerStat>, ClientError> {
    let listed = match cluster.list_workers(job, Floor::Linearizable).await {
        Ok(listed) => listed.workers,
        Err(error) if is_unknown(&error) => Vec::new(),
        Err(error) => return Err(error),
    };
    let named = |stat: WorkerStat| Some((worker_from_pb(stat.worker.clone()).ok()?, stat));
    Ok(listed.into_iter().filter_map(named).collect())
}

/// Whether the cluster has answered that it has no such job or worker.
fn is_unknown(error: &ClientError) -> bool {
    use dos_cluster::domain::Rejected::{UnknownJob, UnknownWorker};
    matches!(
        error.rejected(),
        Some(UnknownJob { .. } | UnknownWorker { .. })
    )
}
