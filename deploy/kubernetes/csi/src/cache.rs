//! Kubernetes' objects, as a watch keeps them.

use std::{fmt::Debug, time::Duration};

use anyhow::Context;
use futures::StreamExt;
use kube::{
    Api, Resource,
    runtime::{WatchStreamExt, reflector, watcher},
};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

pub use reflector::Store;

/// The service of the API servers leads to a lost one for half a minute, so a silent address is given up soon.
const CONNECT_WITHIN: Duration = Duration::from_millis(1500);
/// The pauses before a watch begins again: at first, and when it keeps failing.
const WATCH_AGAIN_AFTER: (Duration, Duration) =
    (Duration::from_millis(250), Duration::from_secs(3));
const WARN_EVERY: Duration = Duration::from_secs(60);

/// A client that gives up a connection when that is silent. An API server may be lost together with a node.
pub struct Kubernetes {
    pub client: kube::Client,
    silence_s: u32,
}

impl Kubernetes {
    pub async fn connect(silence_s: u32) -> anyhow::Result<Self> {
        let mut config = kube::Config::infer()
            .await
            .context("cannot find the API server")?;
        config.connect_timeout = Some(CONNECT_WITHIN);
        config.read_timeout = Some(Duration::from_secs(silence_s.into()));
        config.reset_reader_on_write = true;
        Ok(Self {
            client: config.try_into().context("cannot use the API server")?,
            silence_s,
        })
    }
}

/// Watches all objects of a kind, and returns once they are listed. `trim` drops what is not needed of each, to save memory.
pub async fn watch<K>(api: &Kubernetes, trim: fn(&mut K)) -> Store<K>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
{
    let (store, writer) = reflector::store();
    // A live server ends each watch before it counts as silent.
    let config = watcher::Config::default().timeout(api.silence_s - 1);
    let events = watcher(Api::<K>::all(api.client.clone()), config)
        .modify(move |object| {
            object.meta_mut().managed_fields = None;
            trim(object);
        })
        .reflect(writer);
    tokio::spawn(async move {
        let (mut events, mut warned_at) = (std::pin::pin!(events), None::<Instant>);
        while let Some(event) = events.next().await {
            let Err(error) = event else { continue };
            if warned_at.is_none_or(|at| at.elapsed() > WARN_EVERY) {
                tracing::warn!(%error, "cannot watch {}", K::plural(&()));
                warned_at = Some(Instant::now());
            }
            // An API server that has been failing for a while may be overloaded.
            let is_recent = warned_at.is_some_and(|at| at.elapsed() < 2 * WATCH_AGAIN_AFTER.1);
            sleep(if is_recent {
                WATCH_AGAIN_AFTER.0
            } else {
                WATCH_AGAIN_AFTER.1
            })
            .await;
        }
    });
    store.wait_until_ready().await.expect("a watch never ends");
    store
}
