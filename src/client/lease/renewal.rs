//! Renews a lease, and knows until when it is valid.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::sync::watch;

use crate::{
    client::{Client, ClientError, ErrorKind},
    domain::{Epoch, WorkerRef, runner::marked_id},
    env::{
        rng,
        time::{self, Instant, uptime},
    },
    pb::{self, change_lease::Action},
};

pub(crate) const RENEW_EVERY: Duration = Duration::from_millis(500);
/// Without `--lease`, a lease lasts for so many commits, within these bounds: a renewal and an election must fit into it.
const COMMITS: u32 = 15;
pub(crate) const LEASE_MIN: Duration = Duration::from_millis(3_500);
const LEASE_MAX: Duration = Duration::from_secs(30);
/// Most renewals that are unanswered. One may hang at a server that is lost; more would only add to an overload.
const OPEN_MAX: usize = 2;

/// How long renewals take. An outage delays many at once, so only two slow ones in a row count, the second sent after the first's answer.
#[derive(Debug, Clone, Copy, Default)]
struct Pace {
    took: [Duration; 2],
    /// The [`uptime`] of the last answer that was counted.
    counted_at: Duration,
}

impl Pace {
    fn note(&mut self, sent: Duration, answered: Duration) {
        if sent >= self.counted_at {
            self.took = [self.took[1], answered.saturating_sub(sent)];
            self.counted_at = answered;
        }
    }

    fn commit(&self) -> Duration {
        self.took[0].min(self.took[1])
    }

    fn lease(&self, given: Option<Duration>) -> Duration {
        given.unwrap_or_else(|| (self.commit() * COMMITS).clamp(LEASE_MIN, LEASE_MAX))
    }
}

/// One candidacy for a lease. Each has its own id, so that a late command of an earlier one has no effect.
#[derive(Debug, Clone)]
pub(crate) struct Claim {
    pub(crate) client: Client,
    pub(crate) worker: WorkerRef,
    pub(crate) runner: pb::Runner,
    /// As `--lease`.
    pub(crate) lease: Option<Duration>,
    /// How long `--kill-command` may take. Other hosts are told of a lease that is longer by this.
    pub(crate) grace: Duration,
    pub(crate) host: Option<Arc<dyn DescribesHost>>,
}

/// Gives what a runner says of itself with each change of the lease.
pub(crate) trait DescribesHost: std::fmt::Debug + Send + Sync {
    fn describe(&self) -> pb::HostState;
}

/// Why a renewal has failed, or was not sent.
#[derive(Debug, Clone)]
pub(crate) struct RenewalFailure {
    /// The label of the metric.
    pub(crate) reason: &'static str,
    pub(crate) text: String,
}

impl From<ClientError> for RenewalFailure {
    fn from(error: ClientError) -> Self {
        let reason = match error.kind() {
            ErrorKind::CannotConnect => "unreachable",
            ErrorKind::Unhealthy => "unavailable",
            ErrorKind::Timeout => "timeout",
            _ => "refused",
        };
        Self {
            reason,
            text: error.to_string(),
        }
    }
}

fn slowness(took: Duration) -> String {
    format!(
        "an answer took {:.1} s: look for slow disks and links with `dos-cluster status`, or raise \
         --lease",
        took.as_secs_f64()
    )
}

/// What the renewals have found.
#[derive(Debug, Default)]
struct Renewed {
    deadline: Duration,
    pace: Pace,
    answer: pb::ChangeLeaseResponse,
    /// The last failure since a success.
    failure: Option<RenewalFailure>,
    is_outlived: bool,
}

/// The state of a lease that this process has acquired. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Tenure(watch::Receiver<Renewed>);

impl Tenure {
    /// The [`uptime`] at which the lease runs out.
    pub(crate) fn deadline(&self) -> Duration {
        self.0.borrow().deadline
    }

    /// How long ago it has run out; `None` while it is valid.
    pub(crate) fn lapsed_for(&self) -> Option<Duration> {
        uptime().checked_sub(self.deadline())
    }

    /// Whether it will not be renewed again.
    pub(crate) fn is_lost(&self) -> bool {
        self.0.has_changed().is_err()
    }

    /// Whether it is lost because it had run out when a restored or recovered cluster answered.
    pub(crate) fn is_outlived(&self) -> bool {
        self.0.borrow().is_outlived
    }

    /// The answer to the last renewal, which says what the operator wants.
    pub(crate) fn answer(&self) -> pb::ChangeLeaseResponse {
        self.0.borrow().answer
    }

    pub(crate) fn failure(&self) -> Option<RenewalFailure> {
        self.0.borrow().failure.clone()
    }

    /// What is known of why no renewal has come in time.
    pub(crate) fn why_late(&self) -> String {
        let renewed = self.0.borrow();
        match (&renewed.failure, renewed.pace.took[1]) {
            (Some(failure), _) => failure.text.clone(),
            (None, took) if took < RENEW_EVERY => "the cluster has not answered".into(),
            (None, took) => slowness(took),
        }
    }

    /// Waits for the end of the next renewal; false if the lease is lost.
    pub(crate) async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }

    /// Waits until the lease is valid for at least so long; false if it never will be.
    pub(crate) async fn valid_for(&self, time: Duration) -> bool {
        self.0
            .clone()
            .wait_for(|it| it.deadline > uptime() + time)
            .await
            .is_ok()
    }

    /// Waits until the lease has run out.
    pub(crate) async fn lapsed(&self) {
        while self.lapsed_for().is_none() {
            time::sleep(self.deadline().saturating_sub(uptime())).await;
        }
    }
}

