//! Keeps directories usable while the cluster is full, because removing files is the way out.
//!
//! The kernel locks a directory while a change of its names or its `fsync` waits. It also does so while somebody tries to remove a file
//! whose write waits. `ls` and `rm` would hang there for ever, so the cluster is asked to take what such a request waits for.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt, sync::Arc, time::Duration};

use super::{LiveVolume, Wait};
use crate::{
    domain::Offset,
    env::{task, time},
};

/// For so long a directory may stay locked.
const LOCKED_FOR: Duration = Duration::from_secs(1);
/// A cluster that refuses for so many of these periods more has no space left even for removals.
const REFUSALS_MAX: u32 = 10;
/// The most that a full cluster is asked to take in this way.
const ALLOWED_BYTES: u64 = 16 << 20;
/// The most that one request counts. Only the backlog from before the cluster was full is longer, and any removal must send that too.
const COUNTED_BYTES_MAX: u64 = 2 << 20;

/// Bounds what a program can add to a full cluster by keeping directories locked.
#[derive(Debug, Default)]
pub(super) struct Allowance {
    /// Up to where the cluster was asked to take the journal.
    granted: Offset,
    used_bytes: u64,
}

impl Allowance {
    fn grant(&mut self, durable: Offset, end: Offset) -> bool {
        // The cluster has had room since, or has taken a removal.
        if durable.since(self.granted) > COUNTED_BYTES_MAX {
            self.used_bytes = 0;
        }
        if end > self.granted && self.used_bytes < ALLOWED_BYTES {
            self.used_bytes += end.since(self.granted).min(COUNTED_BYTES_MAX);
            self.granted = end;
        }
        end <= self.granted
    }
}

impl LiveVolume {
    /// Resolves only if the wait keeps a directory locked, and the cluster cannot be made to end it.
    pub(super) async fn keep_directory_usable(self: &Arc<Self>, wait: &Wait) {
        loop {
            time::sleep(LOCKED_FOR).await;
            if self.mirror.is_refused() && self.locks_a_directory(wait.locked).await {
                break;
            }
        }
        if !self.allowance.lock().grant(self.mirror.durable(), wait.end) {
            return;
        }
        let (live, end) = (self.clone(), wait.end);
        let insist = move || {
            live.lock(|open| {
                open.volume.journal().insist(end);
                Ok(())
            })
        };
        // If the volume is stopped, so is the wait.
        task::blocking(insist).await.ok();
        let mut refusals = 0;
        while refusals < REFUSALS_MAX {
            let before = self.mirror.durable();
            time::sleep(LOCKED_FOR).await;
            refusals += u32::from(self.mirror.is_refused() && self.mirror.durable() == before);
        }
    }

    /// Whether the inode is a directory, or a file in a directory that stays locked.
    async fn locks_a_directory(self: &Arc<Self>, inode: usize) -> bool {
        let live = self.clone();
        let look = task::blocking(move || {
            let found = live.lock(|open| {
                let volume = &open.volume;
                Ok((
                    volume.inode(inode)?.is_dir(),
                    volume.name_of(inode).cloned(),
                ))
            });
            if let (Ok((false, Some(name))), Some(kernel)) = (&found, live.intake.kernel.get()) {
                kernel.await_directory(name.parent, OsStr::from_bytes(&name.name));
            }
            found.is_ok_and(|(is_directory, _)| is_directory)
        });
        time::timeout(LOCKED_FOR, look).await.unwrap_or(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cluster_is_asked_for_a_bounded_amount_until_it_has_taken_other_data() {
        let at = |mib: u64| Offset(mib << 20);
        let mut allowance = Allowance::default();
        assert!(allowance.grant(at(10), at(100)), "the first backlog");
        let granted = (100..200).take_while(|mib| allowance.grant(at(*mib), at(mib + 1)));
        assert_eq!(granted.count(), 14);
        assert!(allowance.grant(at(113), at(114)), "nothing more");
        assert!(!allowance.grant(at(115), at(116)));
        assert!(allowance.grant(at(117), at(118)), "it has had room");
    }
}
