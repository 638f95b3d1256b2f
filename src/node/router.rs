//! Routes commands and reads to the leader, whichever node they came to.
//!
//! A call that had no effect is retried until its deadline. One that may have had an effect is never repeated here, for only the
//! caller can tell what a second time would mean.

use std::{future::Future, time::Duration};

use tokio::sync::watch;
use tonic::{Status, transport::Channel};

use super::{
    links::Links,
    status::{NodeError, may_try_again},
};
use crate::{
    codec::wire::{ErrorCode, detail_of},
    domain::NodeId,
    env::{
        net,
        time::{self, Instant},
    },
    pb::{self, forward_client::ForwardClient},
    raft::{Group, ProposeError, Proposed},
    rules::{Command, outcome_from_pb, outcome_to_pb},
};

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(25);
/// How long a replaced leader may still answer a call before the call is abandoned.
const OLD_LEADER_GRACE: Duration = Duration::from_millis(100);

/// Routes calls to the leader. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Router {
    group: Group,
    links: Links,
    /// The leader this node follows.
    follows: watch::Receiver<Option<NodeId>>,
}

/// Result of one attempt.
enum Attempt<T> {
    Done(Result<T, NodeError>),
    Again,
}

/// Result of an attempt abandoned because the leader changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Abandoned {
    /// The call changes nothing: it is tried again.
    Again,
    /// The call may have been carried out.
    Unknown,
}

impl Router {
    /// Routes calls from this node. Must be called inside a runtime.
    #[must_use]
    pub(super) fn new(group: Group, links: Links) -> Self {
        let follows = group.watch_leader();
        Self {
            group,
            links,
            follows,
        }
    }

    /// The group of this node.
    #[must_use]
    pub(super) fn group(&self) -> &Group {
        &self.group
    }

    /// The connections to the other members.
    #[must_use]
    pub(super) fn links(&self) -> &Links {
        &self.links
    }

    /// The names of the journals of which this node's copy is damaged.
    pub(super) fn damaged_journals(&self) -> Vec<String> {
        let view = self.group().view();
        let damaged = view.store().damaged();
        let state = view.read();
        let names = damaged.into_iter().filter_map(|journal| {
            let name = state.journal_ref(state.named_journal(journal)?)?;
            Some(name.to_string())
        });
        // A journal, its patches and its indexes are stored apart.
        Vec::from_iter(names.collect::<std::collections::BTreeSet<_>>())
    }

    /// This node's number.
    #[must_use]
    pub(super) fn me(&self) -> NodeId {
        self.group.peers().identity().node
    }

    /// The leader that this node knows of.
    #[must_use]
    pub(super) fn leader(&self) -> Option<NodeId> {
        self.group.presumed_leader()
    }

