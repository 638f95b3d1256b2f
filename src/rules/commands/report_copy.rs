//! Records what the hosts of `run` say about their local copies and their programs, and the stages of a switchover.

use prost::Message;

use super::{Outcome, set_endpoint::bounded};
use crate::{
    domain::{
        ClusterVersion, Rejected, WorkerRef,
        limits::PUBLISHED_PORTS_MAX,
        wire::{CodecError, Field, required},
    },
    pb::{self, report_copy::Report},
    rules::{State, StoreChange, lease::Lease},
};

/// A switchover that has not moved on in this time never will: its operator may be gone.
const SWITCHOVER_STAGE_MS_MAX: u64 = 15_000;

/// Notes something about a host's copy in the worker's lease, which it neither takes nor renews.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportCopy {
    pub(crate) worker: WorkerRef,
    pub(crate) host: String,
    pub(crate) at_unix_ms: u64,
    pub(crate) report: Report,
}

impl State {
    pub(in crate::rules) fn report_copy(
        &mut self,
        log_index: u64,
        report: &ReportCopy,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        // A restored cluster lacks the workers that are younger than its backup.
        let is_offer = matches!(report.report, Report::Offer(_));
        if is_offer {
            self.open_for_run(log_index, &report.worker, None, report.at_unix_ms, changes)?;
        }
        let worker = self.worker(&report.worker)?;
        let (id, epoch) = (worker.id, worker.epoch.0);
        if let Some(mut lease) = self.lease_or_new(worker, is_offer) {
            let before = lease.clone();
            report.apply_to(&mut lease, self.version());
            lease.record_report(&report.report, epoch, report.at_unix_ms);
            self.put_lease(id, lease);
            changes.push(StoreChange::Worker(id));
            let news = (&report.report, report.host.as_str(), report.at_unix_ms);
            self.list_report(id, &before, news, changes);
        }
        Ok(Outcome::Recorded)
    }
}

impl ReportCopy {
    fn apply_to(&self, lease: &mut Lease, version: ClusterVersion) {
        lease.drop_silent(self.at_unix_ms);
        let holder = lease.holder.as_ref().map(|it| it.id);
        let (copies, host) = (lease.copies.get_or_insert_default(), bounded(&self.host));
        match &self.report {
            Report::Offer(offer) => {
                let is_late = copies.continued.is_some_and(|it| it.covers(*offer));
                if !is_late && !copies.offer.is_some_and(|it| it.is_newer_than(*offer)) {
                    (copies.offer, copies.offered_by) = (Some(*offer), host);
                    copies.offered_unix_ms = self.at_unix_ms;
                }
            }
            Report::Continued(from) => {
                let newer = copies.continued.filter(|it| it.is_newer_than(*from));
                (copies.continued, copies.offer) = (newer.or(Some(*from)), None);
            }
            Report::Repaired(damage) => {
                (copies.repaired, copies.repaired_by) = (bounded(damage), host);
                copies.repaired_unix_ms = self.at_unix_ms;
            }
            Report::ExpectsStandby(expects) => copies.expects_standby = *expects,
            Report::Program(program) if holder == Some(program.runner) => {
                note_program(copies, program, version)
            }
            Report::Program(_) => {}
            Report::Freeze(freeze) => lease.freeze = freeze.id,
            Report::Failed(failure) => {
                let last = copies.failure.clone().unwrap_or_default();
                if failure.epoch > last.epoch {
                    copies.failure = Some(pb::ProgramFailure {
                        epoch: failure.epoch,
                        why: bounded(&failure.why),
                        count: last.count.saturating_add(1),
                        host,
                        at_unix_ms: self.at_unix_ms,
                    });
                }
            }
            Report::Switchover(step) => {
                let step = pb::Switchover {
                    at_unix_ms: self.at_unix_ms,
                    ..*step
                };
                if holder == Some(step.from) && may_follow(copies.switchover, step) {
                    copies.switchover = Some(step);
                }
            }
        }
    }
}

