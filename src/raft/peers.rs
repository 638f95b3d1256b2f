//! The members' identities: addresses to dial, and the check that a message is meant for this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use tonic::{Code, Status, transport::Channel};

use super::{disks::Disks, state_check::StateCheck, state_machine::StateView};
use crate::{
    codec::wire::{ErrorCode, attach_detail},
    domain::{ClusterId, GroupId, NodeId, limits::MEMBERS_MAX},
    env::{
        net::{Channels, Dialer},
        sync::Mutex,
        time,
    },
    pb::{self, raft_client::RaftClient},
    rules::Member,
};

/// This node as it presents itself to the other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The cluster that it belongs to.
    pub cluster: ClusterId,
    /// Its number in the cluster.
    pub node: NodeId,
    /// Random number drawn when the node's data directory was made; a wiped disk gets a new one.
    pub incarnation: u64,
    /// The lost cluster whose data the cluster began with, if this node recovered them.
    pub recovered_from: Option<ClusterId>,
}

/// The members as this node knows them. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PeerBook {
    identity: PeerIdentity,
    view: Arc<StateView>,
    /// Where this node is, once it may tell.
    own: Arc<Mutex<Option<pb::Whereabouts>>>,
    moved: Arc<Mutex<BTreeMap<NodeId, Moved>>>,
    /// Whether a member has said that it has moved, since [`take_news`](Self::take_news) was called.
    has_news: Arc<AtomicBool>,
    /// Where the other members were before this node's state was emptied.
    remembered: Arc<OnceLock<Vec<(NodeId, String)>>>,
    said_of_me: Arc<Mutex<SaidOfMe>>,
    disks: Disks,
    channels: Channels,
    last_refusal: Arc<Mutex<String>>,
}

/// What the other members say of this node.
#[derive(Debug, Default)]
struct SaidOfMe {
    /// Where it runs, or did.
    addresses: BTreeSet<String>,
    /// Who knows by a newer log that it is a member no more, and how far that log went.
    removed_by: Option<(NodeId, u64)>,
    /// That its cluster was given up.
    replaced: Option<String>,
}

/// A member that says it is elsewhere than the log knows.
#[derive(Debug, Clone)]
struct Moved {
    to: Member,
    since_unix_ms: u64,
    /// What the log knew then; once it knows something else, that counts.
    from: Option<Member>,
}

impl PeerBook {
    /// Reads the members from the applied state.
    #[must_use]
    pub fn new(identity: PeerIdentity, view: StateView) -> Self {
        Self {
            identity,
            view: Arc::new(view),
            own: Arc::default(),
            moved: Arc::default(),
            has_news: Arc::default(),
            remembered: Arc::default(),
            said_of_me: Arc::default(),
            disks: Disks::default(),
            channels: Channels::default(),
            last_refusal: Arc::default(),
        }
    }

    pub(super) fn with_dialer(self, dialer: Dialer) -> Self {
        Self {
            channels: Channels::new(dialer),
            ..self
        }
    }

    pub(super) fn watch_applied(&self) -> tokio::sync::watch::Receiver<u64> {
        self.view.watch_applied()
    }

    pub(super) fn dialer(&self) -> &Dialer {
        &self.channels.dialer
    }

    /// The one connection to a peer address for all short messages. Pings keep it open, so an election waits for no handshake.
    pub(super) fn client(&self, address: &str) -> Option<RaftClient<Channel>> {
        self.channels.to(address).ok().map(RaftClient::new)
    }

    /// This node's identity.
    #[must_use]
    pub fn identity(&self) -> PeerIdentity {
        self.identity
    }

    /// Where the others say that this node runs, or did: another process may, on a copy of its data directory.
    #[must_use]
    pub fn said_addresses(&self) -> BTreeSet<String> {
        self.said_of_me.lock().addresses.clone()
    }

    /// Notes that a node of the cluster that has replaced this one answers in a member's place.
    pub(crate) fn hear_replaced(&self, why: String) {
        self.said_of_me.lock().replaced = Some(why);
    }

    /// Which cluster has replaced this one, and what to do; `None` as far as is known.
    pub(crate) fn replacement(&self) -> Option<String> {
        self.said_of_me.lock().replaced.clone()
    }

    /// Whether this node's cluster was given up. It must not elect a leader then, or there are two clusters.
    pub(super) fn is_replaced(&self) -> bool {
        self.said_of_me.lock().replaced.is_some()
    }

