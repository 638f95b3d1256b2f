//! Combines the nodes' answers into the status of the cluster, as a pure function.

use std::fmt::Display;

use serde::Serialize;

use super::archive::Archive;
use super::rows::{NodeRow, answered_row, node_name, silent_row, text};
use crate::pb;

/// A leader that no majority has acknowledged for longer than this may no longer be the leader.
const QUORUM_SILENCE_MS: u64 = 2_000;
/// The same for a leader that a majority is seen to follow: they acknowledge what their disks have synced. Even slow disks take less.
const SYNC_SILENCE_MS: u64 = 10_000;
/// A member that lacks so many log entries is behind, however new they are.
const BEHIND_ENTRIES: u64 = 10_000;

/// The status of the cluster, as far as its nodes answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Report {
    pub(crate) cluster_id: Option<String>,
    /// The leader, if a majority follows it.
    pub(crate) leader: Option<String>,
    pub(crate) term: Option<u64>,
    pub(crate) healthy: bool,
    /// Why the cluster is not healthy.
    pub(crate) problem: Option<String>,
    /// Voters that answer neither here nor, as far as is known, to the leader, as "n2 (host:port)".
    pub(crate) missing: Vec<String>,
    /// Voters that answer, but not where the others look for them, as "n2 at HOST:PORT".
    #[serde(skip)]
    pub(crate) moved: Vec<String>,
    /// Whether the members are there, but their disks hang.
    #[serde(skip)]
    pub(crate) syncs_nothing: bool,
    /// Whether everything is there but room on the disks.
    #[serde(skip)]
    pub(crate) takes_no_data: bool,
    /// Whether members have different histories.
    #[serde(skip)]
    pub(crate) has_fork: bool,
    /// What needs attention although the cluster may serve.
    pub(crate) warnings: Vec<String>,
    /// Nodes of other clusters among those that were asked.
    pub(crate) foreign: Vec<Foreign>,
    pub(crate) nodes: Vec<NodeRow>,
    /// Restores that were tried, without harm to anybody; `null` before the first.
    pub(crate) restores: Option<Restores>,
    /// `null` if the cluster does not tell.
    pub(crate) backups: Option<Backups>,
    /// `null` if no member has one.
    pub(crate) archive: Option<Archive>,
    /// The jobs whose recovery line has waited longest.
    #[serde(skip)]
    pub(crate) late_workers: Vec<pb::OverdueStat>,
    #[serde(skip)]
    pub(crate) silent_holders: Vec<pb::OverdueStat>,
    #[serde(skip)]
    pub(crate) history_problems: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) histories_dropped: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) short_histories: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) bookmarks: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) large_savepoints: Vec<pb::LargeSavepointStat>,
    #[serde(skip)]
    pub(crate) tight_jobs: Vec<pb::JobSpaceStat>,
    #[serde(skip)]
    pub(crate) lost_standbys: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) failing_programs: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) unused_files: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) differing_hosts: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) unfinished_rollbacks: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) blocked_programs: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) tight_programs: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) differing_limits: Vec<pb::WorkerProblemStat>,
    #[serde(skip)]
    pub(crate) down_jobs: Vec<pb::OverdueStat>,
    #[serde(skip)]
    pub(crate) rollback_loops: Vec<pb::RollbackLoopStat>,
    /// The time by the cluster's clock.
    #[serde(skip)]
    pub(crate) now_unix_ms: u64,
}

/// The ages of backups; `null` where there is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Backups {
    pub(crate) newest_age_s: Option<u64>,
    /// Of the newest one that `backup verify --restore` has restored.
    pub(crate) restored_age_s: Option<u64>,
    /// The age from which the newest one is old.
    pub(crate) old_after_s: Option<u64>,
}

impl Backups {
    pub(crate) fn of(status: &pb::StatusResponse) -> Option<Self> {
        let backups = status.backups?;
        let age = |taken| status.now_unix_ms.saturating_sub(taken) / 1000;
        Some(Self {
            newest_age_s: backups.newest_unix_ms.map(age),
            restored_age_s: backups.restored_unix_ms.map(age),
            old_after_s: status.backup_old_after_s,
        })
    }
}

