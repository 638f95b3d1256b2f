//! Waits for a program that is started anew.

use crate::{
    client::Client,
    console::{Failure, Progress},
    domain::WorkerRef,
    env::time::{self, Duration, Instant},
    pb,
};

pub(super) const POLL_EVERY: Duration = Duration::from_millis(20);
/// A program without a check or a port counts as serving once it is started, even if it is about to fail.
const SERVES_FOR: Duration = Duration::from_secs(1);

/// Waits until the program serves under an epoch `after` that one, unless the worker is stopped, or no host has
/// touched the lease since it had that `revision`.
pub(super) async fn await_restart(
    client: &Client,
    worker: &WorkerRef,
    after: u64,
    revision: u64,
) -> Result<(), Failure> {
    let _progress = Progress::spinner("starting the program");
    // It only spares the wait for a holder that is long gone.
    let now = client
        .ask_for(worker, 0)
        .await
        .map_or(0, |it| it.now_unix_ms.saturating_sub(it.clocks_differ_ms));
    let (mut renewed, mut serves_since) = ((revision, Instant::now()), None);
    loop {
        time::sleep(POLL_EVERY).await;
        let stat = match client.stat_worker(worker).await {
            Err(error) if error.kind().is_outage() => {
                renewed.1 = Instant::now();
                continue;
            }
            stat => stat
                .map_err(|error| Failure::error(error.to_string()))?
                .unwrap_or_default(),
        };
        let lease = stat.lease.unwrap_or_default();
        if lease.stop().is_some() {
            return Ok(());
        }
        if let Some(failed) = lease
            .copies
            .as_ref()
            .and_then(|it| it.failure.as_ref())
            .filter(|it| it.epoch > after)
        {
            return Err(Failure::error(format!(
                "the program has failed on {}: {}",
                failed.host, failed.why
            )));
        }
        if lease.revision != renewed.0 {
            renewed = (lease.revision, Instant::now());
        }
        let is_held = lease
            .live_holder(now)
            .is_some_and(|it| time::millis(renewed.1.elapsed()) <= it.lease_ms);
        if !is_held && lease.standbys.is_empty() {
            // A program may also do its work, and exit.
            let last = lease
                .copies
                .and_then(|it| it.program)
                .filter(|_| lease.holder.is_none() && stat.epoch > after);
            return match lease.revision == revision
                || last.is_some_and(|it| it.stage() >= pb::ProgramStage::Serving)
            {
                true => Ok(()),
                false => Err(Failure::error(
                    "`run` has ended without starting the program again",
                )),
            };
        }
        // A holder of release 0.1.0 reports no stage.
        let serves = is_held
            && stat.epoch > after
            && lease
                .program()
                .is_none_or(|it| it.stage() >= pb::ProgramStage::Serving);
        serves_since = serves.then(|| serves_since.unwrap_or_else(Instant::now));
        if serves_since.is_some_and(|it| it.elapsed() >= SERVES_FOR) {
            return Ok(());
        }
    }
}
