//! Events in words, for `dos-cluster events` and the status page.

use serde::Serialize;

use super::words::{moment, span};
use crate::{
    domain::{ByteSize, CheckpointId},
    pb::{Event, EventCause as Cause, EventKind as Kind},
};

#[derive(Debug, Serialize)]
pub(crate) struct EventRow {
    pub(crate) id: u64,
    /// If it has happened several times, this and all fields but the next two are about the last time.
    pub(crate) at_unix_ms: u64,
    count: u64,
    first_at_unix_ms: u64,
    /// `null` for the cluster's own events.
    job: Option<String>,
    /// As `JOB/WORKER`; `null` unless it concerns one worker.
    worker: Option<String>,
    pub(crate) kind: String,
    cause: Option<String>,
    /// The host or the member before the event, and the one afterwards.
    from: Option<String>,
    to: Option<String>,
    message: String,
    /// How long the outage has lasted; `null` if there was none, or if a later event has it.
    outage_ms: Option<u64>,
    pub(crate) is_ongoing: bool,
    /// The sum of the outages of the earlier times.
    earlier_outages_ms: u64,
}

impl EventRow {
    /// `now_unix_ms` must come from a server's clock.
    pub(crate) fn of(event: &Event, now_unix_ms: u64) -> Self {
        let text = |it: &String| Some(it.clone()).filter(|it| !it.is_empty());
        let name = |it: &str, prefix| it.trim_start_matches(prefix).to_lowercase();
        let cause = Some(event.cause()).filter(|it| *it != Cause::Unspecified);
        let outage_ms = |it: crate::pb::Outage| {
            let to = it.to_unix_ms.unwrap_or(now_unix_ms);
            to.saturating_sub(it.from_unix_ms)
        };
        let repeats = event.repeats.unwrap_or_default();
        Self {
            id: event.id,
            at_unix_ms: event.unix_ms,
            count: repeats.count + 1,
            first_at_unix_ms: event.first_unix_ms(),
            earlier_outages_ms: repeats.outages_ms,
            job: text(&event.job),
            worker: text(&event.worker).map(|it| format!("{}/{it}", event.job)),
            kind: name(event.kind().as_str_name(), "EVENT_KIND_"),
            cause: cause.map(|it| name(it.as_str_name(), "EVENT_CAUSE_")),
            from: text(&event.from),
            to: text(&event.to),
            message: message(event),
            outage_ms: event.outage.map(outage_ms),
            is_ongoing: event.is_ongoing(),
        }
    }

    /// What it concerns.
    pub(crate) fn subject(&self) -> &str {
        let name = self.worker.as_ref().or(self.job.as_ref());
        name.map_or("(cluster)", String::as_str)
    }

    pub(crate) fn outage(&self) -> Option<String> {
        let length = length(self.outage_ms?);
        Some(if self.is_ongoing {
            length + " so far"
        } else {
            length
        })
    }

    /// The message, and how often that has happened.
    pub(crate) fn story(&self) -> String {
        let Self { message, count, .. } = self;
        let first = moment(self.first_at_unix_ms);
        match (count, self.earlier_outages_ms) {
            (1, _) => message.clone(),
            (_, 0) => format!("{message} ({count} times since {first})"),
            (_, ms) => format!(
                "{message} ({count} times since {first}; earlier outages: {})",
                length(ms)
            ),
        }
    }
}

fn length(ms: u64) -> String {
    match ms {
        0..10_000 => format!("{}.{} s", ms / 1000, ms / 100 % 10),
        _ => span(ms / 1000),
    }
}

/// Says from when no event is missing.
pub(crate) fn completeness(since_unix_ms: u64) -> String {
    format!("The list is complete since {}.", moment(since_unix_ms))
}

fn message(event: &Event) -> String {
    match (what(event), why(event)) {
        (what, None) => what,
        (what, Some(why)) if event.cause() == Cause::Requested => format!("{what}, {why}"),
        (what, Some(why)) => format!("{what}, because {why}"),
    }
}

