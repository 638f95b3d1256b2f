//! Looks names up. A lookup may take longer than an attempt to connect: a lost query costs 5 s. So it goes on when its caller gives up,
//! and the last answer is used while the next is slow.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs},
    time::Duration,
};

use tokio::sync::watch;

use crate::env::{sync::Mutex, time};

/// Most addresses of a name that are tried.
const ADDRESSES_MAX: usize = 64;
/// Most names whose answers are kept.
const NAMES_MAX: usize = 1024;
/// How long a new answer is waited for when there is an old one.
const FRESH_WITHIN: Duration = Duration::from_millis(200);

static NAMES: Mutex<BTreeMap<String, watch::Sender<Name>>> = Mutex::new(BTreeMap::new());

#[derive(Debug, Default)]
struct Name {
    is_asked: bool,
    addresses: Vec<SocketAddr>,
    /// Why the last lookup has failed, if it has.
    failure: Option<String>,
}

/// The addresses of `host:port`. Fails, naming DNS, if none are known after `within`.
pub(super) async fn resolve(authority: &str, within: Duration) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = authority.parse() {
        return Ok(vec![address]);
    }
    let mut name = ask(authority)?;
    let wait = if name.borrow().addresses.is_empty() {
        within
    } else {
        within.min(FRESH_WITHIN)
    };
    // What is known after the wait decides.
    time::timeout(wait, name.wait_for(|it| !it.is_asked))
        .await
        .ok();
    let Name {
        is_asked,
        addresses,
        failure,
    } = &*name.borrow();
    let host = crate::env::tls::host_of(authority);
    match failure {
        _ if !addresses.is_empty() => Ok(addresses.clone()),
        Some(why) => Err(io::Error::other(format!(
            "DNS has no address for {host}: {why}"
        ))),
        None if *is_asked => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            unanswered(authority),
        )),
        None => Err(io::Error::other(format!("DNS has no address for {host}"))),
    }
}

pub(super) fn is_known(authority: &str) -> bool {
    NAMES
        .lock()
        .get(authority)
        .is_some_and(|it| !it.borrow().addresses.is_empty())
}

pub(super) fn is_awaited(authority: &str) -> bool {
    NAMES
        .lock()
        .get(authority)
        .map(watch::Sender::borrow)
        .is_some_and(|it| it.is_asked && it.addresses.is_empty())
}

pub(super) fn unanswered(authority: &str) -> String {
    format!(
        "DNS has not answered for {} yet",
        crate::env::tls::host_of(authority)
    )
}

/// Begins a lookup, unless one is under way. It has a thread of its own, because a runtime would wait for it at its end.
fn ask(authority: &str) -> io::Result<watch::Receiver<Name>> {
    let mut names = NAMES.lock();
    if names.len() >= NAMES_MAX {
        names.retain(|_, name| name.borrow().is_asked);
    }
    let name = names.entry(authority.to_owned()).or_default();
    if name.send_if_modified(|it| !std::mem::replace(&mut it.is_asked, true)) {
        let (sender, authority) = (name.clone(), authority.to_owned());
        let look_up = move || {
            let found = authority.to_socket_addrs();
            sender.send_modify(|name| name.learn(found));
        };
        let started = std::thread::Builder::new()
            .name("dns".into())
            .spawn(look_up);
        started.inspect_err(|_| name.send_modify(|it| it.is_asked = false))?;
    }
    Ok(name.subscribe())
}

impl Name {
    /// A name server that cannot be reached does not take a name away. The C library tells that only by its text.
    fn learn(&mut self, found: io::Result<impl Iterator<Item = SocketAddr>>) {
        self.is_asked = false;
        self.failure = found.as_ref().err().map(ToString::to_string);
        let is_temporary =
            |why: &String| why.contains("Temporary failure") || why.contains("Try again");
        if !self.failure.as_ref().is_some_and(is_temporary) {
            self.addresses = found.into_iter().flatten().take(ADDRESSES_MAX).collect();
        }
    }
}
