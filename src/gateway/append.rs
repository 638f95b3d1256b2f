//! Append mode: receives raw bytes and sends status frames, until the worker ends the append or is gone.
//!
//! Bytes are read as they arrive, up to the window, because a worker that has to wait reconnects. However the connection ends,
//! everything received is committed first, and only then is the file free for the next writer.

use std::{io, time::Duration};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf},
    sync::watch,
};

use super::{
    budget::{Share, WINDOW_BYTES},
    commands::Refusal,
    connection::{Connection, Ended},
    metrics::StreamMeter,
    store::{self, Seen},
};
use crate::{
    client::{AppendPhase, AppendProgress, AppendStream, AppendWatch, ClientError},
    codec::legacy::{self, Number, Reply},
    domain::{
        JournalRef, Rejected,
        legacy::{LegacyName, application, kind_by_name},
    },
    env::{
        net,
        time::{self, Instant},
    },
};

/// Bytes to read at a time. Small reads share a buffer of this size.
const READ_BYTES: usize = 64 << 10;
/// Least room in a buffer for it to be used for another read.
const READ_BYTES_MIN: usize = 4 << 10;
/// Interval between the status frames of a stream.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);
/// How long the last status frame may wait for a worker that does not read.
const LAST_STATUS: Duration = Duration::from_secs(5);
/// A worker that finds the cluster's journal too long exits within this time.
const EXITS_WITHIN: Duration = Duration::from_secs(2);

/// An append that was accepted.
#[derive(Debug)]
pub(super) struct Opened {
    stream: AppendStream,
    /// The stream's share of the common memory, until it is closed.
    share: Share,
}

/// Handles `a`: accepts the append if nobody else is appending, and the offset is the end of the file. A refusal creates nothing,
/// and closes the connection.
pub(super) async fn begin(
    connection: &mut Connection,
    name: Bytes,
    offset: Number,
) -> Result<Opened, Ended> {
    let journal = match connection.journal(&name) {
        Ok(journal) => journal,
        Err(fault) => return Err(connection.refuse(Reply::Error(fault.to_string())).await),
    };
    if let Err(refusal) = connection.admit(&journal.owner).await? {
        return Err(connection.refuse(refusal).await);
    }
    let client = connection.context.client.clone();
    let notices = connection.context.notices.clone();
    let share = connection.context.budget.share();
    let awaited = connection.awaited.get(&name).copied();
    let opening = async {
        let refused = |error: ClientError| {
            if let Some(stop @ (Rejected::JobStopped { .. } | Rejected::WorkerRemoved { .. })) =
                error.rejected()
            {
                notices.refused(&journal.owner, &stop.to_string());
            }
            refusal(&journal, name.clone(), offset.clone(), &error)
        };
        let seen = store::look(&client, &journal).await.map_err(refused)?;
        if let Some(reply) = conflict(seen, &name, &offset) {
            return Err(reply.into());
        }
        // IMPORTANT: Wallaroo measures its own file only when it connects, and exits if ours is
        // longer. So a connection that has waited while another one appended must start over.
        if awaited.is_some_and(|size| size < seen.tail) {
            tracing::info!(%journal, "a legacy worker has waited for another writer, and must reconnect");
            return Err(Reply::Locked(name.clone()).into());
        }
        let is_set_aside = store::is_set_aside(&client, &journal.owner);
        if seen.tail > 0 && is_set_aside.await.map_err(refused)? {
            return Ok((seen, None));
        }
        let opened = store::open(&client, &journal, seen, WINDOW_BYTES).await;
        Ok::<_, Refusal>((seen, Some(opened.map_err(refused)?)))
    };
    let (seen, stream) = match connection.held(opening).await? {
        Ok(opened) => opened,
        Err(reply) => return Err(connection.refuse(reply).await),
    };
    connection.reply(&Reply::Ok).await?;
    let stream = match stream {
        Some(stream) => stream,
        None => Box::pin(open_at_first_byte(connection, &journal, seen)).await?,
    };
    Ok(Opened { stream, share })
}