/// What the standing rehearsal has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Restores {
    pub(crate) verified_workers: u64,
    /// How many there are to try; `null` if the node does not tell.
    pub(crate) workers: Option<u64>,
    /// When the one was restored for which that is longest ago.
    pub(crate) oldest_unix_ms: u64,
    /// How long the longest took.
    pub(crate) longest_ms: u64,
    /// Workers that could not be restored, and why: the first of them.
    pub(crate) failed: Vec<String>,
    #[serde(skip)]
    pub(super) first_failed: Option<pb::WorkerRef>,
    /// Workers whose rehearsal was skipped, and why: the first of them.
    pub(crate) skipped: Vec<String>,
}

impl Restores {
    /// What the node says that has rehearsed last, unless another knows of a failure.
    fn of<E>(asked: &[(String, Result<pb::StatusResponse, E>)]) -> Option<Self> {
        let found = answers(asked).filter_map(|status| status.rehearsals.as_ref());
        let skipped = found.clone().flat_map(|found| found.skipped.clone());
        let found = found.max_by_key(|found| (found.failed_workers > 0, found.newest_unix_ms))?;
        Some(Self {
            verified_workers: found.verified_workers,
            workers: Some(found.workers).filter(|workers| *workers > 0),
            oldest_unix_ms: found.oldest_unix_ms,
            longest_ms: found.longest_ms,
            failed: found.failed.clone(),
            first_failed: found.first_failed.clone(),
            skipped: skipped.collect(),
        })
    }
}

/// A node of another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Foreign {
    pub(crate) address: String,
    pub(crate) cluster_id: String,
}

impl Foreign {
    fn among<E>(
        asked: &[(String, Result<pb::StatusResponse, E>)],
        cluster_id: Option<&str>,
    ) -> Vec<Self> {
        let foreign = asked.iter().filter_map(|(address, answer)| {
            let status = answer.as_ref().ok()?;
            is_foreign(status, cluster_id).then(|| Self {
                address: address.clone(),
                cluster_id: status.cluster_id.clone(),
            })
        });
        foreign.collect()
    }
}

/// Adds a row for each node that was asked, and is no member.
fn add_others<E: Display>(
    nodes: &mut Vec<NodeRow>,
    asked: &[(String, Result<pb::StatusResponse, E>)],
    cluster_id: Option<&str>,
) {
    for (address, answer) in asked {
        let is_known = match answer {
            Ok(status) => nodes.iter().any(|row| {
                cluster_id == Some(&status.cluster_id) && row.node == node_name(status.node_id)
            }),
            Err(_) => nodes.iter().any(|row| row.address == *address),
        };
        if !is_known {
            nodes.push(other_row(address, answer, cluster_id));
        }
    }
}

