//! Makes reads as fresh as they ask to be: waits until this node has applied enough, and reports from which log index it served.

use tonic::metadata::MetadataMap;

use crate::{
    env::time::{self, Instant},
    node::{
        context::{ActiveNode, NodeContext},
        status::NodeError,
    },
    pb::{self, read_floor::Floor},
    raft::StateView,
};

/// The log index a read was served from, and whether it may be stale.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServedFrom {
    pub(super) applied_index: u64,
    pub(super) stale: bool,
}

/// The state for a call that reads, once it is as fresh as the call asks.
pub(super) async fn view(
    context: &NodeContext,
    call: &MetadataMap,
    floor: Option<pb::ReadFloor>,
) -> Result<(StateView, ServedFrom), NodeError> {
    let until = super::deadline(call, context.config.request_timeout);
    let active = context.active()?;
    let served = reach(&active, floor, until).await?;
    Ok((active.router.group().view().clone(), served))
}

/// Waits until this node may serve a read with that floor.
pub(super) async fn reach(
    active: &ActiveNode,
    floor: Option<pb::ReadFloor>,
    deadline: Instant,
) -> Result<ServedFrom, NodeError> {
    let group = active.router.group();
    let floor = floor.and_then(|floor| floor.floor);
    let stale = matches!(floor, Some(Floor::Stale(_)));
    if !stale && !group.is_matched() {
        Box::pin(matched(active, deadline)).await?;
    }
    let index = match floor {
        Some(Floor::Stale(_)) => 0,
        Some(Floor::LogIndex(index)) => index,
        Some(Floor::Linearizable(_)) | None => read_index(active, deadline).await?,
    };
    let after = unless_hanging(active, deadline).saturating_duration_since(Instant::now());
    if !group.wait_applied(index, after).await {
        return Err(NodeError::Behind {
            index,
            applied: group.view().applied_index(),
            after,
        });
    }
    Ok(ServedFrom {
        applied_index: group.view().applied_index(),
        stale,
    })
}

/// A node whose state hangs does not wait, so that the caller has time to ask another member.
fn unless_hanging(active: &ActiveNode, deadline: Instant) -> Instant {
    match active.router.group().state_hangs() {
        true => Instant::now(),
        false => deadline,
    }
}

/// Waits until what this node found on its disk is known to be the leader's history.
async fn matched(active: &ActiveNode, deadline: Instant) -> Result<(), NodeError> {
    let (group, began) = (active.router.group(), Instant::now());
    if let Some(fork) = group.isolation() {
        return Err(NodeError::Unfit(fork));
    }
    if time::timeout_at(deadline, group.matched()).await.is_ok() {
        return Ok(());
    }
    Err(NodeError::NoLeader {
        after: began.elapsed(),
        missing: active
            .router
            .links()
            .who_is_missing(group)
            .await
            .to_string(),
    })
}

/// Waits until this node's store has the bytes that its records mention.
pub(super) async fn stored(active: &ActiveNode, deadline: Instant) -> Result<(), NodeError> {
    let view = active.router.group().view();
    let began = Instant::now();
    match time::timeout_at(unless_hanging(active, deadline), view.stored()).await {
        Ok(stored) => Ok(stored?),
        Err(_) => Err(NodeError::Behind {
            index: view.applied_index(),
            applied: view.stored_index(),
            after: began.elapsed(),
        }),
    }
}

/// A read never has an effect, so `NoQuorum` (which means that it may have) becomes `NoLeader`.
async fn read_index(active: &ActiveNode, deadline: Instant) -> Result<u64, NodeError> {
    // Boxed, or each call that reads would contain all of it.
    match Box::pin(active.router.read_index(deadline)).await {
        Err(NodeError::NoQuorum { after, missing }) => Err(NodeError::NoLeader { after, missing }),
        other => other,
    }
}
