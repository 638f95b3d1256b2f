//! Hands leadership to the server on whose host most commits are made, which saves each of them a round trip.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use crate::{
    domain::NodeId,
    env::{
        net, task,
        time::{Duration, Instant},
    },
    node::{
        context::{ActiveNode, NodeContext},
        members,
    },
    pb::DiskBand,
    raft::{Group, GroupStatus, Role},
};

const LOOK_EVERY: Duration = Duration::from_millis(250);
const LOOKS_IN_A_ROUND: usize = 20;
/// So many rounds in a row must choose the same server.
const ROUNDS: u32 = 3;
/// A host must make so many of a round's appends, and this share of them.
const APPENDS_MIN: u64 = 5;
const PERCENT_MIN: u64 = 60;
/// A shorter round trip is not worth an election.
const DISTANCE_MIN: Duration = Duration::from_micros(500);
/// The leader stays so long after a move. That doubles with each further one, so commits that wander do not take it along.
const STAY_MIN: Duration = Duration::from_mins(1);

/// How fast a voter was at each look of a round.
#[derive(Debug, Default)]
struct Speed {
    round_trips: Vec<Duration>,
    syncs: Vec<Duration>,
}

impl Speed {
    /// Load only adds to the distance.
    fn distance(&self) -> Duration {
        self.round_trips.iter().copied().min().unwrap_or_default()
    }

    fn sync(&self) -> Duration {
        let mut syncs = self.syncs.clone();
        syncs.sort();
        syncs.get(syncs.len() / 2).copied().unwrap_or_default()
    }
}

/// Remembers this node's choices and moves.
#[derive(Debug, Default)]
struct Placement {
    chosen: Option<(NodeId, u32)>,
    moved: Option<(Instant, Duration)>,
}

impl Placement {
    /// Returns in how many rounds in a row a server was chosen.
    fn count(&mut self, choice: Option<NodeId>) -> u32 {
        let before = self
            .chosen
            .filter(|it| Some(it.0) == choice)
            .map_or(0, |it| it.1);
        self.chosen = choice.map(|it| (it, before + 1));
        self.chosen.map_or(0, |it| it.1)
    }

    /// Notes a move, and returns how long the leader stays then.
    fn note_move(&mut self) -> Duration {
        let recent = self
            .moved
            .filter(|(at, _)| at.elapsed() < 6 * members::STAY);
        let stay = recent.map_or(STAY_MIN, |(_, last)| members::STAY.min(2 * last));
        (self.chosen, self.moved) = (None, Some((Instant::now(), stay)));
        stay
    }
}

pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let (group, mut placement) = (active.router.group(), Placement::default());
        loop {
            let mut speeds = BTreeMap::new();
            for _ in 0..LOOKS_IN_A_ROUND {
                if !context.stays_active(&active, LOOK_EVERY).await {
                    return;
                }
                look(group, &mut speeds);
            }
            let host =
                busiest(&context.origins.take()).filter(|_| context.config.leader_follows_commits);
            let choice = choose(group, host, &speeds).await;
            let (rounds @ ROUNDS.., Some(to)) = (placement.count(choice), choice) else {
                continue;
            };
            match group.why_leader_stays() {
                Some(why) if rounds == ROUNDS => tracing::info!(
                    "most commits come from the host of {to}, but the leader stays {why}"
                ),
                Some(_) => {}
                None => {
                    tracing::info!(
                        "most commits come from the host of {to}; handing leadership over"
                    );
                    group.keep_leader_for(placement.note_move());
                    let why = "most commits come from the host of the new leader";
                    if let Err(error) = members::hand_to(group, to, why).await {
                        tracing::info!(%error, "leadership was not handed over");
                    }
                }
            }
        }
    });
}

/// Notes the speed of this node, if it leads, and of each voter that answers it.
fn look(group: &Group, speeds: &mut BTreeMap<NodeId, Speed>) {
    let status = group.status();
    for member in status
        .members
        .iter()
        .filter(|it| it.voter && status.role == Role::Leader)
    {
        let node = member.member.node;
        let (round_trip, sync) = match node == group.peers().identity().node {
            true => (Duration::ZERO, group.wal().sync_time()),
            false if members::answers(member) => (
                group.round_trip(node),
                Duration::from_millis(member.sync_ms),
            ),
            false => continue,
        };
        let speed = speeds.entry(node).or_default();
        speed.round_trips.push(round_trip);
        speed.syncs.push(sync);
    }
}

