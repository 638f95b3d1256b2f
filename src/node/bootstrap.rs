//! Gives nodes their identity: `init` forms a cluster of them, `join` admits one. At each start, checks that the identity is not
//! used twice, and announces the node's addresses.

use std::{sync::Arc, time::Duration};

use super::{
    Fault,
    context::{ActiveNode, NodeContext, Phase},
    router::Router,
    status::NodeError,
    tasks::cluster_version::{self, version_of},
};
use crate::{
    codec::wire::{ErrorCode, detail_of},
    domain::{ClusterId, ClusterVersion, NodeId, limits::MEMBERS_MAX},
    env::{
        net, rng, task,
        time::{self, Instant},
    },
    pb::{
        self, change_members_request::Change, cluster_client::ClusterClient,
        join_progress::Phase as Step,
    },
    raft::{Group, PeerIdentity},
    rules::{Command, Member, Outcome},
};

/// How long to wait for another node in each step.
const STEP_WITHIN: Duration = Duration::from_secs(10);
/// The same for its adoption, which takes dozens of syncs. If it is gone, the connection notices sooner.
const ADOPTED_WITHIN: Duration = Duration::from_mins(3);
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(100);
/// How long the caller of a join may take to read one progress message.
const LISTENER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a promotion may be refused before the refusal is reported.
const REFUSED_FOR: Duration = Duration::from_mins(1);
/// How often a node looks whether the cluster still knows its addresses.
const ANNOUNCED_FOR: Duration = Duration::from_secs(1);

/// The caller of a join, who is sent its progress.
pub(super) type JoinListener = tokio::sync::mpsc::Sender<Result<pb::JoinProgress, tonic::Status>>;

/// A node that can be given an identity.
struct Candidate {
    client_address: String,
    peer_address: String,
    incarnation: u64,
    version: ClusterVersion,
}

/// Asks the node at a client address whether it can be given an identity.
async fn candidate(context: &NodeContext, address: &str) -> Result<Candidate, NodeError> {
    let peer = |why: String| NodeError::NoCandidate {
        address: address.to_owned(),
        why,
    };
    let channel = context
        .security
        .dialer()
        .channel(address, Default::default())
        .map_err(|e| peer(format!("the address is not a host:port: {e}")))?;
    net::await_name(address, STEP_WITHIN).await;
    let mut client = ClusterClient::new(channel);
    let status = match time::timeout(STEP_WITHIN, client.status(pb::StatusRequest {})).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => {
            let why = net::reason(&status);
            return Err(peer(format!("no node answers there ({why})")));
        }
        Err(_) => return Err(peer(format!("no answer within {STEP_WITHIN:?}"))),
    };
    net::await_name(&status.peer_address, STEP_WITHIN).await;
    let deadline = Instant::now() + STEP_WITHIN;
    let probed = loop {
        let probed = context.links.probe(&status.peer_address).await;
        let probed = probed.map_err(|why| {
            peer(format!(
                "the node answers clients, but cannot be reached at its address for other \
                 servers, {}: {why}",
                status.peer_address
            ))
        })?;
        if !probed.starting || Instant::now() >= deadline {
            break probed;
        }
        time::sleep(PAUSE).await;
    };
    if probed.starting {
        return Err(peer(format!("it is still starting after {STEP_WITHIN:?}")));
    }
    if !probed.waiting {
        return Err(NodeError::AlreadyFormed {
            address: address.to_owned(),
            cluster: status.cluster_id,
        });
    }
    if version_of(&probed) < ClusterVersion::OLDEST_SERVED {
        return Err(peer(
            "it runs a release before 0.7.0; install the release that the others run".into(),
        ));
    }
    Ok(Candidate {
        client_address: address.to_owned(),
        peer_address: status.peer_address,
        incarnation: probed.incarnation,
        version: version_of(&probed),
    })
}

/// Gives a candidate an identity; waits while another init that may have failed still claims it.
async fn adopt(
    context: &Arc<NodeContext>,
    candidate: &Candidate,
    cluster: ClusterId,
    node: NodeId,
) -> Result<Member, NodeError> {
    let deadline = Instant::now() + STEP_WITHIN;
    loop {
        match try_adopt(context, candidate, cluster, node).await {
            Err(NodeError::InitUnderWay { .. }) if Instant::now() < deadline => {
                time::sleep(PAUSE).await;
            }
            answer => return answer,
        }
    }
}

