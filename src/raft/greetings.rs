//! Members tell each other directly what the log may not be able to: what each has promised, and where it is. A node greets the
//! others before it starts, and then as long as it has no leader. So a majority whose members have all moved finds together again:
//! one of them is enough that still knows where another one is.
//!
//! Members that start at the same time cannot answer yet. So a node does not stand for election before those have greeted it that it has
//! met while they were starting: one of them may remember what this node has lost.

use std::{io, sync::Arc, time::Duration};

use futures::future::join_all;
use openraft::EntryPayload::Membership;
use tokio::sync::Notify;

use super::{
    leader_contact::LeaderContact, peers::PeerBook, pings::Pings, promises::Promises,
    types::entry_from_wal,
};
use crate::{
    codec::wire::{ErrorCode, detail_of},
    domain::{NodeId, limits::MESSAGE_BYTES_MAX},
    env::{task, time},
    pb,
    rules::Member,
    storage::wal::Wal,
};

/// How long to wait for an answer: three round trips. Members that start at the same time do not answer yet.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// A log begins with the members, or nearly so.
const FIRST_ENTRIES: u64 = 8;
const GREET_EVERY: Duration = Duration::from_secs(1);

/// What this node says.
pub(super) fn greeting(peers: &PeerBook, promises: &Promises) -> pb::Greeting {
    pb::Greeting {
        header: None,
        promises: promises.to_tell(),
        moved: peers.moved(),
        log_index: peers.log_index(),
        members: peers.members(),
    }
}

/// Takes in what a member said.
pub(super) fn hear(peers: &PeerBook, promises: &Promises, from: NodeId, greeting: pb::Greeting) {
    promises.hear(greeting.promises);
    promises.was_greeted(from);
    peers.hear_moved(from, greeting.moved);
    if greeting.log_index >= peers.log_index() {
        peers.hear_log(from, greeting.log_index, greeting.members);
    }
}

/// Greets all other members, and waits for those that answer.
pub(super) async fn greet_all(peers: &PeerBook, promises: &Promises, pings: &Pings) {
    let others = peers.others().into_iter();
    let greeted =
        others.map(async |(node, address)| greet(peers, promises, pings, node, &address).await);
    for replaced in join_all(greeted).await.into_iter().flatten() {
        peers.hear_replaced(replaced);
    }
}

/// The same before this node votes. The state of a young node may not be on its disk yet: its members are then those that the log begins
/// with. One that was emptied to be refilled has no log either, but remembers them: nobody else could tell the others where it is.
pub(super) async fn greet_first(
    peers: &PeerBook,
    promises: &Promises,
    pings: &Pings,
    wal: &Wal,
) -> io::Result<()> {
    if peers.others().is_empty() {
        let mut members = first_members(wal).await?;
        if members.is_empty() {
            let remembered = promises.members().into_iter().map(Member::from);
            members.extend(remembered.map(|member| (member.node, member.peer_address)));
        }
        members.retain(|(node, _)| *node != peers.identity().node);
        peers.remember(members);
    }
    greet_all(peers, promises, pings).await;
    Ok(())
}

/// The members that the log begins with, if it has its beginning.
async fn first_members(wal: &Wal) -> io::Result<Vec<(NodeId, String)>> {
    let (Some(first), Some(last)) = (wal.first_log_id(), wal.last_log_id()) else {
        return Ok(Vec::new());
    };
    let begin = first.index..(last.index + 1).min(first.index + FIRST_ENTRIES);
    for entry in wal.entries(begin, MESSAGE_BYTES_MAX).await? {
        if let Membership(membership) = entry_from_wal(entry).map_err(io::Error::other)?.payload {
            let nodes = membership.nodes();
            let nodes = nodes.map(|(node, peer)| (NodeId(*node), peer.peer_address.clone()));
            return Ok(nodes.collect());
        }
    }
    Ok(Vec::new())
}

/// Returns what a node says that has replaced this node's cluster, if one answers.
async fn greet(
    peers: &PeerBook,
    promises: &Promises,
    pings: &Pings,
    node: NodeId,
    address: &str,
) -> Option<String> {
    let mut client = peers.client(address)?;
    let greeting = pb::Greeting {
        header: Some(peers.header(node)),
        ..greeting(peers, promises)
    };
    let answer = async {
        // What was promised in another history binds nobody in this one.
        pings.exchange(&mut client, node, false).await?;
        client.greet(greeting).await
    };
    let answer = time::timeout(ANSWER_WITHIN, answer).await;
    match answer.ok()? {
        Ok(greeting) => hear(peers, promises, node, greeting.into_inner()),
        Err(status) => match ErrorCode::of(&detail_of(&status)?)? {
            ErrorCode::Starting => promises.await_greeting(node),
            ErrorCode::Replaced => return Some(status.message().to_owned()),
            _ => {}
        },
    }
    None
}

/// Greets the others as long as no leader is heard from, until `stop` is notified; and when a member has moved that found this node, for
/// it may know no other one.
pub(super) fn keep_in_touch(
    peers: PeerBook,
    promises: Promises,
    pings: Pings,
    leader_contact: LeaderContact,
    leads: impl Fn() -> bool + Send + 'static,
    stop: Arc<Notify>,
) {
    task::spawn(async move {
        loop {
            tokio::select! {
                () = time::sleep(GREET_EVERY) => {}
                () = stop.notified() => return,
            }
            let has_news = peers.take_news();
            if !leads() && (has_news || !leader_contact.is_recent()) {
                greet_all(&peers, &promises, &pings).await;
            }
        }
    });
}
