//! The certificates with which clients connect to a node, so that those near their end can be reported.

use std::collections::BTreeMap;

use super::Certificate;

const CLIENTS_MAX: usize = 4096;
/// A client that has left is remembered for so long, because a backup comes once a day.
const REMEMBERED_FOR_S: u64 = 26 * 3600;

/// By role and name: the certificate of the last handshake, and when such a client was last connected. Connections from before a renewal
/// may stay open until their certificate expires, and do not count.
#[derive(Debug, Default)]
pub(super) struct Clients(BTreeMap<String, (Certificate, u64)>);

fn key(certificate: &Certificate) -> String {
    format!("{} {}", certificate.subject, certificate.name)
}

impl Clients {
    pub(super) fn note_handshake(&mut self, certificate: &Certificate, now_s: u64) {
        self.0
            .insert(key(certificate), (certificate.clone(), now_s));
        if self.0.len() > CLIENTS_MAX {
            let last_to_end = self
                .0
                .values()
                .map(|(it, _)| it)
                .max_by_key(|it| it.expires_unix_s)
                .map(key);
            self.0.remove(&last_to_end.unwrap_or_default());
        }
    }

    /// Notes which certificates the open connections have.
    pub(super) fn note_open(&mut self, certificate: &Certificate, now_s: u64) {
        if certificate.renew_unix_s < now_s
            && let Some((_, seen_s)) = self
                .0
                .get_mut(&key(certificate))
                .filter(|(it, _)| it.serial == certificate.serial)
        {
            *seen_s = now_s;
        }
    }

    /// Those that were still in use when they needed renewal.
    pub(super) fn due(&mut self, now_s: u64) -> impl Iterator<Item = &Certificate> {
        self.0
            .retain(|_, (it, _)| now_s < it.expires_unix_s.saturating_add(REMEMBERED_FOR_S));
        let due = self.0.values().filter(move |(it, seen_s)| {
            it.renew_unix_s < *seen_s && now_s < seen_s + REMEMBERED_FOR_S
        });
        due.map(|(it, _)| it)
    }
}
