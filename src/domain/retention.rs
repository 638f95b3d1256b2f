//! How long a job keeps its earlier checkpoints, and the bytes of retired workers.

use super::limits::CHECKPOINTS_PER_WORKER_MAX;
use crate::pb;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// How long a job keeps its earlier checkpoints, and the bytes of retired workers.
///
/// It counts for checkpoints before the recovery line only: the line itself, and what is newer, is always there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Most checkpoints before the recovery line that each worker keeps.
    pub checkpoints: u32,
    /// How old they may become, in milliseconds; and how long the bytes of a retired worker stay.
    pub time_ms: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            checkpoints: 10,
            time_ms: DAY_MS,
        }
    }
}

impl Retention {
    /// As many as there is room for, however old: what jobs had before this could be set.
    #[expect(clippy::cast_possible_truncation, reason = "it is 1,024")]
    pub const ALL: Self = Self {
        checkpoints: CHECKPOINTS_PER_WORKER_MAX as u32,
        time_ms: u64::MAX,
    };

    /// When something from `since_unix_ms` goes, in milliseconds since 1970; `None`: never.
    #[must_use]
    pub fn end(self, since_unix_ms: u64) -> Option<u64> {
        since_unix_ms.checked_add(self.time_ms)
    }
}

impl From<Retention> for pb::Retention {
    fn from(retention: Retention) -> Self {
        Self {
            checkpoints: retention.checkpoints,
            time_ms: retention.time_ms,
        }
    }
}

impl From<pb::Retention> for Retention {
    fn from(retention: pb::Retention) -> Self {
        Self {
            checkpoints: retention.checkpoints,
            time_ms: retention.time_ms,
        }
    }
}
