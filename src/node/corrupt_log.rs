//! Replaces a log that cannot be opened, because it is corrupt.
//!
//! The node records the log's vote and last entry as promises, sets the log aside, and begins an
//! empty one. The state stays, so the leader only resends the entries that the state lacks. Until
//! then the node votes as if it still had its log.

use super::{Fault, context::NodeContext};
use crate::{
    raft,
    storage::{
        StorageError,
        wal::{LogEnd, corruption},
    },
};

impl NodeContext {
    /// Orders a new log if `error` is corruption of the log, and other members have its entries.
    pub(super) async fn replace_corrupt_log(&self, error: StorageError) -> Result<(), Fault> {
        let (Some((path, why)), Some(identity)) = (corruption(&error), self.identity()) else {
            return Err(error.into());
        };
        let found = self.in_data_dir(move |dir| {
            let has_others = raft::remembers_others(&dir.promises_path(), identity.node);
            LogEnd::find(&dir.wal_dir()).map(|end| (end, has_others))
        });
        let (end @ LogEnd { vote: Some(_), .. }, true) = found.await? else {
            return Err(error.into());
        };

        // IMPORTANT: a majority without this node has all committed entries. And an outage of
        // shared storage fails the reads of all members at once.
        let needs_majority = !end.is_certain || matches!(error, StorageError::Io { .. });
        if needs_majority && !Box::pin(self.are_others_healthy(identity)).await {
            return Err(Fault::Failed(format!(
                "the log file {} is corrupt: {why}. This node can fetch a new log only while the \
                 other members form a healthy majority, because it may have lost its vote or its \
                 last entries. First start the other members, then this node. If a majority of the \
                 servers is lost for good, use `dos-cluster recover`",
                path.display()
            )));
        }

        let ordered = self.in_data_dir(move |dir| {
            raft::give_up_log(&dir.promises_path(), identity.node, end)?;
            dir.order_new_log(end.vote).map(|()| dir.set_aside_dir())
        });
        let kept = ordered.await?;
        tracing::error!(
            file = %path.display(),
            why,
            kept = %kept.display(),
            "the log is corrupt; this node sets it aside, and the leader resends its entries"
        );
        Ok(())
    }
}
