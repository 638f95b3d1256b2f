//! The connections that replicate log entries between members. Entries cross them as they are, without being copied into
//! messages. The task that replicates reads and writes the socket itself, for each hand-over to another task may wake another
//! processor.
//!
//! ```text
//! from the leader     0xD0 | hello   | request | request | ...
//! from the follower          welcome | answer | answer | ...     one for each request, in order
//!
//! hello, welcome, answer     length | message                    `dos/v1/peer.proto`; lengths are 4 bytes, little endian
//! request                    length | message | the payloads of its entries, as long as it says
//! ```
//!
//! These connections come in at the port where members also speak gRPC; the first byte tells them apart. Checksums go with the
//! payloads.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tonic::{Code, Status};

use crate::{
    domain::limits::MESSAGE_BYTES_MAX,
    env::{
        net::{Dialer, Traffic, Transport},
        time,
    },
    pb,
};

/// First byte of a replication connection. gRPC begins with `P`.
pub const FIRST_BYTE: u8 = 0xD0;

/// Longest message, without payloads. A request has some 50 bytes for each entry.
const HEAD_BYTES_MAX: usize = 256 << 10;
/// Read at a time while it is not known how much is to come.
const READ_BYTES: usize = 16 << 10;
/// How long each side waits for the connection and for the other's first message: with TLS, three round trips.
const GREETED_WITHIN: Duration = Duration::from_secs(2);

/// The receiving half of a replication connection.
#[derive(Debug)]
pub(super) struct Incoming {
    half: ReadHalf<Transport>,
    /// Bytes read from the socket and not taken yet.
    ahead: BytesMut,
    pub(super) traffic: Traffic,
}

impl Incoming {
    /// The next message, or `None` when the other side has ended the connection behind the one before. When the future is dropped
    /// nothing is lost.
    pub(super) async fn message<M: Message + Default>(&mut self) -> io::Result<Option<M>> {
        if !self.has(size_of::<u32>()).await? {
            return Ok(None);
        }
        let length = (&self.ahead[..]).get_u32_le() as usize;
        if length > HEAD_BYTES_MAX {
            return Err(invalid(format!(
                "a replication message of {length} bytes is too large"
            )));
        }
        let end = size_of::<u32>() + length;
        if !self.has(end).await? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let message = M::decode(&self.ahead[size_of::<u32>()..end]).map_err(invalid)?;
        self.ahead.advance(end);
        Ok(Some(message))
    }

    /// Waits until `bytes` bytes are buffered; false if the connection ended before the first of them.
    async fn has(&mut self, bytes: usize) -> io::Result<bool> {
        while self.ahead.len() < bytes {
            let missing = bytes - self.ahead.len();
            self.ahead.reserve(missing.max(READ_BYTES));
            if self.half.read_buf(&mut self.ahead).await? == 0 {
                return match self.ahead.is_empty() {
                    true => Ok(false),
                    false => Err(io::ErrorKind::UnexpectedEof.into()),
                };
            }
        }
        Ok(true)
    }

    /// Reads the payloads that follow a message, into memory of their own. The memory is taken before the bytes are there: only
    /// members send payloads, and no more than fits a message.
    pub(super) async fn payloads(&mut self, bytes: usize) -> io::Result<Bytes> {
        if bytes > MESSAGE_BYTES_MAX {
            return Err(invalid(format!(
                "a replication message's payloads of {bytes} bytes are too large"
            )));
        }
        let mut payloads = BytesMut::with_capacity(bytes);
        let here = bytes.min(self.ahead.len());
        payloads.extend_from_slice(&self.ahead[..here]);
        self.ahead.advance(here);
        while payloads.len() < bytes {
            let missing = bytes - payloads.len();
            if self
                .half
                .read_buf(&mut (&mut payloads).limit(missing))
                .await?
                == 0
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(payloads.freeze())
    }
}

fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}

/// The sending half of a replication connection.
#[derive(Debug)]
pub(super) struct Outgoing {
    half: WriteHalf<Transport>,
}