impl Report {
    /// Makes the report from the nodes' answers; errors are shown as they are.
    pub(crate) fn of<E: Display>(asked: &[(String, Result<pb::StatusResponse, E>)]) -> Self {
        let witness = Witness::among(asked);
        let best = witness.as_ref().map(Witness::status);
        let cluster_id = best.map(|status| status.cluster_id.clone());
        let (mut nodes, mut missing, mut moved) = (Vec::new(), Vec::new(), Vec::new());
        let told = best.cloned().unwrap_or_default();
        for status in best.map_or(&[][..], |best| &best.members) {
            let Some(member) = &status.member else {
                continue;
            };
            let row = member_row(status, member, asked, witness.as_ref());
            if row.voter && row.is_missing {
                missing.push(row.named());
            }
            let own = own_status(asked, member, cluster_id.as_deref().unwrap_or_default());
            let own = own.filter(|own| !own.client_address.is_empty());
            if row.voter && own.is_some_and(|own| own.client_address != member.client_address) {
                moved.push(format!("{} at {}", row.name(), member.client_address));
            }
            nodes.push(row);
        }
        let foreign = Foreign::among(asked, cluster_id.as_deref());
        add_others(&mut nodes, asked, cluster_id.as_deref());
        let all = best.into_iter().chain(answers(asked));
        let mut clocks = all.map(|status| status.now_unix_ms);
        let mut report = Self {
            cluster_id,
            leader: witness.as_ref().and_then(|it| node_name(it.leader())),
            term: best.map(|status| status.term),
            healthy: false,
            problem: None,
            missing,
            moved,
            syncs_nothing: false,
            takes_no_data: false,
            has_fork: false,
            warnings: told.warnings,
            foreign,
            nodes,
            restores: Restores::of(asked),
            backups: best.and_then(Backups::of),
            archive: best.and_then(|best| Archive::of(answers(asked), best)),
            late_workers: told.late_workers,
            silent_holders: told.silent_holders,
            short_histories: told.short_histories,
            bookmarks: told.bookmarks,
            large_savepoints: told.large_savepoints,
            tight_jobs: told.tight_jobs,
            lost_standbys: told.lost_standbys,
            unused_files: told.unused_files,
            differing_hosts: told.differing_hosts,
            unfinished_rollbacks: told.unfinished_rollbacks,
            failing_programs: told.failing_programs,
            history_problems: told.history_problems,
            histories_dropped: told.histories_dropped,
            blocked_programs: told.blocked_programs,
            tight_programs: told.tight_programs,
            differing_limits: told.differing_limits,
            down_jobs: told.down_jobs,
            rollback_loops: told.rollback_loops,
            now_unix_ms: clocks.find(|now| *now > 0).unwrap_or(0),
        };
        let following = witness.as_ref().map_or(0, |it| it.following(asked));
        report.judge(witness.as_ref(), following);
        report.explain(best, asked);
        report
    }