/// Opens a journal of a retired worker, which brings the worker or its whole removed job back.
/// That waits for the first byte, so that a new run which exits at once changes nothing.
async fn open_at_first_byte(
    connection: &mut Connection,
    journal: &JournalRef,
    seen: Seen,
) -> Result<AppendStream, Ended> {
    if !connection.sends_more().await? {
        warn_of_exit(journal, seen.tail);
        let status = legacy::status(seen.tail, seen.tail);
        connection.socket.write_all(&status).await?;
        return Err(Ended::Closed);
    }
    let client = connection.context.client.clone();
    let opened = store::open(&client, journal, seen, WINDOW_BYTES);
    Ok(connection.held(opened).await??)
}

/// Explains why a worker of Wallaroo may have gone without sending a byte. It exits without a
/// useful message if the cluster has more of a journal than its own directory.
fn warn_of_exit(journal: &JournalRef, bytes: u64) {
    let (name, worker) = (journal.journal.as_str(), &journal.owner);
    let parts = LegacyName::of(name, kind_by_name(name));
    if parts.is_some_and(|it| application(it.prefix, &worker.worker).is_some()) {
        let job = &worker.job;
        tracing::warn!(
            %journal, bytes,
            "a legacy worker has gone without sending a byte. If it has exited, its directory lacks the journals of an earlier run, which the cluster still has. \
             To continue that run, use `dos-cluster restore`. For a new run, start the gateways with another `--job`, which keeps the old data, \
             or delete that data with `dos-cluster job rm {job} --now`. If only this worker is new, use `dos-cluster worker rm {worker} --now`"
        );
    }
}

/// The reason why the file, in this state, cannot be appended to at `offset`.
fn conflict(seen: Seen, name: &Bytes, offset: &Number) -> Option<Reply> {
    if seen.appending {
        return Some(Reply::Locked(name.clone()));
    }
    (offset.offset() != Some(seen.tail)).then(|| Reply::WrongOffset {
        name: name.clone(),
        offset: offset.clone(),
        eof: seen.tail,
    })
}

/// The reply to an append that the cluster refused, or did not carry out in time.
fn refusal(journal: &JournalRef, name: Bytes, offset: Number, error: &ClientError) -> Refusal {
    tracing::debug!(%journal, %error, "legacy append failed");
    match error.rejected() {
        Some(Rejected::OpenedMeanwhile { .. }) => Reply::Locked(name).into(),
        Some(Rejected::WrongOffset { tail, .. }) => Reply::WrongOffset {
            name,
            offset,
            eof: tail.0,
        }
        .into(),
        _ => error.into(),
    }
}