impl Outgoing {
    /// Sends a message, and payloads behind it, without joining them. Returns when the connection has taken all of it; if the future
    /// is dropped before that, the connection is of no use any more.
    pub(super) async fn send(
        &mut self,
        message: &impl Message,
        payloads: impl IntoIterator<Item = Bytes>,
    ) -> io::Result<()> {
        let length = message.encoded_len();
        let mut head = BytesMut::with_capacity(size_of::<u32>() + length);
        head.put_u32_le(u32::try_from(length).map_err(invalid)?);
        message.encode(&mut head).map_err(invalid)?;
        let mut pieces = Pieces::default();
        pieces.push(head.freeze());
        payloads
            .into_iter()
            .for_each(|payload| pieces.push(payload));
        self.half.write_all_buf(&mut pieces).await?;
        self.half.flush().await
    }
}

/// Buffers that are written one after the other, without being joined.
#[derive(Debug, Default)]
struct Pieces {
    left: VecDeque<Bytes>,
    bytes: usize,
}

impl Pieces {
    fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.bytes += piece.len();
            self.left.push_back(piece);
        }
    }
}

impl Buf for Pieces {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.left.front().map_or(&[], |piece| piece)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let pieces = slices.iter_mut().zip(&self.left);
        pieces
            .map(|(slice, piece)| *slice = IoSlice::new(piece))
            .count()
    }

    fn advance(&mut self, mut count: usize) {
        self.bytes -= count;
        while let Some(first) = self.left.front_mut() {
            if count < first.len() {
                return first.advance(count);
            }
            count -= first.len();
            self.left.pop_front();
        }
    }
}

fn halves(mut connection: Transport) -> (Incoming, Outgoing) {
    let traffic = connection.socket.connection().traffic.clone();
    let (read, write) = tokio::io::split(connection);
    let incoming = Incoming {
        half: read,
        ahead: BytesMut::new(),
        traffic,
    };
    (incoming, Outgoing { half: write })
}

/// Connects to the member at `address`, which must be the one that `header` names.
///
/// # Errors
/// `Unavailable` when the member does not answer; else the status with which it refused the connection.
pub(super) async fn connect(
    dialer: &Dialer,
    address: &str,
    header: pb::PeerHeader,
) -> Result<(Incoming, Outgoing), Status> {
    let greet = async {
        let mut connection = dialer.connect(address, GREETED_WITHIN).await?;
        // Between requests nothing else would notice that the peer vanished.
        connection.socket.connection().notice_vanished_peer()?;
        connection.write_u8(FIRST_BYTE).await?;
        let (mut incoming, mut outgoing) = halves(connection);
        let hello = pb::ReplicationHello {
            header: Some(header),
        };
        outgoing.send(&hello, []).await?;
        let welcome: Option<pb::ReplicationWelcome> = incoming.message().await?;
        let welcome = welcome.ok_or(io::ErrorKind::UnexpectedEof)?;
        io::Result::Ok((welcome, incoming, outgoing))
    };
    let unavailable = |why: String| Status::unavailable(format!("{address}: {why}"));
    match time::timeout(GREETED_WITHIN, greet).await {
        Err(_) => Err(unavailable(format!("no answer within {GREETED_WITHIN:?}"))),
        Ok(Err(error)) => Err(unavailable(error.to_string())),
        Ok(Ok((welcome, incoming, outgoing))) => match welcome.refused_code {
            0 => Ok((incoming, outgoing)),
            code => {
                let code = i32::try_from(code).map_or(Code::Unknown, Code::from_i32);
                Err(Status::new(code, welcome.refused))
            }
        },
    }
}

/// An incoming replication connection whose first message has been read: to be accepted or refused.
#[derive(Debug)]
pub struct Handshake {
    header: pb::PeerHeader,
    incoming: Incoming,
    outgoing: Outgoing,
}

impl Handshake {
    /// Reads the first message, in which the other side says who it is. Fails when it stays silent, or sends something else.
    pub(crate) async fn read_from(mut connection: Transport) -> io::Result<Self> {
        connection.socket.connection().notice_vanished_peer()?;
        let (mut incoming, outgoing) = halves(connection);
        let hello = async {
            if !incoming.has(1).await? || incoming.ahead.get_u8() != FIRST_BYTE {
                return Err(invalid(
                    "the connection does not begin with the replication protocol's first byte",
                ));
            }
            incoming.message().await
        };
        let hello: Option<pb::ReplicationHello> = time::timeout(GREETED_WITHIN, hello)
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;
        let header = hello.and_then(|hello| hello.header);
        Ok(Self {
            header: header
                .ok_or_else(|| invalid("the peer did not identify itself in its first message"))?,
            incoming,
            outgoing,
        })
    }

