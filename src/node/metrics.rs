//! The node's metrics in Prometheus' text format; every name has the prefix `dos_`.

use std::{
    fmt,
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::Duration,
};

use prometheus_client::{
    encoding::text::{encode_eof, encode_registry},
    metrics::{counter::Counter, gauge::Gauge, histogram::Histogram},
    registry::{Registry, Unit},
};

use crate::pb::{DiskRoom, Rehearsals};

/// The content type of metrics in the text format of OpenMetrics, which Prometheus reads.
pub const METRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The node's metrics. Cheap to clone.
#[derive(Clone)]
pub(super) struct Metrics {
    inner: Arc<Inner>,
}

struct Inner {
    registry: Registry,
    /// Further metrics of the process.
    beside: OnceLock<Arc<Registry>>,
    batches: Counter,
    appends: Counter,
    streams: Gauge,
    log_syncs: Histogram,
    log_synced_bytes: Counter,
    term: Gauge,
    leader: Gauge,
    is_leader: Gauge,
    last_log_index: Gauge<u64, AtomicU64>,
    applied_index: Gauge<u64, AtomicU64>,
    snapshot_index: Gauge<u64, AtomicU64>,
    purged_index: Gauge<u64, AtomicU64>,
    log_bytes: Gauge<u64, AtomicU64>,
    state_bytes: Gauge<u64, AtomicU64>,
    write_gate_closed: Gauge,
    damaged_records: Counter,
    damaged_journals: Gauge<u64, AtomicU64>,
    disk: DiskGauges,
    rehearsals: RehearsalGauges,
}

/// The standing rehearsal. Only the node that rehearses has values.
#[derive(Debug, Default)]
struct RehearsalGauges {
    verified_at: Gauge<f64, AtomicU64>,
    took: Gauge<f64, AtomicU64>,
    verified: Gauge<u64, AtomicU64>,
    failed: Gauge<u64, AtomicU64>,
    skipped: Gauge<u64, AtomicU64>,
}

impl RehearsalGauges {
    fn register(&self, r: &mut Registry) {
        r.register_with_unit(
            "restore_verified_timestamp",
            "When the worker was last restored for a trial for which that is longest ago; 0: none was",
            Unit::Seconds,
            self.verified_at.clone(),
        );
        r.register_with_unit(
            "restore_duration",
            "How long the longest of these restores took",
            Unit::Seconds,
            self.took.clone(),
        );
        r.register(
            "restore_verified_workers",
            "Workers that could be restored for a trial",
            self.verified.clone(),
        );
        r.register(
            "restore_failed_workers",
            "Workers that could not be restored when that was last tried",
            self.failed.clone(),
        );
        r.register(
            "restore_skipped_workers",
            "Workers whose last rehearsal was skipped, for instance for lack of free space",
            self.skipped.clone(),
        );
    }

    #[expect(
        clippy::cast_precision_loss,
        reason = "milliseconds since 1970 have 41 bits"
    )]
    fn set(&self, found: &Rehearsals) {
        self.verified_at.set(found.oldest_unix_ms as f64 / 1000.0);
        self.took.set(found.longest_ms as f64 / 1000.0);
        self.verified.set(found.verified_workers);
        self.failed.set(found.failed_workers);
        self.skipped.set(found.skipped_workers);
    }
}

/// The disk under the data directory.
#[derive(Debug, Default)]
struct DiskGauges {
    free: Gauge<u64, AtomicU64>,
    size: Gauge<u64, AtomicU64>,
    band: Gauge,
    growth: Gauge<u64, AtomicU64>,
    full_in: Gauge<f64, AtomicU64>,
    no_new_data: Gauge,
}

