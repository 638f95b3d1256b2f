//! The end of a refill: this node has everything again that it had acknowledged. Damaged data that was set aside is not needed any more.

use std::{sync::Arc, time::Duration};

use crate::{
    env::task,
    node::context::{ActiveNode, NodeContext},
};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Waits for that as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        if !context.is_being_refilled().await {
            return;
        }
        while context.stays_active(&active, LOOK_EVERY).await {
            let group = active.router.group();
            if group.status().lost.is_some() || group.view().applied_index() == 0 {
                continue;
            }
            match context.end_refill().await {
                Ok(()) => tracing::info!("this node has everything again"),
                Err(error) => tracing::warn!(%error, "cannot mark the data directory as complete"),
            }
            return;
        }
    });
}
