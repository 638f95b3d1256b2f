//! Moves the pods of a lost node, and replaces pods whose mount has ended.
//!
//! 1. A lease that has stood still is freed. That fails if its holder has renewed it after all, so only one of the two goes on.
//! 2. The holder's node gets a label that volumes of this driver avoid, because Kubernetes takes it for ready for another 40 s or more.
//! 3. A pod whose node does not hold the lease of its volume is deleted: by force if the node has the label, and else through its kubelet.
//!    If the kubelet does not end the pod, its node gets the label, too. A node that is shut down has released its leases.
//! 4. The label is removed when the node's kubelet is heard of again, or when Kubernetes knows of the loss by itself.

use std::{
    collections::{BTreeSet, HashMap},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use dos_cluster::{domain::WorkerRef, internals::Silences};
use futures::future::join_all;
use k8s_openapi::{
    api::{
        coordination::v1::Lease,
        core::v1::{Node, Pod},
    },
    jiff::Timestamp,
};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
    runtime::{events::EventType, reflector::ObjectRef},
};
use serde_json::json;
use tokio::time::{self, Instant, timeout};

use super::{Controller, was_first};
use crate::{
    cache::{self, Kubernetes, Store},
    volume::{Holder, LOST, Volume},
    workers,
};

/// For how many seconds a node has the label, at least and at most.
const LOST_FOR: (i64, i64) = (5, 60);

const ROUND_EVERY: Duration = Duration::from_millis(200);
const ROUND_WITHIN: Duration = Duration::from_secs(8);
/// A longer time without an answer is no election, but an outage.
const OUTAGE_FROM: Duration = Duration::from_secs(10);
/// What has not changed since an outage is not counted for this long. The servers may have new addresses, which a node's DNS hides for 30 s.
const AFTER_OUTAGE: Duration = Duration::from_secs(40);
/// A kubelet gets this time to report that a pod, whose volume it has unmounted, is finished.
const UNMOUNTED_FOR: Duration = Duration::from_secs(3);

/// The same for a pod that may run to its end. After an outage of the API server, a kubelet reports again within 10 s.
const JOB_UNMOUNTED_FOR: Duration = Duration::from_secs(15);
/// A kubelet gets this time after a pod's grace period, to end it.
const OVERDUE_FOR: Duration = Duration::from_secs(5);
const EVICT_WITHIN: Duration = Duration::from_secs(3);
const EVICT_AGAIN_AFTER: Duration = Duration::from_secs(5);

struct Failover<'a> {
    controller: &'a Controller,
    api: kube::Client,
    pods: Store<Pod>,
    nodes: Store<Node>,
    silences: Silences,
    /// When pods that could not be deleted are tried again, by their uids.
    postponed: HashMap<Option<String>, Instant>,
    /// Nodes that are lost, and do not have the label yet.
    to_label: BTreeSet<String>,
    /// The revisions at which the standstill of a lease was reported, for volumes without eviction.
    reported: HashMap<WorkerRef, u64>,
}

/// Volumes by the namespace and name of their claims, with the holders of their leases.
type Claimed = HashMap<(String, String), (Volume, Option<Holder>)>;

/// What is wrong with a volume of a pod, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    NodeIsLost,
    MountHasEnded,
    /// The mount has ended, the pod was deleted, and its kubelet does nothing.
    KubeletIsGone,
    /// One of the two above, unless the kubelet is heard of soon.
    Suspected,
}

pub(super) async fn run(controller: &Controller, api: &Kubernetes) -> Infallible {
    let mut failover = Failover {
        controller,
        api: api.client.clone(),
        pods: cache::watch(api, trim).await,
        nodes: cache::watch(api, |node: &mut Node| node.status = None).await,
        silences: Silences::new(OUTAGE_FROM, AFTER_OUTAGE),
        postponed: HashMap::new(),
        to_label: BTreeSet::new(),
        reported: HashMap::new(),
    };
    let mut has_failed = false;
    loop {
        let round = timeout(ROUND_WITHIN, failover.round()).await;
        match round.map_err(Into::into).flatten() {
            Ok(()) => has_failed = false,
            Err(_) if has_failed => {}
            Err(error) => {
                has_failed = true;
                tracing::warn!("no pod is evicted until this is over: {error:#}");
            }
        }
        time::sleep(ROUND_EVERY).await;
    }
}

