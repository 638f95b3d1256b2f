//! Makes a volume for each claim of the driver's classes, grows it with the claim, and retires its worker after the claim.

use std::{collections::HashMap, convert::Infallible, time::Duration};

use anyhow::{Context, Result, ensure};
use dos_cluster::{client::RemoveOptions, domain::WorkerRef};
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim as Claim},
    storage::v1::StorageClass,
};
use kube::{
    Api, Resource, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
    runtime::{events::EventType, reflector::ObjectRef},
};
use serde_json::json;
use tokio::time::{self, Instant};

use super::{Controller, was_first};
use crate::{
    DRIVER,
    cache::{self, Store},
    is_unknown, orphans,
    volume::{self, FINALIZER, Settings, Volume, claim_of, phase, storage, worker_of},
    workers,
};

const LOOK_EVERY: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// A step is given up after this time, so that an API server that has vanished holds up nothing.
const STEP_WITHIN: Duration = Duration::from_secs(10);

/// Kubernetes sets this on a claim for which it has found no volume.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// Most orphans of which a new claim is told.
const NAMESAKES_MAX: usize = 3;
const BY: &str = "the CSI driver";

struct Claims<'a> {
    controller: &'a Controller,
    classes: Store<StorageClass>,
}

pub(super) async fn run(controller: &Controller) -> Infallible {
    let all = cache::watch::<Claim>(&controller.api, |_| {}).await;
    let claims = Claims {
        controller,
        classes: cache::watch(&controller.api, |_| {}).await,
    };
    let mut retries = Retries::default();
    loop {
        for claim in all.state() {
            if is_waiting(&claim) {
                retries
                    .step(
                        controller,
                        &*claim,
                        "ProvisioningFailed",
                        claims.provision(&claim),
                    )
                    .await;
            } else {
                retries
                    .step(
                        controller,
                        &*claim,
                        "VolumeResizeFailed",
                        claims.grow(&claim),
                    )
                    .await;
            }
        }
        for volume in controller.volumes.state_filter(is_over) {
            retries
                .step(
                    controller,
                    &*volume,
                    "VolumeFailedDelete",
                    claims.retire(&volume),
                )
                .await;
        }
        retries.0.retain(|_, at| *at > Instant::now());
        time::sleep(LOOK_EVERY).await;
    }
}

/// When the next step may be tried, by the uid of an object whose last step has failed.
#[derive(Default)]
struct Retries(HashMap<Option<String>, Instant>);

impl Retries {
    async fn step(
        &mut self,
        controller: &Controller,
        object: &impl Resource<DynamicType = ()>,
        reason: &str,
        step: impl Future<Output = Result<()>>,
    ) {
        if self.0.contains_key(&object.uid()) {
            return;
        }
        let done = time::timeout(STEP_WITHIN, step)
            .await
            .context("the API server does not answer");
        if let Err(error) = done.flatten() {
            let told = controller.tell(object, EventType::Warning, reason, format!("{error:#}"));
            // It is logged in any case.
            time::timeout(STEP_WITHIN, told).await.ok();
            self.0.insert(object.uid(), Instant::now() + RETRY_AFTER);
        }
    }
}

fn is_waiting(claim: &Claim) -> bool {
    claim
        .annotations()
        .get(PROVISIONER)
        .is_some_and(|it| it == DRIVER)
        && claim.metadata.deletion_timestamp.is_none()
        && claim
            .spec
            .as_ref()
            .is_some_and(|it| it.volume_name.is_none())
}

/// Whether a volume's claim is gone, and its policy asks for its worker to be retired.
fn is_to_retire(volume: &PersistentVolume) -> bool {
    let policy = volume
        .spec
        .as_ref()
        .and_then(|it| it.persistent_volume_reclaim_policy.as_deref());
    policy == Some("Delete") && volume::is_released(volume)
}

/// Whether a volume of this driver is to go.
fn is_over(volume: &PersistentVolume) -> bool {
    let is_deleted = volume.metadata.deletion_timestamp.is_some();
    let is_kept = volume.finalizers().iter().any(|it| it == FINALIZER);
    volume::source(volume).is_some()
        && (is_to_retire(volume) || is_deleted && is_kept && phase(volume) != Some("Bound"))
}

/// Whether a volume of this driver waits for this claim.
fn is_reserved(volume: &PersistentVolume, claim: &Claim) -> bool {
    let wanted = volume.spec.as_ref().and_then(|it| it.claim_ref.as_ref());
    volume::source(volume).is_some()
        && volume.metadata.deletion_timestamp.is_none()
        && wanted.is_some_and(|it| {
            (&it.namespace, &it.name) == (&claim.metadata.namespace, &claim.metadata.name)
                && (it.uid.is_none() || it.uid == claim.metadata.uid)
        })
}

