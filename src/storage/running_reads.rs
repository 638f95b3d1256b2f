//! Tells for how long a read of the log or of a snapshot has been waiting for the disk.
//!
//! A leader whose reads hang still commits, but it cannot bring a member up to date.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use crate::env::{sync::Mutex, time::Instant};

/// When each running read has begun, in that order. There is at most one for each thread.
static RUNNING: LazyLock<Mutex<BTreeMap<u64, Instant>>> = LazyLock::new(Mutex::default);

/// Removes a read's entry, also after a panic.
struct Running(u64);

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.lock().remove(&self.0);
    }
}

/// Makes a blocking read of at most a few megabytes.
pub(crate) fn watch<T>(read: impl FnOnce() -> T) -> T {
    let _running = {
        let mut all = RUNNING.lock();
        let id = all.last_key_value().map_or(0, |(id, _)| id + 1);
        all.insert(id, Instant::now());
        Running(id)
    };
    read()
}

/// The age of this process's oldest read that has not returned; zero without one.
pub(crate) fn longest() -> Duration {
    let oldest = RUNNING.lock().first_key_value().map(|(_, since)| *since);
    oldest.map_or(Duration::ZERO, |since| since.elapsed())
}
