//! Which cluster a client uses. After `recover` or `backup restore`, its addresses may lead to two.
//!
//! | the nodes that answer | the client |
//! | --- | --- |
//! | are of two clusters, each at one of its endpoints or in use | sends nothing until one of them is gone |
//! | include one of another cluster at an address that it has only learned | leaves that node out: a backup is opened there |
//! | are of the cluster in use and of an unrelated one | stays where it is: an address has passed to another machine |
//! | include some of a retired cluster | leaves those out |
//! | are all of one other cluster | moves to it if it is at an endpoint or has retired its own, unless that is the one that its own has replaced |

use std::{collections::BTreeMap, sync::Arc};

use tonic::{Request, Status, service::Interceptor};

use crate::{
    codec::wire::{CLUSTER_HEADER, ErrorCode, unavailable},
    env::sync::Mutex,
    pb,
};

/// A node that has answered.
#[derive(Debug, Clone, Copy)]
pub(super) struct Seen<'a> {
    pub(super) address: &'a str,
    /// Whether the user has named the address.
    pub(super) is_endpoint: bool,
    pub(super) status: &'a pb::StatusResponse,
}

/// The choice of a client. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct Choice(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    cluster: Option<String>,
    /// The cluster whose data that one began with.
    previous: Option<String>,
    /// The cluster of each address that answered the last survey.
    clusters: BTreeMap<String, String>,
    /// Why no cluster is used.
    conflict: Option<String>,
    /// Whether a node of another cluster was met since the last survey.
    is_in_doubt: bool,
}

impl Choice {
    /// The id of the cluster, once there is one.
    pub(super) fn cluster(&self) -> Option<String> {
        self.0.lock().cluster.clone()
    }

    /// Whether calls may be sent without asking all nodes first.
    pub(super) fn is_settled(&self) -> bool {
        let known = self.0.lock();
        known.cluster.is_some() && known.conflict.is_none() && !known.is_in_doubt
    }

    pub(super) fn has_conflict(&self) -> bool {
        self.0.lock().conflict.is_some()
    }

    pub(super) fn doubt(&self) {
        self.0.lock().is_in_doubt = true;
    }

    /// Whether a node is of the chosen cluster, or none is chosen yet.
    pub(super) fn admits(&self, status: &pb::StatusResponse) -> bool {
        self.0
            .lock()
            .cluster
            .as_ref()
            .is_none_or(|id| *id == status.cluster_id)
    }

    /// Why the node at `address` is left out, if it is.
    pub(super) fn foreign(&self, address: &str) -> Option<String> {
        let known = self.0.lock();
        let (own, other) = (known.cluster.as_ref()?, known.clusters.get(address)?);
        (own != other)
            .then(|| format!("it belongs to another cluster, {other}, and this client uses {own}"))
    }

    /// Refuses a call to the node at `address` that must not be sent.
    pub(super) fn check(&self, address: &str) -> Result<(), Status> {
        if let Some(why) = self.0.lock().conflict.clone() {
            return Err(unavailable(ErrorCode::TwoClusters, why));
        }
        self.foreign(address)
            .map_or(Ok(()), |why| Err(unavailable(ErrorCode::OtherCluster, why)))
    }

    /// Decides by the answers to a survey. Returns whether the cluster is another one now.
    pub(super) fn decide(&self, mut nodes: Vec<Seen<'_>>) -> bool {
        // A waiting node may have the id of an init that failed.
        nodes.retain(|node| {
            !node.status.cluster_id.is_empty() && node.status.state() != pb::NodeState::Waiting
        });
        let mut known = self.0.lock();
        let clusters = nodes
            .iter()
            .map(|node| (node.address.to_owned(), node.status.cluster_id.clone()));
        (known.clusters, known.is_in_doubt) = (clusters.collect(), false);
        let rivals = known.rivals(&nodes);
        let conflict = (rivals.len() > 1).then(|| conflict(&rivals));
        if let (Some(why), None, Some(_)) = (&conflict, &known.conflict, &known.cluster) {
            tracing::warn!("{why}");
        }
        known.conflict = conflict;
        let only = rivals
            .keys()
            .next()
            .filter(|_| rivals.len() == 1)
            .map(|id| (*id).to_owned());
        let moves = only.is_some() && only != known.cluster && only != known.previous;
        if moves {
            (known.cluster, known.previous) = (only, None);
        }
        for Seen { status, .. } in nodes {
            if known.cluster.as_ref() == Some(&status.cluster_id)
                && !status.previous_cluster_id.is_empty()
            {
                known.previous = Some(status.previous_cluster_id.clone());
            }
        }
        moves
    }

