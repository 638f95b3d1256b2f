//! Logs when the cluster does not answer. The workers are only made to wait, so nobody else would tell the operator why.

use std::time::Duration;

use super::{connection::GatewayContext, metrics::Waiting, store};
use crate::{
    client::{Client, ClientOptions},
    env::time,
};

/// How often to check whether a worker is waiting.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How long the cluster may take to answer; elections are shorter.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// How often a continuing outage is logged.
const SAY_EVERY: Duration = Duration::from_secs(5);

/// Asks the cluster while a worker is waiting for it, and at the start if `first` is set. Logs when the cluster does not answer,
/// and when it answers again. Never returns.
pub(super) async fn watch(context: GatewayContext, first: bool) {
    let options = ClientOptions {
        timeout: ANSWER_WITHIN,
        ..context.client.options().clone()
    };
    let Ok(client) = Client::with_dialer(options, context.client.dialer().clone()) else {
        return; // these endpoints made a client before
    };
    if first {
        outage(&client, &context).await;
        tracing::info!("the cluster answers");
    }
    loop {
        time::sleep(LOOK_EVERY).await;
        let waits = context.metrics.waiting() != Waiting::default();
        if waits && outage(&client, &context).await {
            tracing::info!("the cluster answers again");
        }
    }
}

/// Waits until the cluster answers; returns whether it failed to at first.
async fn outage(client: &Client, context: &GatewayContext) -> bool {
    let mut silent = false;
    // This read needs the consent of a majority.
    while let Err(error) = store::workers(client, &context.job).await {
        if error.is_denied() {
            tracing::error!(%error, "the cluster refuses this gateway: legacy workers cannot write");
            time::sleep(SAY_EVERY).await;
            continue;
        }
        silent = true;
        let Waiting { requests, bytes } = context.metrics.waiting();
        tracing::warn!(
            %error, held_requests = requests, waiting_bytes = bytes,
            "the cluster does not answer: legacy workers wait; look at `dos-cluster status`, and whether the endpoints are right"
        );
        time::sleep(SAY_EVERY).await;
    }
    silent
}