async fn try_adopt(
    context: &Arc<NodeContext>,
    candidate: &Candidate,
    cluster: ClusterId,
    node: NodeId,
) -> Result<Member, NodeError> {
    if candidate.incarnation == context.incarnation() {
        return context.adopt(cluster, node).await;
    }
    let address = candidate.client_address.clone();
    let peer = |why: String| NodeError::Peer {
        address: address.clone(),
        why,
    };
    let mut client = context
        .links
        .bootstrap(&candidate.peer_address)
        .ok_or_else(|| {
            peer(format!(
                "its address for other servers, {:?}, is not of the form HOST:PORT",
                candidate.peer_address
            ))
        })?;
    let request = pb::AdoptRequest {
        cluster_id: cluster.0.to_be_bytes().to_vec().into(),
        node_id: node.0,
        incarnation: candidate.incarnation,
    };
    match time::timeout(ADOPTED_WITHIN, client.adopt(request)).await {
        Ok(Ok(response)) => {
            let member = response
                .into_inner()
                .member
                .ok_or_else(|| peer("the node sent an empty answer".to_owned()))?;
            let member = Member::from(member);
            member.check()?;
            Ok(member)
        }
        Ok(Err(status)) => Err(match detail_of(&status).as_ref().and_then(ErrorCode::of) {
            Some(code @ (ErrorCode::InitUnderWay | ErrorCode::AlreadyFormed)) => {
                let found = context.links.probe(&candidate.peer_address).await;
                let cluster = found.map_or_else(|_| "(id unknown)".to_owned(), cluster_of);
                if code == ErrorCode::AlreadyFormed {
                    NodeError::AlreadyFormed { address, cluster }
                } else {
                    NodeError::InitUnderWay { address, cluster }
                }
            }
            _ => peer(net::reason(&status)),
        }),
        Err(_) => Err(peer(format!("no answer within {ADOPTED_WITHIN:?}"))),
    }
}

/// The name, for messages, of the cluster that a node belongs to.
fn cluster_of(found: pb::ProbeResponse) -> String {
    <[u8; 16]>::try_from(&found.cluster_id[..]).map_or_else(
        |_| "(id unknown)".to_owned(),
        |id| ClusterId(u128::from_be_bytes(id)).to_string(),
    )
}

/// Checks that no other init has taken the node over meanwhile.
async fn check_still_ours(
    context: &NodeContext,
    candidate: &Candidate,
    cluster: ClusterId,
    node: NodeId,
) -> Result<(), NodeError> {
    if candidate.incarnation == context.incarnation() {
        return Ok(()); // its own group checks that
    }
    let address = candidate.client_address.clone();
    match context.links.probe(&candidate.peer_address).await {
        Ok(found) if found.cluster_id[..] == cluster.0.to_be_bytes() && found.node_id == node.0 => {
            Ok(())
        }
        Ok(found) => Err(NodeError::InitUnderWay {
            address,
            cluster: cluster_of(found),
        }),
        Err(why) => Err(NodeError::Peer { address, why }),
    }
}

/// Forms a cluster from waiting nodes, this one among them. Every node is asked before any is changed. A node that got its
/// identity from an attempt that failed half way can be given another one, for it has never voted.
pub(super) async fn init(
    context: &Arc<NodeContext>,
    addresses: &[String],
) -> Result<(ClusterId, Vec<Member>), NodeError> {
    let bad =
        |why: String| NodeError::BadRequest(crate::codec::CodecError::field("addresses", why));
    if addresses.is_empty() || addresses.len() > MEMBERS_MAX {
        return Err(bad(format!(
            "a cluster needs 1 to {MEMBERS_MAX} servers (usually 3 or 5), but {} were given",
            addresses.len()
        )));
    }
    context.check_adoptable()?;
    let mut candidates: Vec<Candidate> = Vec::new();
    for address in addresses {
        let next = candidate(context, address).await?;
        if let Some(twin) = candidates
            .iter()
            .find(|other| other.incarnation == next.incarnation)
        {
            return Err(bad(format!(
                "{address} and {} are the same node",
                twin.client_address
            )));
        }
        candidates.push(next);
    }
    if !candidates
        .iter()
        .any(|candidate| candidate.incarnation == context.incarnation())
    {
        return Err(bad(format!(
            "the list must include the node that received this request, {}",
            context.addresses.client
        )));
    }
    let cluster = ClusterId(rng::u128());
    let mut numbered: Vec<(NodeId, &Candidate)> = (1..).map(NodeId).zip(&candidates).collect();
    // All inits adopt the nodes in the same order. So two at the same time meet at the first node, and one of them waits there.
    numbered.sort_by_key(|(_, candidate)| candidate.incarnation);
    let mut members = Vec::new();
    for (node, candidate) in &numbered {
        members.push(adopt(context, candidate, cluster, *node).await?);
    }
    for (node, candidate) in &numbered {
        check_still_ours(context, candidate, cluster, *node).await?;
    }
    members.sort_by_key(|member| member.node);
    let mine = members
        .iter()
        .find(|member| member.incarnation == context.incarnation())
        .map_or(NodeId(0), |member| member.node);
    let active = context.form(cluster, mine, members.clone()).await?;
    let mut leader = active.router.group().watch_leader();
    let elected = time::timeout(STEP_WITHIN, leader.wait_for(Option::is_some))
        .await
        .is_ok_and(|led| led.is_ok());
    if !elected {
        let missing = context.links.who_is_missing(active.router.group()).await;
        return Err(NodeError::NoQuorum {
            after: STEP_WITHIN,
            missing: missing.to_string(),
        });
    }
    tracing::info!(%cluster, nodes = members.len(), "formed a cluster");
    // Before the first job is there, for a job of an earlier version keeps its rules.
    let version = candidates.iter().map(|candidate| candidate.version).min();
    let version = version.unwrap_or_default().min(ClusterVersion::NEWEST);
    let nodes = members.iter().map(|member| member.node).collect();
    cluster_version::raise(&active, version, nodes).await;
    Ok((cluster, members))
}

