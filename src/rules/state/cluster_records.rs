//! Records of the cluster as a whole: revoked certificates, the times of backups, and the events.
//!
//! These records are changed and stored like those of jobs, under numbers that no job reaches.

use super::State;
use crate::domain::JobId;
pub(crate) use crate::pb::stored_cluster_record::Record as ClusterRecord;
use crate::pb::{BackupTimes, Event};

impl ClusterRecord {
    /// The number of the backups' record, and the smallest of all.
    pub(crate) const BACKUPS: JobId = JobId(1 << 63);

    /// The number of the `nth` revocation, from 0.
    pub(in crate::rules) fn revocation(nth: usize) -> JobId {
        JobId(Self::BACKUPS.0 + 1 + nth as u64)
    }

    pub(in crate::rules) const LISTED_MEMBERS: JobId = JobId(3 << 62);

    /// The number of the event with this id, from 1.
    pub(in crate::rules) fn event(id: u64) -> JobId {
        JobId(Self::LISTED_MEMBERS.0 + id)
    }

    pub(in crate::rules) fn as_event(&self) -> Option<&Event> {
        match self {
            Self::Event(event) => Some(event),
            _ => None,
        }
    }
}

impl State {
    /// Whether the certificate with this serial number, in lowercase hexadecimal, is revoked.
    #[must_use]
    pub fn is_revoked(&self, serial: &str) -> bool {
        self.revoked.contains(serial)
    }

    /// The serial numbers of the revoked certificates. None is ever removed.
    pub fn revoked(&self) -> impl ExactSizeIterator<Item = &str> {
        self.revoked.iter().map(String::as_str)
    }

    /// When the newest backups were taken.
    #[must_use]
    pub fn backups(&self) -> BackupTimes {
        match self.cluster_record(ClusterRecord::BACKUPS) {
            Some(ClusterRecord::Backups(times)) => *times,
            _ => BackupTimes::default(),
        }
    }

    pub(crate) fn cluster_record(&self, id: JobId) -> Option<&ClusterRecord> {
        self.cluster_records.get(&id)
    }

    pub(in crate::rules) fn cluster_records_from(
        &self,
        first: JobId,
    ) -> impl DoubleEndedIterator<Item = &ClusterRecord> {
        self.cluster_records.range(first..).map(|(_, it)| it)
    }

    pub(in crate::rules) fn remove_cluster_record(&mut self, id: JobId) {
        self.cluster_records.remove(&id);
    }

    pub(crate) fn put_cluster_record(&mut self, id: JobId, record: ClusterRecord) {
        if let Some(event) = record.as_event() {
            self.events.include(event);
        }
        if let ClusterRecord::Revoked(serial) = &record {
            self.revoked.insert(serial.clone());
        }
        self.cluster_records.insert(id, record);
    }
}
