//! `dos-cluster status`: shows the status of every node, and whether the cluster serves.

use clap::Args;
use futures::future::join_all;

use super::{
    Context,
    exit::{Exit, Failure},
    output::{Column, counted, fields, moment, or_dash, table},
    recover::WAY_BACK,
};
use crate::{client::Client, domain::ByteSize, pb};

mod ask;
mod report;

use ask::Patience;
pub(super) use ask::Silence;
use report::DiskRow;
pub(super) use report::{NodeRow, Report};

/// Show the nodes of the cluster, and whether it serves; exit code 5 if it does not
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster status
  dos-cluster --endpoints n1:7420,n2:7420 status --all-endpoints
  dos-cluster status -o json | jq '.nodes[] | {node, lag}'

LAG is in log entries behind the leader; LAST ANSWER is how long ago the leader heard from the node.")]
pub(super) struct Status {
    /// Also show endpoints that are not members: waiting nodes, and nodes of other clusters
    #[arg(long)]
    all_endpoints: bool,
}

impl Status {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let client = context.client()?;
        let asked = ask_all(&client).await;
        if asked.iter().all(|(_, answer)| answer.is_err()) {
            return Err(nobody_answers(&asked));
        }
        let report = Report::of(&asked);
        let shown = Report {
            nodes: report.shown(self.all_endpoints),
            ..report
        };
        context.output.show(&shown, text)?;
        verdict(&shown).map_or(Ok(Exit::Done), Err)
    }
}

/// A node's address, and its status or why there is none.
type Asked = (String, Result<pb::StatusResponse, Silence>);

/// Asks every node for its status. Where the leader cannot be asked from here, asks one of its followers whether the cluster serves.
pub(super) async fn ask_all(client: &Client) -> Vec<Asked> {
    let options = client.options();
    let patience = Patience {
        connect: options.connect_timeout,
        answer: options.attempt_timeout.min(options.timeout),
    };
    let mut asked = ask_each(client, patience).await;
    let Some((address, _)) = report::follower_of_a_silent_leader(&asked) else {
        return asked;
    };
    let address = address.to_owned();
    match ask::has_quorum(client.dialer(), &address, patience).await {
        // Meanwhile another leader may have been elected.
        Ok(()) => ask_each(client, patience).await,
        // A follower goes on naming its leader for a moment after it has lost it.
        Err(why) => {
            for (_, status) in &mut asked {
                if let Ok(status) = status {
                    status.leader_id = 0;
                }
            }
            let found = asked.iter_mut().find(|(known, _)| *known == address);
            if let Some((_, Ok(status))) = found {
                status.problem = why.to_string();
            }
            asked
        }
    }
}

/// Asks every endpoint, then every member that they name; each once.
async fn ask_each(client: &Client, patience: Patience) -> Vec<Asked> {
    let mut asked: Vec<Asked> = Vec::new();
    let mut next = client.addresses();
    // First the endpoints, then the members that they name. A third round could only find nodes that were just added.
    for _ in 0..2 {
        let answers = next.iter().map(|address| async move {
            let answer = ask::status(client.dialer(), address, patience).await;
            (address.clone(), answer)
        });
        asked.extend(join_all(answers).await);
        next = members(&asked);
    }
    asked
}

/// Addresses of members that were not asked yet.
fn members(asked: &[Asked]) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    let answers = asked.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let members = answers.flat_map(|status| &status.members);
    for member in members.filter_map(|status| status.member.as_ref()) {
        let address = &member.client_address;
        let is_known = asked.iter().any(|(known, _)| known == address);
        if !is_known && !found.contains(address) {
            found.push(address.clone());
        }
    }
    found
}

/// The failure when nobody answers: that of the only node, or a general one for several.
fn nobody_answers(asked: &[Asked]) -> Failure {
    if let [(address, Err(silence))] = asked {
        return silence.clone().into_failure(address);
    }
    let silent: Vec<_> = asked.iter().map(|(address, _)| address.as_str()).collect();
    let message = format!(
        "cannot read the status of the cluster: no answer from {}",
        silent.join(", ")
    );
    Failure::new(Exit::CannotConnect, message)
        .try_next("start the nodes, or name others with --endpoints HOST:PORT,...")
}

