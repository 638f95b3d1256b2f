//! The controller. Each of its steps can be repeated, and is conditional on what it has seen, so several run at once without a leader.
//! That way one is always at work when a node is lost.
//!
//! ```text
//! claims     makes, grows and retires volumes
//! failover   frees the leases of lost nodes, and deletes pods that have lost their mount
//! ```

mod claims;
mod failover;

use std::convert::Infallible;

use dos_cluster::client::Client;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{
    Resource, ResourceExt,
    runtime::events::{Event, EventType, Recorder, Reporter},
};

use crate::{
    DRIVER,
    cache::{self, Kubernetes, Store},
};

/// The API server refuses longer notes.
const NOTE_BYTES_MAX: usize = 1024;

struct Controller {
    api: Kubernetes,
    cluster: Client,
    volumes: Store<PersistentVolume>,
    recorder: Recorder,
}

/// The failover has a client of its own, which is less patient.
pub async fn run(api: Kubernetes, for_failover: Kubernetes, cluster: Client) -> Infallible {
    let reporter = Reporter {
        controller: DRIVER.into(),
        instance: std::env::var("HOSTNAME").ok(),
    };
    let controller = Controller {
        volumes: cache::watch(&api, |_| {}).await,
        recorder: Recorder::new(for_failover.client.clone(), reporter),
        api,
        cluster,
    };
    tokio::select! {
        never = claims::run(&controller) => never,
        never = failover::run(&controller, &for_failover) => never,
    }
}

impl Controller {
    /// Logs something, and shows it as an event of the object.
    async fn tell(
        &self,
        object: &impl Resource<DynamicType = ()>,
        type_: EventType,
        reason: &str,
        mut note: String,
    ) {
        let (namespace, name) = (object.namespace(), object.name_any());
        tracing::info!(namespace, name, reason, "{note}");
        note.truncate(note.floor_char_boundary(NOTE_BYTES_MAX));
        let event = Event {
            type_,
            reason: reason.into(),
            action: reason.into(),
            note: Some(note),
            secondary: None,
        };
        if let Err(error) = self.recorder.publish(&event, &object.object_ref(&())).await {
            tracing::warn!(%error, "cannot record an event");
        }
    }
}

/// Whether a call has done something. It has not if the object is gone or has changed, usually by another controller.
fn was_first<T>(answer: kube::Result<T>) -> kube::Result<bool> {
    match answer {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(false),
        Err(error) => Err(error),
    }
}
