//! `proxy=v2`: the header that tells the program its client's address, and how a standby passes that to the holder.
//!
//! Standbys use the holder's public port like any client, so they prove that they know a key, which the holder has put into the cluster.
//! Hosts with identities do that [within TLS](super::tls), and the others like this:
//!
//! ```text
//! standby   MAGIC, HMAC(MAGIC)                          at once
//! holder    MAGIC, a random challenge                   when it has reached the program
//! standby   length, header, HMAC(challenge, header)     and then the client's bytes
//! ```
//!
//! A standby sends nothing of its client before the challenge, so it can try again if the holder has taken it for a client.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ring::hmac;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use crate::env::{net::TcpStream, rng, time};

const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const VERSION_2_PROXY: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

pub(super) const MAGIC: &[u8; 16] = b"\0dos-standby 1\r\n";
const TAG_BYTES: usize = 32;
const CHALLENGE_BYTES: usize = 16;
const PROOF_WITHIN: Duration = Duration::from_secs(10);

/// The header for a client that has connected to `public`.
pub(super) fn header(client: SocketAddr, public: SocketAddr) -> Vec<u8> {
    let wide = |ip| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let (family, length, ips) = match (client.ip().to_canonical(), public.ip().to_canonical()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            (TCP_OVER_IPV4, 12, [from.octets(), to.octets()].concat())
        }
        (from, to) => (TCP_OVER_IPV6, 36, [wide(from), wide(to)].concat()),
    };
    [
        SIGNATURE,
        &[VERSION_2_PROXY, family, 0, length],
        &ips,
        &client.port().to_be_bytes(),
        &public.port().to_be_bytes(),
    ]
    .concat()
}

/// A holder's secret. It stands before its addresses in the cluster, as in `KEY@HOST:PORT`.
pub(super) struct Key(hmac::Key);

impl Key {
    pub(super) fn new(text: &str) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes()))
    }

    fn verify(&self, message: &[u8], tag: &[u8]) -> io::Result<()> {
        hmac::verify(&self.0, message, tag).map_err(|_| {
            io::Error::other(
                "the peer claims to be a standby, but lacks the key for forwarded connections",
            )
        })
    }

    /// The standby's part.
    pub(super) async fn pass_on(&self, holder: &mut TcpStream, header: &[u8]) -> io::Result<()> {
        holder
            .write_all(&[MAGIC, hmac::sign(&self.0, MAGIC).as_ref()].concat())
            .await?;
        let mut answer = [0; MAGIC.len() + CHALLENGE_BYTES];
        // The greeting of a program may be shorter than the answer.
        let first = holder.read(&mut answer[..MAGIC.len()]).await?;
        if !MAGIC.starts_with(&answer[..first]) {
            return Err(io::Error::other(
                "the process at this address did not answer as the primary's `run` would, so \
                 this standby cannot forward to it",
            ));
        }
        holder.read_exact(&mut answer[first..]).await?;
        holder
            .write_all(&self.sign(&answer[MAGIC.len()..], header)?)
            .await
    }

    /// A header with its length and its proof.
    pub(super) fn sign(&self, challenge: &[u8], header: &[u8]) -> io::Result<Vec<u8>> {
        let tag = hmac::sign(&self.0, &[challenge, header].concat());
        let length = u8::try_from(header.len()).map_err(io::Error::other)?;
        Ok([&[length], header, tag.as_ref()].concat())
    }

    /// Reads what [`Self::sign`] has made, and returns the header.
    pub(super) async fn read_signed(
        &self,
        challenge: &[u8],
        standby: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<Vec<u8>> {
        let (mut header, mut tag) = (vec![0; standby.read_u8().await?.into()], [0; TAG_BYTES]);
        standby.read_exact(&mut header).await?;
        standby.read_exact(&mut tag).await?;
        self.verify(&[challenge, &header].concat(), &tag)
            .map(|()| header)
    }

    /// Reads the first message of a connection that begins with [`MAGIC`].
    pub(super) async fn recognise(&self, peer: &mut TcpStream) -> io::Result<()> {
        let mut hello = [0; MAGIC.len() + TAG_BYTES];
        time::timeout(PROOF_WITHIN, peer.read_exact(&mut hello)).await??;
        self.verify(MAGIC, &hello[MAGIC.len()..])
    }

    /// Gets the header from a standby that was recognised.
    pub(super) async fn receive(&self, standby: &mut TcpStream) -> io::Result<Vec<u8>> {
        let proof = async {
            let challenge = rng::bytes::<CHALLENGE_BYTES>();
            standby
                .write_all(&[&MAGIC[..], &challenge].concat())
                .await?;
            self.read_signed(&challenge, standby).await
        };
        time::timeout(PROOF_WITHIN, proof).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::net;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = net::bind("127.0.0.1:0").await.unwrap();
        let near = net::connect(&listener.local_addr().unwrap().to_string())
            .await
            .unwrap();
        (near.into_stream(), listener.accept().await.into_stream())
    }

    #[test]
    fn a_client_of_ipv4_at_a_port_of_both_families_is_passed_as_ipv4() {
        let [client, public] =
            ["[::ffff:1.2.3.4]:258", "[::ffff:5.6.7.8]:80"].map(|it| it.parse().unwrap());
        assert_eq!(
            header(client, public)[12..],
            [0x21, 0x11, 0, 12, 1, 2, 3, 4, 5, 6, 7, 8, 1, 2, 0, 80]
        );
    }

    #[tokio::test]
    async fn only_a_standby_with_the_key_passes_an_address_and_a_replay_does_not() {
        let key = Key::new("right");
        let accept = async |mut peer: TcpStream| {
            key.recognise(&mut peer).await?;
            key.receive(&mut peer).await
        };
        for (text, expected) in [("right", Some(b"header".to_vec())), ("wrong", None)] {
            let ((mut standby, holder), known) = (pair().await, Key::new(text));
            let (_, received) =
                tokio::join!(known.pass_on(&mut standby, b"header"), accept(holder));
            assert_eq!(received.ok(), expected);
        }

        let (mut standby, mut listener) = pair().await;
        listener
            .write_all(&[&MAGIC[..], &[0; CHALLENGE_BYTES]].concat())
            .await
            .unwrap();
        key.pass_on(&mut standby, b"header").await.unwrap();
        drop(standby);
        let (mut replaying, holder) = pair().await;
        tokio::io::copy(&mut listener, &mut replaying)
            .await
            .unwrap();
        assert!(
            accept(holder)
                .await
                .unwrap_err()
                .to_string()
                .contains("lacks the key")
        );
    }
}
