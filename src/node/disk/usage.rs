//! What takes the space of a data directory.

use std::{io, path::Path};

use crate::{
    env::fs,
    pb::DiskParts,
    storage::identity::parts::{self, RESERVE},
};

/// The bytes of each part. The log, the state and the snapshots share files, which count for the state if it has them.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage(DiskParts);

impl Usage {
    /// Blocks while the disk does.
    pub(super) fn measure(dir: &Path) -> io::Result<Self> {
        let [snapshots, state, log] = parts::of(dir);
        // A part with a disk of its own has a reserve too.
        let reserves = [dir, &state, &log].map(|it| it.join(RESERVE));
        let paths = [&reserves[..], &[state, log, snapshots, dir.to_owned()]].concat();
        let taken = fs::taken_by_each(&paths)?;
        Ok(Self(DiskParts {
            reserve_bytes: taken[..3].iter().sum(),
            jobs_bytes: 0,
            state_bytes: taken[3],
            log_bytes: taken[4],
            snapshots_bytes: taken[5],
            other_bytes: taken[6],
        }))
    }

    pub(super) fn bytes(self) -> u64 {
        self.0.total_bytes()
    }

    /// Sets the jobs' bytes apart from the rest of the state. The newest of them may be only in the log yet.
    pub(super) fn with_jobs(self, bytes: u64) -> DiskParts {
        let jobs_bytes = bytes.min(self.0.state_bytes);
        DiskParts {
            jobs_bytes,
            state_bytes: self.0.state_bytes - jobs_bytes,
            ..self.0
        }
    }
}
