//! Connects to a name that may have several addresses, some of them silent: each gets its share of the time, as in RFC 8305.

use std::{future::Future, io, net::SocketAddr, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::net::TcpStream;

use crate::env::time;

/// How long the addresses tried so far may be silent before the next one is tried beside them.
const NEXT_AFTER: Duration = Duration::from_millis(250);

/// Connects to the first address of `authority` that answers. With a `deadline`, the time for the lookup comes on top of it.
pub(super) async fn connect(authority: &str, deadline: Option<Duration>) -> io::Result<TcpStream> {
    // The lookup ends before the caller's patience, so that the error names DNS. The next attempt gets the answer.
    let addresses =
        super::dns::resolve(authority, deadline.map_or(Duration::MAX, |it| it / 2)).await?;
    match deadline {
        Some(within) => time::timeout(within, first(addresses, within, dial)).await?,
        None => {
            first(
                addresses,
                super::ChannelOptions::default().connect_timeout,
                dial,
            )
            .await
        }
    }
}

async fn dial(address: SocketAddr) -> io::Result<TcpStream> {
    #[expect(clippy::disallowed_methods, reason = "env is the door to the network")]
    let connected = TcpStream::connect(address).await?;
    Ok(connected)
}

/// Tries the addresses in order: the next one as soon as one has failed, or all are silent for a moment.
async fn first<T, A>(
    addresses: Vec<SocketAddr>,
    within: Duration,
    connect: impl Fn(SocketAddr) -> A,
) -> io::Result<T>
where
    A: Future<Output = io::Result<T>>,
{
    let shares = u32::try_from(addresses.len()).unwrap_or(u32::MAX);
    let next_after = NEXT_AFTER.min(within / shares.saturating_add(1));
    let mut untried = addresses.into_iter();
    let mut trying = FuturesUnordered::new();
    let mut failure = io::Error::new(
        io::ErrorKind::NotFound,
        "the host name resolves to no IP address",
    );
    loop {
        trying.extend(untried.next().map(&connect));
        let answer = if untried.len() == 0 {
            trying.next().await
        } else {
            match time::timeout(next_after, trying.next()).await {
                Ok(answer) => answer,
                Err(_) => continue,
            }
        };
        match answer {
            Some(Ok(connected)) => return Ok(connected),
            Some(Err(error)) => failure = error,
            None => return Err(failure),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::time::Instant;

    const WITHIN: Duration = Duration::from_secs(1);

    fn addresses(count: u8) -> Vec<SocketAddr> {
        (1..=count)
            .map(|host| SocketAddr::from(([127, 0, 0, host], 7420)))
            .collect()
    }

    /// Connects to `count` addresses, of which only the last answers, or none; returns when each was tried.
    async fn tried(count: u8, within: Duration, answers: bool) -> (Vec<Duration>, bool) {
        let began = Instant::now();
        let tried = std::cell::RefCell::new(Vec::new());
        let addresses = addresses(count);
        let last = addresses.last().copied();
        let connected = first(addresses, within, |address| {
            tried.borrow_mut().push(began.elapsed());
            async move {
                if answers && Some(address) == last {
                    return Ok(address);
                }
                std::future::pending().await
            }
        });
        let connected = time::timeout(within, connected).await;
        (tried.into_inner(), matches!(connected, Ok(Ok(_))))
    }

    #[tokio::test(start_paused = true)]
    async fn silent_addresses_leave_time_for_the_others() {
        let after = |millis: &[u64]| -> Vec<_> {
            let millis = millis.iter().copied();
            millis.map(Duration::from_millis).collect()
        };
        assert_eq!(tried(3, WITHIN, true).await, (after(&[0, 250, 500]), true));
        let (when, connected) = tried(9, WITHIN, true).await;
        assert!(connected, "however many there are: {when:?}");
        let (when, connected) = tried(2, WITHIN / 5, true).await;
        assert!(connected, "however short the time: {when:?}");
        assert_eq!(tried(2, WITHIN, false).await.0.len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_address_is_tried_at_once_when_one_refuses() {
        let began = Instant::now();
        let refused = |address: SocketAddr| async move {
            match address.ip().to_string().as_str() {
                "127.0.0.3" => Ok(address),
                _ => Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
            }
        };
        let connected = first(addresses(4), WITHIN, refused).await.unwrap();
        assert_eq!(connected, addresses(3)[2]);
        assert_eq!(began.elapsed(), Duration::ZERO);
        let error = first(addresses(2), WITHIN, refused).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        let error = first(Vec::new(), WITHIN, refused).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }

    /// Its queue is full, and nobody takes anything out of it: the system answers no more.
    #[tokio::test]
    async fn a_real_address_that_never_answers_does_not_hide_one_that_does() {
        let full = tokio::net::TcpSocket::new_v4().unwrap();
        full.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let full = full.listen(1).unwrap();
        let silent = full.local_addr().unwrap();
        let mut waiting = Vec::new();
        while let Ok(connected) = time::timeout(Duration::from_millis(300), dial(silent)).await {
            waiting.push(connected.unwrap());
        }
        let there = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let there = there.local_addr().map(|at| (at, there)).unwrap();
        let connected = first(vec![silent, there.0], WITHIN, dial);
        let connected = time::timeout(30 * WITHIN, connected).await;
        assert_eq!(connected.unwrap().unwrap().peer_addr().unwrap(), there.0);
    }
}
