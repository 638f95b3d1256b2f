//! The findings, the members, and their disks.

use super::html::{Html, all, badge, grouped, html, or_dash, size, table};
use crate::{
    domain::ByteSize,
    health::{
        DiskRow, Finding, NodeRow, Report, Severity, Step,
        words::{counted, latency},
    },
    quote::quoted,
};

pub(super) const ALL_IS_WELL: &str = "All is well";

pub(super) fn findings(report: &Report, findings: &[Finding]) -> Html {
    let (notes, wrong): (Vec<_>, Vec<_>) = findings
        .iter()
        .partition(|found| found.severity == Severity::Note);
    let cards = if wrong.is_empty() {
        html!(
            r#"<article class="well"><h2>{}</h2><p>{} leads a cluster of {}, and no check has found a problem.</p></article>"#,
            ALL_IS_WELL,
            or_dash(report.leader.as_ref()),
            counted(report.nodes.len() as u64, "member"),
        )
    } else {
        let addresses: Vec<_> = report
            .nodes
            .iter()
            .map(|node| node.address.as_str())
            .collect();
        html!(
            "{}<p><small>{}Before you run these commands: <code>export DOS_CLUSTER_ENDPOINTS={}{}</code></small></p>",
            all(wrong.into_iter().map(card)),
            if report.healthy {
                "The cluster is available. "
            } else if !report.missing.is_empty() {
                "Check the other servers' pages: this one may just be cut off. "
            } else {
                ""
            },
            quoted(&addresses.join(",")),
            if report.nodes.iter().any(|node| node.tls.is_some()) {
                " DOS_CLUSTER_IDENTITY=certs/admin.pem"
            } else {
                ""
            },
        )
    };
    let note = |note: &Finding| {
        // `status` prints notes without their titles, so some facts begin with theirs.
        let (facts, label) = (note.facts.join("; "), note.title.to_lowercase() + ": ");
        let facts = facts.strip_prefix(&label).unwrap_or(&facts);
        html!("<dt>{}</dt><dd>{}</dd>", note.title, facts)
    };
    html!(
        r#"<section id="findings"><div>{}</div><dl>{}</dl></section>"#,
        cards,
        all(notes.into_iter().map(note))
    )
}

fn card(finding: &Finding) -> Html {
    let step = |step: &Step| {
        let command = step
            .command
            .iter()
            .map(|command| html!("<code>{}</code>", command));
        html!("<li><span>{}</span>{}</li>", step.advice, all(command))
    };
    html!(
        r#"<article id="{}" class="{}"><h2>{}</h2>{}<ul>{}</ul></article>"#,
        finding.check,
        finding.severity,
        finding.title,
        all(finding.facts.iter().map(|fact| html!("<p>{}</p>", fact))),
        all(finding.steps.iter().map(step)),
    )
}

pub(super) fn members(report: &Report) -> Html {
    let headers = ["Member", "Role", "Lag in entries", "Sync", "Disk"];
    html!(
        r#"<section id="members"><h2>Members</h2>{}</section>"#,
        table(headers, report.nodes.iter().map(member))
    )
}

/// What takes the space of each server's data directory.
pub(super) fn disks(report: &Report) -> Html {
    let (names, rows) = report.disk_table();
    let headers = Vec::from_iter(["Part"].into_iter().chain(names));
    let rows = rows.into_iter().map(|(label, bytes)| {
        [html!("{}", label)]
            .into_iter()
            .chain(bytes.into_iter().map(size))
    });
    html!(
        r#"<section id="disks"><h2>Data directories</h2>{}</section>"#,
        table(headers, rows)
    )
}

fn member(node: &NodeRow) -> [Html; 5] {
    let tone = match node.state {
        _ if node.is_missing => "critical",
        "leader" => "well",
        "follower" | "learner" | "unreachable" => "",
        _ => "warning",
    };
    let marked = |is_bad, text| {
        if is_bad {
            badge("warning", text)
        } else {
            html!("{}", text)
        }
    };
    [
        html!(
            "<b>{}</b> <small>{}</small>",
            or_dash(node.node.as_ref()),
            node.address
        ),
        badge(
            tone,
            if node.lacks_leader() {
                "no leader"
            } else {
                node.state
            },
        ),
        or_dash(node.lag.map(|lag| marked(node.behind, grouped(lag)))),
        or_dash(
            node.sync_us
                .map(|us| marked(node.has_slow_disk(), latency(us))),
        ),
        or_dash(node.disk.as_ref().map(disk)),
    ]
}

fn disk(disk: &DiskRow) -> Html {
    html!(
        r#"<progress class="{}" aria-label="used" max="{}" value="{}"></progress> {} free <small>of {}</small>"#,
        disk.state,
        disk.size_bytes,
        disk.size_bytes.saturating_sub(disk.free_bytes),
        ByteSize(disk.free_bytes),
        ByteSize(disk.size_bytes),
    )
}
