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
fn a_crash_loop_is_one_failure_and_one_restart() {
    let mut hosts = Hosts::new();
    hosts.acquire(2, 200);
    hosts.serve(2, 210);
    for now in (1..=600).map(|it| 210 + it * 10) {
        hosts.fail(now);
        hosts.lease(2, Action::Release(true), now);
        hosts.acquire(2, now + 1);
        hosts.serve(2, now + 2);
    }
    let expected = [
        (Kind::Failover, Cause::LeaseExpired, Some((0, Some(210)))),
        (Kind::Failure, Cause::ProgramFailed, None),
        (
            Kind::Restart,
            Cause::ProgramFailed,
            Some((6210, Some(6212))),
        ),
    ];
    assert_eq!(hosts.listed(), expected);
    let repeats = pb::Repeats {
        count: 599,
        first_unix_ms: 221,
        outages_ms: 599 * 2,
    };
    let last = hosts.0.state.events().next_back().unwrap();
    assert_eq!((last.unix_ms, last.repeats), (6211, Some(repeats)));
    assert_eq!(hosts.0.state.events_complete_since(None), Some(0));
}

/// Longer than the pause that ends a series.
const DAY: u64 = 86_400_000;

/// A list whose first event is the cluster's own, at time 1.
struct List(State);

impl List {
    fn at(to: ClusterVersion) -> Self {
        let mut bench = Bench::default();
        bench.accept(&Command::RaiseVersion(RaiseVersion {
            to,
            members: Vec::new(),
            skip_epochs: 0,
        }));
        let mut list = Self(bench.state);
        list.add("", Kind::Leader, 1, |_| ());
        list
    }

    fn add(&mut self, job: &str, kind: Kind, unix_ms: u64, edit: impl FnOnce(&mut pb::Event)) {
        let mut event = pb::Event::new(kind, Cause::Requested, unix_ms);
        event.job = job.into();
        edit(&mut event);
        self.0.add_event(event, &mut Vec::new());
    }

    /// How often each event of job `j` has happened.
    fn counts(&self) -> Vec<u64> {
        let count = |it: &pb::Event| it.repeats.map_or(1, |it| it.count + 1);
        self.0.events_of("j").map(count).collect()
    }
}

#[test]
fn rollbacks_to_other_checkpoints_by_other_processes_are_repeats_until_a_long_pause() {
    let mut list = List::at(ClusterVersion::NEWEST);
    for now in [1, 2, 3, DAY, DAY + 1] {
        list.add("j", Kind::Rollback, now, |it| {
            (it.numbers, it.detail) = (vec![now, now], format!("a script (pid {now})"));
        });
    }
    assert_eq!(list.counts(), [3, 2]);
}

#[test]
fn events_that_differ_are_merged_only_in_a_long_series_of_one_worker() {
    let mut list = List::at(ClusterVersion::NEWEST);
    list.add("j", Kind::Failure, 1, |it| it.worker = "other".into());
    for nth in 0..1000 {
        list.add("j", Kind::Failure, nth * 60_000, |it| {
            it.detail = nth.to_string()
        });
    }
    assert_eq!(list.counts(), [1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 991]);
}

#[test]
fn a_full_list_drops_the_most_frequent_kind_and_says_from_when_it_is_complete() {
    let mut list = List::at(ClusterVersion::NEWEST);
    list.add("j", Kind::Failover, 2, |_| ());
    let days = EVENTS_PER_JOB_MAX as u64 + 9;
    (1..=days).for_each(|day| list.add("j", Kind::Start, day * DAY, |_| ()));
    list.add("j", Kind::Start, days * DAY, |_| ());
    assert_eq!(list.0.events_of("j").next().unwrap().kind(), Kind::Failover);
    let since = [None, Some("j"), Some("quiet")].map(|it| list.0.events_complete_since(it));
    assert_eq!(since, [10 * DAY + 1, 10 * DAY + 1, 1].map(Some));
}

#[test]
fn a_job_that_has_lost_all_its_events_is_not_called_complete() {
    let mut list = List::at(ClusterVersion::NEWEST);
    list.add("j", Kind::Start, 50, |_| ());
    (0..EVENTS_MAX).for_each(|job| list.add(&job.to_string(), Kind::Start, 9, |_| ()));
    assert!(list.counts().is_empty());
    assert_eq!(list.0.events_complete_since(Some("j")), Some(51));
}

#[test]
fn the_last_release_merges_nothing_and_drops_the_oldest_without_a_record() {
    let mut list = List::at(ClusterVersion::EVENTS);
    list.add("j", Kind::Failover, 2, |_| ());
    (0..EVENTS_PER_JOB_MAX).for_each(|_| list.add("j", Kind::Start, 3, |_| ()));
    assert_eq!(list.counts(), [1; EVENTS_PER_JOB_MAX]);
    assert!(list.0.events().all(|it| it.job_complete_since_unix_ms == 0));
    assert_eq!(list.0.events_complete_since(Some("j")), Some(3));
}

#[test]
fn noisy_jobs_push_out_only_their_own_events() {
    let mut list = List::at(ClusterVersion::NEWEST);
    list.add("j", Kind::Start, 2, |_| ());
    for noisy in 0..=EVENTS_MAX / EVENTS_PER_JOB_MAX {
        for day in 0..=EVENTS_PER_JOB_MAX as u64 {
            list.add(&noisy.to_string(), Kind::Start, day * DAY, |_| ());
        }
    }
    assert_eq!(list.0.events().count(), EVENTS_MAX);
    assert_eq!((list.0.events_of("").count(), list.counts()), (1, vec![1]));
    assert!(list.0.events_of("0").count() > EVENTS_PER_JOB_MAX / 2);
}