impl DiskGauges {
    fn register(&self, r: &mut Registry) {
        r.register_with_unit(
            "disk_free",
            "Free space on the disk of the data directory",
            Unit::Bytes,
            self.free.clone(),
        );
        r.register_with_unit(
            "disk_size",
            "Size of the disk of the data directory",
            Unit::Bytes,
            self.size.clone(),
        );
        r.register(
            "disk_band",
            "1: there is room; 2: little; 3: no new data is taken; 4: nearly none",
            self.band.clone(),
        );
        r.register_with_unit(
            "disk_growth_per_day",
            "By how much the free space shrinks in a day, at the pace of the last hour",
            Unit::Bytes,
            self.growth.clone(),
        );
        r.register_with_unit(
            "disk_full_in",
            "After how long no new data is taken, at that pace; infinite: not within a year",
            Unit::Seconds,
            self.full_in.clone(),
        );
        r.register(
            "no_new_data",
            "1 while the cluster takes no new data, because a majority of the disks is full",
            self.no_new_data.clone(),
        );
    }

    #[expect(clippy::cast_precision_loss, reason = "an estimate within a year")]
    fn set(&self, disk: &DiskRoom, no_new_data: bool) {
        self.free.set(disk.free_bytes);
        self.size.set(disk.size_bytes);
        self.band.set(disk.band.into());
        self.growth.set(disk.growth_per_day_bytes);
        self.full_in.set(
            disk.full_in_s
                .map_or(f64::INFINITY, |seconds| seconds as f64),
        );
        self.no_new_data.set(no_new_data.into());
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics")
    }
}

/// Values that are read from the node at the time its metrics are asked for.
#[derive(Debug, Clone, Default)]
pub(super) struct Observed {
    /// Raft's term.
    pub(super) term: u64,
    /// The leader's number, 0 when none is known.
    pub(super) leader: u64,
    /// Whether this node leads.
    pub(super) is_leader: bool,
    /// Last log index.
    pub(super) last_log_index: u64,
    /// Applied index.
    pub(super) applied_index: u64,
    /// Index of the newest snapshot.
    pub(super) snapshot_index: u64,
    /// Index up to which the log is purged.
    pub(super) purged_index: u64,
    /// Bytes of the log on disk.
    pub(super) log_bytes: u64,
    /// Approximate bytes of the state on disk.
    pub(super) state_bytes: u64,
    /// Journals with damaged bytes.
    pub(super) damaged_journals: u64,
    /// Whether a first I/O failure has closed the node for writes.
    pub(super) write_gate_closed: bool,
    /// How much room the disk has.
    pub(super) disk: DiskRoom,
    /// Whether the cluster takes no new data.
    pub(super) no_new_data: bool,
    /// The restores that this node has tried.
    pub(super) rehearsals: Rehearsals,
}

impl Default for Metrics {
    fn default() -> Self {
        let sync_buckets =
            prometheus_client::metrics::histogram::exponential_buckets(0.000_05, 2.0, 18);
        let mut inner = Inner {
            registry: Registry::with_prefix("dos"),
            beside: OnceLock::new(),
            batches: Counter::default(),
            appends: Counter::default(),
            streams: Gauge::default(),
            log_syncs: Histogram::new(sync_buckets),
            log_synced_bytes: Counter::default(),
            term: Gauge::default(),
            leader: Gauge::default(),
            is_leader: Gauge::default(),
            last_log_index: Gauge::default(),
            applied_index: Gauge::default(),
            snapshot_index: Gauge::default(),
            purged_index: Gauge::default(),
            log_bytes: Gauge::default(),
            state_bytes: Gauge::default(),
            write_gate_closed: Gauge::default(),
            damaged_records: Counter::default(),
            damaged_journals: Gauge::default(),
            disk: DiskGauges::default(),
            rehearsals: RehearsalGauges::default(),
        };
        register(&mut inner);
        Self {
            inner: Arc::new(inner),
        }
    }
}

