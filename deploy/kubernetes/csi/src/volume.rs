//! What a PersistentVolume of this driver says, and who holds its lease.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use dos_cluster::{
    domain::WorkerRef,
    pb::{Runner, WorkerStat},
};
use k8s_openapi::{
    api::core::v1::{CSIPersistentVolumeSource, PersistentVolume},
    api::storage::v1::StorageClass,
    apimachinery::pkg::api::resource::Quantity,
};
use kube::ResourceExt;
use serde_json::{Value, json};

use crate::DRIVER;

/// The label of a lost node. Its value is the time of the loss, in seconds since 1970.
pub const LOST: &str = "dos-cluster/lost";
/// Keeps a volume that is deleted before its claim until its worker is retired.
pub const FINALIZER: &str = "dos-cluster/retire";
/// Begins the annotations of a volume that replace its attributes, which cannot be changed.
const OVERRIDES: &str = "dos-cluster/";
/// The largest `--max-size`.
const BYTES_MAX: u64 = 1 << 50;

#[derive(Debug, Clone)]
pub struct Volume {
    /// The volume's handle is `JOB/WORKER`.
    pub worker: WorkerRef,
    pub bytes: u64,
    pub settings: Settings,
}

/// The part of a PersistentVolume that is this driver's, unless it has another driver.
pub fn source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume
        .spec
        .as_ref()?
        .csi
        .as_ref()
        .filter(|it| it.driver == DRIVER)
}

pub fn phase(volume: &PersistentVolume) -> Option<&str> {
    volume.status.as_ref()?.phase.as_deref()
}

/// Whether its claim is gone.
pub fn is_released(volume: &PersistentVolume) -> bool {
    matches!(phase(volume), Some("Released" | "Failed"))
}

/// The uid keeps a new claim from getting the files of an earlier one with the same name.
pub fn worker_of(namespace: &str, name: &str, uid: &str) -> Result<WorkerRef> {
    Ok(format!("{namespace}/{name:.200}-{uid:.8}").parse()?)
}

/// The name of the claim for which a worker was made.
pub fn claim_of(worker: &WorkerRef) -> Option<&str> {
    let (claim, uid) = worker.worker.as_str().rsplit_once('-')?;
    (uid.len() == 8 && uid.chars().all(|it| it.is_ascii_hexdigit())).then_some(claim)
}

/// A PersistentVolume, but for what depends on its claim.
pub fn manifest(name: &str, worker: &WorkerRef, class: &StorageClass) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": name,
            "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER},
            "finalizers": [FINALIZER],
        },
        "spec": {
            "storageClassName": class.name_any(),
            "persistentVolumeReclaimPolicy": class.reclaim_policy,
            "csi": {"driver": DRIVER, "volumeHandle": worker.to_string(), "volumeAttributes": class.parameters},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": LOST, "operator": "DoesNotExist"}]}]}},
        },
    })
}

impl TryFrom<&PersistentVolume> for Volume {
    type Error = anyhow::Error;

    fn try_from(volume: &PersistentVolume) -> Result<Self> {
        let source = source(volume).context("it has another driver")?;
        let worker = source.volume_handle.parse();
        let mut parameters = source.volume_attributes.clone().unwrap_or_default();
        for name in ["evict", "lease"] {
            parameters.extend(
                volume
                    .annotations()
                    .get(&format!("{OVERRIDES}{name}"))
                    .map(|it| (name.into(), it.clone())),
            );
        }
        Ok(Self {
            worker: worker
                .map_err(|why| anyhow!("its volumeHandle must be NAMESPACE/WORKER: {why}"))?,
            bytes: storage(volume.spec.as_ref().and_then(|it| it.capacity.as_ref()))?,
            settings: Settings::parse(Some(&parameters))?,
        })
    }
}

/// The parameters of a storage class, which become the attributes of its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Whether the pods of a lost node are evicted.
    pub evicts: bool,
    /// `--lease` of `run`.
    pub lease: Option<Duration>,
}