    /// Proposes a command at the leader and waits for the decision.
    ///
    /// # Errors
    /// The rejection; `NoLeader` when it was never proposed; `NoQuorum` or `LeaderLost` when it may have been.
    pub(super) async fn propose(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<Proposed, NodeError> {
        let wire = pb::Command::from(command.clone());
        let here = || {
            let command = command.clone();
            async move { settle(self.group.propose(command).await) }
        };
        let there = |mut client: ForwardClient<Channel>, leader: NodeId| {
            let request = pb::ProposeRequest {
                header: Some(self.group.peers().header(leader)),
                command: Some(wire.clone()),
            };
            async move {
                match client.propose(request).await {
                    Ok(response) => {
                        let response = response.into_inner();
                        let answer = outcome_from_pb(response.outcome).map_err(NodeError::from);
                        Attempt::Done(answer.map(|answer| Proposed {
                            answer,
                            log_index: response.log_index,
                        }))
                    }
                    Err(status) => settle_status(&status),
                }
            }
        };
        self.at_leader((deadline, Abandoned::Unknown), here, there)
            .await
    }

    /// The log index that a linearizable read waits for.
    ///
    /// # Errors
    /// `NoLeader` or `NoQuorum`.
    pub(super) async fn read_index(&self, deadline: Instant) -> Result<u64, NodeError> {
        let here = || async move {
            match self.group.read_index().await {
                Ok(index) => Attempt::Done(Ok(index)),
                Err(ProposeError::NotLeader { .. } | ProposeError::NoQuorum) => Attempt::Again,
                Err(error) => Attempt::Done(Err(error.into())),
            }
        };
        let there = |mut client: ForwardClient<Channel>, leader: NodeId| {
            let request = pb::ReadIndexRequest {
                header: Some(self.group.peers().header(leader)),
            };
            async move {
                match client.read_index(request).await {
                    Ok(response) => Attempt::Done(Ok(response.into_inner().log_index)),
                    Err(status) => match settle_status(&status) {
                        // A read has no effect: any failure may be tried again.
                        Attempt::Done(Err(NodeError::LeaderLost { .. })) => Attempt::Again,
                        other => other,
                    },
                }
            }
        };
        self.at_leader((deadline, Abandoned::Again), here, there)
            .await
    }

    /// Changes the membership at the leader.
    ///
    /// # Errors
    /// As for [`propose`](Self::propose), and `Membership` when it is refused.
    pub(super) async fn change_members(
        &self,
        change: pb::change_members_request::Change,
        deadline: Instant,
    ) -> Result<pb::ChangeMembersResponse, NodeError> {
        let request = |to| pb::ChangeMembersRequest {
            header: Some(self.group.peers().header(to)),
            change: Some(change.clone()),
        };
        let here = || {
            let change = change.clone();
            async move { settle(super::members::change_here(&self.group, change).await) }
        };
        let there = |mut client: ForwardClient<Channel>, leader: NodeId| {
            let request = request(leader);
            async move {
                match client.change_members(request).await {
                    Ok(response) => Attempt::Done(Ok(response.into_inner())),
                    Err(status) => settle_status(&status),
                }
            }
        };
        self.at_leader((deadline, Abandoned::Unknown), here, there)
            .await
    }

    /// Resolves when a node other than `asked` is known to lead, and `asked` has had a last chance to answer: a leader that hangs
    /// never would.
    async fn follows_another_than(&self, asked: Option<NodeId>) {
        let mut follows = self.follows.clone();
        let another = follows.wait_for(|now| now.is_some() && *now != asked);
        if another.await.is_err() {
            std::future::pending::<()>().await; // the group ends, and what is asked of it with it
        }
        time::sleep(OLD_LEADER_GRACE).await;
    }

    /// Calls `here` when this node leads, `there` when another one does, until a call succeeds or the deadline has passed.
    async fn at_leader<T, Here, There>(
        &self,
        (deadline, abandoned): (Instant, Abandoned),
        here: impl Fn() -> Here,
        there: impl Fn(ForwardClient<Channel>, NodeId) -> There,
    ) -> Result<T, NodeError>
    where
        Here: Future<Output = Attempt<T>>,
        There: Future<Output = Attempt<T>>,
    {
        let began = Instant::now();
        loop {
            let leader = self.leader();
            let attempt = async {
                match leader {
                    Some(leader) if leader == self.me() => here().await,
                    Some(leader) => match self.links.forward(&self.group, leader) {
                        Some(client) => there(client, leader).await,
                        None => Attempt::Again,
                    },
                    None => Attempt::Again,
                }
            };
            let attempt = async {
                tokio::select! {
                    biased;
                    tried = attempt => Some(tried),
                    () = self.follows_another_than(leader) => None,
                }
            };
            match time::timeout_at(deadline, attempt).await {
                Ok(Some(Attempt::Done(result))) => return result,
                Ok(Some(Attempt::Again)) => {}
                Ok(None) if abandoned == Abandoned::Again => {}
                Ok(None) => {
                    let why = "a new leader was elected before the old one answered".to_owned();
                    return Err(NodeError::LeaderLost { why });
                }
                Err(_) => {
                    let after = began.elapsed();
                    return Err(NodeError::NoQuorum {
                        after,
                        missing: self.links.who_is_missing(&self.group).await.to_string(),
                    });
                }
            }
            if Instant::now() + PAUSE >= deadline {
                let after = began.elapsed();
                return Err(NodeError::NoLeader {
                    after,
                    missing: self.links.who_is_missing(&self.group).await.to_string(),
                });
            }
            time::sleep(PAUSE).await;
        }
    }
}

fn settle<T>(result: Result<T, ProposeError>) -> Attempt<T> {
    match result {
        Ok(answer) => Attempt::Done(Ok(answer)),
        Err(ProposeError::NotLeader { .. } | ProposeError::Stalled) => Attempt::Again,
        Err(error) => Attempt::Done(Err(error.into())),
    }
}

fn settle_status<T>(status: &Status) -> Attempt<T> {
    if may_try_again(status) || net::never_connected(status) {
        return Attempt::Again;
    }
    match detail_of(status) {
        Some(pb::ErrorDetail {
            rejected: Some(rejected),
            ..
        }) => Attempt::Done(Err(match rejected.try_into() {
            Ok(rejected) => NodeError::Rejected(rejected),
            Err(error) => NodeError::from(error),
        })),
        Some(detail) if ErrorCode::of(&detail) == Some(ErrorCode::Membership) => {
            Attempt::Done(Err(NodeError::Membership(status.message().to_owned())))
        }
        Some(detail) if ErrorCode::of(&detail) == Some(ErrorCode::Refused) => {
            Attempt::Done(Err(NodeError::Refused(status.message().to_owned())))
        }
        // Its message is a whole sentence about the loss, which must not be said twice.
        Some(detail) if ErrorCode::of(&detail) == Some(ErrorCode::LeaderLost) => {
            Attempt::Done(Err(NodeError::LeaderLost {
                why: "it has stopped leading".to_owned(),
            }))
        }
        _ => Attempt::Done(Err(NodeError::LeaderLost {
            why: net::reason(status),
        })),
    }
}

/// Converts the decision on a forwarded command to a message.
pub(super) fn propose_response(proposed: Proposed) -> pb::ProposeResponse {
    pb::ProposeResponse {
        outcome: Some(outcome_to_pb(proposed.answer)),
        log_index: proposed.log_index,
    }
}
