//! The members' port. Connections speak either gRPC or the replication protocol; the first byte tells which.

use std::{io, sync::Arc, time::Duration};

use futures::{Stream, StreamExt};

use super::{
    access::{self, Port},
    context::NodeContext,
    services,
};
use crate::{
    env::{
        net::{ChannelOptions, CoalescedIo, TcpListener, Transport},
        task::JoinSet,
        time,
    },
    raft,
};

/// How long a new connection may take to send its first byte.
const FIRST_BYTE_WITHIN: Duration = Duration::from_secs(10);

/// The gRPC connections. The others are served as long as this stream is read.
pub(super) fn grpc_connections(
    listener: TcpListener,
    context: Arc<NodeContext>,
) -> impl Stream<Item = io::Result<CoalescedIo<Transport>>> {
    let mut accepted = access::connections(listener, Port::Peer, context.clone());
    async_stream::stream! {
        let mut arrived: JoinSet<Option<Transport>> = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                Some(served) = arrived.join_next() => if let Ok(Some(connection)) = served {
                    yield Ok(connection.for_http2(ChannelOptions::BETWEEN_MEMBERS));
                },
                Some(connection) = accepted.next() => {
                    arrived.spawn(serve_or_return(connection, context.clone()));
                }
            }
        }
    }
}

/// Serves a replication connection to its end; returns a gRPC connection.
async fn serve_or_return(
    mut connection: Transport,
    context: Arc<NodeContext>,
) -> Option<Transport> {
    let peer = connection.peer.clone();
    let first = time::timeout(FIRST_BYTE_WITHIN, connection.socket.peek_first());
    if peer.cut.unless(first).await?.ok()?.ok()?? != raft::FIRST_BYTE {
        return Some(connection);
    }
    if let Some(refusal) = &peer.refusal {
        let why = format!("the role node is needed, and {refusal}");
        context.security.refusals.log(&peer, "replication", &why);
    } else if let Err(error) = services::replicate(context, connection).await {
        tracing::debug!(%error, "a replication connection ended");
    }
    None
}
