//! `--max-size`, and how near the files are to it. The volume [counts them](super::volume).

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use crate::env::{sync::Mutex, time::Instant};

/// Many programs remove what they could not finish, so a refusal counts for a while even if there is room again.
const REFUSAL_COUNTS_FOR: Duration = Duration::from_secs(15);
/// With more room, a refusal was that of one large request.
const FULL_BELOW_BYTES: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct SizeLimit {
    bytes_max: AtomicU64,
    used_bytes: AtomicU64,
    /// When a change was last refused, and the free bytes then.
    refused: Mutex<Option<(Instant, u64)>>,
}

impl SizeLimit {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max: bytes_max.into(),
            ..Self::default()
        }
    }

    pub(crate) fn set(&self, bytes_max: u64) {
        if self.bytes_max.swap(bytes_max, Relaxed) < bytes_max {
            *self.refused.lock() = None;
        }
    }

    pub(super) fn bytes_max(&self) -> u64 {
        self.bytes_max.load(Relaxed)
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Relaxed)
    }

    pub(super) fn set_used(&self, bytes: u64) {
        self.used_bytes.store(bytes, Relaxed);
    }

    fn free_bytes(&self) -> u64 {
        self.bytes_max().saturating_sub(self.used_bytes())
    }

    pub(super) fn note_refusal(&self) {
        *self.refused.lock() = Some((Instant::now(), self.free_bytes()));
    }

    /// Whether a change was refused lately, or would be refused again.
    pub(super) fn is_full(&self) -> bool {
        let is_full = |(at, free): (Instant, u64)| {
            at.elapsed() < REFUSAL_COUNTS_FOR || self.free_bytes() <= free.min(FULL_BELOW_BYTES)
        };
        let mut refused = self.refused.lock();
        *refused = refused.filter(|it| is_full(*it));
        refused.is_some()
    }
}