    /// What takes the space of the servers' data directories: the servers that tell, and for each label their bytes.
    pub(crate) fn disk_table(&self) -> (Vec<&str>, Vec<(&'static str, Vec<u64>)>) {
        let told = self
            .nodes
            .iter()
            .filter_map(|it| Some((it.name(), it.disk.as_ref()?.parts?.labelled())));
        let (names, parts): (Vec<_>, Vec<_>) = told.unzip();
        let labels = pb::DiskParts::default().labelled().into_iter().enumerate();
        let rows =
            labels.map(|(nth, (label, _))| (label, parts.iter().map(|it| it[nth].1).collect()));
        (names, rows.collect())
    }

    /// Adds what the members have found out about each other: what is slow, and who has another history.
    fn explain<E>(
        &mut self,
        best: Option<&pb::StatusResponse>,
        asked: &[(String, Result<pb::StatusResponse, E>)],
    ) {
        if !self.healthy {
            self.warnings.extend(best.and_then(|best| text(&best.slow)));
        }
        let mut forks = best.and_then(|best| text(&best.fork));
        for row in self.nodes.iter_mut().filter(|row| row.member) {
            if answers(asked)
                .any(|own| !own.fork.is_empty() && row.problem.as_ref() == Some(&own.fork))
            {
                (row.lag, row.behind) = (None, false);
                forks = row.problem.replace("it has another history".to_owned());
            }
        }
        if let Some(fork) = forks {
            (self.healthy, self.has_fork) = (false, true);
            self.problem = Some(
                self.problem
                    .iter()
                    .cloned()
                    .chain([fork])
                    .collect::<Vec<_>>()
                    .join("; "),
            );
        }
    }

    /// Whether half of the voters or more are missing.
    pub(crate) fn lacks_majority(&self) -> bool {
        self.missing.len() * 2 >= self.nodes.iter().filter(|node| node.voter).count()
    }

    /// The nodes to show: the members; with `all`, or while there are none, every node.
    #[cfg(feature = "cli")]
    pub(crate) fn shown(&self, all: bool) -> Vec<NodeRow> {
        let any_member = self.nodes.iter().any(|node| node.member);
        let nodes = self.nodes.iter();
        nodes
            .filter(|node| all || node.member || !any_member)
            .cloned()
            .collect()
    }

    /// Decides whether the cluster serves, and what is wrong. Even a cluster that serves is a problem if some of the nodes asked
    /// belong to others.
    fn judge(&mut self, witness: Option<&Witness<'_>>, following: usize) {
        let foreign = self.foreign.iter().map(|node| {
            let Foreign {
                address,
                cluster_id,
            } = node;
            format!("{address} belongs to another cluster, {cluster_id}")
        });
        let foreign: Vec<_> = foreign.collect();
        self.judge_cluster(witness, following);
        if !foreign.is_empty() {
            let others = foreign.join("; ");
            self.problem = Some(match self.problem.take() {
                Some(problem) => format!("{problem}; {others}"),
                None => others,
            });
            self.healthy = false;
        }
    }

    /// The problem, if commits must wait for a stalled voter.
    fn without_working_majority(&mut self, missing: &str) -> Option<String> {
        let voters = || self.nodes.iter().filter(|node| node.voter);
        let stalled = Vec::from_iter(voters().filter(|it| it.is_stalled).map(NodeRow::name));
        let working = voters()
            .count()
            .saturating_sub(self.missing.len() + stalled.len());
        if stalled.is_empty() || working * 2 > voters().count() {
            return None;
        }

        let stalled = stalled.join(", ");
        self.syncs_nothing = true;
        Some(format!(
            "no majority of the voters keeps up; behind: {stalled}{missing}"
        ))
    }

    /// `following`: how many voters are seen to follow the leader, itself among them.
    fn judge_cluster(&mut self, witness: Option<&Witness<'_>>, following: usize) {
        let all = self.nodes.iter().filter(|node| node.voter).count();
        let answering = all - self.missing.len();
        let who = match self.missing.as_slice() {
            [] => String::new(),
            missing => format!("; missing: {}", missing.join(", ")),
        };
        self.problem = match witness {
            None => {
                let waiting = self.nodes.iter().filter(|node| node.state == "waiting");
                Some(match waiting.count() {
                    0 => "no node that answers belongs to a cluster or waits for one".to_owned(),
                    1 => "there is no cluster yet: 1 node waits for init".to_owned(),
                    many => format!("there is no cluster yet: {many} nodes wait for init"),
                })
            }
            Some(Witness::Follower(follower)) => {
                self.takes_no_data = !follower.no_new_data.is_empty();
                text(&follower.no_new_data)
            }
            Some(Witness::Leader(leader)) => {
                let silence = leader.quorum_acknowledged_ms.unwrap_or(0);
                if following * 2 > all {
                    self.syncs_nothing = silence > SYNC_SILENCE_MS && leader.no_new_data.is_empty();
                    self.syncs_nothing.then(|| {
                        format!("the disks of the cluster hang: {following} of {all} voters follow its leader, but no majority has synced anything for {silence} ms")
                    })
                } else {
                    (silence > QUORUM_SILENCE_MS).then(|| {
                        format!("the cluster has no quorum: {answering} of {all} voters answer, and no majority has acknowledged its leader for {silence} ms{who}")
                    })
                }
                .or_else(|| {
                    self.takes_no_data = !leader.no_new_data.is_empty();
                    text(&leader.no_new_data)
                })
                .or_else(|| {
                    self.syncs_nothing = leader.is_stalled;
                    let ms = leader.lag_ms.filter(|_| leader.is_stalled)?;
                    Some(format!("a disk of the leader hangs: it has not stored what was committed {ms} ms ago"))
                })
                .or_else(|| self.without_working_majority(&who))
            }
            Some(Witness::Leaderless(_)) => {
                let lacks = if answering * 2 <= all {
                    "quorum"
                } else {
                    "leader"
                };
                let lost = match self.moved.as_slice() {
                    [] => String::new(),
                    moved => format!("; the others look for {}", moved.join(", for ")),
                };
                Some(format!(
                    "the cluster has no {lacks}: {answering} of {all} voters answer{who}{lost}"
                ))
            }
        };
        if self.problem.is_some() && !self.takes_no_data {
            self.leader = None;
        }
        let awaits_upgrade = witness.and_then(|it| text(&it.status().awaits_upgrade));
        self.problem = self.problem.take().or(awaits_upgrade);
        self.healthy = self.problem.is_none();
    }
}

/// The node whose word about the cluster counts.
enum Witness<'a> {
    /// It leads.
    Leader(&'a pb::StatusResponse),
    /// It hears a leader that cannot be asked from here.
    Follower(&'a pb::StatusResponse),
    /// There is no leader.
    Leaderless(&'a pb::StatusResponse),
}

impl<'a> Witness<'a> {
    fn among<E>(asked: &'a [(String, Result<pb::StatusResponse, E>)]) -> Option<Self> {
        if let Some((_, follower)) = follower_of_a_silent_leader(asked) {
            return Some(Self::Follower(follower));
        }
        let best = best_informed(asked)?;
        Some(if is_leader(best) {
            Self::Leader(best)
        } else {
            Self::Leaderless(best)
        })
    }

    fn status(&self) -> &'a pb::StatusResponse {
        match self {
            Self::Leader(status) | Self::Follower(status) | Self::Leaderless(status) => status,
        }
    }

    /// The leader's number; 0: there is none.
    fn leader(&self) -> u64 {
        match self {
            Self::Leader(leader) => leader.node_id,
            Self::Follower(follower) => follower.leader_id,
            Self::Leaderless(_) => 0,
        }
    }

    /// How many voters say here that they follow the leader, itself among them.
    fn following<E>(&self, asked: &[(String, Result<pb::StatusResponse, E>)]) -> usize {
        let (leader, term) = (self.leader(), self.status().term);
        let follows = |voter: &pb::Member| {
            own_status(asked, voter, &self.status().cluster_id).is_some_and(|own| {
                own.term == term && (own.node_id == leader || own.leader_id == leader)
            })
        };
        let voters = self.status().members.iter().filter(|member| member.voter);
        voters
            .filter_map(|voter| voter.member.as_ref())
            .filter(|voter| leader > 0 && follows(voter))
            .count()
    }

    /// Whether a member that does not answer here is there all the same, as far as the witness can know.
    fn vouches_for(&self, member: &pb::MemberStatus) -> bool {
        let heard = |ms| ms <= QUORUM_SILENCE_MS;
        match self {
            Self::Leader(_) => member.last_answer_ms.is_some_and(heard),
            Self::Follower(_) => true,
            Self::Leaderless(_) => false,
        }
    }
}

/// The status of the leader with the newest term; without a leader, of the node that has applied the most.
fn best_informed<E>(
    asked: &[(String, Result<pb::StatusResponse, E>)],
) -> Option<&pb::StatusResponse> {
    answers(asked)
        .filter(|status| !status.cluster_id.is_empty())
        .max_by_key(|status| (is_leader(status), status.term, status.applied_index))
}

/// A node, with its address, that hears the newest leader, if that leader itself does not answer here: behind a published port, say.
pub(crate) fn follower_of_a_silent_leader<E>(
    asked: &[(String, Result<pb::StatusResponse, E>)],
) -> Option<(&str, &pb::StatusResponse)> {
    let cluster_id = &best_informed(asked)?.cluster_id;
    let members = || {
        asked
            .iter()
            .filter_map(|(address, answer)| Some((address.as_str(), answer.as_ref().ok()?)))
            .filter(|(_, status)| status.cluster_id == *cluster_id)
    };
    let follower = members()
        .filter(|(_, status)| status.leader_id > 0)
        .max_by_key(|(_, status)| status.term)?;
    let answers = members().any(|(_, status)| status.node_id == follower.1.leader_id);
    (!answers).then_some(follower)
}

/// The statuses of the nodes that have answered.
pub(crate) fn answers<E>(
    asked: &[(String, Result<pb::StatusResponse, E>)],
) -> impl Iterator<Item = &pb::StatusResponse> + Clone {
    asked.iter().filter_map(|(_, answer)| answer.as_ref().ok())
}

/// What a member says of itself.
fn own_status<'a, E>(
    asked: &'a [(String, Result<pb::StatusResponse, E>)],
    member: &pb::Member,
    cluster_id: &str,
) -> Option<&'a pb::StatusResponse> {
    answers(asked).find(|own| own.node_id == member.node_id && own.cluster_id == cluster_id)
}

