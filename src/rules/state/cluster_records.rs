//! Records of the cluster as a whole: revoked certificates, and the times of backups.
//!
//! These records are changed and stored like those of jobs, under numbers that no job reaches.

use super::State;
use crate::domain::JobId;
use crate::pb::BackupTimes;
pub(crate) use crate::pb::stored_cluster_record::Record as ClusterRecord;

impl ClusterRecord {
    /// The number of the backups' record, and the smallest of all.
    pub(crate) const BACKUPS: JobId = JobId(1 << 63);

    /// The number of the `nth` revocation, from 0.
    pub(in crate::rules) fn revocation(nth: usize) -> JobId {
        JobId(Self::BACKUPS.0 + 1 + nth as u64)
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

    pub(crate) fn put_cluster_record(&mut self, id: JobId, record: ClusterRecord) {
        if let ClusterRecord::Revoked(serial) = &record {
            self.revoked.insert(serial.clone());
        }
        self.cluster_records.insert(id, record);
    }
}
