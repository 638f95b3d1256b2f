//! What `run` does while its lease has run out. The guard freezes and thaws the program; this says so, and ends the turn when
//! waiting is of no use.

use std::{collections::HashSet, time::Duration};

use super::turn::Ended;
use crate::{
    env::time::uptime,
    run::{Host, Run, lease::Held},
};

pub(super) struct Lapse<'a> {
    run: &'a Run,
    host: &'a Host,
    held: &'a Held,
    /// The uptime at which the lease has run out, and why.
    since: Option<(Duration, String)>,
    /// The reasons of the failures that were logged since.
    logged: HashSet<&'static str>,
}

impl<'a> Lapse<'a> {
    pub(super) fn new(run: &'a Run, host: &'a Host, held: &'a Held) -> Self {
        Self {
            run,
            host,
            held,
            since: None,
            logged: HashSet::new(),
        }
    }

    /// Fails if the program is without a lease for too long, or at all unless it `may_wait`.
    pub(super) fn check(&mut self, may_wait: impl Fn() -> bool) -> Result<(), Ended> {
        let tenure = &self.held.tenure;
        let Some(lapsed_for) = tenure.lapsed_for() else {
            if let Some((since, why)) = self.since.take() {
                let frozen_for = uptime().saturating_sub(since);
                self.held.report_freeze(frozen_for, why);
                let seconds = frozen_for.as_secs_f64();
                self.host.note(format!(
                    "the lease was renewed, and the program goes on after {seconds:.1} s"
                ));
                self.logged.clear();
            }
            return Ok(());
        };
        if self.run.freeze_for.is_some_and(|it| lapsed_for >= it) || !may_wait() {
            return Err(Ended::Expired);
        }
        if self.since.is_none() {
            self.since = Some((tenure.deadline(), tenure.why_late()));
            self.host.status.freezes.inc();
            let limit = self.run.freeze_for.map(humantime::format_duration);
            tracing::warn!(
                "the program is frozen until its lease is renewed{}: {}",
                limit.map_or(String::new(), |it| format!(", for up to {it}")),
                tenure.why_late()
            );
        }
        if let Some(failure) = tenure.failure()
            && self.logged.insert(failure.reason)
        {
            tracing::warn!("a renewal has failed: {}", failure.text);
        }
        Ok(())
    }
}