/// How the receiving of bytes ended.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("the worker closed the connection")]
    Finished,
    #[error("the connection broke: {0}")]
    Broken(#[from] io::Error),
    #[error("the gateway is stopping")]
    Stopping,
    #[error("{0}")]
    Failed(#[from] ClientError),
}

/// Serves an append to its end.
pub(super) async fn run(connection: Connection, opened: Opened) {
    let Opened {
        mut stream,
        mut share,
    } = opened;
    let (half_closed, began) = (connection.is_half_closed(), Instant::now());
    let Connection {
        socket,
        reader,
        context,
        ..
    } = connection;
    let peer = socket.peer_addr().ok();
    let (mut receiver, sender) = tokio::io::split(socket);
    let journal = stream.journal().clone();
    let mut watch = stream.watch();
    let mut status = StatusWriter::new(sender, watch.progress());
    tracing::info!(?peer, %journal, offset = %stream.opened_at(), "a legacy worker begins an append");
    let meter = context.metrics.stream(stream.opened_at());
    let mut counted = std::pin::pin!(meter.follow(stream.watch()));
    let received = async {
        let rest = reader.rest();
        meter.received(rest.len());
        stream.append(rest).await?;
        if half_closed {
            return Ok(End::Finished);
        }
        receive(
            &mut receiver,
            &mut stream,
            &mut share,
            &meter,
            context.stops,
        )
        .await
    };
    let end = tokio::select! {
        biased;
        end = received => end.unwrap_or_else(End::Failed),
        error = status.report(&mut watch) => End::Failed(error),
        never = &mut counted => match never {},
    };
    let is_gone = matches!(end, End::Finished | End::Broken(_)) && !half_closed;
    let from = stream.opened_at();
    if is_gone && from.0 > 0 && stream.end() == from && began.elapsed() < EXITS_WITHIN {
        warn_of_exit(&journal, from.0);
    }
    let closed = tokio::select! {
        biased;
        closed = stream.close() => closed,
        error = status.report(&mut watch) => Err(error),
        never = &mut counted => match never {},
    };
    drop(share);
    meter.ended(watch.progress().durable, closed.as_ref().err());
    match closed {
        Ok(progress) => {
            if !matches!(end, End::Broken(_)) {
                status.last(progress).await;
            }
            tracing::info!(?peer, %journal, offset = %progress.durable, why = %end, "a legacy worker has ended an append");
        }
        Err(error) => {
            tracing::info!(?peer, %journal, why = %end, %error, "a legacy append was broken off");
        }
    }
}

/// Receives bytes until the worker ends the append, the gateway stops, or the stream fails.
async fn receive(
    receiver: &mut ReadHalf<net::Connection>,
    stream: &mut AppendStream,
    share: &mut Share,
    meter: &StreamMeter,
    mut stops: watch::Receiver<bool>,
) -> Result<End, ClientError> {
    let mut buffer = BytesMut::new();
    let mut progress = stream.watch();
    loop {
        let held = usize::try_from(stream.end().0.saturating_sub(stream.durable().0));
        let held = held.unwrap_or(usize::MAX);
        // While the common memory is used up, read nothing more until some of this stream's bytes are durable.
        let room = share.cover(if held == 0 {
            0
        } else {
            held.saturating_add(READ_BYTES)
        });
        if buffer.capacity() < READ_BYTES_MIN {
            buffer = BytesMut::with_capacity(READ_BYTES);
        }
        tokio::select! {
            biased;
            read = receiver.read_buf(&mut buffer), if room => match read {
                Ok(0) => return Ok(End::Finished),
                Ok(bytes) => meter.received(bytes),
                Err(error) => return Ok(End::Broken(error)),
            },
            changed = progress.changed(), if held > 0 => {
                if changed {
                    continue;
                }
                break;
            },
            _ = stops.wait_for(|stops| *stops) => return Ok(End::Stopping),
        }
        stream.append(buffer.split().freeze()).await?;
    }
    // The stream has failed, and knows why.
    stream
        .wait_durable(stream.end())
        .await
        .map(|_| End::Finished)
}

/// Sends a stream's status frames. Their offsets never go back, and a frame is always sent completely before the next.
#[derive(Debug)]
struct StatusWriter {
    sender: WriteHalf<net::Connection>,
    /// The rest of the frame that is being sent.
    sending: Bytes,
    /// The offset in the newest frame.
    written: u64,
    synced: u64,
    /// The worker accepts no more frames. Its bytes are committed all the same.
    broken: bool,
}

impl StatusWriter {
    fn new(sender: WriteHalf<net::Connection>, opened: AppendProgress) -> Self {
        Self {
            sender,
            sending: Bytes::new(),
            written: opened.durable.0,
            synced: opened.durable.0,
            broken: false,
        }
    }

    /// Sends a status frame each time that more is durable, until the stream fails; returns the error. While the worker does not
    /// read, one frame waits, and the next one covers everything since. Cancelling this loses nothing.
    async fn report(&mut self, watch: &mut AppendWatch) -> ClientError {
        loop {
            let progress = watch.progress();
            if progress.durable.0 > self.synced && !self.broken {
                self.send(progress).await;
                time::sleep(STATUS_INTERVAL).await;
                continue;
            }
            if let AppendPhase::Failed(error) = watch.phase() {
                return error;
            }
            if !watch.changed().await {
                // The stream is closed; the caller learns that in another way.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Sends the last frame, in any case, and then the end of the connection.
    async fn last(&mut self, progress: AppendProgress) {
        let sent = time::timeout(LAST_STATUS, async {
            self.send(progress).await;
            self.sender.shutdown().await
        });
        if !matches!(sent.await, Ok(Ok(()))) {
            tracing::debug!("the last status of a legacy append was not taken");
        }
    }

    async fn send(&mut self, progress: AppendProgress) {
        if !self.broken && self.try_send(progress).await.is_err() {
            self.broken = true;
        }
    }

    async fn try_send(&mut self, progress: AppendProgress) -> io::Result<()> {
        self.flush().await?;
        self.synced = self.synced.max(progress.durable.0);
        self.written = self.written.max(progress.written.0).max(self.synced);
        self.sending = legacy::status(self.written, self.synced);
        self.flush().await
    }

    async fn flush(&mut self) -> io::Result<()> {
        while !self.sending.is_empty() {
            self.sender.write_buf(&mut self.sending).await?;
        }
        Ok(())
    }
}