/// A certificate and a key take less than half of this.
const TLS_BYTES_MAX: usize = 1024;

fn note_program(copies: &mut pb::Copies, program: &pb::ProgramState, version: ClusterVersion) {
    let is_late =
        |last: &pb::ProgramState| last.runner == program.runner && last.sequence > program.sequence;
    if copies.program.as_ref().is_some_and(is_late) {
        return;
    }
    let addresses = program.addresses.iter().take(PUBLISHED_PORTS_MAX);
    let is_kept = |it: &pb::ForwardingTls| {
        version >= ClusterVersion::FORWARDING_TLS && it.encoded_len() <= TLS_BYTES_MAX
    };
    copies.program = Some(pb::ProgramState {
        tls: program.tls.clone().filter(is_kept),
        addresses: addresses.map(|it| bounded(it)).collect(),
        ..*program
    });
    copies.switchover.take_if(|it| it.from != program.runner);
    if program.stage() == pb::ProgramStage::Stable {
        copies.failure = None;
    }
}

/// Whether `step` is the next stage of the `last` switchover, or begins one while no other is under way.
fn may_follow(last: Option<pb::Switchover>, step: pb::Switchover) -> bool {
    use pb::SwitchoverStage::{Accepted, Asked, Cancelled, Stopping};
    let Some(last) = last.filter(|it| it.from == step.from) else {
        return step.stage() == Asked;
    };
    let is_fresh = step.at_unix_ms.saturating_sub(last.at_unix_ms) <= SWITCHOVER_STAGE_MS_MAX;
    match (last.stage(), step.stage()) {
        (Stopping, _) => false,
        (stage, Asked) => last.id != step.id && (stage == Cancelled || !is_fresh),
        _ if (last.id, last.to) != (step.id, step.to) => false,
        (Asked, Accepted) | (Accepted, Stopping) => is_fresh,
        (_, stage) => stage == Cancelled,
    }
}

impl From<ReportCopy> for pb::ReportCopy {
    fn from(report: ReportCopy) -> Self {
        Self {
            worker: report.worker.to_pb(),
            host: report.host,
            at_unix_ms: report.at_unix_ms,
            report: Some(report.report),
        }
    }
}

