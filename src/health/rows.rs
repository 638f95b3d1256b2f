//! What a report says of one node.

use std::time::Duration;

use serde::Serialize;

use crate::{
    domain::{ByteSize, NodeId},
    pb,
};

const UNREACHABLE: &str = "unreachable";
/// Several times what a spinning disk takes.
const SLOW_SYNC_US: u64 = 100_000;

/// One node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct NodeRow {
    /// Its number, such as `n2`; `null` while it waits.
    pub(crate) node: Option<String>,
    pub(crate) state: &'static str,
    /// Its address for clients.
    pub(crate) address: String,
    pub(crate) peer_address: Option<String>,
    pub(crate) http_address: Option<String>,
    pub(crate) version: Option<String>,
    pub(crate) member: bool,
    pub(crate) voter: bool,
    pub(crate) term: Option<u64>,
    pub(crate) applied_index: Option<u64>,
    pub(crate) last_log_index: Option<u64>,
    pub(crate) snapshot_index: Option<u64>,
    pub(crate) log_bytes: Option<u64>,
    /// Equal on two members with the same applied index; hexadecimal, as JSON numbers lose digits.
    pub(crate) state_hash: Option<String>,
    /// How many log entries it is behind the leader.
    pub(crate) lag: Option<u64>,
    /// The age of the oldest committed entry that it lacks; `null` for one that does not tell.
    pub(crate) lag_ms: Option<u64>,
    /// Whether it says that this is too long.
    #[serde(skip)]
    pub(crate) is_stalled: bool,
    /// Whether it has lost log entries, and votes only for a candidate that has them.
    #[serde(skip)]
    pub(crate) has_lost_entries: bool,
    /// Whether `dos-cluster dev` has started it.
    #[serde(skip)]
    pub(crate) is_dev: bool,
    /// Milliseconds since the leader last heard from it.
    pub(crate) last_answer_ms: Option<u64>,
    /// The disk under its data directory; `null` for one that does not tell.
    pub(crate) disk: Option<DiskRow>,
    /// Why it does not serve, or does not answer.
    pub(crate) problem: Option<String>,
    /// Whether it lacks what the cluster has acknowledged some seconds ago.
    pub(crate) behind: bool,
    /// Whether it answers neither here nor, as far as is known, to the leader.
    #[serde(skip)]
    pub(crate) is_missing: bool,
    /// Whether a server without any identity answers at this member's address, as after a wipe.
    #[serde(skip)]
    pub(crate) is_wiped: bool,
    /// How long a sync of its log takes, in microseconds; `null` after a minute without one.
    pub(crate) sync_us: Option<u64>,
    /// When it last finished checking all its data; `null` before the first scrub.
    pub(crate) scrubbed_unix_ms: Option<u64>,
    /// `null` without a certificate.
    pub(crate) tls: Option<TlsRow>,
}

/// See [`pb::TlsStat`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct TlsRow {
    mode: String,
    serial: String,
    pub(super) expires_unix_ms: u64,
    pub(super) renew_unix_ms: u64,
    pub(super) unusable: Option<String>,
    pub(super) plaintext_clients: u64,
    /// A finding has them.
    #[serde(skip)]
    pub(super) due_clients: Vec<pb::ClientCertificate>,
}

impl NodeRow {
    /// The node as findings name it: "n2 (host:port)".
    pub(super) fn named(&self) -> String {
        match &self.node {
            Some(node) => format!("{node} ({})", self.address),
            None => self.address.clone(),
        }
    }

    /// Its number, or its address while it has none.
    pub(crate) fn name(&self) -> &str {
        self.node.as_ref().unwrap_or(&self.address)
    }

    pub(crate) fn answers(&self) -> bool {
        self.state != UNREACHABLE
    }

    /// Whether it runs as a member, and knows no leader.
    pub(crate) fn lacks_leader(&self) -> bool {
        ["starting", "candidate"].contains(&self.state) && self.term > Some(0)
    }

    pub(crate) fn has_slow_disk(&self) -> bool {
        self.sync_us >= Some(SLOW_SYNC_US)
    }
}

/// How much room a node's disk has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct DiskRow {
    /// `roomy`; `low`; `full`: the node takes no new data; `spent`: it takes hardly anything.
    pub(crate) state: &'static str,
    pub(crate) free_bytes: u64,
    pub(crate) size_bytes: u64,
    /// What the data directory takes.
    pub(crate) used_bytes: u64,
    /// What takes that space; `null` for a writer.
    pub(crate) parts: Option<pb::DiskParts>,
    /// At the pace of the last hour.
    pub(crate) growth_per_day_bytes: u64,
    /// After how long the disk is full at that pace; `null`: not within a year.
    pub(crate) full_in_s: Option<u64>,
    /// The job with the most bytes; `null` while there is plenty of room.
    pub(crate) largest_job: Option<String>,
    pub(crate) largest_job_percent: Option<u32>,
    /// What the disk is short of; `null`: free space in the data directory, or nothing.
    pub(crate) shortage: Option<String>,
}

