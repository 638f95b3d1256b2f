use super::*;
use crate::{
    health::{DiskRow, way_back},
    pb,
};

type Answer = Result<pb::StatusResponse, String>;

fn member(id: u64, answered_ms: Option<u64>) -> pb::MemberStatus {
    pb::MemberStatus {
        member: Some(pb::Member {
            node_id: id,
            client_address: format!("n{id}:7420"),
            ..pb::Member::default()
        }),
        voter: true,
        leader: id == 1,
        matched_index: Some(90),
        last_answer_ms: answered_ms,
    }
}

fn node(id: u64, state: pb::NodeState) -> (String, Answer) {
    let leads = state == pb::NodeState::Leader;
    let status = pb::StatusResponse {
        state: state.into(),
        cluster_id: "c".repeat(32),
        node_id: id,
        term: 3,
        last_log_index: 100,
        applied_index: if leads { 100 } else { 95 },
        members: (1..=3)
            .map(|member_id| member(member_id, leads.then_some(40)))
            .collect(),
        quorum_acknowledged_ms: leads.then_some(10),
        ..pb::StatusResponse::default()
    };
    (format!("n{id}:7420"), Ok(status))
}

/// A leader that has not heard from these members for a minute.
fn leader_without(lost: &[u64]) -> (String, Answer) {
    let (address, answer) = node(1, pb::NodeState::Leader);
    let mut status = answer.unwrap();
    for member in &mut status.members {
        if lost.contains(&member.member.as_ref().unwrap().node_id) {
            member.last_answer_ms = Some(60_000);
        }
    }
    (address, Ok(status))
}

/// A node that hears the leader.
fn follower_of(leader_id: u64, id: u64) -> (String, Answer) {
    let (address, answer) = node(id, pb::NodeState::Follower);
    let status = pb::StatusResponse {
        leader_id,
        ..answer.unwrap()
    };
    (address, Ok(status))
}

fn silent(id: u64) -> (String, Answer) {
    (format!("n{id}:7420"), Err("connection refused".into()))
}

fn waiting(id: u64) -> (String, Answer) {
    let status = pb::StatusResponse {
        state: pb::NodeState::Waiting.into(),
        ..pb::StatusResponse::default()
    };
    (format!("n{id}:7420"), Ok(status))
}

#[test]
fn a_cluster_with_a_leader_and_one_silent_voter_serves_and_names_it() {
    let follower = node(2, pb::NodeState::Follower);
    let report = Report::of(&[follower, leader_without(&[3]), silent(3)]);
    assert!(report.healthy && verdict(&report).is_none(), "{report:?}");
    assert_eq!(report.leader.as_deref(), Some("n1"));
    assert_eq!(report.missing, ["n3 (n3:7420)"]);
    let lags: Vec<_> = report.nodes.iter().map(|row| row.lag).collect();
    assert_eq!(lags, [Some(0), Some(5), Some(10)]);
    assert_eq!(
        report.nodes[0].last_answer_ms, None,
        "a leader does not answer itself"
    );
    assert_eq!(report.nodes[1].last_answer_ms, Some(40));
    assert_eq!(report.nodes[2].state, "unreachable");
    assert!(
        text(&report).contains("\n\nwarning: n3 (n3:7420): connection refused\n"),
        "{}",
        text(&report)
    );
}

#[test]
fn members_that_only_this_client_cannot_reach_are_not_missing() {
    let asked = [silent(1), follower_of(1, 2), silent(3)];
    let report = Report::of(&asked);
    assert!(report.healthy && verdict(&report).is_none(), "{report:?}");
    assert_eq!(report.leader.as_deref(), Some("n1"));
    assert!(report.missing.is_empty(), "{report:?}");
    let said = text(&report);
    for node in ["n1 (n1:7420)", "n3 (n3:7420)"] {
        let line = format!("{node}: not reachable from here: connection refused\n");
        assert!(said.contains(&line), "{said}");
    }
    let report = Report::of(&[node(1, pb::NodeState::Leader), silent(2), silent(3)]);
    assert!(report.healthy && report.missing.is_empty(), "{report:?}");
    // The same follower, once the leader's own word is against it.
    let demoted = Report::of(&[node(1, pb::NodeState::Candidate), follower_of(1, 2)]);
    assert!(!demoted.healthy, "{demoted:?}");
}