fn what(event: &Event) -> String {
    let Event { from, to, .. } = event;
    let number = event.numbers.first().copied().unwrap_or_default();
    let checkpoint = match event.numbers[..] {
        [rollback_epoch, number] => Some(CheckpointId {
            rollback_epoch,
            number,
        }),
        _ => None,
    };
    let target = checkpoint.map_or("its beginning".into(), |it| format!("checkpoint {it}"));
    match (event.kind(), event.cause()) {
        (Kind::Start, _) if to.is_empty() => "started".into(),
        (Kind::Start, _) => format!("started on {to}"),
        (Kind::Stop, _) => "stopped".into(),
        (Kind::Restart, _) if to.is_empty() => "restarted".into(),
        (Kind::Restart, _) => format!("restarted on {to}"),
        (Kind::Failover | Kind::Switchover, _) => format!("moved from {from} to {to}"),
        (Kind::Failure, Cause::LeaseExpired) => "lost its primary".into(),
        (Kind::Failure, _) => format!("failed on {from}"),
        (Kind::Freeze, _) => format!("frozen on {from}"),
        (Kind::Rewind, _) if !event.worker.is_empty() => {
            format!("rewound to the files of {}", moment(number))
        }
        (Kind::Rewind, _) => format!("rewound to {target}"),
        (Kind::Rollback, _) => format!("rolled back to {target}"),
        (Kind::Deploy, Cause::DeployFailed) => format!("deploy {number} was given up"),
        (Kind::Deploy, Cause::DeployRolledBack) => {
            format!("the version of deploy {number} is back")
        }
        (Kind::Deploy, _) => format!("deploy {number} has started"),
        (Kind::Limit, Cause::MaxSize) => format!("writes fail on {from}"),
        (Kind::Limit, _) => "writes wait".into(),
        (Kind::WorkersDown, _) => "no worker runs".into(),
        (Kind::Takeover, _) if checkpoint.is_some() => format!("taken over at {target}"),
        (Kind::Takeover, _) => "taken over".into(),
        (Kind::Removal, _) => "removed".into(),
        (Kind::Leader, _) if from == to => format!("{to} leads again"),
        (Kind::Leader, _) => format!("{to} leads"),
        (Kind::Member, Cause::Joined) => format!("{to} was added by `join`"),
        (Kind::Member, _) => format!("{to} was removed by `member remove`"),
        (Kind::ClusterRestore, _) => "the cluster was restored or recovered".into(),
        (Kind::Unspecified, _) => "only a newer dos-cluster can describe this event".into(),
    }
}

fn why(event: &Event) -> Option<String> {
    let Event { from, detail, .. } = event;
    let limit = ByteSize(event.numbers.first().copied().unwrap_or_default());
    Some(match event.cause() {
        Cause::Requested if !detail.is_empty() => format!("by {detail}"),
        Cause::LeaseExpired if event.kind() == Kind::Freeze => {
            format!("its lease ran out: {detail}")
        }
        Cause::LeaseExpired => format!("{from} stopped renewing its lease"),
        Cause::ProgramFailed if event.kind() == Kind::Failure => detail.clone(),
        Cause::ProgramFailed => format!("the program had failed: {detail}"),
        Cause::RunEnded => format!("`run` has ended on {from}"),
        Cause::Switchover => "a switchover was asked for".into(),
        Cause::TakenOver if detail.is_empty() => "`run` has --take-over".into(),
        Cause::TakenOver => format!("the worker was taken over by {detail}"),
        Cause::WorkerRestarted => format!("worker {detail} has started again"),
        Cause::MaxBytes => format!("the job has reached its --max-bytes of {limit}"),
        Cause::MaxSize => format!("the files have reached their --max-size of {limit}"),
        Cause::HeldBack => "the job was filling the disks".into(),
        Cause::DisksFull => detail.clone(),
        Cause::WorkersLost => "the last one was killed, has failed, or is cut off".into(),
        Cause::HandedOver => format!("{from} has handed over: {detail}"),
        Cause::LeaderLost => format!(
            "{} stopped answering",
            Some(&**from)
                .filter(|it| !it.is_empty())
                .unwrap_or("the last leader")
        ),
        Cause::MajorityLost => "it had no majority, or was paused".into(),
        Cause::ServersStarted => "the servers have started".into(),
        Cause::Unspecified
        | Cause::Requested
        | Cause::Stopped
        | Cause::DeployFailed
        | Cause::DeployRolledBack
        | Cause::Joined
        | Cause::Removed => return None,
    })
}
