//! A host of `run --standby` without files and program. It renews, watches and waits with the code of a real one.

use std::time::Duration;

use super::{Claim, HolderSilence, Silences, WorkerWatch};
use crate::{
    client::{Client, ClientError},
    domain::WorkerRef,
    env::time::uptime,
    pb::change_lease::Action,
};

impl Client {
    /// Stands by until it has the lease, and keeps that until it is lost. `may_run` is told each time until which a program could run.
    pub async fn simulate_turn(
        &self,
        worker: &WorkerRef,
        lease: Duration,
        may_run: impl Fn(Duration),
    ) -> Result<(), ClientError> {
        let mut claim = Claim::new(self, worker, Some(lease), Duration::ZERO);
        claim.runner.guarded = true;
        let (mut watch, mut silence) = (WorkerWatch::new(self, worker), HolderSilence::default());
        let sent = loop {
            let lease = watch
                .next()
                .await?
                .worker
                .and_then(|it| it.lease)
                .unwrap_or_default();
            silence.hear(lease.revision);
            let sent = uptime();
            if lease.holder.is_some_and(|it| {
                silence.so_far() < Silences::lost_after(Duration::from_millis(it.lease_ms))
            }) {
                silence.prove_commits(&claim).await?;
            } else if claim
                .send(Action::Acquire(lease.revision), None)
                .await?
                .holds
            {
                break sent;
            }
        };
        let (mut tenure, renewing) = claim.keep(
            self.cluster_id(),
            (sent, Duration::ZERO),
            || Ok(None),
            |_| {},
        );
        let running = async {
            may_run(tenure.deadline());
            while tenure.changed().await {
                may_run(tenure.deadline());
            }
        };
        futures::future::join(renewing, running).await;
        Ok(())
    }
}