impl Claim {
    pub(crate) fn new(
        client: &Client,
        worker: &WorkerRef,
        lease: Option<Duration>,
        grace: Duration,
    ) -> Self {
        let runner = pb::Runner {
            id: marked_id(rng::u64()),
            lease_ms: time::millis(Pace::default().lease(lease) + grace),
            sends_consent: true,
            halts: Some(true),
            ..pb::Runner::default()
        };
        Self {
            client: client.clone(),
            worker: worker.clone(),
            runner,
            lease,
            grace,
            host: None,
        }
    }

    fn described_runner(&self) -> pb::Runner {
        pb::Runner {
            state: self.host.as_ref().map(|it| it.describe()),
            ..self.runner.clone()
        }
    }

    pub(crate) async fn send(
        &self,
        action: Action,
        epoch: Option<Epoch>,
    ) -> Result<pb::ChangeLeaseResponse, ClientError> {
        self.client
            .change_lease(
                &self.worker,
                &self.described_runner(),
                (action, epoch),
                self.client.options().timeout,
            )
            .await
    }

    /// Keeps a lease of `cluster`, whose acquisition was `sent` at that uptime. The future renews it until that is refused, the first
    /// time at least `until` that uptime. Before each renewal, `condition` names the epoch that it requires, or forbids it.
    pub(crate) fn keep(
        mut self,
        mut cluster: Option<String>,
        (sent, mut until): (Duration, Duration),
        condition: impl Fn() -> Result<Option<Epoch>, RenewalFailure>,
        on_failure: impl Fn(&RenewalFailure),
    ) -> (Tenure, impl Future<Output = ()>) {
        let (state, tenure) = watch::channel(Renewed {
            deadline: sent + Pace::default().lease(self.lease),
            ..Renewed::default()
        });
        let renewing = async move {
            let (mut due, mut failures, mut open) =
                (Instant::now(), 0_u32, FuturesUnordered::new());
            loop {
                let failure = tokio::select! {
                    biased;
                    Some((sent, until, answer)) = open.next() => match answer {
                        Ok(answer @ pb::ChangeLeaseResponse { holds: true, .. }) => {
                            // IMPORTANT: another cluster may have forgotten a holder that has come in between.
                            let has_moved = std::mem::replace(&mut cluster, self.client.cluster_id()) != cluster;
                            if has_moved && self.runner.guarded && state.borrow().deadline <= uptime() {
                                return state.send_modify(|it| it.is_outlived = true);
                            }
                            state.send_modify(|it| {
                                it.pace.note(sent, uptime());
                                (it.deadline, it.answer, it.failure) = (it.deadline.max(until), answer, None);
                            });
                            if until > uptime() {
                                failures = 0;
                                continue;
                            }
                            RenewalFailure { reason: "late", text: slowness(uptime().saturating_sub(sent)) }
                        }
                        Ok(_) | Err(ClientError::Rejected { .. }) => return,
                        Err(error) => error.into(),
                    },
                    () = time::sleep_until(due), if open.len() < OPEN_MAX => {
                        // An outage ends for all holders at once, and they must drift apart again.
                        due = time::deadline(RENEW_EVERY * (90 + u32::from(rng::bytes::<1>()[0] % 21)) / 100);
                        match condition() {
                            Ok(epoch) => {
                                let lease = state.borrow().pace.lease(self.lease);
                                open.push(self.renew(lease, &mut until, epoch, failures));
                                continue;
                            }
                            Err(failure) => failure,
                        }
                    }
                };
                on_failure(&failure);
                failures = failures.saturating_add(1);
                state.send_modify(|it| it.failure = Some(failure));
            }
        };
        (Tenure(tenure), renewing)
    }

    /// One renewal, with the uptimes of its sending and of its end. After `failures` it gets more time.
    fn renew(
        &mut self,
        lease: Duration,
        until: &mut Duration,
        epoch: Option<Epoch>,
        failures: u32,
    ) -> impl Future<
        Output = (
            Duration,
            Duration,
            Result<pb::ChangeLeaseResponse, ClientError>,
        ),
    > + use<> {
        // IMPORTANT: a renewal counts from before it was sent, and covers all earlier ones.
        let sent = uptime();
        *until = (sent + lease).max(*until);
        let (until, told) = (*until, *until + self.grace);
        (self.runner.lease_ms, self.runner.until_ms) =
            (time::millis(told.saturating_sub(sent)), time::millis(told));
        let within =
            (lease * (1 << failures.min(8))).min(self.client.options().timeout.max(3 * lease));
        let (client, worker, runner) = (
            self.client.clone(),
            self.worker.clone(),
            self.described_runner(),
        );
        async move {
            let renewed =
                client.change_lease(&worker, &runner, (Action::Renew(true), epoch), within);
            (sent, until, renewed.await)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_grows_on_a_slow_cluster_but_not_after_an_outage() {
        let mut pace = Pace::default();
        let mut lease_ms = |sent, answered| {
            pace.note(Duration::from_millis(sent), Duration::from_millis(answered));
            pace.lease(None).as_millis()
        };
        for sent in [0, 500, 1_000, 1_500] {
            assert_eq!(lease_ms(sent, 8_000), 3_500, "one outage");
        }
        assert_eq!(lease_ms(8_500, 8_501), 3_500);
        assert_eq!(lease_ms(9_000, 9_400), 3_500);
        assert_eq!(lease_ms(9_500, 12_500), 6_000);
        assert_eq!(lease_ms(13_000, 16_000), 30_000);
        assert_eq!(lease_ms(16_500, 16_501), 3_500, "fast again");
    }
}