    /// Why this node has no place in its cluster any more, and what to do; `None` as far as is known.
    #[must_use]
    pub fn outcast(&self) -> Option<String> {
        let said = self.said_of_me.lock();
        let removed = |by| {
            let PeerIdentity { node, cluster, .. } = self.identity;
            format!(
                "{node} was removed from cluster {cluster}, according to {by}: start {node} with \
                 an empty data directory, and admit it with `dos-cluster join`"
            )
        };
        said.replaced.clone().or_else(|| {
            // A node that is removed gets no log after that.
            let removed_by = said.removed_by.filter(|(_, at)| *at >= self.log_index());
            removed_by.map(|(by, _)| removed(by))
        })
    }

    /// A member with its current addresses: those that it said itself, else those that the log knows.
    fn member(&self, node: NodeId) -> Option<Member> {
        let known = self.view.members().get(&node).cloned();
        let mut moved = self.moved.lock();
        if let Some(elsewhere) = moved.get(&node) {
            if elsewhere.from == known {
                return Some(elsewhere.to.clone());
            }
            moved.remove(&node);
        }
        known
    }

    /// The address where other members reach a member.
    #[must_use]
    pub fn peer_address(&self, node: NodeId) -> Option<String> {
        self.member(node).map(|member| member.peer_address)
    }

    /// The address where clients reach a member.
    #[must_use]
    pub fn client_address(&self, node: NodeId) -> Option<String> {
        self.member(node).map(|member| member.client_address)
    }

    /// Notes where this node itself is, to tell the others.
    pub(super) fn set_own_addresses(&self, me: Member) {
        let own = pb::Whereabouts {
            member: Some((&me).into()),
            since_unix_ms: time::unix_millis(),
        };
        *self.own.lock() = Some(own);
    }

    /// Where this node and the members that have moved are, to tell others.
    pub(super) fn moved(&self) -> Vec<pb::Whereabouts> {
        let own = self.own.lock().clone();
        let moved = self.moved.lock();
        let whereabouts = |moved: &Moved| pb::Whereabouts {
            member: Some((&moved.to).into()),
            since_unix_ms: moved.since_unix_ms,
        };
        own.into_iter()
            .chain(moved.values().map(whereabouts))
            .collect()
    }

    /// Up to where this node knows the log, and the members' addresses by it.
    pub(super) fn log_index(&self) -> u64 {
        self.view.applied_index()
    }

    /// The members with their current addresses.
    pub(super) fn members_now(&self) -> Vec<pb::Member> {
        let members = self.view.members();
        let now = members.keys().filter_map(|node| self.member(*node));
        now.map(|member| (&member).into()).collect()
    }

    /// The members by the log, to tell others.
    pub(super) fn members(&self) -> Vec<pb::Member> {
        self.view.members().values().map(Into::into).collect()
    }

    /// Takes in what `from` says of members that have moved. What a member says of itself is always newer.
    pub(super) fn hear_moved(&self, from: NodeId, whereabouts: Vec<pb::Whereabouts>) {
        for heard in whereabouts.into_iter().take(MEMBERS_MAX) {
            if let Some(member) = heard.member.map(Member::from) {
                let is_own_word = member.node == from;
                self.note_moved(member, heard.since_unix_ms, is_own_word);
            }
        }
    }

    /// Whether a member that has moved has said so here, and perhaps nowhere else.
    pub(super) fn take_news(&self) -> bool {
        self.has_news.swap(false, Ordering::Relaxed)
    }

    /// Takes in what a member knows by a log that is not behind this node's.
    pub(super) fn hear_log(&self, from: NodeId, log_index: u64, members: Vec<pb::Member>) {
        let me = self.identity.node.0;
        let is_removed = !members.is_empty() && members.iter().all(|member| member.node_id != me);
        self.said_of_me.lock().removed_by = is_removed.then_some((from, log_index));
        for member in members.into_iter().take(MEMBERS_MAX) {
            self.note_moved(member.into(), 0, false);
        }
    }

    fn note_moved(&self, to: Member, since_unix_ms: u64, is_own_word: bool) {
        if to.node == self.identity.node {
            let addresses = &mut self.said_of_me.lock().addresses;
            if to.incarnation == self.identity.incarnation && addresses.len() < MEMBERS_MAX {
                addresses.insert(to.peer_address);
            }
            return;
        }
        let members = self.view.members();
        let Some(known) = members.get(&to.node) else {
            return;
        };
        let is_valid = known.incarnation == to.incarnation && to.check().is_ok();
        if !is_valid || *known == to {
            return;
        }
        self.has_news.fetch_or(is_own_word, Ordering::Relaxed);
        let mut moved = self.moved.lock();
        let earlier = moved.get(&to.node);
        if !is_own_word && earlier.is_some_and(|earlier| earlier.since_unix_ms > since_unix_ms) {
            return;
        }
        if earlier.is_none_or(|earlier| earlier.to != to) {
            tracing::info!(node = %to.node, address = %to.peer_address, "a member has moved");
        }
        let elsewhere = Moved {
            since_unix_ms,
            from: Some(known.clone()),
            to,
        };
        moved.insert(elsewhere.to.node, elsewhere);
    }