#[test]
fn a_newer_leader_that_only_a_follower_hears_counts_more_than_one_left_alone() {
    let (address, answer) = follower_of(3, 2);
    let newer = pb::StatusResponse {
        term: 4,
        ..answer.unwrap()
    };
    let report = Report::of(&[leader_without(&[2, 3]), (address, Ok(newer)), silent(3)]);
    assert!(report.healthy, "{report:?}");
    assert_eq!(report.leader.as_deref(), Some("n3"));
}

#[test]
fn slow_disks_are_no_lost_quorum_and_disks_that_hang_are_named() {
    let asked = |silence| {
        let (address, answer) = node(1, pb::NodeState::Leader);
        let leader = pb::StatusResponse {
            quorum_acknowledged_ms: Some(silence),
            ..answer.unwrap()
        };
        [(address, Ok(leader)), follower_of(1, 2), silent(3)]
    };
    let slow = Report::of(&asked(4_000));
    assert!(slow.healthy, "{slow:?}");
    let failure = verdict(&Report::of(&asked(20_000))).unwrap();
    assert_eq!(failure.exit, Exit::Unhealthy);
    assert!(failure.message.contains("disks"), "{}", failure.message);
    assert!(failure.tries[0].contains("dos_log_sync_seconds"));
}

#[test]
fn without_a_majority_it_exits_with_5_and_names_who_is_missing() {
    let report = Report::of(&[silent(1), node(2, pb::NodeState::Candidate), silent(3)]);
    let failure = verdict(&report).unwrap();
    assert_eq!(failure.exit, Exit::Unhealthy);
    assert_eq!(
        failure.message,
        "the cluster has no quorum: 1 of 3 voters answers; missing: n1 (n1:7420), n3 (n3:7420)"
            .replace("answers", "answer")
    );
    let start = "start n1 (n1:7420) and n3 (n3:7420): sudo systemctl restart dos-cluster";
    assert_eq!(failure.tries, [start, &way_back().to_string()]);
}

#[test]
fn a_leader_that_no_majority_hears_is_not_believed() {
    let (address, answer) = leader_without(&[2, 3]);
    let status = pb::StatusResponse {
        quorum_acknowledged_ms: Some(5_000),
        ..answer.unwrap()
    };
    let report = Report::of(&[(address, Ok(status)), silent(2), silent(3)]);
    assert!(!report.healthy);
    assert_eq!(report.leader, None);
    assert!(report.problem.unwrap().contains("5000 ms; missing: n2"));
}

#[test]
fn an_election_under_way_is_no_leader() {
    use pb::NodeState::{Candidate, Follower};
    let report = Report::of(&[node(1, Candidate), node(2, Follower), node(3, Follower)]);
    let failure = verdict(&report).unwrap();
    assert_eq!(
        failure.message,
        "the cluster has no leader: 3 of 3 voters answer"
    );
}

#[test]
fn waiting_nodes_are_told_how_to_form_a_cluster() {
    let report = Report::of(&[waiting(1), waiting(2), silent(3)]);
    let failure = verdict(&report).unwrap();
    assert_eq!(
        failure.message,
        "there is no cluster yet: 2 nodes wait for init"
    );
    assert_eq!(failure.tries, ["dos-cluster init --nodes n1:7420,n2:7420"]);
    assert_eq!(report.shown(false).len(), 3);
}

