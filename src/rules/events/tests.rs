use crate::{
    pb::{self, EventCause as Cause, EventKind as Kind, change_lease::Action, report_copy::Report},
    rules::{bench::*, lease::Runner},
};

/// Its beginning and its end.
type Outage = (u64, Option<u64>);

/// Worker `j/a`. A host's runner and its place have the same number.
struct Hosts(Bench);

impl Hosts {
    /// Host 1 serves.
    fn new() -> Self {
        let mut hosts = Self(Bench::default());
        hosts.0.raise_to_newest();
        hosts.acquire(1, 0);
        hosts.serve(1, 0);
        hosts
    }

    fn lease(&mut self, host: u64, action: Action, seen_unix_ms: u64) {
        let state = pb::HostState {
            place: host,
            ..Default::default()
        };
        self.0.accept(&Command::ChangeLease(ChangeLease {
            worker: "j/a".parse().unwrap(),
            runner: Runner {
                id: host,
                host: host.to_string(),
                lease_ms: 100,
                guarded: true,
                seen_unix_ms,
                state: Some(state),
                ..Runner::default()
            },
            action,
            epoch: None,
        }));
    }

    fn acquire(&mut self, host: u64, now: u64) {
        let revision = self.0.state.lease(WorkerId(1)).map_or(0, |it| it.revision);
        self.lease(host, Action::Acquire(revision), now);
    }

    fn report(&mut self, report: Report, at_unix_ms: u64) {
        self.0.accept(&Command::ReportCopy(ReportCopy {
            worker: "j/a".parse().unwrap(),
            host: "h".into(),
            at_unix_ms,
            report,
        }));
    }

    fn stage(&mut self, runner: u64, stage: pb::ProgramStage, now: u64) {
        let program = pb::ProgramState {
            runner,
            sequence: self.0.index,
            stage: stage.into(),
            ..Default::default()
        };
        self.report(Report::Program(program), now);
    }

    fn serve(&mut self, host: u64, now: u64) {
        self.stage(host, pb::ProgramStage::Starting, now);
        self.0.accept(&Command::Takeover(Takeover {
            worker: "j/a".parse().unwrap(),
            expected_epoch: None,
            point: RestorePoint::Latest,
            by: String::new(),
            at_unix_ms: now,
            endpoint: None,
            consent: Some(Consent::ALL),
        }));
        self.stage(host, pb::ProgramStage::Serving, now);
    }

    fn fail(&mut self, now: u64) {
        let failure = pb::ProgramFailure {
            epoch: self.0.state.workers[&WorkerId(1)].epoch.0,
            ..Default::default()
        };
        for _ in 0..2 {
            self.report(Report::Failed(failure.clone()), now);
        }
    }

    /// The events after the first start, with their outages.
    fn listed(&self) -> Vec<(Kind, Cause, Option<Outage>)> {
        let outage = |it: pb::Outage| (it.from_unix_ms, it.to_unix_ms);
        let events = self.0.state.events().skip(1);
        Vec::from_iter(events.map(|it| (it.kind(), it.cause(), it.outage.map(outage))))
    }
}

#[test]
fn an_outage_lasts_from_the_last_renewal_until_the_next_program_serves() {
    let mut hosts = Hosts::new();
    hosts.lease(1, Action::Renew(true), 50);
    hosts.acquire(2, 200);
    let failover = |to| [(Kind::Failover, Cause::LeaseExpired, Some((50, to)))];
    assert_eq!(hosts.listed(), failover(None));
    hosts.serve(2, 230);
    assert_eq!(hosts.listed(), failover(Some(230)));
}

#[test]
fn a_primary_without_a_successor_is_listed_once_until_it_is_back() {
    let mut hosts = Hosts::new();
    hosts.lease(1, Action::Renew(true), 50);
    let (worker, revision) = (1, hosts.0.index);
    let silence = Command::RecordEvent(RecordEvent {
        at_unix_ms: 900,
        news: pb::record_event::News::Silence(pb::Silence { worker, revision }),
    });
    hosts.0.accept(&silence);
    hosts.0.accept(&silence);
    hosts.lease(1, Action::Renew(true), 1000);
    hosts.0.accept(&silence);
    let failure = (Kind::Failure, Cause::LeaseExpired, Some((50, Some(1000))));
    assert_eq!(hosts.listed(), [failure]);
}

#[test]
fn a_program_that_fails_twice_has_one_outage_and_a_repeated_report_no_event() {
    let mut hosts = Hosts::new();
    hosts.fail(10);
    hosts.lease(1, Action::Release(true), 11);
    hosts.acquire(1, 20);
    hosts.acquire(2, 200);
    hosts.serve(2, 210);
    let expected = [
        (Kind::Failure, Cause::ProgramFailed, None),
        (Kind::Restart, Cause::ProgramFailed, None),
        (Kind::Failover, Cause::LeaseExpired, Some((10, Some(210)))),
    ];
    assert_eq!(hosts.listed(), expected);
}

#[test]
fn the_program_that_is_being_restarted_does_not_end_the_outage() {
    let mut hosts = Hosts::new();
    hosts.0.accept(&Command::ControlProgram(ControlProgram {
        worker: "j/a".parse().unwrap(),
        stopped: false,
        restart_epoch: u64::MAX,
        by: String::new(),
        at_unix_ms: 10,
    }));
    hosts.stage(1, pb::ProgramStage::Stable, 11);
    hosts.serve(1, 30);
    let restart = (Kind::Restart, Cause::Requested, Some((10, Some(30))));
    assert_eq!(hosts.listed(), [restart]);
}

#[test]
fn noisy_jobs_push_out_only_their_own_events() {
    let mut bench = Bench::default();
    bench.raise_to_newest();
    let state = &mut bench.state;
    let mut add = |job: &str| {
        let event = pb::Event {
            job: job.into(),
            ..Default::default()
        };
        state.add_event(event, &mut Vec::new());
    };
    add("");
    add("quiet");
    for noisy in 0..2 * EVENTS_MAX / EVENTS_PER_JOB_MAX {
        (0..=EVENTS_PER_JOB_MAX).for_each(|_| add(&noisy.to_string()));
    }
    assert_eq!(state.events().count(), EVENTS_MAX);
    assert_eq!(
        state.events_of("").chain(state.events_of("quiet")).count(),
        2
    );
    assert!(state.events_of("0").count() > EVENTS_PER_JOB_MAX / 3);
}
