//! The status page. The server renders all of it, for each request, from the members' statuses and its own copy of the state;
//! `page.js` only fetches it again.

mod charts;
mod cluster;
mod events;
mod html;
mod workers;

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Query, State},
    http::header,
    response::IntoResponse,
    routing::get,
};
use futures::future::join_all;
use html::{Html, all, html};
use serde::Deserialize;
use tonic::Request;
use workers::Listing;

use crate::{
    env::{net, time},
    health::{self, Report, Severity, report::answers},
    node::{context::NodeContext, overview},
    pb::{self, cluster_client::ClusterClient},
};

/// How long a member that hangs may delay the page.
const ANSWER_WITHIN: Duration = Duration::from_millis(1500);
const CONTENT_POLICY: &str =
    "default-src 'self'; img-src data:; base-uri 'none'; form-action 'self'";

pub(super) fn routes() -> Router<Arc<NodeContext>> {
    Router::new()
        .route("/", get(page))
        .route(
            "/page.css",
            get(async || answer("text/css", include_str!("page.css"))),
        )
        .route(
            "/page.js",
            get(async || answer("text/javascript", include_str!("page.js"))),
        )
}

fn answer(content_type: &'static str, body: impl IntoResponse) -> impl IntoResponse {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, body)
}

#[derive(Deserialize)]
struct Search {
    /// A part of `job/worker`.
    #[serde(default)]
    find: String,
}

async fn page(
    State(context): State<Arc<NodeContext>>,
    Query(search): Query<Search>,
) -> impl IntoResponse {
    let events = events::newest(&context, &search.find);
    let mut listing = Listing::new(search.find);
    let jobs = overview::jobs(&context, |worker, summary| listing.add(worker, summary)).await;
    let own = overview::detailed_status(&context, &jobs);
    let asked = ask_members(&context, &own).await;
    let mut report = Report::of(&asked);
    // A server that was removed says so on its own page.
    report
        .nodes
        .retain(|node| node.member || node.address == own.client_address);
    let findings = health::findings(&report);
    let worst = findings
        .iter()
        .find(|found| found.severity != Severity::Note);
    let server = context.identity().map_or_else(
        || html!("a server without a cluster"),
        |me| html!("seen from <b>{}</b> · cluster {}", me.node, me.cluster),
    );
    let sections = [
        cluster::findings(&report, &findings),
        listing.take_programs(),
        events,
        cluster::members(&report),
        charts::appends(answers(&asked).filter(|status| status.cluster_id == own.cluster_id)),
        listing.render(jobs, own.leader_id == 0 || report.leader.is_none()),
        cluster::disks(&report),
    ];
    let page = html!(
        r#"<!doctype html><html lang="en"><head><meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1"><title>{} · dos-cluster</title>
<link rel="icon" href="data:,"><link rel="stylesheet" href="page.css"><script type="module" src="page.js"></script>
</head><body><p id="offline" role="alert" hidden></p><main><header><h1>dos-cluster</h1><small>{}</small></header>{}
<footer>version {} · <a href="metrics">metrics</a> · <a href="readyz?verbose">readiness</a></footer></main></body></html>"#,
        worst.map_or(cluster::ALL_IS_WELL, |found| found.title),
        server,
        all(sections),
        own.version,
    );
    answer("text/html; charset=utf-8", page.0)
}

/// The status of this node and of each other member, by client address.
async fn ask_members(
    context: &NodeContext,
    own: &pb::StatusResponse,
) -> Vec<(String, Result<pb::StatusResponse, String>)> {
    let members = own
        .members
        .iter()
        .filter_map(|status| status.member.as_ref());
    let others = members.filter(|member| member.node_id != own.node_id);
    let mut asked = join_all(others.map(async |member| {
        let address = &member.client_address;
        (address.clone(), ask(context, address).await)
    }))
    .await;
    asked.push((own.client_address.clone(), Ok(own.clone())));
    asked
}

async fn ask(context: &NodeContext, address: &str) -> Result<pb::StatusResponse, String> {
    let channel = context
        .links
        .channel(address)
        .ok_or("it has no valid address")?;
    let request = health::with_details(Request::new(pb::StatusRequest {}));
    match time::timeout(ANSWER_WITHIN, ClusterClient::new(channel).status(request)).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(net::reason(&status)),
        Err(_) => Err(format!("no answer within {ANSWER_WITHIN:?}")),
    }
}