fn busiest(counts: &[(Option<IpAddr>, u64)]) -> Option<IpAddr> {
    let all: u64 = counts.iter().map(|it| it.1).sum();
    counts
        .iter()
        .find(|it| it.1 >= APPENDS_MIN && 100 * it.1 >= PERCENT_MIN * all)?
        .0
}

async fn choose(
    group: &Group,
    host: Option<IpAddr>,
    speeds: &BTreeMap<NodeId, Speed>,
) -> Option<NodeId> {
    let (status, own) = (group.status(), speeds.get(&group.peers().identity().node)?);
    let to = only_server_at(group, &status, host?).await?;
    let is_fit = !status.joint
        && members::caught_up(status.member(to)?.matched_index?, status.last_log_index)
        && group.peers().disks().of(to)?.band() < DiskBand::Low;
    let mut distances: Vec<_> = speeds.values().map(Speed::distance).collect();
    distances.sort();
    let majority = *distances.get(status.voters().count() / 2)?;
    (is_fit && pays(own, speeds.get(&to)?, majority)).then_some(to)
}

/// Whether a move is worth it. The commits of the other host need a round trip from there in any case, so they save the one from this
/// leader to its `majority`.
fn pays(own: &Speed, other: &Speed, majority: Duration) -> bool {
    other.syncs.len() == LOOKS_IN_A_ROUND
        && majority.min(other.distance()) >= DISTANCE_MIN
        && 4 * majority >= other.distance() + own.sync()
        && other.sync() <= own.sync() + majority / 2
}

async fn only_server_at(group: &Group, status: &GroupStatus, host: IpAddr) -> Option<NodeId> {
    let mut found = Vec::new();
    for joined in status.members.iter().map(|it| &it.member) {
        let address = group
            .view()
            .read()
            .member(joined.node)
            .unwrap_or(joined)
            .client_address
            .clone();
        if net::addresses_of(&address, LOOK_EVERY)
            .await
            .iter()
            .any(|it| it.ip().to_canonical() == host)
        {
            found.push(joined.node);
        }
    }
    found.pop().filter(|_| found.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_needs_a_clear_share_of_enough_appends() {
        let host = Some(IpAddr::from([192, 0, 2, 1]));
        let found = [(60, 40), (59, 41), (4, 0), (10, 90)]
            .map(|(own, others)| busiest(&[(None, others), (host, own)]));
        assert_eq!(found, [host, None, None, None]);
    }

    #[test]
    fn a_move_must_save_a_good_part_of_a_commit() {
        let speed = |distance, sync, looks| Speed {
            round_trips: vec![Duration::from_micros(distance); looks],
            syncs: vec![Duration::from_millis(sync); looks],
        };
        for (case, own_sync, other, majority, is_paying) in [
            ("three zones", 1, speed(2000, 1, 20), 2000, true),
            ("one rack", 0, speed(200, 0, 20), 200, false),
            (
                "a server on another continent",
                1,
                speed(90_000, 1, 20),
                2000,
                false,
            ),
            ("all disks are slow", 20, speed(2000, 20, 20), 2000, false),
            ("its disk is slow", 1, speed(2000, 5, 20), 2000, false),
            ("it was silent", 1, speed(2000, 1, 19), 2000, false),
        ] {
            assert_eq!(
                pays(
                    &speed(0, own_sync, 20),
                    &other,
                    Duration::from_micros(majority)
                ),
                is_paying,
                "{case}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commits_that_wander_move_the_leader_ever_more_rarely() {
        let mut placement = Placement::default();
        let counts = [Some(2), Some(2), Some(3), None, Some(3), Some(3)]
            .map(|it| placement.count(it.map(NodeId)));
        assert_eq!(counts, [1, 2, 1, 0, 1, 2]);
        assert_eq!(
            [(); 8].map(|()| placement.note_move().as_secs() / 60),
            [1, 2, 4, 8, 16, 32, 60, 60]
        );
        crate::env::time::sleep(6 * members::STAY).await;
        assert_eq!(placement.note_move(), STAY_MIN);
    }
}
