//! `dos-cluster status`: shows the status of every node, and whether the cluster serves.

use std::time::Duration;

use clap::Args;

use serde::Serialize;

use crate::{
    client::Client,
    console::{
        Column, Context, Exit, Failure, fields, moment,
        nodes::{Asked, Silence, ask_all, verdict},
        or_dash,
        output::{aligned, output_closed, stdout_is_terminal},
        stop_signal, table,
    },
    domain::ByteSize,
    env::time,
    health::{self, Finding, NodeRow, Report, Severity},
};

const WATCH_EVERY_MIN: Duration = Duration::from_millis(100);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Show the servers, what is wrong, and how to fix it
///
/// Exits with 5 if the cluster does not serve.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster status
  dos-cluster status --watch
  dos-cluster status --disk
  dos-cluster --endpoints n1:7420,n2:7420 status --all-endpoints
  dos-cluster status -o json | jq '.nodes[] | {node, lag}'

LAG is in log entries behind the leader; LAST ANSWER is how long ago the leader heard from the node.
LAST SCRUB is when the node last finished checking all its data for corruption.")]
pub(super) struct Status {
    /// Also show endpoints that are not members: waiting nodes, and nodes of other clusters
    #[arg(long)]
    all_endpoints: bool,
    /// Also show what takes the space of each server's data directory
    #[arg(long)]
    disk: bool,
    /// Refresh at this interval (2s by default) until interrupted; with -o json, print one line
    /// each time
    #[arg(short, long, value_name = "INTERVAL", num_args = 0..=1, default_missing_value = "2s", value_parser = interval)]
    watch: Option<Duration>,
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = humantime::parse_duration(text).ok();
    let interval = interval.filter(|interval| *interval >= WATCH_EVERY_MIN);
    interval
        .ok_or_else(|| format!("expected an interval of at least {WATCH_EVERY_MIN:?}, such as 5s"))
}

#[derive(Debug, Serialize)]
struct Document<'a> {
    #[serde(flatten)]
    report: &'a Report,
    findings: Vec<Finding>,
}

impl<'a> Document<'a> {
    fn of(report: &'a Report) -> Self {
        let findings = health::findings(report);
        Self { report, findings }
    }
}

impl Status {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let client = context.client()?;
        let Some(interval) = self.watch else {
            let report = self.report(&client).await?;
            context
                .output
                .show(&Document::of(&report), |_| self.text(&report))?;
            return verdict(&report).map_or(Ok(Exit::Done), Err);
        };
        tokio::select! {
            failed = self.repeat(context, &client, interval) => failed,
            () = stop_signal()? => Ok(Exit::Done),
            () = output_closed() => Ok(Exit::Done),
        }
    }

    fn text(&self, report: &Report) -> String {
        match self.disk {
            true => format!("{}\n\n{}", text(report).trim_end(), disks_table(report)),
            false => text(report),
        }
    }

    async fn report(&self, client: &Client) -> Result<Report, Failure> {
        let asked = ask_all(client).await;
        if asked.iter().all(|(_, answer)| answer.is_err()) {
            return Err(nobody_answers(&asked));
        }
        let report = Report::of(&asked);
        Ok(Report {
            nodes: report.shown(self.all_endpoints),
            ..report
        })
    }

    /// Goes on through outages, which are what people watch for.
    async fn repeat(
        &self,
        context: &Context,
        client: &Client,
        interval: Duration,
    ) -> Result<Exit, Failure> {
        let output = &context.output;
        let separator = if stdout_is_terminal() {
            CLEAR_SCREEN
        } else {
            "\n"
        };
        loop {
            let report = self.report(client).await;
            let shown = if output.is_json() {
                let line = |report| format!("{}\n", serde_json::json!(Document::of(report)));
                report.as_ref().map(line).unwrap_or_default()
            } else {
                let text = report.as_ref().map(|it| self.text(it)).unwrap_or_default();
                format!(
                    "{separator}{}\n{}\n",
                    moment(time::unix_millis()),
                    text.trim_end()
                )
            };
            output.stream(shown.as_bytes()).await?;
            if let Some(failure) = report.map_or_else(Some, |report| verdict(&report)) {
                output.failure(&failure);
            }
            time::sleep_until(time::deadline(interval)).await;
        }
    }
}

/// The failure when nobody answers: that of the only node or of one that refuses, or else a general one.
fn nobody_answers(asked: &[Asked]) -> Failure {
    let tells_all =
        |(_, answer): &&Asked| asked.len() == 1 || matches!(answer, Err(Silence::Refused(_)));
    if let Some((address, Err(silence))) = asked.iter().find(tells_all) {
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

fn text(report: &Report) -> String {
    let mut header = vec![
        ("cluster", or_dash(report.cluster_id.as_ref())),
        ("leader", or_dash(report.leader.as_ref())),
        ("term", or_dash(report.term)),
    ];
    // Such a cluster has a leader, which must not pass for a sign of health.
    if let Some(why) = report.problem.as_ref().filter(|_| report.takes_no_data) {
        header.push(("writes", format!("have stopped: {why}")));
    }
    let header = fields(&header);
    let mut problems = String::new();
    // What is critical is the command's error.
    let findings = health::findings(report).into_iter();
    for finding in findings.filter(|finding| finding.severity != Severity::Critical) {
        for fact in &finding.facts {
            problems += &format!("{}: {fact}\n", finding.severity);
        }
        for step in &finding.steps {
            problems += &format!("  try: {step}\n");
        }
    }
    let separator = if problems.is_empty() { "" } else { "\n\n" };
    format!(
        "{header}\n{}{separator}{problems}",
        nodes_table(&report.nodes)
    )
}

fn disks_table(report: &Report) -> String {
    let (names, rows) = report.disk_table();
    let rows = rows.into_iter().map(|(label, bytes)| {
        let sizes = bytes.into_iter().map(|it| ByteSize(it).to_string());
        [label.to_owned()].into_iter().chain(sizes).collect()
    });
    aligned(
        &[&["data directory"], &names[..]].concat(),
        &Vec::from_iter(rows),
    )
}

/// A table of the nodes, one a line.
fn nodes_table(nodes: &[NodeRow]) -> String {
    let columns: &[Column<NodeRow>] = &[
        ("node", |node| or_dash(node.node.as_ref())),
        ("state", |node| node.state.to_owned()),
        ("address", |node| node.address.clone()),
        ("version", |node| or_dash(node.version.as_ref())),
        ("term", |node| or_dash(node.term)),
        ("applied", |node| or_dash(node.applied_index)),
        ("lag", |node| or_dash(node.lag)),
        ("last answer", |node| {
            or_dash(node.last_answer_ms.map(|ms| format!("{ms} ms ago")))
        }),
        ("free disk", |node| {
            or_dash(node.disk.as_ref().map(|disk| ByteSize(disk.free_bytes)))
        }),
        ("last scrub", |node| {
            or_dash(node.scrubbed_unix_ms.map(moment))
        }),
    ];
    table(nodes, columns)
}

#[cfg(test)]
mod tests;
