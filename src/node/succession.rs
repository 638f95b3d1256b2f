//! One cluster takes the place of another, by `recover` or `backup restore`, and often at the same addresses. A node tells clients
//! what it knows of that, refuses calls that are meant for another cluster, and stops serving when its own was retired.
//!
//! ```text
//! DIR/RESTORED_FROM    this cluster's id, and that of the cluster whose backup it began with
//! DIR/RETIRED          this cluster's id, and the message that names the cluster that has replaced it
//! ```
//! A note with another id in front is left over from before a recovery, and is ignored.

use std::{path::Path, sync::Arc, time::Duration};

use futures::future::join_all;
use tonic::{Request, Status};

use super::{
    context::{ActiveNode, NodeContext},
    status::NodeError,
    tasks::cluster_version,
};
use crate::{
    codec::wire::{CLUSTER_HEADER, ErrorCode, unavailable},
    domain::ClusterId,
    env::task,
    pb,
    raft::replaced,
    storage::{StorageError, crashsafe},
};

const RESTORED_FROM: &str = "RESTORED_FROM";
const RETIRED: &str = "RETIRED";
/// How often a node asks who is at the addresses of the other members. Greetings find a successor only while there is no leader.
const PROBE_EVERY: Duration = Duration::from_secs(2);

fn write_note(path: &Path, cluster: ClusterId, note: &str) -> Result<(), StorageError> {
    crashsafe::replace(path, format!("{cluster} {note}\n").as_bytes())
}

fn read_note(context: &NodeContext, name: &str) -> Option<String> {
    let cluster = context.identity()?.cluster.to_string();
    let note = crashsafe::read(&context.config.data_dir.join(name)).ok()??;
    Some(
        String::from_utf8_lossy(&note)
            .strip_prefix(&cluster)?
            .trim()
            .to_owned(),
    )
}

/// Notes in a data directory that `cluster` begins with a backup of `previous`. Durable on return.
pub(super) fn note_restored(
    dir: &Path,
    cluster: ClusterId,
    previous: ClusterId,
) -> Result<(), StorageError> {
    write_note(&dir.join(RESTORED_FROM), cluster, &previous.to_string())
}

/// What a node's data directory said at its start.
#[derive(Debug)]
pub(super) struct Succession {
    restored_from: Option<String>,
    was_retired: bool,
}

impl Succession {
    pub(super) fn of(context: &NodeContext) -> Self {
        Self {
            restored_from: read_note(context, RESTORED_FROM),
            was_retired: read_note(context, RETIRED).is_some(),
        }
    }

    /// Adds to a status which cluster came before, and which one was retired.
    pub(super) fn describe(&self, context: &NodeContext, status: &mut pb::StatusResponse) {
        let recovered_from = context.identity().and_then(|me| me.recovered_from);
        status.retired_cluster_id = recovered_from.map(|id| id.to_string()).unwrap_or_default();
        let previous = self.restored_from.as_ref();
        status.previous_cluster_id = previous.unwrap_or(&status.retired_cluster_id).clone();
        if replacement(context).is_some() || self.was_retired {
            status.retired_cluster_id = status.cluster_id.clone();
        }
    }
}

fn replacement(context: &NodeContext) -> Option<String> {
    context.active().ok()?.router.group().peers().replacement()
}

/// Refuses a call that names another cluster. A connection does not show that, for it is opened again without notice.
pub(super) fn check_cluster(
    context: &NodeContext,
    request: Request<()>,
) -> Result<Request<()>, Status> {
    if let (Some(meant), Some(me)) = (request.metadata().get(CLUSTER_HEADER), context.identity())
        && *meant != me.cluster.to_string()
    {
        return Err(unavailable(
            ErrorCode::OtherCluster,
            format!("it belongs to another cluster, {}", me.cluster),
        ));
    }
    Ok(request)
}

/// The same, and refuses every call when this cluster was retired.
pub(super) fn check_serving(
    context: &NodeContext,
    request: Request<()>,
) -> Result<Request<()>, Status> {
    let request = check_cluster(context, request)?;
    let obstacle =
        replacement(context).or_else(|| cluster_version::too_old(&*context.active().ok()?));
    obstacle.map_or(Ok(request), |why| Err(NodeError::Unfit(why).into()))
}

/// Watches for the retirement of this cluster as long as `active` runs; then ends all streams, and remembers it for the next start,
/// when the successor may be down.
pub(super) fn watch(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    if let Some(why) = read_note(&context, RETIRED) {
        active.router.group().peers().hear_replaced(why);
    }
    task::spawn(async move {
        let why = loop {
            if let Some(why) = replacement(&context) {
                break why;
            }
            if !context.stays_active(&active, PROBE_EVERY).await {
                return;
            }
            look_for_successor(&context, &active).await;
        };
        context.stopping.send_replace(true);
        let (path, note) = (context.config.data_dir.join(RETIRED), why.clone());
        let written = task::blocking(move || write_note(&path, active.identity.cluster, &note));
        if let Err(error) = written.await {
            tracing::warn!(%error, "cannot note that this cluster was given up");
        }
        tracing::error!("{why}");
    });
}

async fn look_for_successor(context: &NodeContext, active: &ActiveNode) {
    let (me, peers) = (active.identity, active.router.group().peers());
    let id = |bytes: &[u8]| Some(ClusterId(u128::from_be_bytes(bytes.try_into().ok()?)));
    let others = peers.others();
    let probes = others
        .iter()
        .map(|(_, address)| context.links.probe(address));
    for found in join_all(probes).await.into_iter().flatten() {
        if id(&found.recovered_from) == Some(me.cluster)
            && let Some(successor) = id(&found.cluster_id)
        {
            peers.hear_replaced(replaced(me.node, me.cluster, successor));
        }
    }
}
