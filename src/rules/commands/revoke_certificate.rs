//! Revokes a certificate.

use super::Outcome;
use crate::{
    domain::{Rejected, limits::REVOKED_MAX, rejected::what, wire::CodecError},
    pb,
    rules::{State, StoreChange, state::ClusterRecord},
};

/// Revokes a certificate for good.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RevokeCertificate {
    /// Its serial number: 1 to 64 lowercase hexadecimal digits.
    pub serial: String,
}

impl State {
    pub(crate) fn revoke_certificate(
        &mut self,
        revoke: &RevokeCertificate,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        if !self.is_revoked(&revoke.serial) {
            let count = self.revoked().len();
            if count >= REVOKED_MAX {
                return Err(Rejected::TooMany {
                    what: what::REVOKED,
                    count_max: REVOKED_MAX as u64,
                });
            }
            let id = ClusterRecord::revocation(count);
            self.put_cluster_record(id, ClusterRecord::Revoked(revoke.serial.clone()));
            changes.push(StoreChange::Job(id));
        }
        Ok(Outcome::Recorded)
    }
}

impl From<RevokeCertificate> for pb::RevokeCertificate {
    fn from(RevokeCertificate { serial }: RevokeCertificate) -> Self {
        Self { serial }
    }
}

impl TryFrom<pb::RevokeCertificate> for RevokeCertificate {
    type Error = CodecError;
    fn try_from(
        pb::RevokeCertificate { serial }: pb::RevokeCertificate,
    ) -> Result<Self, CodecError> {
        let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if !(1..=64).contains(&serial.len()) || !serial.bytes().all(is_digit) {
            let why = "it must be 1 to 64 lowercase hexadecimal digits";
            return Err(CodecError::field("serial", why));
        }
        Ok(Self { serial })
    }
}
