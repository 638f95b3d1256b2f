//! How long to wait for a node, and what to make of its silence.
//!
//! A node may be silent because it is gone, or because the disks of the cluster are slow. Who begins anew in the second case only gives
//! them more to do, so a silent node is asked how it is: that takes no disk.

use std::{future::Future, pin::pin, sync::Arc, time::Duration};

use futures::future::join;

use super::{
    Client, ClientError, Effect, Tried,
    call::StatusAnswer,
    failure::{Failure, FailureKind},
};
use crate::{
    env::time::{self, Instant},
    pb,
};

/// How long the nodes may take to say how they are.
const LOOK_WITHIN: Duration = Duration::from_secs(1);
/// How long the answers are good for: all calls and streams of a client wait for the same cluster.
const LOOK_AGAIN: Duration = Duration::from_millis(250);
/// The same for a call that has failed. Its time is over, and a healthy node answers at once.
const WHY_WITHIN: Duration = Duration::from_millis(300);
/// A leader that has not heard from a majority for longer than this counts as one without a quorum, unless one is seen to follow it.
const QUORUM_SILENCE: Duration = Duration::from_secs(2);

/// A sync that takes longer is slow.
const SYNC_MAX: Duration = Duration::from_millis(200);

const SLOW_DISKS: &str = "it leads and a majority follows it, but too few members have synced the \
    write: either their disks are slow (see `dos_log_sync_seconds`), or one is still catching up \
    (see `dos-cluster status`)";

/// The last answers of all nodes, and when they came.
pub(super) type Look = Option<(Instant, Arc<Vec<StatusAnswer>>)>;

/// How long to wait for an answer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wait {
    /// How long the node may be silent before it is given up, unless it is at work.
    pub(super) silence: Duration,
    /// How long it may take even then.
    pub(super) limit: Duration,
}

impl Wait {
    /// For a node that may be silent so long, in a call that has so much time left. Where another node may serve it as well
    /// (`anywhere`), it is not waited for longer.
    pub(super) fn new(silence: Duration, left: Duration, anywhere: bool) -> Self {
        let limit = if anywhere { left.min(silence) } else { left };
        Self { silence, limit }
    }
}

/// Why nobody has answered, as far as the nodes know.
enum Reason {
    /// No majority follows a leader.
    NoQuorum(String),
    /// A majority does, but syncs or round trips take long, or its disks are full.
    Slow,
    Unknown,
}

impl Client {
    /// Waits for an answer of the node at `address`.
    pub(super) async fn answer_of<T>(
        &self,
        address: &str,
        wait: Wait,
        answer: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        let mut answer = pin!(answer);
        let mut waited = Duration::ZERO;
        // Once there is no time for another node, this one gets all of it.
        while wait.limit.saturating_sub(waited) > wait.silence {
            // The node is asked early enough for its answer to be there in time.
            let half = wait.silence / 2;
            let is_at_work = async {
                time::sleep(half).await;
                let (status, ()) = join(self.at_work(address, half), time::sleep(half)).await;
                status.is_some()
            };
            waited += wait.silence;
            tokio::select! {
                biased;
                answer = &mut answer => return Ok(answer),
                is_at_work = is_at_work => if !is_at_work {
                    return Err(Failure::timeout(waited).at(address));
                },
            }
        }
        time::timeout(wait.limit.saturating_sub(waited), answer)
            .await
            .map_err(|_| Failure::timeout(wait.limit).at(address))
    }

    /// The status of a node that has not answered a call yet, if the call is under way there: the node serves, and nobody has a newer
    /// leader than it.
    pub(super) async fn at_work(
        &self,
        address: &str,
        within: Duration,
    ) -> Option<pb::StatusResponse> {
        let answers = self.look(within.min(LOOK_WITHIN)).await;
        let nodes = || {
            answers
                .iter()
                .filter_map(|(_, answer)| answer.as_ref().ok())
        };
        let led = nodes().filter(|node| !node.leader_address.is_empty());
        let newest = led.map(|node| node.term).max().unwrap_or_default();
        let (_, own) = answers.iter().find(|(known, _)| known == address)?;
        let own = own.as_ref().ok()?;
        (own.problem.is_empty() && own.term >= newest).then(|| own.clone())
    }

    /// The status of all known nodes, as it was a moment ago at most.
    async fn look(&self, within: Duration) -> Arc<Vec<StatusAnswer>> {
        let mut last = self.inner.look.lock().await;
        if let Some((at, answers)) = &*last
            && at.elapsed() < LOOK_AGAIN
        {
            return answers.clone();
        }
        let answers = Arc::new(self.ask_until(within, within).await);
        *last = Some((Instant::now(), answers.clone()));
        answers
    }

