//! Reads the log that this node keeps. The next start needs all of it, and a part may stay for
//! weeks if a member is away. Scrubs and repairs both do that.

use crate::{
    env::time::{Duration, Instant},
    node::context::{ActiveNode, NodeContext},
    storage::StorageError,
};

/// Reads all segments but the newest. The log repairs what is found, by a snapshot and a purge.
/// `pause` says how long to rest after reading so many bytes in so much time.
pub(super) async fn run(
    context: &NodeContext,
    active: &std::sync::Arc<ActiveNode>,
    pause: impl Fn(u64, Duration) -> Duration,
) -> Result<(), StorageError> {
    let wal = active.router.group().wal();
    // The newest first, because the purge of a corrupt segment takes all older ones along.
    for sequence in wal.sealed_segments().await?.rev() {
        let began = Instant::now();
        let bytes = wal.check_segment(sequence).await?;
        if !context
            .stays_active(active, pause(bytes, began.elapsed()))
            .await
        {
            break;
        }
    }
    Ok(())
}