impl Failover<'_> {
    async fn round(&mut self) -> Result<()> {
        let claimed = self.claimed().await?;
        self.silences.begin_round();
        let still = self.standing_still(&claimed);
        let faulty = self.faulty_pods(&claimed);
        if let Some((pod, ..)) = faulty.first() {
            // What the cache says of a pod counts only while the API server answers.
            self.nodes()
                .get_metadata_opt(node_of(pod).unwrap_or_default())
                .await?;
        }
        self.free(still, &claimed).await?;
        let silent = faulty
            .iter()
            .filter(|(.., fault)| *fault == Fault::KubeletIsGone);
        self.to_label
            .extend(silent.filter_map(|(pod, ..)| node_of(pod).map(str::to_owned)));
        self.label().await?;
        self.postponed.retain(|_, until| *until > Instant::now());
        let due = faulty
            .iter()
            .filter(|(pod, ..)| !self.postponed.contains_key(&pod.uid()));
        let evictions = due.map(async |(pod, claim, fault)| {
            let is_done = timeout(EVICT_WITHIN, self.evict(pod, claim, *fault)).await;
            (is_done != Ok(true)).then(|| (pod.uid(), Instant::now() + EVICT_AGAIN_AFTER))
        });
        let failed = join_all(evictions).await;
        self.postponed.extend(failed.into_iter().flatten());
        if let Err(error) = self.unlabel().await {
            tracing::warn!("cannot remove the label {LOST}: {error:#}");
        }
        self.silences.end_round();
        Ok(())
    }

    fn nodes(&self) -> Api<Node> {
        Api::all(self.api.clone())
    }

    async fn claimed(&self) -> Result<Claimed> {
        let workers = workers(&self.controller.cluster, None).await?;
        let volumes = self
            .controller
            .volumes
            .state()
            .into_iter()
            .filter_map(|it| {
                // A volume that is wrong cannot be mounted, and its pod has an event that says why.
                let (volume, claim) = (
                    Volume::try_from(&*it).ok()?,
                    it.spec.as_ref()?.claim_ref.clone()?,
                );
                let holder = Holder::of(workers.get(&volume.worker));
                let is_bound = it.status.as_ref()?.phase.as_deref() == Some("Bound");
                is_bound.then_some(((claim.namespace?, claim.name?), (volume, holder)))
            });
        Ok(volumes.collect())
    }

    fn standing_still(&mut self, claimed: &Claimed) -> Vec<(Volume, Holder)> {
        let held = claimed
            .values()
            .filter_map(|(volume, holder)| Some((volume.clone(), holder.clone()?)));
        let still = held.filter(|(volume, holder)| {
            let seen_for = self
                .silences
                .seen_for(format!("{} {}", volume.worker, holder.revision));
            seen_for >= Silences::lost_after(holder.lease)
        });
        still.collect()
    }

    /// The pods whose nodes do not hold the lease of one of their claims, and should.
    fn faulty_pods(&mut self, claimed: &Claimed) -> Vec<(Arc<Pod>, String, Fault)> {
        let mut faulty = Vec::new();
        for pod in self.pods.state() {
            let (Some(node), Some(namespace)) = (node_of(&pod), pod.namespace()) else {
                continue;
            };
            let is_lost = self
                .nodes
                .get(&ObjectRef::new(node))
                .is_some_and(|it| it.labels().contains_key(LOST));
            let found = mounted_claims(&pod).into_iter().filter_map(|claim| {
                let (volume, holder) = claimed.get(&(namespace.clone(), claim.clone()))?;
                let is_held = holder.as_ref().is_some_and(|it| it.node == node);
                let (fault, after) =
                    fault_of(&pod, is_lost, volume.settings.evicts, Timestamp::now())
                        .filter(|_| !is_held)?;
                let seen_for = self
                    .silences
                    .seen_for(format!("{:?} {claim} {fault:?}", pod.uid()));
                Some((
                    claim,
                    if seen_for >= after {
                        fault
                    } else {
                        Fault::Suspected
                    },
                ))
            });
            let worst = found.min_by_key(|(_, fault)| *fault);
            faulty.extend(worst.map(|(claim, fault)| (pod.clone(), claim, fault)));
        }
        faulty
    }

    async fn free(&mut self, still: Vec<(Volume, Holder)>, claimed: &Claimed) -> Result<()> {
        let (to_free, to_report): (Vec<_>, Vec<_>) =
            still.into_iter().partition(|(it, _)| it.settings.evicts);
        let nodes = self.nodes();
        // A holder outside Kubernetes is left alone.
        let to_free = to_free.iter().filter(|(_, it)| {
            self.nodes.get(&ObjectRef::new(&it.node)).is_some() || self.has_pods_on(&it.node)
        });
        let freed = join_all(to_free.map(async |(volume, holder)| {
            // While no pod can be moved, a holder that comes back may go on.
            nodes.get_metadata_opt(&holder.node).await?;
            let is_freed = self
                .controller
                .cluster
                .free_lease(&volume.worker, holder.revision, "the CSI driver")
                .await?;
            anyhow::Ok(is_freed.then(|| holder.node.clone()))
        }))
        .await;
        self.to_label
            .extend(freed.iter().flatten().flatten().cloned());
        freed.into_iter().try_for_each(|it| it.map(drop))?;

        let before = std::mem::take(&mut self.reported);
        for (volume, holder) in to_report {
            self.reported.insert(volume.worker.clone(), holder.revision);
            if before.get(&volume.worker) != Some(&holder.revision) {
                self.report(&volume, &holder, claimed).await;
            }
        }
        Ok(())
    }

    /// A node's object may be deleted before its pods are.
    fn has_pods_on(&self, node: &str) -> bool {
        self.pods.find(|pod| node_of(pod) == Some(node)).is_some()
    }

    /// Tells the pods of a volume without eviction that their node is lost.
    async fn report(&self, volume: &Volume, holder: &Holder, claimed: &Claimed) {
        let uses_it = |pod: &Pod| {
            let mut claims = mounted_claims(pod).into_iter();
            claims.any(|claim| {
                claimed
                    .get(&(pod.namespace().unwrap_or_default(), claim))
                    .is_some_and(|(it, _)| it.worker == volume.worker)
            })
        };
        for pod in self
            .pods
            .state_filter(|pod| node_of(pod) == Some(&holder.node) && uses_it(pod))
        {
            let note = format!(
                "{} no longer renews the lease of {}, and the volume has eviction turned off; to move the pod, run: kubectl delete pod --force --namespace {} {}",
                holder.node,
                volume.worker,
                pod.namespace().unwrap_or_default(),
                pod.name_any(),
            );
            self.controller
                .tell(&*pod, EventType::Warning, "NodeLost", note)
                .await;
        }
    }

    async fn label(&mut self) -> Result<()> {
        while let Some(node) = self.to_label.first() {
            match self
                .set_label(node, Some(Timestamp::now().as_second()), None)
                .await
            {
                Ok(_) => tracing::info!(node, "the node counts as lost"),
                // Its pods are then deleted through their kubelet, and this is tried again when that does nothing.
                Err(kube::Error::Api(status)) => {
                    tracing::error!(node, "cannot label a lost node: {}", status.message)
                }
                Err(error) => return Err(error.into()),
            }
            self.to_label.pop_first();
        }
        Ok(())
    }

    async fn set_label(
        &self,
        node: &str,
        value: Option<i64>,
        version: Option<String>,
    ) -> kube::Result<bool> {
        let mut patch = json!({"metadata": {"labels": {LOST: value.map(|it| it.to_string())}}});
        if let Some(version) = version {
            patch["metadata"]["resourceVersion"] = version.into();
        }
        let nodes = self.nodes();
        was_first(
            nodes
                .patch_metadata(node, &PatchParams::default(), &Patch::Merge(patch))
                .await,
        )
    }

    /// Returns false if the API server has refused to delete the pod.
    async fn evict(&self, pod: &Pod, claim: &str, fault: Fault) -> bool {
        let (node, name) = (node_of(pod).unwrap_or_default(), pod.name_any());
        let (grace, resource_version, reason, note) = match fault {
            Fault::KubeletIsGone | Fault::Suspected => return true,
            Fault::NodeIsLost => (
                0,
                None,
                "NodeLost",
                format!(
                    "{node} has lost its lease and cannot write to {claim}, so the pod is deleted to run on another node"
                ),
            ),
            // The pod may have finished since the cache saw it.
            Fault::MountHasEnded => (
                1,
                pod.resource_version(),
                "MountEnded",
                format!(
                    "the mount of {claim} has ended, so the pod is deleted to get a new one; the worker was rewound or taken over, or else the driver's log on {node} says why"
                ),
            ),
        };
        let delete = DeleteParams::default()
            .grace_period(grace)
            .preconditions(Preconditions {
                uid: pod.uid(),
                resource_version,
            });
        let pods = Api::<Pod>::namespaced(self.api.clone(), &pod.namespace().unwrap_or_default());
        match was_first(pods.delete(&name, &delete).await) {
            Ok(true) => {
                self.controller
                    .tell(pod, EventType::Warning, reason, note)
                    .await
            }
            Ok(false) => {}
            Err(error @ kube::Error::Service(_)) => {
                tracing::warn!(name, %error, "the pod is deleted in the next round")
            }
            Err(error) => {
                let note = format!("the pod has lost {claim}, and cannot be deleted: {error}");
                self.controller
                    .tell(pod, EventType::Warning, "EvictionFailed", note)
                    .await;
                return false;
            }
        }
        true
    }

    async fn unlabel(&self) -> Result<()> {
        let heartbeats = Api::<Lease>::namespaced(self.api.clone(), "kube-node-lease");
        for node in self.nodes.state_filter(|it| it.labels().contains_key(LOST)) {
            let (name, since) = (
                node.name_any(),
                node.labels()[LOST].parse().unwrap_or(0_i64),
            );
            let age = Timestamp::now()
                .as_second()
                .saturating_sub(since)
                .saturating_abs();
            if age < LOST_FOR.0 {
                continue;
            }
            let heard = heartbeats
                .get_opt(&name)
                .await?
                .and_then(|it| it.spec?.renew_time);
            if age >= LOST_FOR.1 || heard.is_some_and(|it| it.0.as_second() > since) {
                self.set_label(&name, None, node.resource_version()).await?;
            }
        }
        Ok(())
    }
}