impl TryFrom<pb::ReportCopy> for ReportCopy {
    type Error = CodecError;
    fn try_from(report: pb::ReportCopy) -> Result<Self, CodecError> {
        Ok(Self {
            worker: Field::from_pb(report.worker)?,
            host: report.host,
            at_unix_ms: report.at_unix_ms,
            report: required("report", report.report)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Report, ReportCopy, pb};
    use crate::rules::{bench::*, commands::change_lease::tests::change};

    fn report(worker: &str, at_unix_ms: u64, report: Report) -> Command {
        Command::ReportCopy(ReportCopy {
            worker: worker.parse().unwrap(),
            host: "h".into(),
            at_unix_ms,
            report,
        })
    }

    fn at(end: u64) -> pb::CopyPosition {
        pb::CopyPosition {
            epoch: 3,
            end,
            is_complete: false,
        }
    }

    #[test]
    fn the_newest_offer_counts_until_it_is_silent_or_sent() {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        for (unix_ms, reported, offered) in [
            (0, Report::Offer(at(5)), Some(5)),
            (1, Report::Offer(at(9)), Some(9)),
            (15_001, Report::Offer(at(5)), Some(9)),
            (15_002, Report::Offer(at(5)), Some(5)),
            (15_003, Report::Continued(at(5)), None),
            (15_004, Report::Continued(at(2)), None),
            (15_005, Report::Offer(at(5)), None),
        ] {
            bench.accept(&report("j/a", unix_ms, reported));
            let lease = &bench.state.leases[&WorkerId(1)];
            let offer = lease.copies.as_ref().unwrap().offer;
            assert_eq!(offer.map(|it| it.end), offered, "at {unix_ms}");
            assert_eq!(lease.revision, 0, "the first host can still acquire it");
        }
    }

    /// Worker `j/a`, whose lease runner 1 holds.
    fn held() -> Bench {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.accept(&change(
            "j/a",
            1,
            pb::change_lease::Action::Acquire(0),
            None,
        ));
        bench
    }

    fn copies(bench: &Bench) -> pb::Copies {
        bench.state.leases[&WorkerId(1)].copies.clone().unwrap()
    }

    #[test]
    fn a_switchover_passes_its_stages_in_order_and_in_time() {
        use pb::SwitchoverStage::{Accepted, Asked, Cancelled, Stopping};
        let mut bench = held();
        for (what, unix_ms, (id, from, stage), now) in [
            ("not from the holder", 0, (1, 9, Asked), None),
            ("never asked", 0, (1, 1, Accepted), None),
            ("asked", 0, (1, 1, Asked), Some((1, Asked))),
            ("a second one", 1, (2, 1, Asked), Some((1, Asked))),
            ("not accepted", 2, (1, 1, Stopping), Some((1, Asked))),
            ("accepted late", 15_001, (1, 1, Accepted), Some((1, Asked))),
            (
                "after an abandoned one",
                15_001,
                (2, 1, Asked),
                Some((2, Asked)),
            ),
            ("accepted", 15_002, (2, 1, Accepted), Some((2, Accepted))),
            ("cancelled", 15_003, (2, 1, Cancelled), Some((2, Cancelled))),
            (
                "and so never stopped",
                15_004,
                (2, 1, Stopping),
                Some((2, Cancelled)),
            ),
            ("a late retry", 15_005, (2, 1, Asked), Some((2, Cancelled))),
            ("another", 15_006, (3, 1, Asked), Some((3, Asked))),
            ("accepted", 15_007, (3, 1, Accepted), Some((3, Accepted))),
            ("stopping", 15_008, (3, 1, Stopping), Some((3, Stopping))),
            (
                "cancelled too late",
                15_009,
                (3, 1, Cancelled),
                Some((3, Stopping)),
            ),
        ] {
            let step = pb::Switchover {
                id,
                from,
                to: 2,
                stage: stage.into(),
                at_unix_ms: 0,
            };
            bench.accept(&report("j/a", unix_ms, Report::Switchover(step)));
            assert_eq!(
                copies(&bench).switchover.map(|it| (it.id, it.stage())),
                now,
                "{what}"
            );
        }
    }

    #[test]
    fn each_failure_counts_once_until_the_holders_program_is_stable() {
        let mut bench = held();
        let failed = |epoch| {
            Report::Failed(pb::ProgramFailure {
                epoch,
                ..Default::default()
            })
        };
        let stable = |runner, sequence| {
            Report::Program(pb::ProgramState {
                tls: None,
                runner,
                sequence,
                addresses: Vec::new(),
                stage: pb::ProgramStage::Stable.into(),
            })
        };
        for (reported, count) in [
            (stable(1, 5), 0),
            (failed(2), 1),
            (failed(2), 1),
            (failed(3), 2),
            (stable(9, 9), 2),
            (stable(1, 4), 2),
            (stable(1, 6), 0),
        ] {
            bench.accept(&report("j/a", 0, reported));
            assert_eq!(copies(&bench).failure.unwrap_or_default().count, count);
        }
    }

    #[test]
    fn a_report_makes_no_other_worker_one_of_run() {
        let mut bench = prepared();
        bench.raise_to_newest();
        bench.accept(&report("j/a", 0, Report::Offer(at(1))));
        assert!(bench.state.leases.is_empty());
        let unknown = report("j/nope", 0, Report::ExpectsStandby(true));
        assert_eq!(bench.refuse(&unknown), unknown_worker());
    }
}