/// Refuses an address that still belongs to a member: the node there has a new, empty disk, but the old member still counts as a
/// voter. Admitted under another number, the cluster would need one vote more than it has nodes.
fn check_address_is_free(group: &Group, waiting: &Candidate) -> Result<(), NodeError> {
    let state = group.view().read();
    let holder = state.members().find(|member| {
        member.client_address == waiting.client_address
            || member.peer_address == waiting.peer_address
    });
    match holder {
        None => Ok(()),
        Some(Member { node, .. }) => Err(NodeError::Refused(format!(
            "{} is the address of member {node}, but the node there is a different one, with an \
             empty data directory; if {node} had its disk wiped or replaced, remove it first: \
             dos-cluster member remove {node}",
            waiting.client_address
        ))),
    }
}

/// Admits the waiting node at a client address. Reports each step to `progress`, but goes on when nobody listens any more.
/// Continues an earlier join that left the node a learner.
pub(super) async fn join(
    context: &Arc<NodeContext>,
    address: &str,
    progress: &JoinListener,
) -> Result<(), NodeError> {
    let active = context.active()?;
    let router = &active.router;
    let deadline = || Instant::now() + STEP_WITHIN;
    if let Some(learner) = learner_at(context, &active, address).await {
        return promote(router, &learner, progress).await;
    }
    if router.group().view().read().members().count() >= MEMBERS_MAX {
        return Err(NodeError::Refused(format!(
            "the cluster has {MEMBERS_MAX} members, which is the limit"
        )));
    }
    let waiting = candidate(context, address).await?;
    check_address_is_free(router.group(), &waiting)?;
    let version = router.group().view().read().version();
    if waiting.version < version {
        return Err(NodeError::Refused(format!(
            "{address} runs an older release of dos-cluster, which does not support this \
             cluster's version ({version}): install the release that the members run, then join \
             again"
        )));
    }
    let allocated = router.propose(Command::AllocateNode, deadline()).await?;
    let Outcome::NodeAllocated(node) = allocated.answer? else {
        return Err(NodeError::LeaderLost {
            why: "internal error: the request for a new node id got the answer to a different \
                 request"
                .to_owned(),
        });
    };
    let member = adopt(context, &waiting, active.identity.cluster, node).await?;
    report(progress, &member, Step::Adopted, None).await;
    router
        .change_members(Change::AddLearner((&member).into()), deadline())
        .await?;
    promote(router, &member, progress).await
}

/// Returns the learner of this cluster at a client address, if there is one.
async fn learner_at(context: &NodeContext, active: &ActiveNode, address: &str) -> Option<Member> {
    let group = active.router.group();
    let member = {
        let state = group.view().read();
        let mut members = state.members();
        members
            .find(|member| member.client_address == address)
            .cloned()
    }?;
    let learner = group
        .status()
        .member(member.node)
        .is_some_and(|progress| !progress.voter);
    let found = context.links.probe(&member.peer_address).await.ok()?;
    let same = found.incarnation == member.incarnation && found.node_id == member.node.0;
    (learner && same).then_some(member)
}

