//! One connection to a published port: waits until there is a destination, and then copies the bytes in both directions.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::tcp::{ReadHalf, WriteHalf},
};

use super::{Cut, Route, Shared, is_at};
use crate::{
    env::{
        net::{self, Connection, TcpStream},
        sync::Mutex,
        time,
    },
    run::gate::Gate,
};

/// The most that is read of one direction before it is written.
const BUFFER_BYTES: usize = 32 << 10;
/// How often a destination that refuses is tried again.
const RETRY_EVERY: Duration = Duration::from_millis(10);
/// How long a holder's host may be silent to a new connection before that is begun anew.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// A peer that has vanished is noticed after about a minute of silence.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);
/// How often it is logged that connections are given up.
const WARN_EVERY: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Port {
    shared: Arc<Shared>,
    index: usize,
    /// Of the connections that wait, only one tries a destination that has refused.
    retrying: tokio::sync::Mutex<()>,
    /// Why the destination was last not reached.
    obstacle: Mutex<Option<String>>,
    warned_at: Mutex<Option<time::Instant>>,
}

/// An open connection to the program or to the holder.
struct Destination {
    stream: TcpStream,
    gate: Option<Gate>,
    cut: Cut,
}

impl Port {
    pub(super) fn new(shared: Arc<Shared>, index: usize) -> Arc<Self> {
        Arc::new(Self {
            shared,
            index,
            retrying: tokio::sync::Mutex::default(),
            obstacle: Mutex::default(),
            warned_at: Mutex::default(),
        })
    }

    pub(super) async fn serve(&self, client: Connection) {
        let (mut client, status) = (client.into_stream(), &self.shared.status);
        reset_on_close(&client, true);
        let Some(Destination {
            mut stream,
            gate,
            cut,
        }) = self.wait_for_destination().await
        else {
            return;
        };
        for socket in [&client, &stream] {
            SockRef::from(socket).set_tcp_keepalive(&KEEPALIVE).ok();
        }
        status.connections.inc();
        let ((requests, answers), (from_program, to_program)) = (client.split(), stream.split());
        // A program may stop reading a request, and still answer it.
        let asking = async {
            match copy(requests, to_program, None, &cut).await {
                Err(Broken::Other) => Ok(()),
                copied => copied,
            }
        };
        tokio::select! {
            biased;
            () = cut.done() => {}
            _ = futures::future::try_join(asking, copy(from_program, answers, gate.as_ref(), &cut)) => {}
        }
        status.connections.dec();
    }

    /// Returns `None` if too many connections are waiting, or this one has waited too long.
    async fn wait_for_destination(&self) -> Option<Destination> {
        let Ok(_place) = self.shared.waiting.try_acquire() else {
            return self.give_up("too many connections are waiting");
        };
        let mut routes = self.shared.route.subscribe();
        let found = async {
            loop {
                let route = routes.borrow_and_update().clone();
                tokio::select! {
                    biased;
                    _ = routes.changed() => {}
                    destination = self.reach(route) => return destination,
                }
            }
        };
        self.shared.status.waiting.inc();
        let found = time::timeout(self.shared.wait, found).await;
        self.shared.status.waiting.dec();
        found.ok().or_else(|| {
            let obstacle = self
                .obstacle
                .lock()
                .clone()
                .filter(|_| !matches!(*routes.borrow(), Route::Nowhere));
            self.give_up(obstacle.as_deref().unwrap_or("no host runs the program"))
        })
    }

    fn give_up(&self, why: &str) -> Option<Destination> {
        self.shared.status.given_up.inc();
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            *warned_at = Some(time::Instant::now());
            tracing::warn!(port = %self.shared.ports[self.index].public, "connections are closed unanswered: {why}");
        }
        None
    }

    /// Tries until the destination of a route accepts.
    async fn reach(&self, route: Route) -> Destination {
        let port = self.shared.ports[self.index];
        let (address, gate, cut) = match route {
            Route::Nowhere => return std::future::pending().await,
            Route::Program { gate, cut } => (
                Some(port.local.to_string()),
                Some(gate).filter(|_| port.is_gated),
                cut,
            ),
            Route::Holder { addresses, cut, .. } => {
                // The port of the same number counts, and else the one in the same place: hosts that share a machine have different ports.
                let has_number = |it: &&String| it.ends_with(&format!(":{}", port.public.port()));
                let in_order = addresses
                    .get(self.index)
                    .filter(|_| addresses.len() == self.shared.ports.len());
                let same = in_order
                    .filter(has_number)
                    .or_else(|| addresses.iter().find(has_number));
                (same.or(in_order).cloned(), None, cut)
            }
        };
        let mut turn = None;
        loop {
            let connected = match &address {
                Some(address) => self
                    .connect(address)
                    .await
                    .map_err(|error| format!("{address}: {error}")),
                None => Err("the holder does not publish this port".to_owned()),
            };
            match connected {
                Ok(stream) => return Destination { stream, gate, cut },
                Err(why) => *self.obstacle.lock() = Some(why),
            }
            match turn {
                None => turn = Some(self.retrying.lock().await),
                Some(_) => time::sleep(RETRY_EVERY).await,
            }
        }
    }

    async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        // The lease may still name an earlier `run` on this very host.
        let is_here = |peer: SocketAddr| self.shared.ports.iter().any(|it| is_at(peer, it.public));
        let resolved = net::resolve(address, CONNECT_WITHIN).await?;
        if resolved.into_iter().any(is_here) {
            return Err(io::Error::other(
                "that is this host; if another one has the lease, give it --advertise",
            ));
        }
        let stream = time::timeout(CONNECT_WITHIN, net::connect(address))
            .await??
            .into_stream();
        reset_on_close(&stream, true);
        // While nothing listens, the kernel may choose the program's own port for this end, which then connects to itself.
        if stream.local_addr()? == stream.peer_addr()? {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(stream)
    }
}

/// Which side has made a copy fail.
enum Broken {
    Source,
    Other,
}

/// Copies one direction to its end, and passes that end on. With a gate, the end waits like any answer.
async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    gate: Option<&Gate>,
    cut: &Cut,
) -> Result<(), Broken> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    loop {
        buffer.clear();
        let read = from
            .read_buf(&mut buffer)
            .await
            .map_err(|_| Broken::Source)?;
        if let Some(gate) = gate {
            gate.pass().await.map_err(|_| Broken::Other)?;
        }
        if read == 0 {
            // When the lease runs out, the guard kills the program before `run` has cut anything.
            if cut.is_due() {
                return Err(Broken::Source);
            }
            reset_on_close(to.as_ref(), false);
            return to.shutdown().await.map_err(|_| Broken::Other);
        }
        to.write_all(&buffer).await.map_err(|_| Broken::Other)?;
    }
}

/// Until all that a socket is to send has been sent, closing it resets the connection, also if `run` is killed. So the peer does not
/// take a broken answer for a whole one.
fn reset_on_close(socket: &TcpStream, resets: bool) {
    SockRef::from(socket)
        .set_linger(resets.then_some(Duration::ZERO))
        .ok();
}
