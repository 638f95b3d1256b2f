//! Bounds what is appended between two of the leader's decisions about the disks.
//!
//! If a decision is late, as on a busy machine, long appends wait for it. So they cannot use up the
//! space that it would have kept for the other jobs.

use tokio::sync::watch;

/// The bytes that are left; `None`: any. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct Allowance(watch::Sender<Option<u64>>);

impl Allowance {
    pub(super) fn renew(&self, bytes: Option<u64>) {
        self.0.send_replace(bytes);
    }

    /// Waits until anything is left, and counts so many bytes.
    pub(in crate::node) async fn spend(&self, bytes: u64) {
        let mut renewed = self.0.subscribe();
        loop {
            let mut is_spent = true;
            self.0.send_if_modified(|left| {
                is_spent = *left != Some(0);
                *left = left.map(|it| it.saturating_sub(bytes));
                false
            });
            // The sender is here, so the wait ends only with a renewal.
            if is_spent || renewed.changed().await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn appends_wait_for_the_next_decision_once_the_bytes_are_spent() {
        let allowance = Allowance::default();
        allowance.spend(u64::MAX).now_or_never().unwrap();
        allowance.renew(Some(10));
        for _ in 0..2 {
            allowance.spend(6).now_or_never().unwrap();
        }

        let mut waiting = Box::pin(allowance.spend(1));
        assert!((&mut waiting).now_or_never().is_none());
        allowance.renew(Some(1));
        waiting.now_or_never().unwrap();
    }
}