fn requested(claim: &Claim) -> Result<u64> {
    storage(
        claim
            .spec
            .as_ref()
            .and_then(|it| it.resources.as_ref()?.requests.as_ref()),
    )
}

/// Refuses what the driver cannot provide.
fn check(claim: &Claim, class: &StorageClass) -> Result<()> {
    let (spec, name) = (claim.spec.clone().unwrap_or_default(), class.name_any());
    for mode in spec.access_modes.iter().flatten() {
        ensure!(
            mode.starts_with("ReadWriteOnce"),
            "a volume is mounted on one node at a time, so {mode} is not possible; ask for ReadWriteOnce"
        );
    }
    ensure!(
        spec.volume_mode.as_deref() != Some("Block"),
        "block devices are not supported; ask for the volumeMode Filesystem"
    );
    ensure!(
        spec.data_source_ref.is_none() && spec.data_source.is_none(),
        "volumes are not cloned or filled from a source; remove dataSource"
    );
    ensure!(
        spec.selector.is_none(),
        "a new volume has no labels; remove the selector"
    );
    ensure!(
        class.mount_options.iter().all(Vec::is_empty),
        "mount options are not supported; remove them from the class {name}"
    );
    Settings::parse(class.parameters.as_ref())
        .with_context(|| format!("the class {name} is wrong"))?;
    requested(claim).map(drop)
}

