//! Guards the HTTP port: strangers get the status code of a probe, and nothing else.

use std::{future::Future, io, sync::Arc};

use axum::{
    Router,
    extract::{ConnectInfo, Request, State},
    http::{HeaderValue, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    serve::{Listener, ListenerExt},
};
use futures::{StreamExt, stream::BoxStream};

use super::{Port, connections, foreign_name};
use crate::{
    env::{
        net::{TcpListener, Transport},
        tls::{self, Peer},
    },
    node::context::NodeContext,
};

const PROBES: [&str; 2] = ["/livez", "/readyz"];

/// Serves `routes` until `stopped` resolves.
pub(in crate::node) async fn serve_http(
    listener: TcpListener,
    routes: Router,
    context: Arc<NodeContext>,
    stopped: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    // axum hands a listener's own kind of address to handlers only if it is tapped.
    let listener = Accepted(connections(listener, Port::Http, context.clone())).tap_io(|_| {});
    let routes = routes.layer(middleware::from_fn_with_state(context, guard));
    let routes = routes.into_make_service_with_connect_info::<Arc<Peer>>();
    axum::serve(listener, routes)
        .with_graceful_shutdown(stopped)
        .await
}

async fn guard(
    State(context): State<Arc<NodeContext>>,
    ConnectInfo(peer): ConnectInfo<Arc<Peer>>,
    request: Request,
    next: Next,
) -> Response {
    let Some(why) = refusal(&context, &peer, &request) else {
        return next.run(request).await;
    };
    let path = request.uri().path();
    let (code, text) = if PROBES.contains(&path) {
        let code = next.run(request).await.status();
        (
            code,
            if code.is_success() { "ok" } else { "not ready" }.to_owned(),
        )
    } else {
        context
            .security
            .refusals
            .log(&peer, &format!("{} {path}", request.method()), &why);
        (StatusCode::FORBIDDEN, why)
    };
    // Or the next probe might meet the deadline of this connection.
    (
        code,
        [(header::CONNECTION, HeaderValue::from_static("close"))],
        text + "\n",
    )
        .into_response()
}

fn refusal(context: &NodeContext, peer: &Peer, request: &Request) -> Option<String> {
    if let Some(why) = &peer.refusal {
        return Some(format!("the role viewer is needed, and {why}"));
    }
    // A browser that sends a certificate has checked the name.
    if peer.certificate.is_some() {
        return None;
    }

    let (config, credentials) = (&context.config, context.security.credentials.as_ref());
    let certified = credentials.map(|it| it.in_use().hosts).unwrap_or_default();
    let addresses = [
        config.client_address(),
        config.peer_address(),
        config.http_address(),
        &config.http_listen,
    ];
    let more = config
        .http_names
        .iter()
        .chain(&certified)
        .map(String::as_str);
    let name = foreign_name(
        request.headers(),
        addresses.map(tls::host_of).into_iter().chain(more),
    )?;
    Some(format!(
        "this server does not answer under the name {name:?}; if that name is yours, as a proxy's is, add it to the server's --http-names"
    ))
}

struct Accepted(BoxStream<'static, Transport>);

impl Listener for Accepted {
    type Io = Transport;
    type Addr = Arc<Peer>;

    async fn accept(&mut self) -> (Transport, Arc<Peer>) {
        let transport = self.0.next().await.expect("connections never end");
        let peer = transport.peer.clone();
        (transport, peer)
    }

    fn local_addr(&self) -> io::Result<Arc<Peer>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
