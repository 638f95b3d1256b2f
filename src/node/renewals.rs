//! Lets the renewals of leases share log entries, so that the log's work does not grow with the number of idle workers.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::{router::Router, status::NodeError};
use crate::{
    env::{
        task,
        time::{self, Instant},
    },
    pb,
    rules::{ChangeLease, ChangeLeases, Command, Outcome},
};

/// The least time between two entries. A renewal that comes after a longer pause does not wait.
const ENTRY_EVERY: Duration = Duration::from_millis(50);
/// Most changes in one entry. Each has less than a KiB.
const CHANGES_MAX: usize = 1024;
const QUEUE_LEN: usize = 16 * CHANGES_MAX;

#[derive(Debug)]
struct Waiting {
    change: ChangeLease,
    until: Instant,
    answer: oneshot::Sender<Result<pb::ChangeLeaseResponse, Status>>,
}

/// The queue of this node. Its task ends when this is dropped.
#[derive(Debug)]
pub(super) struct Renewals(mpsc::Sender<Waiting>);

impl Renewals {
    pub(super) fn start(router: Router) -> Self {
        let (sender, mut queue) = mpsc::channel(QUEUE_LEN);
        task::spawn(async move {
            let mut batch = Vec::new();
            while let count @ 1.. = queue.recv_many(&mut batch, CHANGES_MAX).await {
                // Not awaited: an entry that hangs at a former leader must not delay the next.
                task::spawn(propose(router.clone(), std::mem::take(&mut batch)));
                if count < CHANGES_MAX {
                    time::sleep(ENTRY_EVERY).await;
                }
            }
        });
        Self(sender)
    }

    /// Has a [routine](ChangeLease::is_routine) change decided, and fails as [`Router::propose`] does.
    pub(super) async fn change(
        &self,
        change: ChangeLease,
        until: Instant,
    ) -> Result<pb::ChangeLeaseResponse, Status> {
        let (answer, answered) = oneshot::channel();
        let waiting = Waiting {
            change,
            until,
            answer,
        };
        // If the task is gone, so is the sender of the answer.
        self.0.send(waiting).await.ok();
        answered.await.map_err(|_| NodeError::Stopping)?
    }
}

async fn propose(router: Router, mut batch: Vec<Waiting>) {
    batch.retain(|it| !it.answer.is_closed());
    // A caller with little time must not fail the others.
    let Some(until) = batch.iter().map(|it| it.until).max() else {
        return;
    };
    let (changes, callers): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|it| (it.change, it.answer)).unzip();
    let command = Command::ChangeLeases(ChangeLeases {
        changes,
        at_unix_ms: time::unix_millis(),
    });
    let decided = Box::pin(router.propose(command, until))
        .await
        .and_then(|proposed| {
            let answers = match proposed.answer? {
                Outcome::Leases(all) => Some(all),
                _ => None,
            };
            answers
                .filter(|it| it.len() == callers.len())
                .ok_or_else(|| NodeError::LeaderLost {
                    why: "the leader's response does not match the request".to_owned(),
                })
        });
    let answers = match decided.map_err(Status::from) {
        Ok(answers) => answers
            .into_iter()
            .map(|it| {
                it.map(Into::into)
                    .map_err(|why| NodeError::from(why).into())
            })
            .collect(),
        Err(failure) => vec![Err(failure); callers.len()],
    };
    for (caller, answer) in callers.into_iter().zip(answers) {
        // A caller that is gone needs no answer.
        caller.send(answer).ok();
    }
}