#[expect(clippy::too_many_lines, reason = "one statement per metric")]
fn register(i: &mut Inner) {
    let r = &mut i.registry;
    r.register(
        "append_batches",
        "Batches of appends sent to the leader",
        i.batches.clone(),
    );
    r.register(
        "appends",
        "Appends accepted from clients of this node",
        i.appends.clone(),
    );
    r.register(
        "append_streams",
        "Append streams open on this node",
        i.streams.clone(),
    );
    r.register_with_unit(
        "log_sync",
        "Time of one sync of the log, with the writes before it",
        Unit::Seconds,
        i.log_syncs.clone(),
    );
    r.register_with_unit(
        "log_synced",
        "Bytes synced to the log",
        Unit::Bytes,
        i.log_synced_bytes.clone(),
    );
    r.register("raft_term", "Raft's term", i.term.clone());
    r.register(
        "raft_leader_id",
        "The leader's number; 0: none known",
        i.leader.clone(),
    );
    r.register("raft_is_leader", "1 on the leader", i.is_leader.clone());
    r.register(
        "raft_last_log_index",
        "The last log index of this node",
        i.last_log_index.clone(),
    );
    r.register(
        "raft_applied_index",
        "The last log index applied here",
        i.applied_index.clone(),
    );
    r.register(
        "raft_snapshot_index",
        "The log index of the newest snapshot",
        i.snapshot_index.clone(),
    );
    r.register(
        "raft_purged_index",
        "The log index up to which the log is purged",
        i.purged_index.clone(),
    );
    r.register_with_unit(
        "log_size",
        "Size of the log on disk",
        Unit::Bytes,
        i.log_bytes.clone(),
    );
    r.register_with_unit(
        "state_size",
        "Size of the state on disk, about, what it shares with the log included",
        Unit::Bytes,
        i.state_bytes.clone(),
    );
    r.register(
        "write_gate_closed",
        "1 after the first failed write or sync, until restart",
        i.write_gate_closed.clone(),
    );
    r.register(
        "damaged_records",
        "Damaged records met; none was served",
        i.damaged_records.clone(),
    );
    r.register(
        "damaged_journals",
        "Journals of which this server's copy is damaged, until it is refilled from another member",
        i.damaged_journals.clone(),
    );
    i.disk.register(r);
    i.rehearsals.register(r);
}

impl Metrics {
    /// Counts a batch of that many appends sent to the leader.
    pub(super) fn batch(&self, appends: usize) {
        self.inner.batches.inc();
        self.inner.appends.inc_by(appends as u64);
    }

    /// Counts an append stream that opened (`1`) or ended (`-1`).
    pub(super) fn streams(&self, change: i64) {
        self.inner.streams.inc_by(change);
    }

    /// Counts a sync of the log.
    pub(super) fn log_sync(&self, took: Duration, bytes: usize) {
        self.inner.log_syncs.observe(took.as_secs_f64());
        self.inner.log_synced_bytes.inc_by(bytes as u64);
    }

    /// Counts a damaged record that was found, and not served.
    pub(super) fn damaged(&self) {
        self.inner.damaged_records.inc();
    }

    /// Adds a further registry to the output; only the first call has an effect.
    pub(super) fn show_beside(&self, others: Arc<Registry>) {
        self.inner.beside.get_or_init(|| others);
    }

    /// Formats all metrics as text; `observed` are the values read just now.
    #[must_use]
    pub(super) fn text(&self, observed: &Observed) -> String {
        let i = &*self.inner;
        let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        i.term.set(signed(observed.term));
        i.leader.set(signed(observed.leader));
        i.is_leader.set(i64::from(observed.is_leader));
        i.last_log_index.set(observed.last_log_index);
        i.applied_index.set(observed.applied_index);
        i.snapshot_index.set(observed.snapshot_index);
        i.purged_index.set(observed.purged_index);
        i.log_bytes.set(observed.log_bytes);
        i.state_bytes.set(observed.state_bytes);
        i.damaged_journals.set(observed.damaged_journals);
        i.disk.set(&observed.disk, observed.no_new_data);
        i.rehearsals.set(&observed.rehearsals);
        i.write_gate_closed
            .set(i64::from(observed.write_gate_closed));
        let mut text = String::new();
        // Writing into a string cannot fail.
        for registry in std::iter::once(&i.registry).chain(i.beside.get().map(AsRef::as_ref)) {
            let _ = encode_registry(&mut text, registry);
        }
        let _ = encode_eof(&mut text);
        text
    }
}