impl Settings {
    pub fn parse(parameters: Option<&BTreeMap<String, String>>) -> Result<Self> {
        let mut settings = Self {
            evicts: true,
            lease: None,
        };
        for (name, value) in parameters.into_iter().flatten() {
            match name.as_str() {
                "evict" => {
                    let evicts = value.parse().ok();
                    settings.evicts = evicts.with_context(|| {
                        format!("the parameter evict is {value:?}; write \"true\" or \"false\"")
                    })?;
                }
                "lease" => {
                    let allowed = Duration::from_secs(2)..=Duration::from_secs(3600);
                    let lease = humantime::parse_duration(value)
                        .ok()
                        .filter(|it| allowed.contains(it));
                    settings.lease = Some(lease.with_context(|| {
                        format!("the parameter lease is {value:?}; write a duration from 2s to 1h")
                    })?);
                }
                _ => bail!("there is no parameter {name:?}; the parameters are evict and lease"),
            }
        }
        Ok(settings)
    }
}

/// The bytes of `storage` in a list of resources.
pub fn storage(resources: Option<&BTreeMap<String, Quantity>>) -> Result<u64> {
    let Quantity(text) = resources
        .and_then(|it| it.get("storage"))
        .context("it has no size")?;
    let bytes = bytes(text).with_context(|| format!("its size {text} is not understood"))?;
    ensure!(
        (1..=u128::from(BYTES_MAX)).contains(&bytes),
        "its size {text} is out of range; the most is 1Pi"
    );
    Ok(bytes.try_into()?)
}

/// Reads a quantity as the API server writes it: a whole number, and a suffix or an exponent.
fn bytes(quantity: &str) -> Option<u128> {
    let suffix = quantity.trim_start_matches(|c: char| c.is_ascii_digit());
    let number: u128 = quantity.strip_suffix(suffix)?.parse().ok()?;
    let power = |suffixes: [&str; 6]| {
        (1..)
            .zip(suffixes)
            .find_map(|(power, it)| (it == suffix).then_some(power))
    };
    let factor = match (
        power(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]),
        power(["k", "M", "G", "T", "P", "E"]),
    ) {
        (Some(power), _) => 1024_u128.pow(power),
        (_, Some(power)) => 1000_u128.pow(power),
        _ if suffix.is_empty() => 1,
        _ if suffix == "m" => return Some(number.div_ceil(1000)),
        _ => 10_u128.checked_pow(suffix.strip_prefix('e')?.parse().ok()?)?,
    };
    number.checked_mul(factor)
}

/// The `run` that has a worker's lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// Its `--host-name`, which the driver sets to the node's name.
    pub node: String,
    /// Changes with each renewal.
    pub revision: u64,
    /// How long a renewal counts.
    pub lease: Duration,
}

impl Holder {
    pub fn of(worker: Option<&WorkerStat>) -> Option<Self> {
        let lease = worker?.lease.as_ref()?;
        let Runner { host, lease_ms, .. } = lease.holder.as_ref()?;
        Some(Self {
            // The host is written as `NAME (pid 7)`.
            node: host.split(' ').next()?.to_owned(),
            revision: lease.revision,
            lease: Duration::from_millis(*lease_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_in_every_form_that_the_api_server_writes() {
        let read =
            |text: &str| storage(Some(&[("storage".into(), Quantity(text.into()))].into())).ok();
        for (text, bytes) in [
            ("1", 1),
            ("1536Mi", 1536 << 20),
            ("5G", 5_000_000_000),
            ("12e6", 12_000_000),
            ("1181116006400m", 1_181_116_007),
            ("1Pi", 1 << 50),
        ] {
            assert_eq!(read(text), Some(bytes), "{text}");
        }
        for text in ["", "0", "-1", "Gi", "2Pi", "9E", "1e99", "1GB"] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn the_longest_names_give_a_worker_in_the_claims_namespace() {
        let (namespace, uid) = ("n".repeat(63), "0123abcd-4567");
        let worker = worker_of(&namespace, &"c".repeat(253), uid).expect("it is short enough");
        assert_eq!(worker.job.as_str(), namespace);
        assert!(worker.worker.as_str().ends_with("c-0123abcd"));
        assert_eq!(claim_of(&worker), Some(&*"c".repeat(200)));
    }

    #[test]
    fn a_parameter_that_is_wrong_or_unknown_is_named() {
        let parse =
            |name: &str, value: &str| Settings::parse(Some(&[(name.into(), value.into())].into()));
        assert!(!parse("evict", "false").expect("it is valid").evicts);
        for (name, value) in [
            ("evict", "no"),
            ("lease", "1s"),
            ("lease", "long"),
            ("replicas", "3"),
        ] {
            let why = parse(name, value).expect_err(value).to_string();
            assert!(why.contains(name), "{why}");
        }
    }
}
