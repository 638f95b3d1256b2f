//! The driver on a node.
//!
//! ```text
//! socket     where the kubelet finds the driver
//! services   the kubelet's calls, and their codes
//! publish    mounts a volume into a pod, and out of it
//! run        one `dos-cluster run`
//! mounts     the mount table, which is the only record of what is published
//! copies     the directory of a volume on this node, and when it may be removed
//! tend       what is done without a call
//! ```

mod copies;
mod mounts;
mod publish;
mod run;
mod services;
mod socket;
mod tend;

use std::{
    collections::HashMap,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use dos_cluster::{client::Client, domain::WorkerRef};
use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, sleep},
};

use crate::{
    DRIVER,
    cache::{self, Kubernetes, Store},
    volume,
};
use run::Run;

/// How long a kubelet takes to unmount a volume after the end of its containers.
const UNMOUNTS_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Name of this node in Kubernetes
    #[arg(long, env = "NODE_NAME")]
    name: String,
    /// The kubelet's --root-dir; it must be mounted at the same path
    #[arg(long, default_value = "/var/lib/kubelet")]
    kubelet_dir: PathBuf,
    /// Directory for the local copies of volumes
    #[arg(long, default_value = "/var/lib/dos-csi")]
    copies_dir: PathBuf,
    /// How long the copy of a volume is kept after its last use on this node, to spare a restore
    #[arg(long, default_value = "10m", value_parser = humantime::parse_duration)]
    keep_copies: Duration,
    /// How long mounts stay after SIGTERM, while containers use them
    #[arg(long, default_value = "1m", value_parser = humantime::parse_duration)]
    stop_timeout: Duration,
}

struct Node {
    options: Options,
    cluster: Client,
    volumes: Store<PersistentVolume>,
    slots: Mutex<HashMap<WorkerRef, Arc<tokio::sync::Mutex<Option<Run>>>>>,
}

/// The right to work on one volume, and its `run`.
type Slot = OwnedMutexGuard<Option<Run>>;

/// Serves the kubelet until `stop` and the end of the pods, and then ends each `run` in order.
pub async fn run(
    options: Options,
    api: Kubernetes,
    cluster: Client,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    tokio::pin!(stop);
    let trim = |it: &mut PersistentVolume| {
        if volume::source(it).is_none() {
            (it.spec, it.metadata.annotations) = (None, None);
        }
    };
    let volumes = tokio::select! {
        volumes = cache::watch(&api, trim) => volumes,
        () = &mut stop => return Ok(()),
    };
    let node = Arc::new(Node {
        options,
        cluster,
        volumes,
        slots: Mutex::default(),
    });
    // One socket serves the registration and the driver.
    let socket = node
        .options
        .kubelet_dir
        .join(format!("plugins_registry/{DRIVER}.sock"));
    let listener = socket::listen(&socket).with_context(|| {
        format!(
            "cannot listen at {}; is --kubelet-dir right?",
            socket.display()
        )
    })?;
    tokio::select! {
        served = services::router(&node).serve_with_incoming(listener) => served?,
        never = node.tend() => match never {},
        waited = async { stop.await; node.outlive_pods().await } => if let Err(error) = waited {
            tracing::warn!("ending the mounts: {error:#}");
        },
    }
    std::fs::remove_file(&socket)?;
    futures::future::join_all(node.known().iter().map(async |worker| {
        if let Some(run) = &mut *node.lock(worker).await {
            run.stop().await;
        }
    }))
    .await;
    Ok(())
}

impl Node {
    /// Waits until the kubelet has unmounted all volumes, or could have. An autoscaler or a shutdown stops the driver together with the
    /// pods, which may still have something to save.
    async fn outlive_pods(&self) -> Result<()> {
        let (began, mut used_at) = (Instant::now(), Instant::now());
        while used_at.elapsed() < UNMOUNTS_WITHIN && !self.known().is_empty() {
            ensure!(
                began.elapsed() < self.options.stop_timeout,
                "pods still use them after --stop-timeout"
            );
            let devices: Vec<_> = mounts::all()?.into_iter().map(|it| it.device).collect();
            if mounts::is_any_used(
                &devices,
                &[&self.options.kubelet_dir, &self.options.copies_dir],
            )? {
                used_at = Instant::now();
            }
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    fn slots(
        &self,
    ) -> impl std::ops::DerefMut<Target = HashMap<WorkerRef, Arc<tokio::sync::Mutex<Option<Run>>>>>
    {
        self.slots
            .lock()
            .expect("nothing panics while it has the slots")
    }

    async fn lock(&self, worker: &WorkerRef) -> Slot {
        let slot = self.slots().entry(worker.clone()).or_default().clone();
        slot.lock_owned().await
    }

    fn try_lock(&self, worker: &WorkerRef) -> Option<Slot> {
        self.slots()
            .entry(worker.clone())
            .or_default()
            .clone()
            .try_lock_owned()
            .ok()
    }

    /// The volumes that have a `run`, or a call at work. Forgets the others.
    fn known(&self) -> Vec<WorkerRef> {
        let mut slots = self.slots();
        slots.retain(|_, slot| {
            Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|it| it.is_some())
        });
        slots.keys().cloned().collect()
    }

    fn persistent_volume(&self, worker: &WorkerRef) -> Option<Arc<PersistentVolume>> {
        let handle = worker.to_string();
        let found = self
            .volumes
            .state_filter(|it| volume::source(it).is_some_and(|it| it.volume_handle == handle));
        // A released volume may still be there beside the one that has replaced it.
        found
            .into_iter()
            .max_by_key(|it| it.metadata.creation_timestamp.clone())
    }
}
