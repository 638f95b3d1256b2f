//! The node's metrics in Prometheus' text format; every name has the prefix `dos_`. Events are counted here; everything else is
//! read from the node at each scrape, in `gauges.rs`.

pub(super) mod appends;
mod gauges;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use appends::Appends;
use prometheus_client::{
    encoding::text::{encode_eof, encode_registry},
    metrics::{
        counter::{ConstCounter, Counter},
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{Metric, Registry, Unit},
};

use super::context::NodeContext;
use crate::env::{sync::Mutex, time::Instant};

const SYNCS_COUNT_FOR: Duration = Duration::from_mins(1);

/// The content type of metrics in the text format of OpenMetrics, which Prometheus reads.
pub(crate) const METRICS_CONTENT_TYPE: &str =
    "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// What the node counts. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Metrics {
    inner: Arc<Counted>,
}

#[derive(Debug, Default)]
struct Counted {
    /// Further metrics of the process.
    beside: OnceLock<Arc<Registry>>,
    batches: Counter,
    appends: Counter,
    durable: Appends,
    streams: Gauge,
    syncs: Syncs,
    synced_bytes: Counter,
    takeovers: Counter,
}

#[derive(Debug)]
struct Syncs {
    all: Histogram,
    /// When the last one ended, and how long the last three took.
    last: Mutex<(Option<Instant>, [Duration; 3])>,
}

impl Default for Syncs {
    fn default() -> Self {
        Self {
            all: Histogram::new(exponential_buckets(0.000_05, 2.0, 18)),
            last: Mutex::default(),
        }
    }
}

impl Counted {
    fn register(&self, scrape: &mut Scrape) {
        let durable = self.durable.total();
        scrape.add(
            "append_batches",
            "Batches of appends sent to the leader",
            self.batches.clone(),
        );
        scrape.add(
            "appends",
            "Appends accepted from clients of this node",
            self.appends.clone(),
        );
        scrape.add(
            "append_durable_seconds",
            "Time of an append from received by this node to durable on a majority",
            durable,
        );
        scrape.add(
            "appended_bytes",
            "Bytes of this node's clients that became durable",
            ConstCounter::new(durable.bytes),
        );
        scrape.add(
            "append_streams",
            "Append streams open on this node",
            self.streams.clone(),
        );
        scrape.add(
            "log_sync_seconds",
            "Time of one sync of the log, with the writes before it",
            self.syncs.all.clone(),
        );
        scrape.add(
            "log_synced_bytes",
            "Bytes synced to the log",
            self.synced_bytes.clone(),
        );
        scrape.add(
            "takeovers",
            "Workers that were taken over through this node, by a restore or by `run` too",
            self.takeovers.clone(),
        );
    }
}

impl Metrics {
    /// Counts a batch of that many appends sent to the leader.
    pub(super) fn batch(&self, appends: usize) {
        self.inner.batches.inc();
        self.inner.appends.inc_by(appends as u64);
    }

    pub(super) fn appends(&self) -> &Appends {
        &self.inner.durable
    }

    /// Counts an append stream that opened (`1`) or ended (`-1`).
    pub(super) fn streams(&self, change: i64) {
        self.inner.streams.inc_by(change);
    }

    /// Counts a sync of the log.
    pub(super) fn log_sync(&self, took: Duration, bytes: usize) {
        let syncs = &self.inner.syncs;
        syncs.all.observe(took.as_secs_f64());
        self.inner.synced_bytes.inc_by(bytes as u64);
        let mut last = syncs.last.lock();
        *last = (Some(Instant::now()), [last.1[1], last.1[2], took]);
    }

    /// The median of the last three syncs: a single slow one makes no slow disk. `None` if they are too long ago to tell.
    pub(super) fn sync_time(&self) -> Option<Duration> {
        let last = self.inner.syncs.last.lock();
        let (ended, mut last) = *last;
        last.sort_unstable();
        (ended?.elapsed() < SYNCS_COUNT_FOR).then_some(last[1])
    }

    /// Counts a worker that was taken over.
    pub(super) fn takeover(&self) {
        self.inner.takeovers.inc();
    }

    /// Adds a further registry to the output; only the first call has an effect.
    pub(super) fn show_beside(&self, others: Arc<Registry>) {
        self.inner.beside.get_or_init(|| others);
    }
}

/// The metrics of one scrape.
struct Scrape(Registry);

impl Scrape {
    /// Adds a metric; its name ends with its unit, if it has one.
    fn add(&mut self, name: &str, help: &str, metric: impl Metric) {
        match name.rsplit_once('_') {
            Some((name, "seconds")) => self.0.register_with_unit(name, help, Unit::Seconds, metric),
            Some((name, "bytes")) => self.0.register_with_unit(name, help, Unit::Bytes, metric),
            _ => self.0.register(name, help, metric),
        }
    }
}

/// Formats all metrics as text.
pub(super) async fn text(context: &NodeContext) -> String {
    let counted = &*context.metrics.inner;
    let mut scrape = Scrape(Registry::with_prefix("dos"));
    counted.register(&mut scrape);
    gauges::register(context, &mut scrape).await;
    let mut text = String::new();
    // Writing into a string cannot fail.
    for registry in std::iter::once(&scrape.0).chain(counted.beside.get().map(AsRef::as_ref)) {
        let _ = encode_registry(&mut text, registry);
    }
    let _ = encode_eof(&mut text);
    text
}