#[test]
fn a_node_of_another_cluster_is_named_and_nodes_that_are_no_members_are_shown_on_demand_only() {
    let (_, foreign) = node(1, pb::NodeState::Follower);
    let foreign = pb::StatusResponse {
        cluster_id: "d".repeat(32),
        ..foreign.unwrap()
    };
    let mut asked = vec![
        node(1, pb::NodeState::Leader),
        node(2, pb::NodeState::Follower),
        node(3, pb::NodeState::Follower),
        waiting(4),
    ];
    assert!(
        verdict(&Report::of(&asked)).is_none(),
        "a node that waits is no fault"
    );
    asked.push(("x:1".to_owned(), Ok(foreign)));
    let report = Report::of(&asked);
    let failure = verdict(&report).unwrap();
    assert_eq!(failure.exit, Exit::Unhealthy);
    assert_eq!(
        failure.message,
        format!("x:1 belongs to another cluster, {}", "d".repeat(32))
    );
    assert_eq!(failure.tries, ["--endpoints without x:1"]);
    assert_eq!(report.leader.as_deref(), Some("n1"));
    assert_eq!(report.shown(false).len(), 3);
    let all = report.shown(true);
    assert_eq!(all.len(), 5);
    assert_eq!(all[3].state, "waiting");
    assert!(all[4].problem.as_ref().unwrap().contains("another cluster"));
}

#[test]
fn a_node_of_another_cluster_with_a_members_number_is_not_that_member() {
    let (address, foreign) = node(3, pb::NodeState::Follower);
    let foreign = pb::StatusResponse {
        cluster_id: "d".repeat(32),
        ..foreign.unwrap()
    };
    let asked = [
        node(1, pb::NodeState::Leader),
        node(2, pb::NodeState::Follower),
        (address, Ok(foreign)),
    ];
    let report = Report::of(&asked);
    assert_eq!(report.missing, ["n3 (n3:7420)"]);
    assert!(!report.healthy);
}

#[test]
fn a_wiped_node_is_shown_with_its_own_cure() {
    let (address, wiped) = waiting(3);
    let wiped = pb::StatusResponse {
        problem: "its disk was wiped; cure: dos-cluster member remove n3".into(),
        ..wiped.unwrap()
    };
    let asked = [
        node(1, pb::NodeState::Leader),
        node(2, pb::NodeState::Follower),
        (address, Ok(wiped)),
    ];
    let report = Report::of(&asked);
    assert!(report.healthy);
    let shown = Report {
        nodes: report.shown(false),
        ..report
    };
    let shown = text(&shown);
    let cure = "n3 (n3:7420): its disk was wiped; cure: dos-cluster member remove n3\n";
    assert!(shown.contains(cure), "{shown}");
    assert!(!shown.contains("start n3"), "{shown}");
    assert!(shown.contains("only unmounted"), "{shown}");
}

#[test]
fn without_a_majority_only_the_stopped_members_are_to_be_started() {
    let report = Report::of(&[node(1, pb::NodeState::Candidate), silent(2), waiting(3)]);
    let tries = verdict(&report).unwrap().tries;
    assert!(tries[0].starts_with("start n2 (n2:7420): "), "{tries:?}");
    assert!(tries[1].contains("n3 is only unmounted"), "{tries:?}");
    assert_eq!(tries[2..], [way_back().to_string()]);
}

#[test]
fn a_disk_is_told_of_before_it_is_full_with_the_job_that_holds_most() {
    let warning = |band: pb::DiskBand, full_in_s| {
        let disk = pb::DiskRoom {
            band: band.into(),
            free_bytes: 3 << 30,
            size_bytes: 8 << 30,
            used_bytes: 5 << 30,
            full_in_s,
            ..pb::DiskRoom::default()
        };
        let status = pb::StatusResponse {
            disk: Some(disk),
            largest_job: "bids".to_owned(),
            largest_job_percent: 71,
            ..pb::StatusResponse::default()
        };
        DiskRow::of(&status).unwrap().warning()
    };
    let hours = Some(3 * 3600 + 13 * 60);
    let soon = "its disk fills fast: 3.00 GiB of 8.00 GiB are free; full in 3h 10m; job bids holds 71 % of the 5.00 GiB of data";
    assert_eq!(warning(pb::DiskBand::Roomy, hours).as_deref(), Some(soon));
    assert_eq!(warning(pb::DiskBand::Roomy, Some(30 * 3600)), None);
    assert_eq!(warning(pb::DiskBand::Roomy, None), None);
    let full = warning(pb::DiskBand::Full, hours).unwrap();
    assert!(
        full.contains("takes no new data") && !full.contains("full in"),
        "{full}"
    );
}

