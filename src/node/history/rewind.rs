//! Refuses a rewind whose failure can be foreseen. The program is stopped only when the rewind is finished.

use bytes::Bytes;

use super::{Keeper, ROUND_EVERY, space};
use crate::{
    codec::ops::{OpReader, Record},
    domain::{
        ByteSize, JournalId, Offset,
        history::{FORMAT_FILE, NAMES_FILE},
    },
    env::time::{self, Duration, Instant},
};

/// The size of the files and the hosts' free space are reported apart, so after a removal they do not add up for a moment.
const REPORTED_WITHIN: Duration = Duration::from_secs(3);
/// What a host needs beside the files.
const BUFFER_BYTES: u64 = 8 << 20;

/// Finds out from its base whether a volume was still being imported: then it has names, but no format yet.
#[derive(Debug, Default)]
pub(super) struct Creation {
    has_names: bool,
    has_format: bool,
}

impl Creation {
    /// Takes some whole records.
    pub(super) fn note(&mut self, records: Bytes) {
        let mut reader = OpReader::new(0);
        reader.push(records);
        while let Ok(Some(Record::Op { record, .. })) = reader.next_record() {
            self.has_names |= record.op.path() == NAMES_FILE;
            self.has_format |= record.op.path() == FORMAT_FILE;
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        match self.has_names && !self.has_format {
            true => Err("its import was not finished then; choose a later state".into()),
            false => Ok(()),
        }
    }
}

impl Keeper {
    /// Whether the servers have space for the files at an offset, and for the rewind that would undo this one.
    pub(super) fn check_rewind(&self, id: JournalId, at: Offset) -> Result<(), String> {
        let (now, then, is_undo) = {
            let state = self.view().read();
            let Some((journal, history)) = state.journal_by_id(id).zip(state.history(id)) else {
                return Ok(());
            };
            let mut undos = history.timeline.bookmarks.iter().filter(|it| it.is_undo);
            let is_undo = undos.any(|it| {
                it.position == at.0
                    || history
                        .state_at(it.position)
                        .is_some_and(|it| it.own_from == at.0)
            });
            (
                space::files_bytes(journal, history, journal.tail),
                space::files_bytes(journal, history, at),
                is_undo,
            )
        };
        match is_undo {
            // Its space was set aside, so it may use the margin.
            true => space::check_not_full(&self.active),
            false => space::check_lasting(&self.active, then + now),
        }
    }

    /// Whether the program can start on so many bytes of files.
    pub(super) async fn check_restart(&self, id: JournalId, bytes: u64) -> Result<(), String> {
        let began = Instant::now();
        while let Some((host, lacking)) = self.short_host(id, bytes) {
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
