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
const KNOWN_NAMES: &str = "DOS_KNOWN_NAMES";
/// Most addresses in that variable, whose length the kernel limits.
const INHERITED_MAX: usize = 256;

static NAMES: Mutex<BTreeMap<String, watch::Sender<Name>>> = Mutex::new(BTreeMap::new());

#[derive(Debug, Default)]
struct Name {
    is_asked: bool,
    /// The uptime at which the last lookup began.
    asked_at: Duration,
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
    let wait = match &*name.borrow() {
        it if it.addresses.is_empty() => within,
        it => within.min(FRESH_WITHIN.saturating_sub(time::uptime().saturating_sub(it.asked_at))),
    };
    // What is known after the wait decides.
    time::timeout(wait, name.wait_for(|it| !it.is_asked))
        .await
        .ok();
    let Name {
        is_asked,
        addresses,
        failure,
        ..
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

/// The name and the value of an environment variable with all that this process has looked up. A `dos-cluster` that is started with it
/// uses those addresses until DNS answers, and so reaches the servers while DNS is away.
#[must_use]
pub fn known_names() -> (&'static str, String) {
    let names = NAMES.lock();
    let known = names.iter().flat_map(|(authority, name)| {
        let addresses = name.borrow().addresses.clone();
        addresses
            .into_iter()
            .map(move |address| format!("{authority}={address}"))
    });
    (
        KNOWN_NAMES,
        known.take(INHERITED_MAX).collect::<Vec<_>>().join(","),
    )
}

fn inherited(authority: &str) -> Vec<SocketAddr> {
    let known = std::env::var(KNOWN_NAMES).unwrap_or_default();
    known
        .split(',')
        .filter_map(|it| it.strip_prefix(authority)?.strip_prefix('=')?.parse().ok())
        .collect()
}

/// The addresses of `host:port`, as far as they are known without a lookup.
#[cfg(feature = "cli")]
pub(super) fn cached(authority: &str) -> Vec<SocketAddr> {
    let known = || Some(NAMES.lock().get(authority)?.borrow().addresses.clone());
    authority
        .parse()
        .ok()
        .map(|it| vec![it])
        .or_else(known)
        .unwrap_or_default()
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
    let name = names.entry(authority.to_owned()).or_insert_with(|| {
        watch::Sender::new(Name {
            addresses: inherited(authority),
            ..Name::default()
        })
    });
    if name.send_if_modified(|it| !std::mem::replace(&mut it.is_asked, true)) {
        name.send_modify(|it| it.asked_at = time::uptime());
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