    /// The identity that the sender claims, and the member it wants to reach.
    #[must_use]
    pub fn header(&self) -> &pb::PeerHeader {
        &self.header
    }

    /// Refuses the connection, and tells the sender why.
    pub async fn refuse(mut self, why: &Status) {
        let code = i32::from(why.code());
        let refusal = pb::ReplicationWelcome {
            refused_code: u32::try_from(code).unwrap_or_default().max(1),
            refused: why.message().to_owned(),
        };
        // If the sender is gone, it need not be told.
        let _ = self.outgoing.send(&refusal, []).await;
    }

    pub(super) async fn accept(mut self) -> io::Result<(Incoming, Outgoing)> {
        let welcome = pb::ReplicationWelcome::default();
        self.outgoing.send(&welcome, []).await?;
        Ok((self.incoming, self.outgoing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{net, task};

    fn header() -> pb::PeerHeader {
        pb::PeerHeader {
            from: 1,
            to: 2,
            ..Default::default()
        }
    }

    async fn listener() -> (net::TcpListener, String) {
        let listener = net::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    #[tokio::test]
    async fn messages_and_payloads_of_any_length_arrive_as_they_were_sent() {
        let (listener, address) = listener().await;
        let opened = task::spawn(async move {
            connect(&Dialer::default(), &address, header())
                .await
                .unwrap()
        });
        let handshake = Handshake::read_from(listener.accept().await.into())
            .await
            .unwrap();
        assert_eq!(*handshake.header(), header());
        let (mut there, _outgoing) = handshake.accept().await.unwrap();
        let (_, mut here) = opened.await.unwrap();
        let lengths = [0, 1, READ_BYTES - 3, 1 << 20, 7, MESSAGE_BYTES_MAX];
        let sending = task::spawn(async move {
            for (nth, bytes) in lengths.into_iter().enumerate() {
                let message = pb::RaftMatching {
                    log_id: Some(pb::LogId {
                        index: nth as u64,
                        ..Default::default()
                    }),
                };
                let fill = u8::try_from(nth).unwrap();
                let (first, second) = (vec![fill; bytes / 3], vec![fill; bytes - bytes / 3]);
                let payloads = [first.into(), second.into()];
                here.send(&message, payloads).await.unwrap();
            }
        });
        for (nth, bytes) in lengths.into_iter().enumerate() {
            let message: pb::RaftMatching = there.message().await.unwrap().unwrap();
            assert_eq!(message.log_id.unwrap().index, nth as u64);
            let payloads = there.payloads(bytes).await.unwrap();
            assert_eq!(payloads.len(), bytes);
            assert!(payloads.iter().all(|byte| usize::from(*byte) == nth));
        }
        sending.await.unwrap();
        let ended: Option<pb::RaftMatching> = there.message().await.unwrap();
        assert_eq!(ended, None);
    }

    #[tokio::test]
    async fn a_refusal_says_why() {
        let (listener, address) = listener().await;
        let opened =
            task::spawn(async move { connect(&Dialer::default(), &address, header()).await });
        let handshake = Handshake::read_from(listener.accept().await.into())
            .await
            .unwrap();
        handshake
            .refuse(&Status::permission_denied("a stranger"))
            .await;
        let refused = opened.await.unwrap().unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
        assert_eq!(refused.message(), "a stranger");
    }

    #[tokio::test]
    async fn a_stranger_who_claims_a_long_message_is_given_no_memory() {
        let (listener, address) = listener().await;
        let mut stranger = net::connect(&address).await.unwrap();
        let connection = listener.accept().await;
        stranger
            .write_all(&[FIRST_BYTE, 0xff, 0xff, 0xff, 0x7f])
            .await
            .unwrap();
        let met = Handshake::read_from(connection.into()).await.unwrap_err();
        assert_eq!(met.kind(), io::ErrorKind::InvalidData);
    }
}
