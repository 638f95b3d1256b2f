//! Raises the cluster's version once every member runs a program that knows it: nodes are upgraded one at a time, and in any order.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;

use crate::{
    domain::{ClusterVersion, NodeId},
    env::{task, time::Instant},
    node::{
        Fault,
        context::{ActiveNode, NodeContext},
    },
    raft::{Group, Role},
    rules::{Command, Member, RaiseVersion},
};

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// While the cluster serves nothing.
const HURRIED_EVERY: Duration = Duration::from_millis(250);
const RAISE_WITHIN: Duration = Duration::from_secs(15);

/// Looks for the newest version that all members know, while `active` runs and leads, until the cluster has this program's.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let pause = || too_old(&active).map_or(LOOK_EVERY, |_| HURRIED_EVERY);
        while context.stays_active(&active, pause()).await {
            let group = active.router.group();
            let in_force = group.view().read().version();
            if in_force == ClusterVersion::NEWEST {
                return;
            }
            if group.status().role != Role::Leader {
                continue;
            }
            let Some((to, members)) = known_to_all(&context, &active).await else {
                continue;
            };
            if to > in_force {
                raise(&active, to, members).await;
            }
        }
    });
}

/// Why this member serves nothing yet.
pub(in crate::node) fn too_old(active: &ActiveNode) -> Option<String> {
    let version = active.router.group().view().read().version();
    (version < ClusterVersion::OLDEST_SERVED).then(|| {
        "the cluster is new, or has the data of a release before 0.7.0. It serves as soon as all its members run this release; \
         upgrade the others and start those that are down, or remove them with `dos-cluster member remove`"
            .into()
    })
}

/// Refuses to start beside a member of a release before 0.7.0. That member and the others then go on serving.
pub(in crate::node) async fn refuse_old_members(
    context: &NodeContext,
    group: &Group,
) -> Result<(), Fault> {
    if group.view().read().version() >= ClusterVersion::OLDEST_SERVED {
        return Ok(());
    }
    let voters: Vec<_> = group.status().voters().collect();
    let asked = voters.into_iter().map(async |node| {
        let found = context
            .links
            .probe(&group.peers().peer_address(node)?)
            .await
            .ok()?;
        (version_of(&found) < ClusterVersion::OLDEST_SERVED).then_some(node)
    });
    join_all(asked)
        .await
        .into_iter()
        .flatten()
        .next()
        .map_or(Ok(()), |node| Err(Fault::OldMember(node)))
}

/// Raises the cluster's version to one that all members know.
pub(in crate::node) async fn raise(active: &ActiveNode, to: ClusterVersion, members: Vec<NodeId>) {
    let raise = Command::RaiseVersion(RaiseVersion {
        to,
        members,
        skip_epochs: 0,
    });
    let until = Instant::now() + RAISE_WITHIN;
    match active.router.propose(raise, until).await {
        Ok(_) => {
            tracing::info!(version = %to, "all members know this version of the cluster; it is in force")
        }
        Err(error) => tracing::info!(%error, "the cluster's version is not raised yet"),
    }
}

/// The newest version that every member knows, and the members; `None` when one does not answer.
async fn known_to_all(
    context: &NodeContext,
    active: &ActiveNode,
) -> Option<(ClusterVersion, Vec<NodeId>)> {
    let group = active.router.group();
    let members: Vec<Member> = group.view().read().members().cloned().collect();
    let asked = members.iter().map(async |member| {
        if member.node == active.identity.node {
            return Some(ClusterVersion::NEWEST);
        }
        let address = group.peers().peer_address(member.node)?;
        let found = context.links.probe(&address).await.ok()?;
        (found.incarnation == member.incarnation).then(|| version_of(&found))
    });
    let versions: Option<Vec<ClusterVersion>> = join_all(asked).await.into_iter().collect();
    let newest = versions?.into_iter().min()?.min(ClusterVersion::NEWEST);
    Some((newest, members.iter().map(|member| member.node).collect()))
}

/// The newest version that a probed node knows.
pub(in crate::node) fn version_of(probed: &crate::pb::ProbeResponse) -> ClusterVersion {
    ClusterVersion(probed.cluster_version).max(ClusterVersion::FIRST)
}
