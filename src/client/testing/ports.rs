//! Ports for fake nodes that stay theirs over restarts.

use std::{collections::BTreeSet, net::TcpListener, ops::Range};

use crate::env::sync::Mutex;

/// Below the range from which the system takes ports for outgoing connections, so that nobody gets the port while a node is down.
const PORTS: Range<u16> = 12_000..32_000;

static PORTS_TAKEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns a loopback address on which nobody listens, and which nobody else in this process gets.
pub(super) fn free_address() -> String {
    let mut taken = PORTS_TAKEN.lock();
    let span = PORTS.end - PORTS.start;
    // Test processes that run at the same time start at different ports.
    let first = std::process::id().wrapping_mul(7919);
    for attempt in 0..u32::from(span) {
        let place = first.wrapping_add(attempt) % u32::from(span);
        let port = PORTS.start + u16::try_from(place).unwrap();
        if !taken.contains(&port) && TcpListener::bind(("127.0.0.1", port)).is_ok() {
            taken.insert(port);
            return format!("127.0.0.1:{port}");
        }
    }
    panic!("no free port in {PORTS:?}");
}
