//! Records that a backup was made, or restored as a test.

use super::Outcome;
use crate::{
    domain::wire::message,
    pb,
    rules::{State, StoreChange, state::ClusterRecord},
};

/// Records a backup, for `status` and the metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordBackup {
    /// When the backup was taken, in milliseconds since 1970.
    pub taken_unix_ms: u64,
    /// Whether all its workers were restored from it.
    pub restored: bool,
    /// The command's date. A backup from the future would hide for as long that no more are made.
    pub at_unix_ms: u64,
}

impl State {
    pub(in crate::rules) fn record_backup(
        &mut self,
        record: &RecordBackup,
        changes: &mut Vec<StoreChange>,
    ) -> Outcome {
        let mut times = self.backups();
        let taken = Some(record.taken_unix_ms.min(record.at_unix_ms));
        times.newest_unix_ms = times.newest_unix_ms.max(taken);
        if record.restored {
            times.restored_unix_ms = times.restored_unix_ms.max(taken);
        }
        self.put_cluster_record(ClusterRecord::BACKUPS, ClusterRecord::Backups(times));
        changes.push(StoreChange::Job(ClusterRecord::BACKUPS));
        Outcome::Recorded
    }
}

message! { RecordBackup = pb::RecordBackup { taken_unix_ms, restored, at_unix_ms } }