    /// The hashes of the members' states.
    pub(super) fn state_check(&self) -> &StateCheck {
        self.view.check()
    }

    /// How much room there is on the members' disks.
    #[must_use]
    pub fn disks(&self) -> &Disks {
        &self.disks
    }

    /// Whether a node is a member.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.view.members().contains_key(&node)
    }

    /// Notes where the other members may be, for as long as the state has none.
    pub(super) fn remember(&self, others: Vec<(NodeId, String)>) {
        let _ = self.remembered.set(others); // once, before Raft starts
    }

    /// The other members, and the addresses where they reach each other.
    #[must_use]
    pub fn others(&self) -> Vec<(NodeId, String)> {
        let members = self.view.members();
        if members.is_empty() {
            return self.remembered.get().cloned().unwrap_or_default();
        }
        let others = members.keys().filter(|node| **node != self.identity.node);
        others
            .filter_map(|node| Some((*node, self.peer_address(*node)?)))
            .collect()
    }

    /// The header of each message to `to`.
    #[must_use]
    pub fn header(&self, to: NodeId) -> pb::PeerHeader {
        pb::PeerHeader {
            cluster_id: self.identity.cluster.0.to_be_bytes().to_vec().into(),
            group: GroupId::default().0,
            from: self.identity.node.0,
            from_incarnation: self.identity.incarnation,
            to: to.0,
        }
    }

    /// A refusal, which is logged, but not over and over: heartbeats come several times a second.
    fn refuse(&self, why: String) -> Status {
        let mut last = self.last_refusal.lock();
        if *last != why {
            tracing::warn!(%why, "refused a peer's message");
            why.clone_into(&mut last);
        }
        Status::new(Code::PermissionDenied, why)
    }

    /// Refuses a message that is not for this node of this cluster and group, or from a member's number on another disk.
    ///
    /// # Errors
    /// A status that says what does not fit, and the cure where there is one.
    pub fn check(&self, header: Option<&pb::PeerHeader>) -> Result<NodeId, Status> {
        let from = self.check_sender(header)?;
        if self.is_replaced() {
            return Err(Status::unavailable("another cluster has replaced this one"));
        }
        match header.map(|header| NodeId(header.to)) {
            Some(to) if to != self.identity.node => {
                let me = self.identity.node;
                Err(self.refuse(format!(
                    "a message for {to} has reached {me}: an address in the membership is wrong"
                )))
            }
            _ => Ok(from),
        }
    }

    /// The same for a message to whoever of the cluster is at that address.
    ///
    /// # Errors
    /// As for [`check`](Self::check).
    pub(super) fn check_sender(&self, header: Option<&pb::PeerHeader>) -> Result<NodeId, Status> {
        let refuse = |why| Err(self.refuse(why));
        let Some(header) = header else {
            return refuse("a peer's message has no header".to_owned());
        };
        let me = self.identity;
        let is_of = |cluster: ClusterId| header.cluster_id[..] == cluster.0.to_be_bytes();
        if let Some(lost) = me.recovered_from.filter(|lost| is_of(*lost)) {
            let mut status = self.refuse(replaced(NodeId(header.from), lost, me.cluster));
            let detail = ErrorCode::Replaced.detail(pb::Effect::default());
            attach_detail(&mut status, &detail);
            return Err(status);
        }
        if !is_of(me.cluster) {
            return refuse(format!(
                "this is {} of cluster {}, but the message is for another cluster: check the \
                 member addresses of both clusters",
                me.node, me.cluster
            ));
        }
        if header.group != GroupId::default().0 {
            return refuse(format!("this node has no Raft group {}", header.group));
        }
        let from = NodeId(header.from);
        let members = self.view.members();
        let known = members.get(&from).map(|member| member.incarnation);
        if known.is_some_and(|incarnation| incarnation != header.from_incarnation) {
            return refuse(format!(
                "{from} has another data directory than the one with which it joined, and must not \
                 rejoin under its old node id. First run `dos-cluster member remove {from}`, then \
                 `dos-cluster join` with an empty data directory"
            ));
        }
        Ok(from)
    }
}

/// Tells a node of a cluster that was lost, and comes back, how to become useful again.
#[must_use]
pub fn replaced(node: NodeId, lost: ClusterId, cluster: ClusterId) -> String {
    format!(
        "cluster {lost} was given up, and its data recovered as cluster {cluster}: {node} of the \
         old cluster must not come back; set its data directory aside, start the node with an \
         empty one, and admit it with `dos-cluster join`"
    )
}
