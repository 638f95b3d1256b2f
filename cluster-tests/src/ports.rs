//! Ports that stay a node's own over restarts, although other tests run in other processes.
//!
//! A TCP port is locked by binding the UDP port of the same number, as `dos-cluster dev` does. Unlike a lock file, that works between
//! users, and leaves nothing behind.

use std::{
    collections::VecDeque,
    hash::{BuildHasher, RandomState},
    net::{TcpListener, UdpSocket},
    ops::Range,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use crate::eventually;

/// Below the range that the system takes ports of outgoing connections from: while a node is down nobody gets its port.
const RANGE: Range<u16> = 12_000..32_000;

/// The ports of the three nodes whose data directories are kept in `compat/data`, and of two
/// spares. They are fixed, because the stored membership and the recorded commands name them.
const STORED: Range<u16> = 25_001..25_036;

/// `cargo test` runs all tests in one process, which would run out of files if it kept every lock.
const LOCKS_MAX: usize = 512;

/// The locks of this process, the newest first.
static LOCKS: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());

fn lock(port: u16) -> Option<UdpSocket> {
    UdpSocket::bind(("127.0.0.1", port)).ok()
}

/// Waits until nobody else uses the ports of the stored nodes, and returns their locks.
pub(crate) async fn lock_stored() -> Vec<UdpSocket> {
    let what = "the ports of the stored nodes are free";
    eventually(what, Duration::from_secs(300), async || {
        STORED
            .map(|port| lock(port).ok_or_else(|| format!("{port} is locked")))
            .collect()
    })
    .await
}

/// The loopback address of a stored node with this port.
///
/// # Panics
/// If [`lock_stored`] does not lock the port. Another test could then take it as a free one.
pub(crate) fn stored_address(port: u16) -> String {
    assert!(
        STORED.contains(&port),
        "port {port} is not reserved for stored nodes: widen {STORED:?}"
    );
    format!("127.0.0.1:{port}")
}

/// A loopback address that nobody listens on, and that no other test gets.
#[must_use]
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_run(1))
}

/// The first of `count` ports in a row that nobody listens on, and that no other test gets.
///
/// # Panics
/// When a thousand tries find none.
#[must_use]
pub fn free_run(count: u16) -> u16 {
    let is_free = |port| !STORED.contains(&port) && TcpListener::bind(("127.0.0.1", port)).is_ok();
    let span = u64::from(RANGE.end - RANGE.start - count);
    for attempt in 0..1000 {
        let first =
            RANGE.start + u16::try_from(RandomState::new().hash_one(attempt) % span).unwrap();
        let run = (first..first + count).map(|port| lock(port).filter(|_| is_free(port)));
        if let Some(run) = run.collect::<Option<Vec<_>>>() {
            let mut locks = LOCKS.lock().unwrap_or_else(PoisonError::into_inner);
            run.into_iter().for_each(|lock| locks.push_front(lock));
            locks.truncate(LOCKS_MAX);
            return first;
        }
    }
    panic!("no {count} free ports in a row in {RANGE:?}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_stay_locked_while_nothing_listens() {
        let first = free_run(4);
        assert!((first..first + 4).all(|port| lock(port).is_none()));
    }
}
