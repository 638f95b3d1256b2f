//! Records what the hosts of `run` say about their local copies.

use super::{Outcome, set_endpoint::bounded};
use crate::{
    domain::{
        Change, Rejected, State, WorkerRef,
        lease::Lease,
        wire::{CodecError, Field, required},
    },
    pb::{self, report_copy::Report},
};

/// Notes something about a host's copy in the worker's lease, which it neither takes nor renews.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportCopy {
    pub(crate) worker: WorkerRef,
    pub(crate) host: String,
    pub(crate) at_unix_ms: u64,
    pub(crate) report: Report,
}

impl State {
    pub(in crate::domain) fn report_copy(
        &mut self,
        log_index: u64,
        report: &ReportCopy,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome, Rejected> {
        // A restored cluster lacks the workers that are younger than its backup.
        let is_offer = matches!(report.report, Report::Offer(_));
        if is_offer {
            self.open_for_run(log_index, &report.worker, None, report.at_unix_ms, changes)?;
        }
        let worker = self.worker(&report.worker)?;
        let id = worker.id;
        if let Some(mut lease) = self.lease_or_new(worker, is_offer) {
            report.apply_to(&mut lease);
            self.put_lease(id, lease);
            changes.push(Change::Worker(id));
        }
        Ok(Outcome::RECORDED)
    }
}

impl ReportCopy {
    fn apply_to(&self, lease: &mut Lease) {
        lease.drop_silent(self.at_unix_ms);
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
        }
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
    use crate::domain::bench::*;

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
