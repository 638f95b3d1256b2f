//! Replays the ops journal of a legacy worker, from the beginning, into files named like the last part of their paths.
//!
//! Works like the original's `journal-dump.py`, but for its faults: that wrote wherever a path led, over whatever was there.

use std::path::Path;

use bytes::Bytes;

use super::{check::ids_in, family::Family, steps::CHECKPOINT_IDS};
use crate::{
    client::{
        ClientError,
        local_journal::{RecordsError, read_records, replay_error},
        replay::{Applied, PathMap, ReplayError, Replayer},
        restore::report::{REFUSED_MAX, RefusalReason, RefusedPath},
    },
    codec::ops::{Op, OpRecord, Record},
    domain::Offset,
    env::fs,
};

const LOCAL_KEYS: &[u8] = b"local-keys";
/// Suffixes of event logs and journals: these files are made from their own journals, not from operations.
const NOT_FROM_OPS: [&[u8]; 3] = [b"evlog", b"evlog.journal", b"journal"];

/// What the replay of an ops journal has come across.
#[derive(Debug, Default)]
pub(super) struct OpsReplay {
    pub(super) records: u64,
    pub(super) unknown_records: u64,
    /// Paths of this worker's files that no file can have.
    pub(super) refused: Vec<RefusedPath>,
    /// Paths of other files, such as the rotation history in the worker's working directory.
    pub(super) skipped: Vec<RefusedPath>,
    /// Offset of the last record that removed a file; an orderly shutdown of the worker removes them.
    pub(super) removed_at: Option<Offset>,
    /// The checkpoint with which the last run began, if it followed a clean shutdown.
    pub(super) first_id: Option<u64>,
}

/// Replays the journal at `path`, which has `length` bytes and no torn end, into the directory `files`. Calls `done` with the
/// offsets reached. Syncs nothing.
pub(super) fn replay(
    family: &Family,
    path: &Path,
    length: u64,
    files: &Path,
    done: impl Fn(u64),
) -> Result<OpsReplay, ClientError> {
    let file = fs::open(path).map_err(|e| ClientError::local("open", path, e))?;
    let mut replay = Replay {
        family,
        replayer: Replayer::into_new_files(PathMap::new(files.to_owned())),
        files,
        local_keys: 0,
        is_shut_down: false,
        replayed: OpsReplay::default(),
    };
    let failed = |error| match error {
        RecordsError::Read(e) => ClientError::local("read", path, e),
        RecordsError::Malformed(source) => ClientError::MalformedJournal {
            journal: family.ops.clone(),
            source,
        },
    };
    let each = |record| {
        replay.replayed.records += 1;
        match record {
            Record::Unknown(_) => {
                replay.replayed.unknown_records += 1;
                Ok(())
            }
            Record::Op { offset, record } => {
                done(offset);
                replay.apply(offset, record)
            }
        }
    };
    read_records(&file, length, each, failed)?;
    let finished = replay.replayer.finish_unsynced();
    finished.map_err(|error| replay_error(files, error))?;
    Ok(replay.replayed)
}

struct Replay<'a> {
    family: &'a Family,
    replayer: Replayer,
    files: &'a Path,
    /// Length of `.local-keys` so far, in bytes.
    local_keys: u64,
    /// Whether `.checkpoint_ids` was removed, and not written since.
    is_shut_down: bool,
    replayed: OpsReplay,
}

impl Replay<'_> {
    fn apply(&mut self, offset: u64, record: OpRecord) -> Result<(), ClientError> {
        let path = record.op.path().clone();
        // Only the file name counts: the worker may have had another directory at that time.
        let at = path
            .iter()
            .rposition(|byte| *byte == b'/')
            .map_or(0, |slash| slash + 1);
        let name = path.slice(at..);
        let Some(suffix) = self.family.suffix(&name) else {
            let why = RefusalReason::NotThisWorkers;
            name_path(&mut self.replayed.skipped, self.family, &path, offset, why);
            return Ok(());
        };
        if NOT_FROM_OPS.contains(&suffix) {
            return Ok(());
        }
        if suffix == CHECKPOINT_IDS.as_bytes() {
            self.follow_runs(&record.op);
        }
        let is_keys =
            suffix == LOCAL_KEYS && name.len() == self.family.prefix.len() + 1 + suffix.len();
        let record = OpRecord {
            op: self.renamed(record.op, name, is_keys),
            ..record
        };
        let why = match self.replayer.apply(offset, &record) {
            Ok(Applied::Removed) => {
                self.replayed.removed_at = Some(Offset(offset));
                return Ok(());
            }
            Ok(_) => return Ok(()),
            Err(ReplayError::RefusedPath { rule, .. }) => RefusalReason::Path(rule),
            Err(error @ ReplayError::RefusedRange { .. }) => {
                RefusalReason::Range(error.to_string())
            }
            Err(error) => return Err(replay_error(self.files, error)),
        };
        name_path(&mut self.replayed.refused, self.family, &path, offset, why);
        Ok(())
    }

    /// Notes where a run begins, by an operation on `.checkpoint_ids`.
    fn follow_runs(&mut self, op: &Op) {
        match op {
            Op::Remove { .. } => self.is_shut_down = true,
            Op::WriteV { data, .. } if self.is_shut_down => {
                self.is_shut_down = false;
                self.replayed.first_id = ids_in(data).map(|it| it.complete);
            }
            Op::WriteV { .. } | Op::SetLength { .. } => {}
        }
    }

    /// The same operation on the file of that name below the directory.
    fn renamed(&mut self, op: Op, path: Bytes, is_keys: bool) -> Op {
        match op {
            Op::SetLength { length, .. } => {
                if is_keys {
                    self.local_keys = length;
                }
                Op::SetLength { path, length }
            }
            Op::WriteV { offset, data, .. } => {
                // IMPORTANT: the worker only appends to this file. But after a recovery it records a stale offset, usually 0,
                // which would overwrite old keys with new ones.
                let offset = if is_keys { self.local_keys } else { offset };
                if is_keys {
                    self.local_keys = self.local_keys.saturating_add(data.len() as u64);
                }
                Op::WriteV { offset, path, data }
            }
            Op::Remove { .. } => {
                if is_keys {
                    self.local_keys = 0;
                }
                Op::Remove { path }
            }
        }
    }
}

/// Records a refused path once, with the number of its records.
fn name_path(
    named: &mut Vec<RefusedPath>,
    family: &Family,
    path: &Bytes,
    offset: u64,
    why: RefusalReason,
) {
    let path = String::from_utf8_lossy(path).into_owned();
    if let Some(known) = named.iter_mut().find(|known| known.path == path) {
        known.records += 1;
    } else if named.len() < REFUSED_MAX {
        named.push(RefusedPath {
            journal: family.ops.clone(),
            path,
            offset: Offset(offset),
            why,
            records: 1,
        });
    }
}
