//! The append streams that are open at the other members.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;

use crate::{
    codec::wire::writer_from_pb,
    domain::{FencingToken, JournalId, NodeId},
    env::time,
    node::context::ActiveNode,
    pb,
};

/// How long a member may take to list its streams.
const MEMBER_WITHIN: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(in crate::node) struct StreamsElsewhere {
    /// Each with how long its client has been silent.
    pub(in crate::node) open: BTreeMap<(JournalId, FencingToken), Duration>,
    /// A member has not answered in time. It may hang, and still have streams.
    pub(in crate::node) is_incomplete: bool,
}

impl StreamsElsewhere {
    /// Asks all other members once.
    pub(in crate::node) async fn ask(active: &ActiveNode) -> Self {
        let others: Vec<NodeId> = {
            let state = active.router.group().view().read();
            let nodes = state.members().map(|member| member.node);
            nodes.filter(|node| *node != active.router.me()).collect()
        };
        let mut all = Self::default();
        for answer in join_all(others.iter().map(|node| ask(active, *node))).await {
            let Some(answer) = answer else {
                all.is_incomplete = true;
                continue;
            };
            for (nth, writer) in answer.writers.into_iter().enumerate() {
                let silent = Duration::from_millis(answer.silent_ms.get(nth).map_or(0, |it| *it));
                all.open
                    .extend(writer_from_pb(writer).map(|it| (it, silent)));
            }
        }
        all
    }
}

/// `None` when a member does not answer in time. A member that cannot be reached, or does not run, has no streams.
async fn ask(active: &ActiveNode, node: NodeId) -> Option<pb::WritersResponse> {
    let group = active.router.group();
    let mut client = active.router.links().forward(group, node)?;
    let header = Some(group.peers().header(node));
    let asked = client.writers(pb::WritersRequest { header });
    let answer = time::timeout(MEMBER_WITHIN, asked).await.ok()?;
    Some(answer.map(tonic::Response::into_inner).unwrap_or_default())
}
