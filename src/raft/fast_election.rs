//! Elects a new leader as soon as the leader's process has died, without waiting out the election timeout.
//!
//! When a process ends, its host closes its connections and refuses new ones. So a follower probes its leader's port when its
//! replication stream broke, or when it has missed two heartbeats (an idle leader keeps no stream). If the port refuses, the
//! follower stands for election as if leadership had been handed to it, which the others do not hold against the lease of the
//! dead leader. A leader that is only cut off, or hung, or already restarted refuses nobody, and the election timeout decides as
//! usual. A firewall may refuse in its place, so nobody stands unless a majority finds the leader gone, and nobody finds it there.
//! Safety does not depend on any of this, for a candidate needs a majority of votes in any case. The survivors stand one after the
//! other, so that they do not split the votes; one whose log is too short to win has another stand in its place.

use std::{io, time::Duration};

use futures::future::join_all;
use openraft::{async_runtime::WatchReceiver, raft::TransferLeaderRequest};
use tokio::sync::mpsc;

use super::{
    peers::PeerBook,
    timers::Timers,
    types::{Vote, log_id_from_wal, vote_from_wal, vote_to_pb},
};
use crate::{
    domain::NodeId,
    env::{net, task, time},
    pb,
};

/// The pauses after the probes of a port, before its process counts as alive: the sockets of a process that is killed do not all close
/// at the same instant.
const PROBE_PAUSES_MS: [u64; 7] = [1, 2, 4, 8, 12, 12, 0];
/// How long a probe waits for the port to refuse or accept; on the way to a host that is gone nobody answers.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest pause between the probes of a silent leader. By then an ordinary election replaces it.
const PROBE_EVERY_MAX: Duration = Duration::from_secs(3);
/// How long another voter may take to look for the leader too: its probe, and the way there and back.
const CONFIRMED_WITHIN: Duration = Duration::from_millis(300);
/// How much later each survivor stands for election than the one before it.
const STAGGER: Duration = Duration::from_millis(150);

/// Watches for a leader whose process has died, and takes reports of broken replication streams. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct FastElection {
    broken: mpsc::Sender<NodeId>,
}

/// Reports a replication stream when it is dropped, however it ended.
#[derive(Debug)]
pub(super) struct BrokenStream {
    from: NodeId,
    broken: mpsc::Sender<NodeId>,
}

impl Drop for BrokenStream {
    fn drop(&mut self) {
        // When reports wait already, one of them is about the same leader.
        let _ = self.broken.try_send(self.from);
    }
}

impl FastElection {
    /// Probes the leader after a broken stream, or when it is silent, until Raft has stopped or every clone is dropped.
    pub(super) fn start(timers: Timers) -> Self {
        let (broken, mut reports) = mpsc::channel(4);
        task::spawn(async move {
            let Timers {
                raft,
                peers,
                contact,
                heartbeat,
                ..
            } = timers.clone();
            loop {
                // A leader that is alive but stalled must not find hundreds of probes when it goes on.
                let silence = contact
                    .heard_at()
                    .map(|at| at.elapsed())
                    .unwrap_or_default();
                let pause = heartbeat
                    + silence
                        .saturating_sub(timers.election_timeout)
                        .min(PROBE_EVERY_MAX);
                let suspect = tokio::select! {
                    report = reports.recv() => match report {
                        Some(from) => Some(from),
                        None => return,
                    },
                    () = time::sleep(pause) => {
                        let silent = contact.heard_at().is_some_and(|at| at.elapsed() > 2 * heartbeat);
                        let metrics = raft.metrics();
                        let followed = metrics.borrow_watched().current_leader.map(NodeId);
                        followed.filter(|leader| silent && *leader != peers.identity().node)
                    }
                };
                if let Some(leader) = suspect
                    && stand_if_gone(&timers, leader).await.is_err()
                {
                    return;
                }
            }
        });
        Self { broken }
    }

    /// Returns a guard to hold for as long as a replication stream of that member lasts; dropping it reports the stream.
    pub(super) fn stream_of(&self, from: NodeId) -> BrokenStream {
        BrokenStream {
            from,
            broken: self.broken.clone(),
        }
    }
}

