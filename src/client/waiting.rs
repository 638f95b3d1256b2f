//! Waits without a time limit, and says in the log what for.

use std::{pin::pin, time::Duration};

use super::{AppendPhase, AppendWatch, ClientError, retry::Backoff};
use crate::env::time::{self, Instant};

const FIRST_AFTER: Duration = Duration::from_secs(10);
const AGAIN_AFTER: Duration = Duration::from_secs(60);

/// Decides when a long wait is logged.
#[derive(Debug)]
pub(super) struct Reminder {
    began: Instant,
    due: Instant,
}

impl Reminder {
    pub(super) fn new() -> Self {
        let began = Instant::now();
        Self {
            began,
            due: began + FIRST_AFTER,
        }
    }

    /// Logs what the caller waits for, if that is due.
    pub(super) fn remind(&mut self, awaited: impl FnOnce() -> String) {
        if Instant::now() >= self.due {
            let seconds = self.began.elapsed().as_secs();
            tracing::warn!("still waiting after {seconds} s for {}", awaited());
            self.due = Instant::now() + AGAIN_AFTER;
        }
    }
}

/// Repeats a call, which must be safe to repeat, until the cluster answers it. A pause of this
/// process looks like an outage too.
pub(super) async fn through_outages<T, A: Future<Output = Result<T, ClientError>>>(
    attempt: impl Fn() -> A,
) -> Result<T, ClientError> {
    let (mut reminder, mut backoff) = (Reminder::new(), Backoff::of_calls());
    loop {
        match Box::pin(attempt()).await {
            Err(error) if error.kind().is_outage() => {
                reminder.remind(|| format!("the cluster: {error}"));
            }
            answer => return answer,
        }
        time::sleep(backoff.pause()).await;
    }
}

impl AppendWatch {
    /// Awaits something that depends on this stream's progress. If that takes ten seconds, logs a
    /// warning with the reason, and another one each minute.
    pub async fn reporting_stalls<T>(&self, wait: impl Future<Output = T>) -> T {
        let (mut wait, mut reminder) = (pin!(wait), Reminder::new());
        loop {
            if let Ok(done) = time::timeout_at(reminder.due, &mut wait).await {
                return done;
            }
            reminder.remind(|| {
                let why = match self.phase() {
                    AppendPhase::Reconnecting { reason, .. } => reason,
                    _ => format!("it is durable up to byte {}", self.progress().durable),
                };
                format!("the cluster to store journal {}: {why}", self.journal())
            });
        }
    }
}