/// What is wrong with a pod whose node does not hold the lease of a claim, and for how long that must be seen.
fn fault_of(
    pod: &Pod,
    is_node_lost: bool,
    evicts: bool,
    now: Timestamp,
) -> Option<(Fault, Duration)> {
    match &pod.metadata.deletion_timestamp {
        _ if is_finished(pod) => None,
        _ if is_node_lost && evicts => Some((Fault::NodeIsLost, Duration::ZERO)),
        Some(due) if due.0 < now && evicts => Some((Fault::KubeletIsGone, OVERDUE_FOR)),
        None if has_mounted(pod) && restarts_always(pod) => {
            Some((Fault::MountHasEnded, UNMOUNTED_FOR))
        }
        None if has_mounted(pod) => Some((Fault::MountHasEnded, JOB_UNMOUNTED_FOR)),
        _ => None,
    }
}

fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

/// The claims that the kubelet mounts for a pod. It skips those that no container uses.
fn mounted_claims(pod: &Pod) -> Vec<String> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let used: BTreeSet<_> = containers
        .flat_map(|it| it.volume_mounts.iter().flatten())
        .map(|it| &it.name)
        .collect();
    let volumes = spec
        .volumes
        .iter()
        .flatten()
        .filter(|it| used.contains(&it.name));
    let claims = volumes.filter_map(|it| match (&it.persistent_volume_claim, &it.ephemeral) {
        (Some(source), _) => Some(source.claim_name.clone()),
        (_, ephemeral) => ephemeral
            .as_ref()
            .map(|_| format!("{}-{}", pod.name_any(), it.name)),
    });
    claims.collect()
}

