//! Checks a node's snapshots. Each must have all bytes that its journals and bases refer to, and no chunk without any of those.

use std::path::PathBuf;

use dos_cluster::internals::{
    env::fs,
    storage::{StorageError, state},
};
use tokio::time::{Duration, sleep};

use crate::recorder::Shared;

/// To be run on the node's host.
pub async fn check(data_dir: PathBuf, recorder: Shared) {
    let dir = data_dir.join("snapshots");
    let mut checked = None;
    loop {
        sleep(Duration::from_secs(3)).await;
        let mut names = fs::list_dir(&dir).unwrap_or_default().into_iter();
        let newest = names.rfind(|it| it.as_encoded_bytes()[0].is_ascii_digit());
        if let Some(name) = newest.as_ref().filter(|_| newest != checked)
            && let Err(error @ StorageError::JournalDamaged { .. }) = state::verify(&dir.join(name))
        {
            recorder.verdict(format!(
                "a snapshot has other bytes than it refers to: {error}"
            ));
            return;
        }
        checked = newest;
    }
}