#[test]
fn other_files_on_a_short_disk_are_named_before_any_deletion() {
    let first_step = |used_bytes| {
        let (address, answer) = node(1, pb::NodeState::Leader);
        let disk = pb::DiskRoom {
            band: pb::DiskBand::Low.into(),
            free_bytes: 1 << 30,
            size_bytes: 100 << 30,
            used_bytes,
            ..pb::DiskRoom::default()
        };
        let status = pb::StatusResponse {
            disk: Some(disk),
            ..answer.unwrap()
        };
        let report = Report::of::<String>(&[(address, Ok(status))]);
        let found = health::findings(&report)
            .into_iter()
            .find(|it| it.check == "disk_space");
        found.unwrap().steps.remove(0).advice
    };

    assert!(first_step(28_000).contains("other files on the disk of n1"));
    assert!(first_step(90 << 30).contains("enlarge the disk"));
}

#[test]
fn a_cluster_whose_members_have_all_moved_is_told_of_the_way_back() {
    let moved = (1..=3).map(|id| {
        let (_, answer) = node(id, pb::NodeState::Candidate);
        let address = format!("new{id}:7420");
        let status = pb::StatusResponse {
            client_address: address.clone(),
            ..answer.unwrap()
        };
        (address, Ok(status))
    });
    let report = Report::of::<String>(&moved.collect::<Vec<_>>());
    let failure = verdict(&report).unwrap();
    let lost = "the others look for n1 at n1:7420, for n2 at n2:7420, for n3 at n3:7420";
    assert!(failure.message.ends_with(lost), "{}", failure.message);
    assert!(
        failure.tries[0].starts_with("start n1 at n1:7420 again"),
        "{failure:?}"
    );
}

#[test]
fn a_refill_that_blocks_the_election_is_explained_with_both_ways_out() {
    let (address, emptied) = node(1, pb::NodeState::Starting);
    let emptied = pb::StatusResponse {
        has_lost_entries: true,
        applied_index: 0,
        last_log_index: 0,
        ..emptied.unwrap()
    };
    let report = Report::of(&[
        (address, Ok(emptied)),
        node(2, pb::NodeState::Starting),
        silent(3),
    ]);
    let said = format!("{:?}", health::findings(&report)[0]);
    for words in [
        "n1 (n1:7420) votes only",
        "start n3",
        "stop n2",
        "recover --dry-run",
    ] {
        assert!(said.contains(words), "{said}");
    }
}

#[test]
fn a_cluster_does_not_serve_while_one_follower_is_down_and_the_other_is_stalled() {
    let (address, follower) = follower_of(1, 2);
    let follower = pb::StatusResponse {
        is_stalled: true,
        ..follower.unwrap()
    };
    let stalled = || (address.clone(), Ok(follower.clone()));
    assert!(Report::of(&[leader_without(&[]), stalled(), follower_of(1, 3)]).healthy);

    let report = Report::of(&[leader_without(&[3]), stalled(), silent(3)]);
    assert!(report.problem.unwrap().contains("behind: n2; missing: n3"));
}

#[test]
fn a_cluster_whose_leader_is_stalled_does_not_serve() {
    let (address, leader) = leader_without(&[]);
    let leader = pb::StatusResponse {
        is_stalled: true,
        lag_ms: Some(20_000),
        ..leader.unwrap()
    };
    let report = Report::of(&[(address, Ok(leader)), follower_of(1, 2), follower_of(1, 3)]);
    assert!(!report.healthy);
    assert!(
        report
            .problem
            .unwrap()
            .contains("a disk of the leader hangs")
    );
}
