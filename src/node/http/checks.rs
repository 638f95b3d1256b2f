//! The checks behind `/readyz`: each must pass for a node to be ready.

use crate::{
    node::context::NodeContext,
    raft::{Group, Role},
};

/// A leader that has not heard from a majority for this long has lost it.
const QUORUM_MS: u64 = 5_000;
/// The same for a majority that answers, but has synced nothing.
const SYNC_MS: u64 = 10_000;

/// What to look at when nobody answers.
const OTHERS: &str =
    "are the other members up, and does the network between them and this one work?";

/// One check.
#[derive(Debug)]
pub(super) struct Check {
    name: &'static str,
    /// Why it fails; `None` when it passes.
    pub(super) problem: Option<String>,
    /// What is to be known although it passes.
    note: Option<String>,
}

fn check(name: &'static str, problem: Option<String>) -> Check {
    Check {
        name,
        problem,
        note: None,
    }
}

/// Runs all checks.
pub(super) fn run(context: &NodeContext) -> Vec<Check> {
    let mut checks = vec![check(
        "storage takes writes",
        context.gate.check().err().map(|error| error.to_string()),
    )];
    if let Some(own) = &context.security.credentials {
        checks.push(check(
            "its certificate is valid",
            own.check(&own.in_use()).err(),
        ));
    }
    let active = match context.active() {
        Ok(active) => active,
        Err(error) => {
            checks.push(check("member of a cluster", Some(error.to_string())));
            return checks;
        }
    };
    checks.push(check(
        "member of a cluster",
        active.router.group().peers().replacement(),
    ));
    checks.push(check(
        "the cluster's version is served",
        crate::node::tasks::cluster_version::too_old(&active),
    ));
    let status = active.router.group().status();
    checks.push(check("Raft runs", status.failed.clone()));
    let lost = status.lost.as_ref().map(ToString::to_string);
    checks.push(check("has what it acknowledged", lost));
    let leader = status.leader.is_none().then(|| {
        let outcast = active.router.group().peers().outcast();
        outcast.unwrap_or_else(|| "no leader is known: is a majority of the members up?".to_owned())
    });
    checks.push(check("a leader is known", leader));
    let group = active.router.group();
    let unmatched = (!group.is_matched()).then(|| {
        group.fork().unwrap_or_else(|| {
            "this node's log has not been compared with a leader's yet".to_owned()
        })
    });
    checks.push(check("has the leader's history", unmatched));
    let behind = active.router.group().awaited_snapshot();
    checks.push(check("has what the log continues", behind));
    checks.push(check("has caught up", lag(group)));
    let damaged = active.router.damaged_journals();
    checks.push(Check {
        note: (!damaged.is_empty()).then(|| {
            let damaged = damaged.join(", ");
            format!("corrupt here, served by other members and being repaired from them: {damaged}")
        }),
        ..check("journals", None)
    });
    if status.role == Role::Leader {
        let age = status.quorum_acknowledged_ms;
        let limit = if group.is_cut_off() {
            QUORUM_MS
        } else {
            SYNC_MS
        };
        let problem = age.is_none_or(|age| age > limit).then(|| {
            let slow = group.slowness().filter(|_| !group.is_cut_off());
            let cause = slow.as_deref().unwrap_or(OTHERS);
            match age {
                Some(age) => format!("no majority has answered this leader for {age} ms: {cause}"),
                None => format!("no majority has answered this leader yet: {cause}"),
            }
        });
        checks.push(check("a majority answers", problem));
    }
    checks
}

/// What this node lacks, if the cluster could not do without another member now.
fn lag(group: &Group) -> Option<String> {
    if let Some(waited) = group.hanging_read() {
        let seconds = waited.as_secs();
        return Some(format!(
            "a read has waited for {seconds} s; check this node's disks"
        ));
    }

    let lag = group.lag();
    let goal = lag.goal?;
    Some(format!(
        "this node is at least {} s behind: entry {goal} is committed, its log is synced up to \
         entry {}, and its state is written up to entry {}; if these do not grow, check its disks \
         and its network",
        lag.time.as_secs(),
        group.wal().last_durable().map_or(0, |id| id.index),
        group.view().stored_index(),
    ))
}

/// One line per check, in the format of Kubernetes' own servers.
pub(super) fn text(checks: &[Check]) -> String {
    let mut text = String::new();
    for check in checks {
        match &check.problem {
            None => {
                let note = check.note.as_ref().map(|note| format!(": {note}"));
                text.push_str(&format!(
                    "[+]{} ok{}\n",
                    check.name,
                    note.unwrap_or_default()
                ));
            }
            Some(problem) => text.push_str(&format!("[-]{} failed: {problem}\n", check.name)),
        }
    }
    let all = checks.iter().all(|check| check.problem.is_none());
    text.push_str(if all {
        "readyz check passed\n"
    } else {
        "readyz check failed\n"
    });
    text
}