impl Claims<'_> {
    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.controller.api.client.clone())
    }

    fn claims(&self, namespace: &str) -> Api<Claim> {
        Api::namespaced(self.controller.api.client.clone(), namespace)
    }

    async fn patch(&self, volume: &str, patch: serde_json::Value) -> kube::Result<bool> {
        was_first(
            self.volumes()
                .patch(volume, &PatchParams::default(), &Patch::Merge(patch))
                .await,
        )
    }

    async fn provision(&self, claim: &Claim) -> Result<()> {
        let (namespace, uid) = (
            claim.namespace().unwrap_or_default(),
            claim.uid().unwrap_or_default(),
        );
        let (spec, name) = (claim.spec.clone().unwrap_or_default(), format!("pvc-{uid}"));
        if self
            .controller
            .volumes
            .get(&ObjectRef::new(&name))
            .is_some()
        {
            return Ok(());
        }
        let class = spec.storage_class_name.unwrap_or_default();
        let class = self
            .classes
            .get(&ObjectRef::new(&class))
            .with_context(|| format!("there is no storage class {class:?}; create it"))?;
        check(claim, &class)?;
        // The cache may still have a claim whose volume has come and gone.
        let present = self.claims(&namespace).get_opt(&claim.name_any()).await?;
        if !present.is_some_and(|it| it.uid() == claim.uid() && is_waiting(&it)) {
            return Ok(());
        }
        if let Some(reserved) = self.controller.volumes.find(|it| is_reserved(it, claim)) {
            return self.fit(&reserved, claim).await;
        }
        let worker = worker_of(&namespace, &claim.name_any(), &uid)?;
        let registered = self.controller.cluster.free_lease(&worker, 0, BY).await;
        registered
            .context("the servers of dos-cluster must run, and accept the driver's certificate")?;
        let namesakes = self.namesakes(&worker).await?;
        let mut volume = volume::manifest(&name, &worker, &class);
        volume["spec"]["accessModes"] = json!(spec.access_modes);
        volume["spec"]["capacity"] = json!(spec.resources.and_then(|it| it.requests));
        volume["spec"]["claimRef"] = json!(claim.object_ref(&()));
        let volume = serde_json::from_value(volume)?;
        if was_first(self.volumes().create(&PostParams::default(), &volume).await)? {
            let note = format!("its files are those of the worker {worker}");
            self.controller
                .tell(claim, EventType::Normal, "ProvisioningSucceeded", note)
                .await;
            for orphan in namesakes {
                let note = format!(
                    "this claim begins without files, but the worker {orphan} has those of an earlier claim of this name; to get them, \
                     delete this claim, and before you make it again run: \
                     kubectl exec --namespace dos-csi deploy/controller -- dos-csi volumes {orphan} | kubectl apply -f -"
                );
                self.controller
                    .tell(claim, EventType::Warning, "OrphanFound", note)
                    .await;
            }
        }
        Ok(())
    }

    /// The orphans that were made for a claim of the same name.
    async fn namesakes(&self, worker: &WorkerRef) -> Result<Vec<WorkerRef>> {
        let (workers, volumes) = (
            workers(&self.controller.cluster, Some(&worker.job)).await?,
            self.controller.volumes.state(),
        );
        let orphans = orphans::among(workers, volumes.iter().map(|it| &**it)).into_keys();
        Ok(orphans
            .filter(|it| it != worker && claim_of(it) == claim_of(worker))
            .take(NAMESAKES_MAX)
            .collect())
    }

    /// Gives a volume what its claim asks for. Kubernetes passes over one that is too small, and the claim would begin without files.
    async fn fit(&self, volume: &PersistentVolume, claim: &Claim) -> Result<()> {
        let spec = claim.spec.clone().unwrap_or_default();
        let mut patch = json!({"metadata": {"resourceVersion": volume.resource_version()}, "spec": {"accessModes": spec.access_modes}});
        if requested(claim)?
            > Volume::try_from(volume)
                .context("the volume that is reserved for it is wrong")?
                .bytes
        {
            patch["spec"]["capacity"] = json!(spec.resources.and_then(|it| it.requests));
        }
        self.patch(&volume.name_any(), patch).await?;
        Ok(())
    }

    /// A node takes the limit from the volume's capacity, so nothing else has to be done.
    async fn grow(&self, claim: &Claim) -> Result<()> {
        let name = claim.spec.as_ref().and_then(|it| it.volume_name.as_ref());
        let volume = name.and_then(|name| self.controller.volumes.get(&ObjectRef::new(name)));
        let status = claim
            .status
            .as_ref()
            .filter(|it| it.phase.as_deref() == Some("Bound"));
        let (Some(volume), Some(status)) =
            (volume.filter(|it| volume::source(it).is_some()), status)
        else {
            return Ok(());
        };
        let has = Volume::try_from(&*volume)
            .context("its volume is wrong")?
            .bytes;
        if requested(claim)? > has {
            let capacity = claim
                .spec
                .as_ref()
                .and_then(|it| it.resources.as_ref())
                .map(|it| &it.requests);
            let patch = json!({"metadata": {"resourceVersion": volume.resource_version()}, "spec": {"capacity": capacity}});
            self.patch(&volume.name_any(), patch).await?;
        } else if storage(status.capacity.as_ref())? < has {
            let capacity = volume.spec.as_ref().map(|it| &it.capacity);
            let patch = json!({"metadata": {"resourceVersion": claim.resource_version()}, "status": {"capacity": capacity}});
            let claims = self.claims(&claim.namespace().unwrap_or_default());
            if was_first(
                claims
                    .patch_status(
                        &claim.name_any(),
                        &PatchParams::default(),
                        &Patch::Merge(patch),
                    )
                    .await,
            )? {
                let note = format!("its files may now take {has} bytes");
                self.controller
                    .tell(claim, EventType::Normal, "VolumeResizeSuccessful", note)
                    .await;
            }
        }
        Ok(())
    }

    async fn retire(&self, cached: &PersistentVolume) -> Result<()> {
        let name = cached.name_any();
        // The policy may just have been changed to save the files.
        let Some(volume) = self.volumes().get_opt(&name).await?.filter(is_over) else {
            return Ok(());
        };
        let handle =
            |volume: &PersistentVolume| volume::source(volume).map(|it| it.volume_handle.clone());
        let heir = self
            .controller
            .volumes
            .find(|it| it.uid() != volume.uid() && handle(it) == handle(&volume));
        if is_to_retire(&volume) && heir.is_none() {
            let worker = Volume::try_from(&volume)?.worker;
            match self
                .controller
                .cluster
                .remove_worker(&worker, RemoveOptions::new(BY))
                .await
            {
                Ok(_) => tracing::info!(%worker, "retired"),
                Err(error) if is_unknown(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if volume.metadata.deletion_timestamp.is_none() {
            let preconditions = Preconditions {
                uid: volume.uid(),
                resource_version: volume.resource_version(),
            };
            was_first(
                self.volumes()
                    .delete(&name, &DeleteParams::default().preconditions(preconditions))
                    .await,
            )?;
        } else {
            let others: Vec<_> = volume
                .finalizers()
                .iter()
                .filter(|it| *it != FINALIZER)
                .collect();
            let patch = json!({"metadata": {"resourceVersion": volume.resource_version(), "finalizers": others}});
            self.patch(&name, patch).await?;
        }
        Ok(())
    }
}
