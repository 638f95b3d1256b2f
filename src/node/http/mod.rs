//! The HTTP port: liveness, readiness with reasons, metrics, version, and a status page.

mod checks;
mod page;

use std::{future::Future, sync::Arc};

use axum::{
    Router,
    extract::{RawQuery, State},
    http::{StatusCode, header},
    response::IntoResponse,
    routing::get,
};

use super::{
    context::NodeContext,
    metrics::{self, METRICS_CONTENT_TYPE},
};
use crate::env::net::TcpListener;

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
        .merge(page::routes())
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
    (
        [(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)],
        metrics::text(&context).await,
    )
}
