//! What this `run` is doing, for the user, for `--http-listen` and for the reports to the cluster.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use prometheus_client::{
    metrics::{
        counter::Counter,
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};
use tokio::sync::watch;

use super::{commits::Commits, gate::Gate};
use crate::{
    client::{
        lease::{RenewalFailure, Tenure},
        restore::RestoreProgress,
    },
    domain::WorkerRef,
    env::{sync::Mutex, time::Instant},
    pb::{self, ProgramStage},
};

/// A standby whose copy was last complete longer ago than this is not ready.
const LAG_MAX: Duration = Duration::from_secs(10);

/// What the user or the service manager is told.
#[derive(Debug)]
pub(crate) enum Event {
    Note(String),
    /// This process is up.
    Ready(Condition),
    /// `None`: the restore is over.
    Restoring(Option<RestoreProgress>),
}

/// What `systemctl status` shows. `deploy` reads it there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Running,
    StandingBy,
    Blocked,
}

impl Condition {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running the program",
            Self::StandingBy => "standing by",
            Self::Blocked => "standing by, but unable to start the program",
        }
    }
}

pub(crate) struct Status {
    tell: Box<dyn Fn(Event) + Send + Sync>,
    /// Whether a client would not reach the holder's program, or a standby could not start its own.
    pub(super) is_blocked: watch::Sender<bool>,
    /// `Starting` also while there is no program, or it is being stopped.
    pub(super) stage: watch::Sender<ProgramStage>,
    /// The bytes that a repair or a restore has left, while one is under way.
    pub(super) repair: watch::Sender<Option<u64>>,
    role: Mutex<Role>,
    /// Where the program was last heard to be, in words.
    place: Mutex<String>,
    /// Whether the gate holds all responses back, because the cluster has no room for the writes before them.
    is_gate_stuck: AtomicBool,
    pub(super) waits: Commits,
    pub(super) restarts: Counter,
    pub(super) freezes: Counter,
    renewal_failures: Family<[(&'static str, &'static str); 1], Counter>,
    pub(super) connections: Gauge,
    pub(super) waiting: Gauge,
    pub(super) given_up: Counter,
}

#[derive(Debug, Clone)]
pub(super) enum Role {
    /// It waits for the lease. Its copy had everything that was durable at this time, if it ever had.
    Standby(Option<Instant>),
    /// It has the lease, and prepares the files or waits to start the program again.
    Promoting,
    /// It runs the program.
    Holder(Gate, Tenure),
}

impl Status {
    pub(crate) fn new(tell: impl Fn(Event) + Send + Sync + 'static) -> Self {
        Self {
            tell: Box::new(tell),
            is_blocked: watch::Sender::default(),
            stage: watch::Sender::default(),
            repair: watch::Sender::default(),
            role: Mutex::new(Role::Standby(None)),
            place: Mutex::new("it has not heard from the cluster yet".into()),
            is_gate_stuck: AtomicBool::default(),
            waits: Commits::default(),
            restarts: Counter::default(),
            freezes: Counter::default(),
            renewal_failures: Family::default(),
            connections: Gauge::default(),
            waiting: Gauge::default(),
            given_up: Counter::default(),
        }
    }

    pub(crate) fn tell(&self, event: Event) {
        if let Event::Restoring(progress) = &event {
            self.repair.send_replace(
                progress
                    .as_ref()
                    .map(|it| it.bytes_total.saturating_sub(it.bytes_done)),
            );
        }
        (self.tell)(event);
    }

    /// Returns whether that is a change.
    pub(super) fn set_blocked(&self, is_blocked: bool) -> bool {
        self.is_blocked
            .send_if_modified(|was| std::mem::replace(was, is_blocked) != is_blocked)
    }

    pub(super) fn set(&self, role: Role) {
        *self.role.lock() = role;
        self.set_gate_stuck(false);
    }

    pub(super) fn runs_program(&self) -> bool {
        matches!(*self.role.lock(), Role::Holder(..))
    }

    pub(super) fn set_gate_stuck(&self, is_stuck: bool) {
        self.is_gate_stuck.store(is_stuck, Relaxed);
    }

    pub(super) fn is_gate_stuck(&self) -> bool {
        self.is_gate_stuck.load(Relaxed)
    }

    pub(super) fn hear(&self, lease: &pb::Lease) {
        *self.place.lock() = match (lease.stop(), &lease.holder) {
            (Some(_), _) => "the worker is stopped".into(),
            (_, Some(holder)) => format!("the primary is {}", holder.host),
            _ => "there is no primary at the moment".into(),
        };
    }

    /// Says where the program is, unless this host is the holder.
    pub(super) fn elsewhere(&self) -> Option<String> {
        matches!(*self.role.lock(), Role::Standby(_))
            .then(|| format!("this host stands by, and {}", self.place.lock()))
    }

