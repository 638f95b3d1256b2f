//! Refuses a rewind whose failure can be foreseen. The program is stopped only when the rewind is finished.

use super::{Keeper, ROUND_EVERY, space};
use crate::{
    codec::ops::fold::Usage,
    domain::{ByteSize, JournalId},
    env::time::{self, Duration, Instant},
};

/// The size of the files and the hosts' free space are reported apart, so after a removal they do not add up for a moment.
const REPORTED_WITHIN: Duration = Duration::from_secs(3);
/// What a host needs beside the files.
const BUFFER_BYTES: u64 = 8 << 20;

impl Keeper {
    /// Whether the program can start on these files, whose restore also writes `removed_bytes` for a while.
    pub(super) async fn check_rewind(
        &self,
        id: JournalId,
        files: &Usage,
        removed_bytes: u64,
    ) -> Result<(), String> {
        if files.is_being_imported() {
            return Err("its import was not finished then; choose a later state".into());
        }
        let began = Instant::now();
        while let Some((host, lacking)) = self.short_host(id, files.files_bytes + removed_bytes) {
            if began.elapsed() >= REPORTED_WITHIN {
                let lacking = ByteSize(lacking.next_multiple_of(1 << 20));
                return Err(format!(
                    "{host} cannot hold those files: free {lacking} on its disk, or stop `run` there"
                ));
            }
            time::sleep(ROUND_EVERY).await;
        }
        space::check_not_full(&self.active)
    }

    /// A live host that cannot hold the files even without its present copy, and what it lacks.
    fn short_host(&self, id: JournalId, bytes: u64) -> Option<(String, u64)> {
        let now = self.context.now();
        let state = self.view().read();
        let (history, mut lease) = (
            state.history(id)?,
            state.lease(state.journal_by_id(id)?.owner)?.clone(),
        );
        let needed =
            bytes.checked_sub(history.size.bytes + history.size.bytes / 64)? + BUFFER_BYTES;
        lease.drop_silent(now);
        lease.standbys.extend(
            lease
                .holder
                .filter(|it| it.seen_unix_ms.saturating_add(it.lease_ms) >= now),
        );
        let mut live = history
            .timeline
            .hosts
            .iter()
            .filter(|it| lease.standbys.iter().any(|runner| runner.host == it.host));
        live.find(|it| it.free_bytes < needed)
            .map(|it| (it.host.clone(), needed - it.free_bytes))
    }
}
