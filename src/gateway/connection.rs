//! Serves one connection: command mode, until an append begins or something ends it.

use std::{collections::BTreeMap, future::Future, io, time::Duration};

use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::watch,
};

use super::{
    append,
    budget::Budget,
    commands,
    metrics::{Command, Metrics, Outcome},
    names,
    notices::Notices,
    survivors,
};
use crate::{
    client::{Client, ClientError},
    codec::legacy::{Reply, Request, RequestFault, RequestReader},
    domain::{JobName, WorkerRef, limits::NAME_BYTES_MAX},
    env::{
        net,
        time::{self, Instant},
    },
};

/// Bytes to read at a time in command mode: requests are short, and there may be thousands of idle connections.
const READ_BYTES: usize = 1024;
/// How many bytes after the current request may be received in advance. More of them wait in the network.
const AHEAD_BYTES_MAX: usize = 8 << 10;
/// How much of a directory's name is kept: one byte more than a name may have, so that a name that is too long stays invalid.
const DIR_BYTES_KEPT: usize = NAME_BYTES_MAX + 1;
/// How long a request is continued for a worker that has closed its side. It may still read the reply, or may have given up.
const HALF_CLOSED: Duration = Duration::from_secs(2);

/// The context that all connections share. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct GatewayContext {
    pub(super) client: Client,
    pub(super) job: JobName,
    pub(super) budget: Budget,
    pub(super) metrics: Metrics,
    pub(super) notices: Notices,
    /// True once the gateway stops.
    pub(super) stops: watch::Receiver<bool>,
}

/// Why a connection in command mode ended. The worker gets no reply: it is gone, or does not speak the protocol.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    /// The worker closed it, or the gateway stops.
    #[error("closed")]
    Closed,
    /// It broke.
    #[error("the connection broke: {0}")]
    Broken(#[from] io::Error),
    /// The request was invalid, or impossible, and the protocol has no other reply than closing.
    #[error("refused: {0}")]
    Refused(String),
    /// The cluster did not carry it out in time.
    #[error("the cluster does not answer: {0}")]
    Unanswered(String),
}

impl From<ClientError> for Ended {
    fn from(error: ClientError) -> Self {
        match error.rejected() {
            Some(_) => Self::Refused(error.to_string()),
            None => Self::Unanswered(error.to_string()),
        }
    }
}

/// The result of a request that did not end the connection.
#[derive(Debug)]
pub(super) enum Answered {
    Done,
    Refused,
    /// An error was sent, because the cluster did not carry the request out in time.
    Unanswered,
    /// An append begins.
    Appends(append::Opened),
}

/// One connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) socket: net::Connection,
    pub(super) reader: RequestReader,
    pub(super) context: GatewayContext,
    /// The directory that requests refer to.
    pub(super) dir: Bytes,
    /// The files of that directory that were listed as locked, with their sizes at the first time.
    pub(super) awaited: BTreeMap<Bytes, u64>,
    /// When the worker closed its side.
    half_closed: Option<Instant>,
}

impl Connection {
    pub(super) fn new(socket: net::Connection, context: GatewayContext) -> Self {
        Self {
            socket,
            reader: RequestReader::default(),
            context,
            dir: Bytes::new(),
            awaited: BTreeMap::new(),
            half_closed: None,
        }
    }

    /// Serves the connection until it ends.
    pub(super) async fn run(mut self) {
        let peer = self.socket.peer_addr().ok();
        match self.command_mode().await {
            Err(why) => tracing::debug!(?peer, %why, "legacy connection ended"),
            // Boxed because this future is large, and most connections never need it.
            Ok(opened) => Box::pin(append::run(self, opened)).await,
        }
    }

    /// Answers requests in order, until one begins an append.
    async fn command_mode(&mut self) -> Result<append::Opened, Ended> {
        loop {
            let payload = self.next_request().await?;
            // Boxed, so that an idle connection uses little memory.
            if let Some(opened) = Box::pin(self.carry_out(&payload)).await? {
                return Ok(opened);
            }
        }
    }

    /// Waits for the payload of the next request.
    async fn next_request(&mut self) -> Result<Bytes, Ended> {
        let mut stops = self.context.stops.clone();
        loop {
            let next = self.reader.next_frame();
            if let Some(payload) = next.map_err(|fault| Ended::Refused(fault.to_string()))? {
                return Ok(payload);
            }
            if self.half_closed.is_some() {
                return Err(Ended::Closed);
            }
            tokio::select! {
                more = receive(&mut self.socket, &mut self.reader) => {
                    if more? == 0 {
                        self.half_closed = Some(Instant::now());
                    }
                }
                _ = stops.wait_for(|stops| *stops) => return Err(Ended::Closed),
            }
        }
    }

    /// Carries out one request, replies, and counts it; returns `Some` when the request began an append.
    async fn carry_out(&mut self, payload: &Bytes) -> Result<Option<append::Opened>, Ended> {
        let answered = Box::pin(self.answer(payload)).await;
        let outcome = match &answered {
            Ok(Answered::Done | Answered::Appends(_)) => Outcome::Done,
            Ok(Answered::Refused) | Err(Ended::Refused(_)) => Outcome::Refused,
            Ok(Answered::Unanswered) | Err(Ended::Unanswered(_)) => Outcome::Unanswered,
            Err(Ended::Closed | Ended::Broken(_)) => Outcome::Abandoned,
        };
        let metrics = &self.context.metrics;
        metrics.command(Command::of(payload), outcome);
        Ok(match answered? {
            Answered::Appends(opened) => Some(opened),
            Answered::Done | Answered::Refused | Answered::Unanswered => None,
        })
    }

