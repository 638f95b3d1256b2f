//! Membership changes, carried out by the leader, and the choice of the voter that leadership is handed to.

use std::{cmp::Reverse, time::Duration};

use crate::{
    domain::NodeId,
    env::time::{self, Instant},
    pb::{self, change_members_request::Change},
    raft::{Group, GroupStatus, MemberProgress, ProposeError, Role},
    rules::Member,
};

/// Leadership is not handed to a voter that has not answered for this long.
const FRESH_MS: u64 = 2_000;
/// The same for an answer that waits for its disk.
const SYNCED_MS: u64 = 10_000;
/// How long members may take to answer before a change, and how much longer if their disks are slow.
const HEARD_WITHIN: Duration = Duration::from_secs(3);
const SLOW_MS_MAX: u64 = 5_000;
const LOOK_AGAIN: Duration = Duration::from_millis(10);
/// For so long the leader does not follow the commits after an operator or a hanging disk has moved it.
pub(super) const STAY: Duration = Duration::from_hours(1);
/// Why a leader hands over after `leader transfer`.
const ASKED: &str = "an operator has asked for it";

/// Carries out a change on this node, which must lead.
///
/// # Errors
/// `NotLeader`, `UnknownMember` and `Refused` without effect; `Membership` when Raft refuses.
pub(super) async fn change_here(
    group: &Group,
    change: Change,
) -> Result<pb::ChangeMembersResponse, ProposeError> {
    let status = group.status();
    if status.role != Role::Leader {
        return Err(ProposeError::NotLeader {
            leader: status.leader,
        });
    }
    let mut matched_index = 0;
    match change {
        Change::AddLearner(member) => {
            let member = Member::from(member);
            member
                .check()
                .map_err(|rejected| ProposeError::Refused(rejected.to_string()))?;
            confirm(group, |status, silent| check_majority(status, silent, None)).await?;
            group.add_learner(member).await?;
        }
        Change::Promote(node) => {
            let progress = status
                .member(NodeId(node))
                .ok_or(ProposeError::UnknownMember(NodeId(node)))?;
            matched_index = progress.matched_index.unwrap_or_default();
            if status.joint {
                group.finish_change().await?;
            }
            // A learner that votes before it has the log would cost the cluster one vote until it has caught up.
            if !progress.voter
                && matched_index > 0
                && caught_up(matched_index, status.last_log_index)
                && confirm(group, |status, silent| {
                    check_successor(status, silent, NodeId(node))
                })
                .await
                .is_ok()
            {
                group.promote(NodeId(node)).await?;
            }
        }
        Change::Remove(node) => remove(group, &status, NodeId(node)).await?,
        Change::TransferLeader(0) => {
            let to = fresh_successor(group).await?;
            group.transfer_leader(to, ASKED).await?;
            group.keep_leader_for(STAY);
        }
        Change::TransferLeader(node) => {
            let voter = status.voters().any(|voter| voter.0 == node);
            if !voter {
                return Err(ProposeError::Refused(format!(
                    "{} is not a voter, and only a voter can become the leader",
                    NodeId(node)
                )));
            }
            if NodeId(node) != group.peers().identity().node {
                hand_to(group, NodeId(node), ASKED).await?;
            }
            group.keep_leader_for(STAY);
        }
    }
    let status = group.status();
    Ok(pb::ChangeMembersResponse {
        leader_id: status.leader.map_or(0, |leader| leader.0),
        matched_index,
        last_index: status.last_log_index,
    })
}

/// Hands leadership to another voter, once that and a majority have answered.
pub(super) async fn hand_to(group: &Group, to: NodeId, why: &str) -> Result<(), ProposeError> {
    confirm(group, |status, silent| check_successor(status, silent, to)).await?;
    group.transfer_leader(to, why).await
}

async fn remove(group: &Group, status: &GroupStatus, gone: NodeId) -> Result<(), ProposeError> {
    status
        .member(gone)
        .ok_or(ProposeError::UnknownMember(gone))?;
    if status.voters().eq([gone]) {
        let why = format!("{gone} is the only voter: add another one first");
        return Err(ProposeError::Refused(why));
    }
    // The change is committed by both majorities, and the new one has to go on.
    confirm(group, |status, silent| {
        check_majority(status, silent, Some(gone))?;
        check_majority(status, silent, None)
    })
    .await?;
    if gone == group.peers().identity().node {
        // After removing itself a leader would go on leading for a while; so another one carries out the change.
        let to = fresh_successor(group).await?;
        group.transfer_leader(to, "it is being removed").await?;
        return Err(ProposeError::NotLeader { leader: Some(to) });
    }
    group.remove(gone).await
}

