//! Background tasks of an active node. Each ends by itself when the node stops, or runs again under another identity.

pub(super) mod all_workers;
pub(super) mod cluster_version;
pub(super) mod disk_space;
mod events;
mod journal_check;
mod journal_repair;
mod log_check;
mod membership_log;
pub(super) mod placement;
mod quorum_loss;
mod reclaim;
mod refilled;
mod retention;
pub(super) mod scrub;
mod stalls;
mod state_check;
pub(super) mod state_repair;
mod writer_expiry;

use std::sync::Arc;

use super::context::{ActiveNode, NodeContext};

/// Starts all of them.
pub(super) fn start(context: &Arc<NodeContext>, active: &Arc<ActiveNode>) {
    super::succession::watch(context.clone(), active.clone());
    super::history::start(context, active);
    super::job_space::start(context, active);
    membership_log::start(active.router.group());
    events::start(context.clone(), active.clone());
    writer_expiry::start(context.clone(), active.clone());
    stalls::start(context.clone(), active.clone());
    placement::start(context.clone(), active.clone());
    disk_space::start(context.clone(), active.clone());
    cluster_version::start(context.clone(), active.clone());
    state_check::start(context.clone(), active.clone());
    quorum_loss::start(context.clone(), active.clone());
    retention::start(context.clone(), active.clone());
    reclaim::start(context.clone(), active.clone());
    refilled::start(context.clone(), active.clone());
    journal_repair::start(context.clone(), active.clone());
    state_repair::start(context.clone(), active.clone());
    scrub::start(context.clone(), active.clone());
}