fn is_leader(status: &pb::StatusResponse) -> bool {
    status.state() == pb::NodeState::Leader
}

/// Whether a node belongs to a cluster, but not to this one.
fn is_foreign(status: &pb::StatusResponse, cluster_id: Option<&str>) -> bool {
    !status.cluster_id.is_empty() && cluster_id != Some(&*status.cluster_id)
}

/// Makes the row of a member, with its own status if it answered.
fn member_row<E: Display>(
    status: &pb::MemberStatus,
    member: &pb::Member,
    asked: &[(String, Result<pb::StatusResponse, E>)],
    witness: Option<&Witness<'_>>,
) -> NodeRow {
    let own = witness.and_then(|witness| {
        let cluster_id = &witness.status().cluster_id;
        own_status(asked, member, cluster_id)
    });
    let mut is_missing = own.is_none();
    let row = match own {
        Some(own) => answered_row(&member.client_address, own),
        None => {
            let answer = asked
                .iter()
                .find(|(address, _)| *address == member.client_address);
            let problem = match answer {
                Some((_, Err(error))) if witness.is_some_and(|w| w.vouches_for(status)) => {
                    is_missing = false;
                    format!("not reachable from here: {error}")
                }
                Some((_, Err(error))) => error.to_string(),
                // A wiped node explains its own cure.
                Some((_, Ok(other))) if !other.problem.is_empty() => other.problem.clone(),
                Some((_, Ok(other))) if other.cluster_id.is_empty() => {
                    "a node without an identity answers at its address".to_owned()
                }
                Some((_, Ok(_))) => "another node answers at its address".to_owned(),
                None => "it was not asked".to_owned(),
            };
            NodeRow {
                is_wiped: matches!(answer, Some((_, Ok(other))) if other.cluster_id.is_empty()),
                ..silent_row(&member.client_address, problem)
            }
        }
    };
    let leader = match witness {
        Some(Witness::Leader(leader)) => Some(*leader),
        _ => None,
    };
    let is_leader = leader.is_some_and(|leader| leader.node_id == member.node_id);
    let applied = row.applied_index.or(status.matched_index);
    let lag = leader.and_then(|leader| Some(leader.last_log_index.saturating_sub(applied?)));
    let settled = answers(asked)
        .filter(|other| leader.is_some_and(|leader| leader.cluster_id == other.cluster_id))
        .map(|other| other.settled_index);
    NodeRow {
        node: node_name(member.node_id),
        member: true,
        voter: status.voter,
        peer_address: text(&member.peer_address),
        http_address: text(&member.http_address),
        lag,
        behind: row.is_stalled
            || lag >= Some(BEHIND_ENTRIES)
            || lag > Some(0) && applied < settled.max(),
        is_missing,
        last_answer_ms: status.last_answer_ms.filter(|_| !is_leader),
        ..row
    }
}

/// Makes the row of a node that is not a member of the cluster.
fn other_row<E: Display>(
    address: &str,
    answer: &Result<pb::StatusResponse, E>,
    cluster_id: Option<&str>,
) -> NodeRow {
    match answer {
        Ok(status) => {
            let mut row = answered_row(address, status);
            if is_foreign(status, cluster_id) {
                row.problem = Some(format!(
                    "it belongs to another cluster, {}",
                    status.cluster_id
                ));
            }
            row
        }
        Err(error) => silent_row(address, error.to_string()),
    }
}