/// Waits until `check` passes. It is given the members that have acknowledged nothing that was sent after this call: an earlier answer
/// may be that of a machine that has just been lost.
async fn confirm<T>(
    group: &Group,
    check: impl Fn(&GroupStatus, &[NodeId]) -> Result<T, String>,
) -> Result<T, ProposeError> {
    let (me, began) = (group.peers().identity().node, Instant::now());
    loop {
        let waited = began.elapsed();
        let status = group.status();
        if status.role != Role::Leader {
            return Err(ProposeError::NotLeader {
                leader: status.leader,
            });
        }
        let is_fresh = |age| u128::from(age) < waited.as_millis();
        let silent = status
            .members
            .iter()
            .filter(|member| !member.acknowledged_ms.is_some_and(is_fresh));
        let silent: Vec<_> = silent
            .map(|member| member.member.node)
            .filter(|node| *node != me)
            .collect();
        let sync_ms = status.members.iter().map(|member| member.sync_ms).max();
        let slow = Duration::from_millis((sync_ms.unwrap_or(0) * 4).min(SLOW_MS_MAX));
        match check(&status, &silent) {
            Err(_) if waited < HEARD_WITHIN + slow => time::sleep(LOOK_AGAIN).await,
            checked => return checked.map_err(ProposeError::Refused),
        }
    }
}

async fn fresh_successor(group: &Group) -> Result<NodeId, ProposeError> {
    let me = group.peers().identity().node;
    confirm(group, |status, silent| {
        best_voter(status, |node| node != me && !silent.contains(&node)).ok_or_else(|| {
            "no other voter can become the leader: none is both up to date and answering".to_owned()
        })
    })
    .await
}

/// Refuses to give `node` a vote or the leadership unless it answers and keeps up, and a majority answers.
fn check_successor(status: &GroupStatus, silent: &[NodeId], node: NodeId) -> Result<(), String> {
    if silent.contains(&node) {
        return Err(format!(
            "{node} is not answering: start it if it is down; otherwise `dos-cluster status` shows \
             what is wrong"
        ));
    }
    if status.member(node).is_some_and(|it| it.is_stalled) {
        return Err(format!(
            "{node} is too far behind the leader: try again once `dos-cluster status` shows that \
             it has caught up"
        ));
    }
    check_majority(status, silent, None)
}

/// Refuses a change unless a majority of the voters answers, not counting `gone`: otherwise the change could never finish, and
/// nothing else could be written.
fn check_majority(
    status: &GroupStatus,
    silent: &[NodeId],
    gone: Option<NodeId>,
) -> Result<(), String> {
    let staying: Vec<_> = status
        .voters()
        .filter(|voter| Some(*voter) != gone)
        .collect();
    let missing = staying.iter().filter(|voter| silent.contains(voter));
    let (missing, staying): (Vec<_>, _) = (missing.map(NodeId::to_string).collect(), staying.len());
    if missing.len() * 2 < staying {
        return Ok(());
    }
    let is_down =
        |voter: &NodeId| silent.contains(voter) && !status.member(*voter).is_some_and(is_there);
    let next = match status.voters().filter(is_down).count() {
        0 => "check in `dos-cluster status` whether a disk hangs, and then try again",
        down if down * 2 < status.voters().count() => {
            "bring back the voters that are down, or remove them first"
        }
        _ => {
            "bring a missing voter back. If they are lost for good, run `dos-cluster recover` on \
             this node's data directory: it reports what data may be lost"
        }
    };
    let missing = match missing.as_slice() {
        [one] => format!("{one} is"),
        several => format!("{} are", several.join(" and ")),
    };
    Err(match gone {
        Some(gone) => format!(
            "removing {gone} would leave no majority: of the {staying} remaining voters, {missing} \
             not answering; {next}"
        ),
        None => format!(
            "the change needs a majority of the {staying} voters, but {missing} not answering; \
             {next}"
        ),
    })
}

fn is_there(member: &MemberProgress) -> bool {
    member.last_answer_ms.is_some_and(|age| age < FRESH_MS)
}

/// Whether a member has answered its leader lately, and its disk does not hang.
pub(super) fn answers(member: &MemberProgress) -> bool {
    is_there(member) && member.acknowledged_ms.is_some_and(|age| age < SYNCED_MS)
}

/// Whether a learner is close enough to the end of the log to vote. A vote that lags a little costs nothing as long as the other
/// voters have a majority.
pub(super) fn caught_up(matched: u64, last: u64) -> bool {
    matched + 1_000 >= last
}

/// The most caught-up voter, besides this node, that answers.
pub(super) fn successor(status: &GroupStatus, me: NodeId) -> Option<NodeId> {
    best_voter(status, |node| node != me)
}

/// The most caught-up voter that answers, of those that are fit.
pub(super) fn best_voter(status: &GroupStatus, is_fit: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let candidates = status
        .members
        .iter()
        .filter(|member| member.voter && is_fit(member.member.node) && answers(member));
    candidates
        .max_by_key(|member| {
            (
                !member.is_stalled,
                member.matched_index,
                Reverse(member.acknowledged_ms),
            )
        })
        .map(|member| member.member.node)
}
