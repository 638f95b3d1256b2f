//! The audit log: one line with who, from where, what and the outcome.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use crate::{
    codec::wire::detail_of,
    env::{sync::Mutex, time::Instant, tls::Peer},
    pb::Effect,
};

/// In each period, so many refusals are logged for one certificate at one address, and so many for all.
const PERIOD: Duration = Duration::from_secs(10);
const OF_ONE_MAX: u32 = 10;
const OF_ALL_MAX: u32 = 100;
/// Longest text in a line, in characters: callers choose much of it.
const TEXT_MAX: usize = 1000;

macro_rules! audit {
    ($level:ident, $peer:expr, $what:expr, $outcome:expr, $why:expr) => {{
        let certificate = $peer.certificate.as_ref();
        tracing::$level!(
            target: "dos_cluster::audit",
            who = certificate.map_or("anonymous".to_owned(), |known| known.subject.to_string()),
            name = certificate.map(|known| known.name.as_str()),
            serial = certificate.map(|known| known.serial.as_str()),
            from = $peer.address.map(|address| address.to_string()),
            what = shortened($what),
            outcome = $outcome,
            why = $why.map(shortened),
            "audit"
        );
    }};
}

pub(super) fn shortened(text: &str) -> &str {
    text.char_indices()
        .nth(TEXT_MAX)
        .map_or(text, |(end, _)| &text[..end])
}

/// A call that is logged when this is dropped, also if its caller has left before the answer.
#[derive(Debug)]
pub(super) struct Audited {
    peer: Arc<Peer>,
    what: String,
    status: Option<tonic::Status>,
}

impl Audited {
    pub(super) fn new(peer: Arc<Peer>, what: String) -> Self {
        Self {
            peer,
            what,
            status: None,
        }
    }

    /// Takes the outcome from an answer's headers or trailers.
    pub(super) fn note(&mut self, headers: &http::HeaderMap) {
        self.status = tonic::Status::from_header_map(headers);
    }
}

impl Drop for Audited {
    fn drop(&mut self) {
        let (outcome, why) = match &self.status {
            None => ("unknown", Some("the caller left before the answer")),
            Some(status) if status.code() == tonic::Code::Ok => ("done", None),
            Some(status) => match detail_of(status).map(|detail| detail.effect()) {
                Some(Effect::Unknown) => ("unknown", Some(status.message())),
                _ => ("failed", Some(status.message())),
            },
        };
        audit!(info, self.peer, &self.what, outcome, why);
    }
}

/// Logs refusals, at a bounded rate.
#[derive(Debug, Default)]
pub(in crate::node) struct Refusals(Mutex<Period>);

#[derive(Debug, Default)]
struct Period {
    since: Option<Instant>,
    logged: BTreeMap<(Option<IpAddr>, Option<String>), u32>,
    suppressed: u64,
}

impl Refusals {
    pub(in crate::node) fn log(&self, peer: &Peer, what: &str, why: &str) {
        let source = (
            peer.address.map(|address| address.ip()),
            peer.certificate.as_ref().map(|known| known.serial.clone()),
        );
        let mut period = self.0.lock();
        period.since.get_or_insert_with(Instant::now);
        if period.logged.get(&source) >= Some(&OF_ONE_MAX)
            || period.logged.values().sum::<u32>() >= OF_ALL_MAX
        {
            period.suppressed += 1;
            return;
        }
        *period.logged.entry(source).or_default() += 1;
        audit!(warn, peer, what, "refused", Some(why));
    }

    /// Ends a period that is over.
    pub(super) fn report_suppressed(&self) {
        let mut period = self.0.lock();
        if period.since.is_some_and(|since| since.elapsed() >= PERIOD) {
            let Period { suppressed, .. } = std::mem::take(&mut *period);
            if suppressed > 0 {
                tracing::warn!(target: "dos_cluster::audit", suppressed, "audit: more was refused than is logged");
            }
        }
    }
}