fn is_finished(pod: &Pod) -> bool {
    matches!(
        pod.status.as_ref().and_then(|it| it.phase.as_deref()),
        Some("Succeeded" | "Failed")
    )
}

fn restarts_always(pod: &Pod) -> bool {
    pod.spec
        .as_ref()
        .is_some_and(|it| it.restart_policy.as_deref() == Some("Always"))
}

/// Whether the kubelet has mounted the pod's volumes.
fn has_mounted(pod: &Pod) -> bool {
    let mut conditions = pod
        .status
        .iter()
        .flat_map(|it| it.conditions.iter().flatten());
    conditions.any(|it| it.type_ == "PodReadyToStartContainers" && it.status == "True")
}

/// Keeps little of a pod without claims, which most are.
fn trim(pod: &mut Pod) {
    pod.metadata.annotations = None;
    if mounted_claims(pod).is_empty() {
        (pod.spec, pod.status, pod.metadata.labels) = (None, None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn which_pods_are_deleted() {
        use Fault::{KubeletIsGone, MountHasEnded, NodeIsLost};
        let (past, future) = (Some("2026-01-01T00:00:00Z"), Some("2028-01-01T00:00:00Z"));
        #[rustfmt::skip]
        let rows = [
            ("Pending", "Always", None, false, true, None),
            ("Pending", "Always", None, true, true, Some((NodeIsLost, Duration::ZERO))),
            ("Pending", "Always", None, true, false, None),
            ("Succeeded", "Never", None, true, true, None),
            ("Running", "Always", None, false, true, Some((MountHasEnded, UNMOUNTED_FOR))),
            ("Running", "Never", None, false, true, Some((MountHasEnded, JOB_UNMOUNTED_FOR))),
            ("Running", "Always", future, false, true, None),
            ("Running", "Always", past, false, true, Some((KubeletIsGone, OVERDUE_FOR))),
            ("Running", "Always", past, false, false, None),
        ];
        for row @ (phase, policy, due, is_lost, evicts, fault) in rows {
            let started = if phase == "Pending" { "False" } else { "True" };
            let pod = serde_json::from_value(json!({
                "metadata": {"deletionTimestamp": due},
                "spec": {"containers": [], "restartPolicy": policy},
                "status": {"phase": phase, "conditions": [{"type": "PodReadyToStartContainers", "status": started}]},
            }));
            assert_eq!(
                fault_of(
                    &pod.expect("a pod"),
                    is_lost,
                    evicts,
                    "2027-01-01T00:00:00Z".parse().expect("a time")
                ),
                fault,
                "{row:?}"
            );
        }
    }

    #[test]
    fn a_claim_that_no_container_uses_is_not_mounted() {
        let pod = serde_json::from_value(json!({"metadata": {"name": "web"}, "spec": {
            "initContainers": [{"name": "first", "volumeMounts": [{"name": "scratch", "mountPath": "/s"}]}],
            "containers": [{"name": "main", "volumeMounts": [{"name": "data", "mountPath": "/d"}, {"name": "tmp", "mountPath": "/t"}]}],
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": "shop"}},
                {"name": "spare", "persistentVolumeClaim": {"claimName": "unused"}},
                {"name": "scratch", "ephemeral": {}},
                {"name": "tmp", "emptyDir": {}},
            ],
        }}));
        assert_eq!(
            mounted_claims(&pod.expect("it is a pod")),
            ["shop", "web-scratch"]
        );
    }
}