impl pb::DiskParts {
    /// Each part with its label, and then their sum.
    pub(crate) fn labelled(self) -> [(&'static str, u64); 7] {
        [
            ("Jobs", self.jobs_bytes),
            ("Tables, and space not yet returned", self.state_bytes),
            ("Raft log", self.log_bytes),
            ("Raft snapshots", self.snapshots_bytes),
            ("Reserve for a full disk", self.reserve_bytes),
            ("Restore tests and other files", self.other_bytes),
            ("Total", self.total_bytes()),
        ]
    }

    pub(crate) fn total_bytes(self) -> u64 {
        let stored = self.jobs_bytes + self.state_bytes + self.log_bytes + self.snapshots_bytes;
        stored + self.reserve_bytes + self.other_bytes
    }
}

impl DiskRow {
    pub(crate) fn of(status: &pb::StatusResponse) -> Option<Self> {
        let disk = status.disk.as_ref()?;
        let largest_job = text(&status.largest_job);
        Some(Self {
            state: match disk.band() {
                pb::DiskBand::Unspecified => return None,
                pb::DiskBand::Roomy => "roomy",
                pb::DiskBand::Low => "low",
                pb::DiskBand::Full => "full",
                pb::DiskBand::Spent => "spent",
            },
            free_bytes: disk.free_bytes,
            size_bytes: disk.size_bytes,
            used_bytes: disk.used_bytes,
            parts: status.disk_parts,
            growth_per_day_bytes: disk.growth_per_day_bytes,
            full_in_s: disk.full_in_s,
            shortage: text(&status.disk_shortage),
            largest_job_percent: largest_job.as_ref().map(|_| status.largest_job_percent),
            largest_job,
        })
    }

    /// Whether the data directory takes less than a tenth of the disk's used space.
    pub(super) fn is_filled_by_others(&self) -> bool {
        let taken_bytes = self.size_bytes.saturating_sub(self.free_bytes);
        self.shortage.is_none() && self.used_bytes < taken_bytes / 10
    }

    /// What somebody should know of it: "its disk is nearly full: ..."; `None` if there is plenty of room.
    pub(crate) fn warning(&self) -> Option<String> {
        let room = format!(
            "{} of {} are free",
            ByteSize(self.free_bytes),
            ByteSize(self.size_bytes)
        );
        let room = self.shortage.clone().unwrap_or(room);
        let mut warning = match self.state {
            "low" => format!("its disk is nearly full: {room}"),
            "full" => format!("its disk is full, and it takes no new data: {room}"),
            "spent" => format!("its disk is full, and it takes hardly anything: {room}"),
            _ if self.full_in_s.is_some_and(|seconds| seconds < SOON_S) => {
                format!("its disk fills fast: {room}")
            }
            _ => return None,
        };
        let takes_data = ["roomy", "low"].contains(&self.state);
        if let Some(seconds) = self.full_in_s.filter(|_| takes_data) {
            let left = humantime::format_duration(Duration::from_secs(rounded(seconds)));
            warning.push_str(&format!("; full in {left}"));
        }
        if let (Some(job), Some(percent)) = (&self.largest_job, self.largest_job_percent) {
            let data = ByteSize(self.used_bytes);
            warning.push_str(&format!(
                "; job {job} holds {percent} % of the {data} of data"
            ));
        }
        Some(warning)
    }
}

/// Who looks at a status once a day should learn of a full disk before.
const SOON_S: u64 = 24 * 60 * 60;

/// As exact as an estimate can be.
fn rounded(seconds: u64) -> u64 {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    let unit = match seconds {
        0..HOUR => MINUTE,
        HOUR..DAY => 10 * MINUTE,
        _ => HOUR,
    };
    seconds / unit * unit
}

pub(super) fn node_name(id: u64) -> Option<String> {
    (id > 0).then(|| NodeId(id).to_string())
}

fn state_name(state: pb::NodeState) -> &'static str {
    match state {
        pb::NodeState::Unspecified => "unknown",
        pb::NodeState::Waiting => "waiting",
        pb::NodeState::Starting => "starting",
        pb::NodeState::Leader => "leader",
        pb::NodeState::Follower => "follower",
        pb::NodeState::Learner => "learner",
        pb::NodeState::Candidate => "candidate",
        pb::NodeState::Stopping => "stopping",
    }
}

pub(super) fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(super) fn answered_row(address: &str, status: &pb::StatusResponse) -> NodeRow {
    let has_state = status.node_id > 0;
    let when = |value: u64| has_state.then_some(value);
    NodeRow {
        node: node_name(status.node_id),
        state: state_name(status.state()),
        address: address.to_owned(),
        peer_address: text(&status.peer_address),
        http_address: text(&status.http_address),
        version: text(&status.version),
        term: when(status.term),
        applied_index: when(status.applied_index),
        last_log_index: when(status.last_log_index),
        snapshot_index: when(status.snapshot_index),
        log_bytes: when(status.log_bytes),
        state_hash: when(status.state_hash).map(|hash| format!("{hash:016x}")),
        disk: DiskRow::of(status),
        problem: text(&status.problem),
        lag_ms: status.lag_ms,
        is_stalled: status.is_stalled,
        has_lost_entries: status.has_lost_entries,
        is_dev: status.is_dev,
        sync_us: status.sync_us,
        scrubbed_unix_ms: status.scrubbed_unix_ms,
        tls: status.tls.clone().map(|tls| TlsRow {
            mode: tls.mode,
            serial: tls.serial,
            expires_unix_ms: tls.expires_unix_ms,
            renew_unix_ms: tls.renew_unix_ms,
            unusable: tls.unusable,
            plaintext_clients: tls.plaintext_clients,
            due_clients: tls.due_clients,
        }),
        ..NodeRow::default()
    }
}

pub(super) fn silent_row(address: &str, problem: String) -> NodeRow {
    NodeRow {
        state: UNREACHABLE,
        address: address.to_owned(),
        problem: Some(problem),
        ..NodeRow::default()
    }
}
