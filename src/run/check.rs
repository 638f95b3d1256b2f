//! `--check`: repeats the command, and decides when the program has failed.

use std::{cell::Cell, collections::VecDeque, convert::Infallible, time::Duration};

use rustix::process::Pid;
use tokio::sync::watch;

use super::{Variables, gate::Gate, processes::kill_descendants, shell};
use crate::{
    domain::Offset,
    env::time::{self, Instant},
    pb::ProgramStage,
};

/// How often a starting program is looked at: at first, and after a second.
const STARTING_EVERY: (Duration, Duration) =
    (Duration::from_millis(20), Duration::from_millis(200));
/// A program is stable after so many good checks in a row.
const STABLE_AFTER: u32 = 10;
/// How often it is looked whether changes wait for the cluster.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);
/// A backlog that moves is a wait too, once a change has been in it for so many samples.
const BACKLOG_SAMPLES: usize = 10;

/// The stage that the checks have shown, or why none has passed yet.
pub(super) type Checked = Result<ProgramStage, String>;

/// The options that begin with `--check`.
#[derive(Debug, Clone)]
pub(crate) struct Check {
    pub(crate) command: String,
    pub(crate) variables: Variables,
    pub(crate) every: Duration,
    pub(crate) timeout: Duration,
    pub(crate) failures: u32,
    pub(crate) start_within: Duration,
}

impl Check {
    /// Checks a program that was just started. Returns when it has failed, with the reason. Processes that are not `spared` belong to
    /// a check.
    pub(super) async fn watch(
        &self,
        gate: &Gate,
        spared: &[Pid],
        checked: &watch::Sender<Checked>,
    ) -> String {
        let waits = Cell::default();
        tokio::select! {
            why = self.repeat(gate, &waits, spared, checked) => why,
            never = sample_waits(gate, &waits) => match never {},
        }
    }

    async fn repeat(
        &self,
        gate: &Gate,
        waits: &Cell<Waits>,
        spared: &[Pid],
        checked: &watch::Sender<Checked>,
    ) -> String {
        let (started, mut verdict) = (Instant::now(), Verdict::default());
        let mut last = started;
        loop {
            let (began, before) = (Instant::now(), waits.get());
            let result = tokio::select! {
                biased;
                () = gate.frozen() => None,
                result = shell::run(&self.command, &self.variables, self.timeout) => Some(result),
            };
            // What a check leaves behind becomes a child of `run`. The next round reaps those that are not dead yet.
            kill_descendants(spared);
            let Some(result) = result else {
                gate.thawed().await;
                last = Instant::now();
                continue;
            };
            let is_excused = waits.get().excuse(before, began.elapsed());
            let took = std::mem::replace(&mut last, Instant::now()).elapsed();
            match result {
                Ok(()) => drop(checked.send_replace(Ok(verdict.passed()))),
                Err(why) => {
                    // An excused failure does not count: every other host would wait for the cluster, too.
                    if !is_excused && let Some(verdict) = verdict.failed(self, took) {
                        return format!("{verdict} ({why})");
                    }
                    if verdict.has_served {
                        let when = if is_excused {
                            " while changes waited for the cluster"
                        } else {
                            ""
                        };
                        tracing::warn!("the check has failed{when}: {why}");
                    } else {
                        checked.send_modify(|it| *it = Err(why));
                    }
                }
            }
            time::sleep(if verdict.has_served {
                self.every
            } else {
                pause_while_starting(started).min(self.every)
            })
            .await;
        }
    }
}

pub(super) fn pause_while_starting(began: Instant) -> Duration {
    (began.elapsed() / 5).clamp(STARTING_EVERY.0, STARTING_EVERY.1)
}

/// How long changes have waited for the cluster so far, and whether they do now.
#[derive(Debug, Clone, Copy, Default)]
struct Waits {
    total: Duration,
    is_waiting: bool,
}

impl Waits {
    /// Whether the waits since `before` have filled most of a check. One that is too short to be measured goes by the last sample.
    fn excuse(self, before: Self, took: Duration) -> bool {
        2 * self.total.saturating_sub(before.total) > took
            || self.is_waiting && took < 3 * SAMPLE_EVERY
    }
}

/// Changes wait while none becomes durable, or while they are far behind. A program that merely writes much does not.
async fn sample_waits(gate: &Gate, waits: &Cell<Waits>) -> Infallible {
    let mut ends = VecDeque::from([Offset::ZERO; BACKLOG_SAMPLES]);
    loop {
        let (began, end, durable) = (Instant::now(), gate.end(), gate.durable());
        ends.push_back(end);
        time::sleep(SAMPLE_EVERY).await;
        let is_behind = ends.pop_front() > Some(gate.durable());
        let is_waiting = is_behind || durable < end && gate.durable() == durable;
        let total = waits.get().total
            + if is_waiting {
                began.elapsed()
            } else {
                Duration::ZERO
            };
        waits.set(Waits { total, is_waiting });
    }
}

/// Counts the results of a program's checks.
#[derive(Debug, Default)]
struct Verdict {
    has_served: bool,
    /// The time that it has had to start, without the cluster's delays.
    starting_for: Duration,
    passes: u32,
    failures: u32,
}

impl Verdict {
    fn passed(&mut self) -> ProgramStage {
        (self.has_served, self.failures) = (true, 0);
        self.passes = self.passes.saturating_add(1);
        if self.passes >= STABLE_AFTER {
            ProgramStage::Stable
        } else {
            ProgramStage::Serving
        }
    }

    /// Counts a failure that came `after` the last result. Returns a reason if the program is to be ended.
    fn failed(&mut self, check: &Check, after: Duration) -> Option<String> {
        if !self.has_served {
            self.starting_for += after;
            let within = humantime::format_duration(check.start_within);
            return (self.starting_for >= check.start_within)
                .then(|| format!("its check has not passed within {within}"));
        }
        (self.passes, self.failures) = (0, self.failures + 1);
        (self.failures >= check.failures)
            .then(|| format!("its check has failed {} times", self.failures))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_is_excused_only_if_the_cluster_was_waited_for_most_of_its_time() {
        let ms = Duration::from_millis;
        for (waited_ms, is_waiting, took_ms, is_excused) in [
            (2_600, false, 5_000, true),
            (2_400, true, 5_000, false),
            (0, true, 10, true),
            (0, false, 10, false),
        ] {
            let waits = Waits {
                total: ms(waited_ms),
                is_waiting,
            };
            assert_eq!(
                waits.excuse(Waits::default(), ms(took_ms)),
                is_excused,
                "{waited_ms} of {took_ms}"
            );
        }
    }

    #[test]
    fn only_failures_in_a_row_or_a_start_that_takes_too_long_end_a_program() {
        let second = Duration::from_secs(1);
        let check = Check {
            command: String::new(),
            variables: Variables::default(),
            every: second,
            timeout: second,
            failures: 2,
            start_within: 4 * second,
        };
        for (results, is_ended) in [
            ("---", false),
            ("----", true),
            ("---+-", false),
            ("+--", true),
            ("+-+-+-+-", false),
        ] {
            let (mut verdict, mut ended) = (Verdict::default(), None);
            for result in results.chars() {
                assert_eq!(ended, None, "{results}");
                match result {
                    '+' => assert_eq!(verdict.passed(), ProgramStage::Serving),
                    _ => ended = verdict.failed(&check, second),
                }
            }
            assert_eq!(ended.is_some(), is_ended, "{results}");
        }
    }
}
