//! The HTTP port: liveness, readiness with reasons, metrics, version, and a status page.

mod checks;
mod page;

use std::{future::Future, sync::Arc};

use axum::{
    Router,
    extract::{RawQuery, State},
    http::{StatusCode, header},
    response::{Html, IntoResponse},
    routing::get,
};

use super::{
    context::NodeContext,
    metrics::{METRICS_CONTENT_TYPE, Observed},
};
use crate::{env::net::TcpListener, raft::Role};

/// Serves until `stopped` resolves.
pub(super) async fn serve(
    listener: TcpListener,
    context: Arc<NodeContext>,
    stopped: impl Future<Output = ()> + Send + 'static,
) {
    let routes = Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .route(
            "/version",
            get(async || concat!(env!("CARGO_PKG_VERSION"), "\n")),
        )
        .route("/", get(page))
        .with_state(context.clone());
    if let Err(error) = super::access::serve_http(listener, routes, context, stopped).await {
        tracing::error!(%error, "the HTTP port stopped answering");
    }
}

/// Whether every check passes.
pub(super) fn is_ready(context: &NodeContext) -> bool {
    checks::run(context)
        .iter()
        .all(|check| check.problem.is_none())
}

/// 200 when every check passes, 503 otherwise; `?verbose` lists them.
async fn ready(
    State(context): State<Arc<NodeContext>>,
    RawQuery(query): RawQuery,
) -> impl IntoResponse {
    let checks = checks::run(&context);
    let all = checks.iter().all(|check| check.problem.is_none());
    let code = if all {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let verbose = query.is_some_and(|query| {
        query
            .split('&')
            .any(|part| part.split('=').next() == Some("verbose"))
    });
    let text = if verbose || !all {
        checks::text(&checks)
    } else {
        "ok\n".to_owned()
    };
    (code, text)
}

async fn metrics(State(context): State<Arc<NodeContext>>) -> impl IntoResponse {
    let mut observed = Observed {
        write_gate_closed: context.gate.check().is_err(),
        rehearsals: context.rehearsals.summary().unwrap_or_default(),
        ..Observed::default()
    };
    if let Ok(active) = context.active() {
        let group = active.router.group();
        let status = group.status();
        observed = Observed {
            term: status.term,
            leader: status.leader.map_or(0, |leader| leader.0),
            is_leader: status.role == Role::Leader,
            last_log_index: status.last_log_index,
            applied_index: group.view().applied_index(),
            snapshot_index: status.snapshot_index,
            purged_index: status.purged_index,
            log_bytes: group.wal().stats().bytes_on_disk,
            state_bytes: group.view().store().bytes(),
            damaged_journals: group.view().store().damaged().len() as u64,
            disk: group.peers().disks().own().unwrap_or_default(),
            no_new_data: group.peers().disks().watch().borrow().is_some(),
            ..observed
        };
    }
    (
        [(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)],
        context.metrics.text(&observed),
    )
}

async fn page(State(context): State<Arc<NodeContext>>) -> impl IntoResponse {
    Html(page::render(&context))
}