/// Gives a learner its vote once it has caught up, however long that takes and however often the leader changes.
async fn promote(
    router: &Router,
    member: &Member,
    progress: &JoinListener,
) -> Result<(), NodeError> {
    let node = member.node;
    report(progress, member, Step::Learner, None).await;
    let mut refused_since: Option<Instant> = None;
    loop {
        let within = Instant::now() + STEP_WITHIN;
        let answer = match router.change_members(Change::Promote(node.0), within).await {
            Ok(answer) => {
                refused_since = None;
                Some(answer)
            }
            // The promotion may have happened; promoting again does no harm.
            Err(
                NodeError::LeaderLost { .. }
                | NodeError::NoLeader { .. }
                | NodeError::NoQuorum { .. },
            ) => None,
            // Usually another membership change is still running.
            Err(NodeError::Membership(why)) => {
                let since = *refused_since.get_or_insert_with(Instant::now);
                if since.elapsed() > REFUSED_FOR {
                    return Err(NodeError::Membership(why));
                }
                None
            }
            Err(error) => return Err(error),
        };
        let status = router.group().status();
        let voter = status.member(node).is_some_and(|known| known.voter) && !status.joint;
        let step = if voter { Step::Voter } else { Step::Learner };
        report(progress, member, step, answer).await;
        if voter {
            tracing::info!(%node, address = %member.client_address, "admitted a member");
            return Ok(());
        }
        time::sleep(PAUSE).await;
    }
}

/// Reports a step. Goes on when the listener has gone, for a learner must not be left half way.
async fn report(
    progress: &JoinListener,
    member: &Member,
    phase: Step,
    answer: Option<pb::ChangeMembersResponse>,
) {
    let answer = answer.unwrap_or_default();
    let step = pb::JoinProgress {
        member: Some(member.into()),
        phase: phase.into(),
        matched_index: answer.matched_index,
        last_index: answer.last_index,
    };
    let _ = time::timeout(LISTENER_TIMEOUT, progress.send(Ok(step))).await;
}

/// Refuses to run the same node twice, as on a copy of its data directory: asks whether it answers where the log knows it, or where the
/// other members say that it is.
pub(super) async fn refuse_a_copy(
    context: &NodeContext,
    identity: PeerIdentity,
    group: &Group,
) -> Result<(), Fault> {
    let mut addresses = group.peers().said_addresses();
    addresses.extend(group.peers().peer_address(identity.node));
    // One that begins from a backup or another's data has none yet.
    addresses.retain(|address| !address.is_empty() && *address != context.addresses.peer);
    for address in addresses {
        let Ok(there) = context.links.probe(&address).await else {
            continue;
        };
        if there.process != context.process()
            && there.node_id == identity.node.0
            && there.cluster_id[..] == identity.cluster.0.to_be_bytes()
        {
            return Err(Fault::Copy(format!(
                "{} of cluster {} is running at {address} already, so one of the two data \
                 directories is a copy. If the copy is {}, start this node with an empty \
                 directory and admit it with `dos-cluster join`. If the copy is the one at \
                 {address}, stop the node there, empty its directory, and start this node again",
                identity.node,
                identity.cluster,
                context.config.data_dir.display()
            )));
        }
    }
    Ok(())
}

/// Announces this node's current addresses to the cluster whenever that knows others; unless another process has announced these, which
/// runs on a copy of the data directory. Then this one ends, or the other members would take both for one.
pub(super) fn announce(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let me = context.as_member(active.identity.node);
        let group = active.router.group();
        loop {
            let known = group.view().read().member(me.node).cloned();
            // A leader that takes another process for this node sends its log there.
            let has_leader = group.status().leader.is_some();
            if known.as_ref() == Some(&me) && has_leader {
                if context.stays_active(&active, ANNOUNCED_FOR).await {
                    continue;
                }
                return;
            }
            if let Err(copy) = refuse_a_copy(&context, active.identity, group).await {
                return context.set_phase(Phase::Failed(copy.to_string()));
            }
            if known.is_some() && known.as_ref() != Some(&me) {
                let deadline = Instant::now() + STEP_WITHIN;
                match active
                    .router
                    .propose(Command::AnnounceMember(me.clone()), deadline)
                    .await
                {
                    Ok(decided) => match decided.answer {
                        Ok(_) => {}
                        Err(rejected) => return tracing::error!("{rejected}"),
                    },
                    Err(error) => {
                        tracing::info!(%error, "could not announce this node's addresses; trying again")
                    }
                }
            }
            time::sleep(Duration::from_millis(500)).await;
            if !context.is_still_active(&active) {
                return;
            }
        }
    });
}
