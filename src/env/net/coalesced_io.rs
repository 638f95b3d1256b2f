//! Joins small writes: what many tasks send over one connection at about the same time leaves with one system call.
//!
//! HTTP/2 flushes after each frame that it finds. Answers to 256 append streams would be 256 writes, and each costs more than
//! everything else done for the answer, and wakes the other side. So small writes are joined; and a flush first lets other ready
//! tasks run, if that added more bytes the last time. Reads are joined, too.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Connection;

/// Most bytes that are joined. Longer writes are not copied.
const COALESCED_BYTES_MAX: usize = 64 << 10;
/// Bytes to read at a time when the reader has room for less.
const READ_BYTES: usize = 32 << 10;
/// How many flushes do not wait after one that waited in vain.
const FLUSHES_AT_ONCE: u8 = 15;

/// A connection that joins small writes until it is flushed, and reads in large parts.
#[derive(Debug)]
pub struct CoalescedIo<C = Connection> {
    connection: C,
    /// Bytes written and not sent yet.
    buffer: Vec<u8>,
    /// How much of the buffer is sent already.
    sent: usize,
    /// Length of the buffer when the current flush let other tasks run first.
    waited_with: Option<usize>,
    /// How many of the next flushes do not wait.
    at_once: u8,
    /// Bytes read ahead: the buffer for them, and the part of it that is not taken yet.
    room: Vec<u8>,
    ahead: Range<usize>,
}

impl<C: AsyncWrite + Unpin> CoalescedIo<C> {
    pub(super) fn new(connection: C) -> Self {
        Self {
            connection,
            buffer: Vec::new(),
            sent: 0,
            waited_with: None,
            at_once: 0,
            room: Vec::new(),
            ahead: 0..0,
        }
    }

    /// The connection itself.
    #[must_use]
    pub fn connection(&self) -> &C {
        &self.connection
    }

    /// Sends the buffered bytes.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.buffer.len() {
            let connection = Pin::new(&mut self.connection);
            match ready!(connection.poll_write(context, &self.buffer[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.sent += bytes,
            }
        }
        self.buffer.clear();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    /// Whether a flush should let other tasks run first: at most once, and not while that adds nothing.
    fn waits(&mut self) -> bool {
        match self.waited_with.take() {
            Some(bytes) => {
                let brought_more = self.buffer.len() > bytes;
                self.at_once = if brought_more { 0 } else { FLUSHES_AT_ONCE };
                false
            }
            None if self.at_once > 0 => {
                self.at_once -= 1;
                false
            }
            None => {
                self.waited_with = Some(self.buffer.len());
                true
            }
        }
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for CoalescedIo<C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.ahead.is_empty() {
            if buffer.remaining() >= READ_BYTES {
                return Pin::new(&mut this.connection).poll_read(context, buffer);
            }
            this.room.resize(READ_BYTES, 0);
            let mut room = ReadBuf::new(&mut this.room);
            ready!(Pin::new(&mut this.connection).poll_read(context, &mut room))?;
            this.ahead = 0..room.filled().len();
        }
        let here = &this.room[this.ahead.clone()];
        let bytes = here.len().min(buffer.remaining());
        buffer.put_slice(&here[..bytes]);
        this.ahead.start += bytes;
        Poll::Ready(Ok(()))
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for CoalescedIo<C> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        if self.buffer.len() + bytes > COALESCED_BYTES_MAX {
            ready!(self.poll_send(context))?;
        }
        if bytes > COALESCED_BYTES_MAX / 2 {
            ready!(self.poll_send(context))?;
            return Pin::new(&mut self.connection).poll_write_vectored(context, slices);
        }
        for slice in slices {
            self.buffer.extend_from_slice(slice);
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.buffer.is_empty() {
            // If a part is sent already, the connection was full; then do not wait.
            if self.sent == 0 && self.waits() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            ready!(self.poll_send(context))?;
        }
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

/// `Request::extensions` of a served call hold this as the connection's information; `Request::remote_addr` reads it.
#[cfg(feature = "server")]
impl tonic::transport::server::Connected for CoalescedIo {
    type ConnectInfo = tonic::transport::server::TcpConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        tonic::transport::server::TcpConnectInfo {
            local_addr: self.connection.local_addr().ok(),
            remote_addr: self.connection.peer_addr().ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{bind, connect};
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    async fn pair() -> (CoalescedIo, Connection) {
        let listener = bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let here = connect(&address).await.unwrap();
        (CoalescedIo::new(here), listener.accept().await)
    }

    #[tokio::test]
    async fn writes_of_any_length_arrive_in_order() {
        let (mut here, mut there) = pair().await;
        let lengths = [1, 10_000, 60_000, 3, 400_000, 0, 33_000, 33_000, 7];
        let sent: Vec<Vec<u8>> = (0..).zip(lengths).map(|(nth, of)| vec![nth; of]).collect();
        let expected = sent.concat();
        let sending = crate::env::task::spawn(async move {
            for bytes in sent {
                here.write_all(&bytes).await.unwrap();
            }
            here.shutdown().await.unwrap();
        });
        let mut came = Vec::new();
        there.read_to_end(&mut came).await.unwrap();
        sending.await.unwrap();
        assert!(came == expected);
    }

    #[tokio::test]
    async fn what_is_read_in_parts_of_any_length_is_what_was_sent() {
        let (mut here, mut there) = pair().await;
        let sent: Vec<u8> = (0..=250).cycle().take(300_000).collect();
        let expected = sent.clone();
        let sending = crate::env::task::spawn(async move { there.write_all(&sent).await });
        let mut came = Vec::new();
        for length in [1, 7, 100, 40_000, 5, READ_BYTES, 100_000]
            .into_iter()
            .cycle()
        {
            let mut part = vec![0; length.min(expected.len() - came.len())];
            here.read_exact(&mut part).await.unwrap();
            came.extend(part);
            if came.len() == expected.len() {
                break;
            }
        }
        sending.await.unwrap().unwrap();
        assert!(came == expected);
        assert_eq!(here.read(&mut [0; 1]).await.unwrap(), 0, "it has ended");
    }

    #[tokio::test]
    async fn a_flush_takes_along_what_others_write_meanwhile_and_waits_for_nobody_in_vain() {
        let (mut here, mut there) = pair().await;
        let mut context = Context::from_waker(std::task::Waker::noop());
        let mut flush = |here: &mut CoalescedIo| Pin::new(here).poll_flush(&mut context).is_ready();
        here.write_all(b"one ").await.unwrap();
        assert!(!flush(&mut here), "the others first");
        here.write_all(b"two ").await.unwrap();
        assert!(flush(&mut here));
        let mut came = [0; 8];
        assert_eq!(there.read(&mut came).await.unwrap(), 8);
        here.write_all(b"three").await.unwrap();
        assert!(!flush(&mut here), "it brought more the last time");
        assert!(flush(&mut here));
        for _ in 0..FLUSHES_AT_ONCE {
            here.write_all(b"alone").await.unwrap();
            assert!(flush(&mut here), "it brought nothing");
        }
        here.write_all(b"again").await.unwrap();
        assert!(!flush(&mut here));
    }
}