    /// The error of a call that has failed for good, for reasons of which `failure` tells most. If that is silence, the nodes are asked
    /// for its cause.
    pub(super) async fn explain(
        &self,
        mut failure: Failure,
        what: String,
        mut tried: Tried,
        after: Duration,
        effect: Effect,
    ) -> ClientError {
        // For a client that was at work this is an outage, which ends when somebody replaces a file.
        if failure.kind == FailureKind::Untrusted && self.choice().cluster().is_some() {
            failure.kind = FailureKind::Connect;
        }
        let says_why = match failure.kind {
            FailureKind::Timeout | FailureKind::Lost | FailureKind::Connect => false,
            FailureKind::NoQuorum => true,
            _ => return failure.into_error(what, tried, after, effect),
        };
        match self.why_silent(&mut tried).await {
            Reason::NoQuorum(reason) if !says_why => ClientError::NoQuorum {
                what,
                reason,
                tried,
                effect,
            },
            Reason::Slow => ClientError::Timeout {
                what,
                after,
                tried,
                effect,
            },
            _ => failure.into_error(what, tried, after, effect),
        }
    }

    /// Whether the leader still waits for the disks to have what it had at `before`.
    async fn is_stuck(&self, address: &str, before: &pb::StatusResponse) -> bool {
        if before.applied_index >= before.last_log_index {
            return false;
        }
        time::sleep(SYNC_MAX).await;
        let now = self.ask_status(address, WHY_WITHIN).await;
        now.is_ok_and(|now| now.applied_index < before.last_log_index)
    }

    async fn why_silent(&self, tried: &mut Tried) -> Reason {
        let answers = self.ask_until(WHY_WITHIN, WHY_WITHIN).await;
        let mut nodes = Vec::new();
        let mut silent = Vec::new();
        for (address, answer) in &answers {
            match answer {
                Ok(status) => nodes.push((address.as_str(), status)),
                Err(failure) => {
                    tried.record(address, &failure.reason);
                    silent.push(address.as_str());
                }
            }
        }
        let leads = |status: &pb::StatusResponse| status.state() == pb::NodeState::Leader;
        let leader = nodes.iter().filter(|(_, status)| leads(status));
        let leader = leader.max_by_key(|(_, status)| status.term);
        if let Some((address, leader)) = leader {
            let silence = leader.quorum_acknowledged_ms.map(Duration::from_millis);
            let is_heard = silence.is_none_or(|silence| silence < QUORUM_SILENCE);
            if is_heard || is_followed(leader, &nodes) {
                // A member whose disk is spent follows the leader, but takes no entries.
                if !leader.no_new_data.is_empty() {
                    *tried = Tried::default();
                    tried.record(address, &leader.no_new_data);
                    return Reason::Slow;
                }
                if !leader.slow.is_empty() {
                    *tried = Tried::default(); // the others said the same
                    tried.record(
                        address,
                        &format!("it leads and a majority follows it, but {}", leader.slow),
                    );
                    return Reason::Slow;
                }
                // Earlier releases do not report what is slow.
                if is_heard && !self.is_stuck(address, leader).await {
                    return Reason::Unknown;
                }
                tried.record(address, SLOW_DISKS);
                return Reason::Slow;
            }
        } else if nodes
            .iter()
            .any(|(_, node)| !node.leader_address.is_empty())
        {
            return Reason::Unknown; // they hear a leader that does not answer here
        }
        if nodes.is_empty() {
            return Reason::Unknown;
        }
        let missing = if silent.is_empty() {
            "all known nodes answer, but no leader has a majority behind it".to_owned()
        } else {
            format!("no answer from {}", silent.join(", "))
        };
        let answering: Vec<_> = nodes.iter().map(|(address, _)| *address).collect();
        let slow = nodes.iter().find(|(_, node)| !node.slow.is_empty());
        let slow = slow.map_or_else(String::new, |(_, node)| format!("; {}", node.slow));
        Reason::NoQuorum(format!("{missing}; {} answers{slow}", answering.join(", ")))
    }
}

/// Whether a majority of the voters, the leader among them, says that it follows `leader`.
fn is_followed(leader: &pb::StatusResponse, nodes: &[(&str, &pb::StatusResponse)]) -> bool {
    let follows = |voter: &pb::Member| {
        nodes.iter().any(|(_, node)| {
            node.node_id == voter.node_id
                && node.term == leader.term
                && (node.node_id == leader.node_id || node.leader_id == leader.node_id)
        })
    };
    let voters = leader.members.iter().filter(|member| member.voter);
    let voters: Vec<_> = voters.filter_map(|voter| voter.member.as_ref()).collect();
    let following = voters.iter().filter(|voter| follows(voter)).count();
    following * 2 > voters.len()
}
