//! Workers that were made for a claim and have none any more, as after a restore into a new Kubernetes cluster.

use std::collections::{BTreeMap, HashMap, HashSet};

use anyhow::{Context, Result, bail, ensure};
use dos_cluster::{client::Client, domain::WorkerRef, pb::WorkerStat};
use k8s_openapi::api::{core::v1::PersistentVolume, storage::v1::StorageClass};
use kube::{Api, ResourceExt, api::ListParams};
use serde_json::json;

use crate::{DRIVER, volume, workers};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Only these workers, which may be retired [default: all that are not retired]
    #[arg(value_name = "NAMESPACE/WORKER")]
    workers: Vec<WorkerRef>,
    /// Storage class whose parameters the volumes get
    #[arg(long, default_value = "dos")]
    class: String,
}

/// The workers of claims that no volume in use has.
pub fn among<'a>(
    workers: HashMap<WorkerRef, WorkerStat>,
    volumes: impl IntoIterator<Item = &'a PersistentVolume>,
) -> BTreeMap<WorkerRef, WorkerStat> {
    let in_use = volumes.into_iter().filter(|it| !volume::is_released(it));
    let handles: HashSet<_> = in_use
        .filter_map(|it| Some(&volume::source(it)?.volume_handle))
        .collect();
    let is_orphan = |(worker, stat): &(WorkerRef, WorkerStat)| {
        stat.is_program()
            && stat.bytes > 0
            && volume::claim_of(worker).is_some()
            && !handles.contains(&worker.to_string())
    };
    workers.into_iter().filter(is_orphan).collect()
}

/// Prints a PersistentVolume for each orphan, which the next claim of its name gets.
pub async fn print(options: Options, api: kube::Client, cluster: Client) -> Result<()> {
    let all = ListParams::default();
    let classes = Api::<StorageClass>::all(api.clone())
        .list(&all)
        .await
        .context("cannot list the storage classes")?;
    let class = classes
        .iter()
        .find(|it| it.name_any() == options.class && it.provisioner == DRIVER);
    let class = class.with_context(|| {
        format!(
            "this driver has no storage class {:?}; name one with --class",
            options.class
        )
    })?;
    let volumes = Api::<PersistentVolume>::all(api)
        .list(&all)
        .await
        .context("cannot list the volumes")?;
    let mut orphans = among(workers(&cluster, None).await?, &volumes);
    if let Some(worker) = options.workers.iter().find(|it| !orphans.contains_key(it)) {
        bail!(
            "{worker} has a volume already, has no files, or was not made for a claim; `dos-cluster worker list` has the workers"
        );
    }
    orphans.retain(|worker, stat| {
        options.workers.contains(worker)
            || options.workers.is_empty() && stat.retired_at_unix_ms.is_none()
    });
    ensure!(
        !orphans.is_empty(),
        "no worker lacks a volume; name a retired one to get it back"
    );
    let (mut claims, mut items) = (HashMap::new(), Vec::new());
    for (worker, stat) in &orphans {
        let (namespace, claim) = (worker.job.as_str(), volume::claim_of(worker));
        if let Some(other) = claims.insert((namespace, claim), worker) {
            bail!(
                "{other} and {worker} belong to the same claim; name the workers that you want, or retire one with `dos-cluster worker remove`"
            );
        }
        // The controller gives it the size and the access mode that its claim asks for.
        let mib = stat
            .history
            .as_ref()
            .map_or(0, |it| it.files_bytes)
            .div_ceil(1 << 20)
            .max(1);
        let mut item = volume::manifest(worker.worker.as_str(), worker, class);
        item["spec"]["claimRef"] = json!({"namespace": namespace, "name": claim});
        item["spec"]["capacity"] = json!({"storage": format!("{mib}Mi")});
        item["spec"]["accessModes"] = json!(["ReadWriteOnce"]);
        items.push(item);
    }
    println!(
        "{:#}",
        json!({"apiVersion": "v1", "kind": "List", "items": items})
    );
    Ok(())
}
