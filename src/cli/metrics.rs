//! Serves `/metrics` for a process that is not a node, in the text format of OpenMetrics, which Prometheus reads.

use std::net::SocketAddr;

use axum::{
    Router,
    extract::{Request, State},
    http::{StatusCode, header},
    middleware,
    routing::get,
};
use clap::Args;
use prometheus_client::{encoding::text::encode, registry::Registry};

use crate::{
    console::{Context, Failure},
    env::{
        net::{self, TcpListener},
        task::{self, JoinHandle},
    },
    node::{METRICS_CONTENT_TYPE, config::HttpAuth, foreign_name},
};

/// Where `/metrics` is served, if at all.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct MetricsListen {
    /// Address to serve /metrics at [default: not served]
    #[arg(long, value_name = "HOST:PORT")]
    metrics_listen: Option<SocketAddr>,
    /// `none` serves /metrics on non-loopback addresses even with --identity: in plaintext, to
    /// everybody
    #[arg(long, value_name = "none", requires = "metrics_listen", value_parser = HttpAuth::parse)]
    http_auth: Option<HttpAuth>,
}

impl MetricsListen {
    /// Binds the address.
    pub(super) async fn bind(self, context: &Context) -> Result<MetricsListener, Failure> {
        bind(
            context,
            ("--metrics-listen", self.metrics_listen),
            self.http_auth,
        )
        .await
    }
}

/// Binds the address that a flag gives, if it does.
pub(super) async fn bind(
    context: &Context,
    (flag, address): (&str, Option<SocketAddr>),
    auth: Option<HttpAuth>,
) -> Result<MetricsListener, Failure> {
    let Some(address) = address else {
        return Ok(MetricsListener(None));
    };
    let is_guarded = auth.map_or(context.identity.is_some(), |auth| auth != HttpAuth::None);
    if is_guarded && !address.ip().is_loopback() {
        let message = format!(
            "cannot serve metrics on {address}: this command cannot check client certificates \
             (only nodes can), so anyone could read the metrics"
        );
        return Err(Failure::usage(message).try_next(format!(
            "{flag} 127.0.0.1:PORT, or --http-auth none to show the metrics to everybody"
        )));
    }
    let cannot = |error| {
        let message = format!("cannot listen on {address} for metrics: {error}");
        Failure::error(message).try_next(format!("another {flag}"))
    };
    let listener = net::bind(&address.to_string()).await.map_err(cannot)?;
    Ok(MetricsListener(Some(listener)))
}

/// The bound address, if there is one.
#[derive(Debug)]
pub(super) struct MetricsListener(Option<TcpListener>);

impl MetricsListener {
    /// The bound address.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.0.as_ref()?.local_addr().ok()
    }

    /// Answers with the current result of `text`, until the returned guard is dropped.
    pub(super) fn serve<F>(self, text: F) -> Serving
    where
        F: Fn() -> String + Clone + Send + Sync + 'static,
    {
        self.serve_with(Router::new(), text)
    }

    /// The same with `more` routes.
    pub(super) fn serve_with<F>(self, more: Router, text: F) -> Serving
    where
        F: Fn() -> String + Clone + Send + Sync + 'static,
    {
        let Some(listener) = self.0 else {
            return Serving(None);
        };
        let mut metrics = get(answer::<F>);
        // Another address is open to everybody on purpose, and under any name.
        if listener.is_loopback() {
            metrics = metrics.layer(middleware::map_request(refuse_foreign_name));
        }
        let routes = Router::new()
            .route("/livez", get(async || "ok\n"))
            .route("/metrics", metrics)
            .with_state(text)
            .merge(more);
        Serving(Some(task::spawn(async move {
            if let Err(error) = axum::serve(listener, routes).await {
                tracing::error!(%error, "the metrics port stopped answering");
            }
        })))
    }
}

async fn refuse_foreign_name(request: Request) -> Result<Request, (StatusCode, String)> {
    match foreign_name(request.headers(), []) {
        None => Ok(request),
        Some(name) => Err((
            StatusCode::FORBIDDEN,
            format!(
                "this port does not answer under the name {name:?}; a proxy must ask for localhost or an IP address\n"
            ),
        )),
    }
}

async fn answer<F>(State(text): State<F>) -> ([(header::HeaderName, &'static str); 1], String)
where
    F: Fn() -> String + Clone + Send + Sync + 'static,
{
    ([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], text())
}

/// Formats metrics as text.
pub(super) fn text(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing into a string cannot fail.
    let _ = encode(&mut text, registry);
    text
}

/// Serves `/metrics` until it is dropped.
#[derive(Debug)]
pub(super) struct Serving(Option<JoinHandle<()>>);

impl Drop for Serving {
    fn drop(&mut self) {
        if let Some(serving) = &self.0 {
            serving.abort();
        }
    }
}
