//! One TCP connection, which shares a slow line with others and notices a peer that is gone.

use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Sleep,
};

use super::{CoalescedIo, TcpStream, Traffic, places, send_window::SendWindow, tcp_info::TcpInfo};
#[cfg(feature = "server")]
use super::{OwnedReadHalf, OwnedWriteHalf, Places};
use crate::env::time::{self, Instant};

/// The shortest and the longest time after which a write that waits looks again. No event tells of acknowledgements.
const LOOK_AFTER: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(50));
/// A timer that is later than this shows that this process was paused, and has sent no pings.
const PAUSED_FROM: Duration = Duration::from_millis(500);

/// How long a connection is silent before [`Connection::notice_vanished_peer`] probes its peer, and the interval of further
/// probes.
#[cfg(all(feature = "server", not(sim)))]
const PROBE_AFTER: Duration = Duration::from_secs(3);
#[cfg(all(feature = "server", not(sim)))]
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a probed peer may be silent, or leave bytes unacknowledged, before it counts as gone.
#[cfg(all(feature = "server", not(sim)))]
const VANISHED_AFTER: Duration = Duration::from_secs(7);

/// One TCP connection, without Nagle's delay.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    _place: Option<places::Place>,
    pub(crate) traffic: Traffic,
    window: Box<SendWindow>,
    /// Since when a write waits, and its timer.
    waiting: Option<(Instant, Timer)>,
    /// How long the peer may be silent, and the timer for that.
    silence: Option<(Duration, Timer)>,
}

type Timer = Pin<Box<Sleep>>;

fn timer(time: Duration) -> Timer {
    Box::pin(time::sleep(time))
}

impl Connection {
    pub(super) fn new(stream: TcpStream, place: Option<places::Place>) -> Self {
        Self {
            stream,
            _place: place,
            traffic: Traffic::default(),
            window: Box::new(SendWindow::new()),
            waiting: None,
            silence: None,
        }
    }

    #[cfg(feature = "cli")]
    pub(crate) fn into_stream(self) -> TcpStream {
        self.stream
    }

    /// Makes the connection fail when its peer was [silent](Traffic::silent_for) for so long. One task must both read and write it.
    pub(crate) fn end_in_silence(&mut self, after: Duration) {
        self.silence = Some((after, timer(after)));
    }

    /// For a read or a write that waits.
    fn poll_silence(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        let Some((limit, timer)) = &mut self.silence else {
            return Poll::Pending;
        };
        loop {
            ready!(timer.as_mut().poll(context));
            if timer.deadline().elapsed() > PAUSED_FROM {
                self.traffic.restart_silence();
            }
            let left = limit.saturating_sub(self.traffic.silent_for());
            if left.is_zero() {
                return Poll::Ready(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("the connection was silent for {limit:?}"),
                ));
            }
            timer.as_mut().reset(time::deadline(left));
        }
    }

    /// Writes as many of `wanted` bytes as the window admits.
    fn poll_send(
        &mut self,
        context: &mut Context<'_>,
        wanted: usize,
        write: impl FnOnce(Pin<&mut TcpStream>, &mut Context<'_>, usize) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let admitted = self
            .window
            .admit(wanted, || TcpInfo::of(&self.stream), &self.traffic);
        let stream = Pin::new(&mut self.stream);
        // A write of nothing still tells of a connection that is broken.
        let written = if admitted == 0 {
            stream.poll_write(context, &[])?
        } else {
            write(stream, context, admitted)?
        };
        if let Poll::Ready(bytes) = written
            && (admitted > 0 || wanted == 0)
        {
            self.window.wrote(bytes);
            self.traffic.note_written(bytes);
            self.waiting = None;
            return Poll::Ready(Ok(bytes));
        }
        self.window.waits();
        let (since, timer) = self
            .waiting
            .get_or_insert_with(|| (Instant::now(), timer(LOOK_AFTER.1)));
        let pause = if written.is_ready() {
            (since.elapsed() / 2).clamp(LOOK_AFTER.0, LOOK_AFTER.1)
        } else {
            LOOK_AFTER.1
        };
        timer.as_mut().reset(time::deadline(pause));
        if timer.as_mut().poll(context).is_ready() {
            context.waker().wake_by_ref();
        }
        self.poll_silence(context).map(Err)
    }

    /// The other side's address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.peer_addr()
    }

    /// This side's address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.stream.local_addr()
    }

    /// Takes one of `places` until it is closed; `None` if there is none.
    #[cfg(feature = "server")]
    pub(crate) fn take_place(&mut self, places: &Places) -> Option<()> {
        self._place = Some(places.take(self.peer_addr().ok()?.ip())?);
        Some(())
    }

    /// Joins small writes, for many tasks that send at the same time over this connection, as HTTP/2 does.
    #[must_use]
    pub fn coalesced(self) -> CoalescedIo {
        CoalescedIo::new(self)
    }

    /// Looks at the first byte that the other side sends, without taking it; `None` when it sends none.
    pub async fn peek_first(&mut self) -> io::Result<Option<u8>> {
        let mut first = [0];
        let bytes = self.stream.peek(&mut first).await?;
        Ok((bytes > 0).then_some(first[0]))
    }

    /// Splits the connection into its two directions, which can be used independently.
    #[cfg(feature = "server")]
    #[must_use]
    pub fn into_split(self) -> (OwnedReadHalf, OwnedWriteHalf) {
        self.stream.into_split()
    }

    /// Makes the connection fail within ten seconds when its peer vanishes silently, or accepts none of the bytes sent to it for
    /// that long. (A simulation has no such peers.)
    #[cfg(feature = "server")]
    pub fn notice_vanished_peer(&self) -> io::Result<()> {
        #[cfg(not(sim))]
        {
            let socket = socket2::SockRef::from(&self.stream);
            let probes = socket2::TcpKeepalive::new()
                .with_time(PROBE_AFTER)
                .with_interval(PROBE_INTERVAL);
            socket.set_tcp_keepalive(&probes)?;
            // This limits how long bytes may stay unacknowledged and how long a window may stay closed, and it replaces the
            // number of probes.
            socket.set_tcp_user_timeout(Some(VANISHED_AFTER))?;
        }
        Ok(())
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if Pin::new(&mut self.stream)
            .poll_read(context, buffer)?
            .is_pending()
        {
            return self.poll_silence(context).map(Err);
        }
        self.traffic.note_received(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(context, bytes.len(), |stream, context, admitted| {
            stream.poll_write(context, &bytes[..admitted])
        })
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wanted = slices.iter().map(|slice| slice.len()).sum();
        self.poll_send(context, wanted, |stream, context, mut left| {
            if left == wanted {
                return stream.poll_write_vectored(context, slices);
            }
            let admitted = slices.iter().map(|slice| {
                let part = &slice[..left.min(slice.len())];
                left -= part.len();
                IoSlice::new(part)
            });
            stream.poll_write_vectored(context, &admitted.collect::<Vec<_>>())
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