/// Why the cluster does not serve; `None` if it does.
pub(super) fn verdict(report: &Report) -> Option<Failure> {
    let problem = report.problem.clone()?;
    let failure = Failure::new(Exit::Unhealthy, problem);
    let waiting = report.nodes.iter().filter(|node| node.state == "waiting");
    let waiting: Vec<_> = waiting.map(|node| node.address.as_str()).collect();
    let foreign = report.foreign.iter().map(|node| node.address.as_str());
    let foreign: Vec<_> = foreign.collect();
    Some(if !foreign.is_empty() {
        failure.try_next(format!("--endpoints without {}", foreign.join(",")))
    } else if report.has_fork {
        failure
    } else if report.cluster_id.is_none() && !waiting.is_empty() {
        failure.try_next(format!("dos-cluster init --nodes {}", waiting.join(",")))
    } else {
        match report.missing.as_slice() {
            [] if report.takes_no_data => failure.try_next("dos-cluster job list"),
            [] if report.syncs_nothing => {
                failure.try_next("see which disk it is: `dos_log_sync_seconds` of each server")
            }
            [] if !report.moved.is_empty() => failure.try_next(format!(
                "start {} again: from there it tells the others where it finds them",
                report.moved[0]
            )),
            [] => failure
                .try_next("dos-cluster status, in a moment: an election takes about a second"),
            missing => {
                let failure = failure.try_next(format!("start {}", missing.join(" and ")));
                if report.lacks_majority() {
                    failure.try_next(WAY_BACK)
                } else {
                    failure
                }
            }
        }
    })
}

fn text(report: &Report) -> String {
    let header = fields(&[
        ("cluster", or_dash(report.cluster_id.as_ref())),
        ("leader", or_dash(report.leader.as_ref())),
        ("term", or_dash(report.term)),
    ]);
    let problems = report.nodes.iter().flat_map(|node| {
        let disk = node.disk.as_ref().and_then(DiskRow::warning);
        node.problem
            .clone()
            .into_iter()
            .chain(disk)
            .map(move |problem| (node, problem))
    });
    let problems = problems.map(|(node, problem)| match &node.node {
        Some(name) => format!("{name} ({}): {problem}\n", node.address),
        None => format!("{}: {problem}\n", node.address),
    });
    let mut problems: String = problems.collect();
    for warning in &report.warnings {
        problems.push_str(&format!("warning: {warning}\n"));
    }
    if let Some(restores) = &report.restores {
        let verified = restores.verified_workers;
        let workers = match restores.workers {
            Some(all) if all > verified => format!("{verified} of {}", counted(all, "worker")),
            _ => counted(verified, "worker"),
        };
        let (oldest, longest) = (moment(restores.oldest_unix_ms), restores.longest_ms);
        if verified > 0 {
            problems.push_str(&format!(
                "restores verified: {workers}, each since {oldest}; the longest took {longest} ms\n"
            ));
        }
        for skipped in &restores.skipped {
            problems.push_str(&format!("rehearsal skipped: {skipped}\n"));
        }
        for failed in &restores.failed {
            problems.push_str(&format!("cannot be restored: {failed}\n"));
        }
    }
    let separator = if problems.is_empty() { "" } else { "\n\n" };
    format!(
        "{header}\n{}{separator}{problems}",
        nodes_table(&report.nodes)
    )
}

/// A table of the nodes, one a line.
fn nodes_table(nodes: &[NodeRow]) -> String {
    let columns: &[Column<NodeRow>] = &[
        ("node", |node| or_dash(node.node.as_ref())),
        ("state", |node| node.state.to_owned()),
        ("address", |node| node.address.clone()),
        ("term", |node| or_dash(node.term)),
        ("applied", |node| or_dash(node.applied_index)),
        ("lag", |node| or_dash(node.lag)),
        ("last answer", |node| {
            or_dash(node.last_answer_ms.map(|ms| format!("{ms} ms ago")))
        }),
        ("free disk", |node| {
            or_dash(node.disk.as_ref().map(|disk| ByteSize(disk.free_bytes)))
        }),
    ];
    table(nodes, columns)
}

#[cfg(test)]
mod tests;