/// Stands for election if nobody else than `leader` leads, and its process is gone.
///
/// # Errors
/// When Raft has stopped.
async fn stand_if_gone(
    timers: &Timers,
    leader: NodeId,
) -> Result<(), impl std::error::Error + use<>> {
    let Timers {
        raft,
        peers,
        pings,
        wal,
        ..
    } = timers;
    let me = peers.identity().node;
    // The survivors, this node's place among them, and its vote; `None` when it is no voter, or has voted for another by now.
    let candidacy = || {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.membership().voter_ids();
        let mut survivors: Vec<u64> = voters.filter(|voter| *voter != leader.0).collect();
        survivors.sort_unstable();
        let position = survivors.iter().position(|voter| *voter == me.0)?;
        let vote = wal.vote().filter(|vote| vote.node_id == leader.0)?;
        Some((survivors, position, vote_from_wal(vote)))
    };
    let Some((survivors, before, _)) = candidacy() else {
        return Ok(());
    };
    // The earlier ones ask for votes only after a sync of their own.
    let earlier = survivors[..before]
        .iter()
        .map(|node| pings.of(NodeId(*node)));
    let turn = earlier
        .map(|known| STAGGER + (known.sync + known.round_trip).min(timers.election_timeout) * 3)
        .sum();
    let others = survivors.into_iter().map(NodeId).filter(|node| *node != me);
    if is_gone(peers, leader).await != Some(true)
        || !is_confirmed(&ask_whether_gone(others.clone(), timers, leader).await)
    {
        return Ok(());
    }
    time::sleep(turn).await;
    // An earlier survivor may have raised the term and lost, because its log was behind. This one stands all the same.
    let Some((_, _, vote)) = candidacy() else {
        return Ok(());
    };
    let (last, own) = (
        |node: &NodeId| pings.of(*node).last,
        wal.last_log_id().map(log_id_from_wal),
    );
    if let Some(ahead) = others.max_by_key(last).filter(|node| last(node) > own)
        && ask_to_stand(peers, ahead, vote).await == Some(true)
    {
        tracing::info!(%leader, %ahead, "the leader's process is gone; a member with a longer log stands for election");
        return Ok(());
    }
    tracing::info!(%leader, "the leader's process is gone; standing for election");
    let handed_over = TransferLeaderRequest::new(vote, me.0, None);
    raft.handle_transfer_leader(handed_over).await.map(|_| ())
}

/// Whether a member has agreed to stand for election at once.
async fn ask_to_stand(peers: &PeerBook, member: NodeId, vote: Vote) -> Option<bool> {
    let mut client = peers.client(&peers.peer_address(member)?)?;
    let request = pb::RaftTransferLeaderRequest {
        header: Some(peers.header(member)),
        from_leader: Some(vote_to_pb(&vote)),
        to_node_id: member.0,
        last_log_id: None,
        why: String::new(),
    };
    let answer = time::timeout(CONFIRMED_WITHIN, client.transfer_leader(request)).await;
    Some(answer.ok()?.ok()?.into_inner().accepted)
}

/// Whether a member's host refuses connections to its port, because no process listens there any more; `None` if its address is not
/// known, as just after a start.
pub(super) async fn is_gone(peers: &PeerBook, member: NodeId) -> Option<bool> {
    let address = peers.peer_address(member)?;
    Some(refuses(&address).await)
}

/// Whether the other survivors' answers confirm that the leader is gone. One that gives none may only be slow, and would still vote.
fn is_confirmed(answers: &[Option<bool>]) -> bool {
    let (agreeing, voters) = (answers.iter().flatten().count() + 1, answers.len() + 2);
    !answers.contains(&Some(false)) && agreeing * 2 > voters
}

/// Asks the other voters whether they find the leader gone, too. Also learns how long their logs are.
async fn ask_whether_gone(
    others: impl Iterator<Item = NodeId>,
    Timers { peers, pings, .. }: &Timers,
    leader: NodeId,
) -> Vec<Option<bool>> {
    join_all(others.map(async |other| {
        let mut client = peers.client(&peers.peer_address(other)?)?;
        let request = pb::LookForLeaderRequest {
            header: Some(peers.header(other)),
            leader_id: leader.0,
        };
        let mut pinged = client.clone();
        let (answer, _) = tokio::join!(
            time::timeout(CONFIRMED_WITHIN, client.look_for_leader(request)),
            time::timeout(CONFIRMED_WITHIN, pings.exchange(&mut pinged, other, false)),
        );
        Some(answer.ok()?.ok()?.into_inner().gone)
    }))
    .await
}

async fn refuses(address: &str) -> bool {
    for pause_ms in PROBE_PAUSES_MS {
        match time::timeout(PROBE_TIMEOUT, net::connect(address)).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
            Ok(_) => time::sleep(Duration::from_millis(pause_ms)).await,
            Err(_) => return false,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_must_find_the_leader_gone_and_nobody_there() {
        let (gone, there, silent) = (Some(true), Some(false), None);
        assert!(is_confirmed(&[gone]) && is_confirmed(&[gone, silent, gone]));
        assert!(!is_confirmed(&[silent]) && !is_confirmed(&[gone, silent, silent]));
        assert!(!is_confirmed(&[there]) && !is_confirmed(&[gone, there, gone]));
    }

    #[tokio::test]
    async fn only_a_port_without_a_listener_refuses() {
        let listener = net::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert!(!refuses(&address).await);
        drop(listener);
        assert!(refuses(&address).await);
    }
}