    async fn answer(&mut self, payload: &Bytes) -> Result<Answered, Ended> {
        let request = match Request::decode(payload) {
            Ok(request) => request,
            Err(RequestFault::UnknownCommand(command)) => {
                self.reply(&Reply::UnknownCommand(command)).await?;
                return Ok(Answered::Refused);
            }
            Err(RequestFault::Arguments(why)) => return Err(self.refuse(Reply::Error(why)).await),
            Err(fault @ RequestFault::Get) => return Err(Ended::Refused(fault.to_string())),
        };
        match request {
            Request::UseDir { dir } => {
                // Copied, so that it does not keep the buffer alive in which it came.
                self.dir = Bytes::copy_from_slice(dir.get(..DIR_BYTES_KEPT).unwrap_or(&dir));
                self.awaited.clear();
                self.reply(&Reply::Ok).await?;
            }
            Request::List => Box::pin(commands::list(self)).await?,
            Request::Sync { name } => commands::sync(self, &name).await?,
            Request::Delete { name } => return commands::delete(self, &name).await,
            Request::Get { name, offset, size } => {
                Box::pin(commands::get(self, &name, &offset, &size)).await?;
            }
            Request::Append { name, offset } => {
                let opened = append::begin(self, name, offset).await?;
                return Ok(Answered::Appends(opened));
            }
        }
        Ok(Answered::Done)
    }

    /// Whether a worker may change its journals. The inner error is the reply if it may not.
    pub(super) async fn admit(
        &mut self,
        worker: &WorkerRef,
    ) -> Result<Result<(), commands::Refusal>, Ended> {
        let client = self.context.client.clone();
        let objection = Box::pin(self.held(survivors::objection(&client, worker))).await?;
        Ok(match objection {
            Ok(None) => Ok(()),
            Ok(Some(why)) => {
                self.context.notices.refused(worker, &why);
                Err(Reply::Error(why).into())
            }
            Err(error) => Err((&error).into()),
        })
    }

    /// The journal of a file in the current directory.
    pub(super) fn journal(
        &self,
        file: &[u8],
    ) -> Result<crate::domain::JournalRef, names::NameFault> {
        names::journal(&self.context.job, &self.dir, file)
    }

    pub(super) async fn reply(&mut self, reply: &Reply) -> Result<(), Ended> {
        Ok(self.socket.write_all(&reply.encode()).await?)
    }

    /// Sends an error after which the protocol closes the connection.
    pub(super) async fn refuse(&mut self, refusal: impl Into<commands::Refusal>) -> Ended {
        let commands::Refusal {
            reply,
            is_unanswered,
        } = refusal.into();
        if let Err(ended) = self.reply(&reply).await {
            return ended;
        }
        // Read whatever follows the request; otherwise closing would reset the connection before the worker has read the reply.
        let drained = time::timeout(HALF_CLOSED, async {
            self.socket.shutdown().await?;
            let mut sink = [0; READ_BYTES];
            while self.socket.read(&mut sink).await? > 0 {}
            Ok::<_, io::Error>(())
        });
        let _ = drained.await;
        if is_unanswered {
            return Ended::Unanswered(format!("{reply:?}"));
        }
        Ended::Refused(format!("{reply:?}"))
    }

    /// Waits for the cluster for as long as the worker does. The worker may hang up meanwhile, and its bytes are received.
    pub(super) async fn held<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Ended> {
        let _held = self.context.metrics.held();
        let mut work = std::pin::pin!(work);
        loop {
            let half_closed = self.half_closed;
            let abandoned = async {
                match half_closed {
                    Some(since) => time::sleep_until(since + HALF_CLOSED).await,
                    None => std::future::pending().await,
                }
            };
            let listens = half_closed.is_none() && self.reader.buffered() < AHEAD_BYTES_MAX;
            tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                more = receive(&mut self.socket, &mut self.reader), if listens => {
                    if more? == 0 {
                        self.half_closed = Some(Instant::now());
                    }
                }
                () = abandoned => return Err(Ended::Closed),
            }
        }
    }

    /// Waits for a byte after the last request; returns false if the peer is gone without one.
    pub(super) async fn sends_more(&mut self) -> Result<bool, Ended> {
        let mut stops = self.context.stops.clone();
        if self.reader.buffered() == 0 && self.half_closed.is_none() {
            tokio::select! {
                more = receive(&mut self.socket, &mut self.reader) => {
                    if let Err(error) = more {
                        tracing::debug!(%error, "a legacy connection broke");
                    }
                }
                _ = stops.wait_for(|stops| *stops) => return Err(Ended::Closed),
            }
        }
        Ok(self.reader.buffered() > 0)
    }

    /// Whether the peer has closed its side.
    pub(super) fn is_half_closed(&self) -> bool {
        self.half_closed.is_some()
    }
}

/// Receives some bytes; 0 at the end.
async fn receive(socket: &mut net::Connection, reader: &mut RequestReader) -> io::Result<usize> {
    let mut buffer = [0; READ_BYTES];
    let bytes = socket.read(&mut buffer).await?;
    reader.push(buffer.get(..bytes).unwrap_or_default());
    Ok(bytes)
}