    /// The check of every call to `address`.
    pub(super) fn guard(&self, address: &str) -> Guard {
        Guard(Some((self.clone(), address.into())))
    }
}

impl Known {
    /// The clusters that the user may mean, each with its addresses.
    fn rivals<'a>(&self, nodes: &[Seen<'a>]) -> BTreeMap<&'a str, Vec<&'a str>> {
        let is_retired = |id: &str| {
            nodes
                .iter()
                .any(|node| node.status.retired_cluster_id == id)
        };
        let living = nodes
            .iter()
            .filter(|node| !is_retired(&node.status.cluster_id));
        let is_meant = |node: &Seen<'_>| {
            node.is_endpoint || self.cluster.as_ref() == Some(&node.status.cluster_id)
        };
        let any_is_meant = living.clone().any(is_meant);
        // A backup that is only opened for a look must not get the writes while the cluster is silent.
        let succeeds = |node: &Seen<'_>| {
            self.cluster
                .as_ref()
                .is_none_or(|own| *own == node.status.retired_cluster_id)
        };
        let mut rivals = BTreeMap::<_, Vec<_>>::new();
        for node in living.filter(|node| is_meant(node) || !any_is_meant && succeeds(node)) {
            rivals
                .entry(node.status.cluster_id.as_str())
                .or_default()
                .push(node.address);
        }
        if let Some(own) = self
            .cluster
            .as_deref()
            .filter(|own| rivals.contains_key(own))
        {
            let follows = |later: &str, earlier: &str| {
                let mut nodes = nodes.iter().map(|node| node.status);
                nodes.any(|node| node.cluster_id == later && node.previous_cluster_id == earlier)
            };
            let is_sibling = |id: &str| {
                self.previous
                    .as_deref()
                    .is_some_and(|earlier| follows(id, earlier))
            };
            rivals.retain(|id, _| {
                *id == own || follows(id, own) || follows(own, id) || is_sibling(id)
            });
        }
        rivals
    }
}

fn conflict(rivals: &BTreeMap<&str, Vec<&str>>) -> String {
    let each = rivals
        .iter()
        .map(|(id, addresses)| format!("{id} at {}", addresses.join(", ")));
    format!(
        "the endpoints lead to {} clusters, {}: stop the servers of the wrong one, or name only endpoints of the right one",
        if rivals.len() == 2 { "two" } else { "several" },
        each.collect::<Vec<_>>().join(" and ")
    )
}

/// Holds back calls that must not be sent, and names the cluster in the others. The default lets any call through as it is.
#[derive(Debug, Clone, Default)]
pub(crate) struct Guard(Option<(Choice, Arc<str>)>);

impl Interceptor for Guard {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some((choice, address)) = &self.0 {
            choice.check(address)?;
            if let Some(id) = choice.cluster().and_then(|id| id.parse().ok()) {
                request.metadata_mut().insert(CLUSTER_HEADER, id);
            }
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A survey that finds, for each node, its cluster, the previous and the retired one, and whether it is at an endpoint.
    fn survey(choice: &Choice, nodes: &[(&str, &str, &str, bool)]) -> bool {
        let status = |(id, previous, retired, _): &(&str, &str, &str, bool)| pb::StatusResponse {
            cluster_id: (*id).into(),
            previous_cluster_id: (*previous).into(),
            retired_cluster_id: (*retired).into(),
            ..Default::default()
        };
        let statuses: Vec<_> = nodes.iter().map(status).collect();
        let seen = nodes.iter().zip(&statuses);
        choice.decide(
            seen.map(|(node, status)| Seen {
                address: node.0,
                is_endpoint: node.3,
                status,
            })
            .collect(),
        )
    }

    #[test]
    fn a_backup_at_a_learned_address_is_used_only_if_it_has_retired_the_cluster() {
        let choice = Choice::default();
        assert!(survey(&choice, &[("own", "", "", true)]));
        assert!(!survey(&choice, &[("copy", "own", "", false)]));
        assert!(survey(&choice, &[("copy", "own", "own", false)]));
    }

    #[test]
    fn two_clusters_from_one_backup_are_a_conflict() {
        let (choice, first) = (Choice::default(), ("first", "lost", "lost", true));
        survey(&choice, &[first]);
        survey(&choice, &[first, ("second", "lost", "lost", true)]);
        assert!(choice.has_conflict());
    }
}