    /// Tells the service manager that this host waits for the lease.
    pub(super) fn stand_by(&self) {
        let is_blocked = *self.is_blocked.borrow();
        self.tell(Event::Ready(if is_blocked {
            Condition::Blocked
        } else {
            Condition::StandingBy
        }));
    }

    /// A stable program stays so through a failed check.
    pub(super) fn reach(&self, stage: ProgramStage) {
        self.stage
            .send_if_modified(|now| stage > *now && std::mem::replace(now, stage) != stage);
    }

    /// Notes that the program is being stopped, or is gone.
    pub(super) fn stop_serving(&self) {
        self.stage.send_replace(ProgramStage::Starting);
    }

    /// Whether this host holds the lease, and its program serves.
    pub(crate) fn is_primary(&self) -> bool {
        let Role::Holder(_, tenure) = &*self.role.lock() else {
            return false;
        };
        *self.stage.borrow() >= ProgramStage::Serving
            && !*self.is_blocked.borrow()
            && !self.is_gate_stuck()
            && tenure.lapsed_for().is_none()
    }

    /// What to add to the answer of a probe, if this holder's lease has run out, or its gate is stuck.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let Role::Holder(_, tenure) = &*self.role.lock() else {
            return None;
        };
        if self.is_gate_stuck() && tenure.lapsed_for().is_none() {
            return Some("its responses wait for writes that the cluster has no room for".into());
        }
        let (seconds, why) = (tenure.lapsed_for()?.as_secs(), tenure.why_late());
        Some(format!(
            "it is frozen, because its lease ran out {seconds} s ago: {why}"
        ))
    }

    pub(super) fn count(&self, failure: &RenewalFailure) {
        self.renewal_failures
            .get_or_create(&[("reason", failure.reason)])
            .inc();
    }

    /// Whether it is the primary, or a standby that could take over.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_primary()
            || !*self.is_blocked.borrow()
                && matches!(*self.role.lock(), Role::Standby(Some(at)) if at.elapsed() < LAG_MAX)
    }

    pub(crate) fn metrics(&self, worker: &WorkerRef) -> Registry {
        let labels = [
            ("job_name", worker.job.to_string()),
            ("worker", worker.worker.to_string()),
        ];
        let labels = labels.map(|(name, value)| (name.into(), value.into()));
        let mut registry = Registry::with_prefix_and_labels("dos_run", labels.into_iter());
        let (role, roles) = (
            self.role.lock().clone(),
            Family::<[(&str, &str); 1], Gauge>::default(),
        );
        let is_standby = matches!(role, Role::Standby(_));
        for (name, is) in [("holder", !is_standby), ("standby", is_standby)] {
            roles.get_or_create(&[("role", name)]).set(is.into());
        }
        registry.register("role", "1 for the role that this host has", roles);
        registry.register(
            "primary",
            "1 while /primary answers 200",
            ConstGauge::new(i64::from(self.is_primary())),
        );
        let is_frozen = matches!(&role, Role::Holder(gate, _) if gate.is_frozen());
        registry.register(
            "frozen",
            "1 while the program is frozen, because its lease has run out",
            ConstGauge::new(i64::from(is_frozen)),
        );
        match role {
            Role::Holder(gate, _) => registry.register(
                "backlog_bytes",
                "Changes that are not durable yet",
                ConstGauge::new(gate.end().since(gate.durable())),
            ),
            Role::Standby(Some(at)) => registry.register(
                "standby_lag_seconds",
                "Time since the copy last had every durable change",
                ConstGauge::new(at.elapsed().as_secs_f64()),
            ),
            _ => {}
        }
        self.register_counts(&mut registry);
        registry
    }

    fn register_counts(&self, registry: &mut Registry) {
        registry.register(
            "freezes",
            "Times that the program was frozen",
            self.freezes.clone(),
        );
        registry.register(
            "renewal_failures",
            "Renewals of the lease that have failed",
            self.renewal_failures.clone(),
        );
        registry.register(
            "durable_seconds",
            "Time that an fsync or a response waited for the cluster",
            self.waits.total.clone(),
        );
        registry.register(
            "restarts",
            "Times that `run` has ended the program, to start it again here or elsewhere",
            self.restarts.clone(),
        );
        registry.register(
            "connections",
            "Connections that are being forwarded",
            self.connections.clone(),
        );
        registry.register(
            "connections_waiting",
            "Connections that wait for the program",
            self.waiting.clone(),
        );
        registry.register(
            "connections_given_up",
            "Connections that were closed because they waited too long, or were too many",
            self.given_up.clone(),
        );
    }
}
