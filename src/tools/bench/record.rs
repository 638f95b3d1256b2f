//! The printed result of a run of appending writers.

use serde::Serialize;

use super::{
    cluster::Used,
    latency::Spread,
    line::{Head, Printed, figure, float, millis, round},
    load::Outcome,
    workload::Run,
};

/// One run.
#[derive(Debug, Serialize)]
pub(super) struct Record {
    #[serde(flatten)]
    head: Head,
    payload: usize,
    writers: usize,
    window: usize,
    /// Bytes in each journal before the run.
    #[serde(skip_serializing_if = "is_nothing")]
    journal_bytes: u64,
    conns: usize,
    secs: f64,
    pub(super) ops_s: f64,
    pub(super) mb_s: f64,
    #[serde(flatten)]
    pub(super) latency: Spread,
    /// Resources of the servers, if this command started them.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    servers: Option<ServerUse>,
    errors: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<String>,
}

/// The resources that servers used during the measured time.
#[derive(Debug, Serialize)]
pub(super) struct ServerUse {
    pub(super) server_cpu_s_per_gb: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    server_cpu_us_per_op: Option<f64>,
    server_cpu_s: Vec<f64>,
    client_cpu_s: f64,
    other_cpu_s: f64,
    rss_peak_mb: Vec<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    proc_write_per_byte: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    device_write_per_byte: Option<f64>,
    /// Only where reading is measured: how much of it came from the disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) proc_read_per_byte: Option<f64>,
}

/// The work that was done with the resources.
#[derive(Debug, Clone, Copy)]
pub(super) struct Done {
    /// Measured operations; 0 if there were none.
    pub(super) ops: u64,
    /// Their payload.
    pub(super) bytes: u64,
    /// Bytes written in the whole run, including warm-up and filling; 0 if the run only reads.
    pub(super) total_bytes: u64,
}

impl Record {
    pub(super) fn new(
        head: Head,
        run: Run,
        conns: usize,
        outcome: &Outcome,
        used: Option<&Used>,
    ) -> Self {
        let shape = run.shape;
        let secs = outcome.elapsed.as_secs_f64();
        let (appends, payload) = (outcome.latencies.count(), shape.payload as u64);
        let done = Done {
            ops: appends,
            bytes: appends * payload,
            total_bytes: outcome.total_appends * payload + run.journal_bytes,
        };
        Self {
            head,
            payload: shape.payload,
            writers: shape.writers,
            window: shape.window,
            journal_bytes: run.journal_bytes,
            conns,
            secs: round(secs, 1),
            ops_s: round(float(appends) / secs, 0),
            mb_s: round(float(done.bytes) / secs / 1e6, 2),
            latency: Spread::of(&outcome.latencies),
            servers: used.map(|used| ServerUse::new(used, done)),
            errors: outcome.errors,
            last_error: outcome.last_error.clone(),
        }
    }
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde calls it with a reference"
)]
fn is_nothing(bytes: &u64) -> bool {
    *bytes == 0
}

impl Printed for Record {
    fn row(&self) -> Vec<(&'static str, String)> {
        let servers = self.servers.as_ref();
        let cpu_per_gb = servers.map(|servers| servers.server_cpu_s_per_gb);
        let cpu_per_op = servers.and_then(|servers| servers.server_cpu_us_per_op);
        let peak = servers.map(|servers| servers.rss_peak_mb.iter().copied().fold(0.0, f64::max));
        let written = servers.and_then(|servers| servers.device_write_per_byte);
        vec![
            ("workload", self.head.name()),
            ("writers", self.writers.to_string()),
            (
                "journal MB",
                format!("{:.0}", float(self.journal_bytes) / 1e6),
            ),
            ("ops/s", format!("{:.0}", self.ops_s)),
            ("MB/s", format!("{:.1}", self.mb_s)),
            ("p50 ms", millis(self.latency.p50_us)),
            ("p95 ms", millis(self.latency.p95_us)),
            ("p99 ms", millis(self.latency.p99_us)),
            ("max ms", millis(self.latency.max_us)),
            ("CPU s/GB", figure(cpu_per_gb, 1)),
            ("CPU us/op", figure(cpu_per_op, 0)),
            ("peak MB", figure(peak, 0)),
            ("written/byte", figure(written, 2)),
            ("errors", self.errors.to_string()),
        ]
    }
}

impl ServerUse {
    pub(super) fn new(used: &Used, done: Done) -> Self {
        let Used {
            before,
            after,
            device_bytes,
        } = used;
        let bytes = float(done.bytes.max(1));
        let pairs = || before.servers.iter().zip(&after.servers);
        let cpu: Vec<f64> = pairs()
            .map(|(before, after)| after.cpu_s - before.cpu_s)
            .collect();
        let written =
            pairs().map(|(before, after)| after.write_bytes.saturating_sub(before.write_bytes));
        let read =
            pairs().map(|(before, after)| after.read_bytes.saturating_sub(before.read_bytes));
        let writes = done.total_bytes > 0;
        let all: f64 = cpu.iter().sum();
        let client = after.client_cpu_s - before.client_cpu_s;
        let machine = after.machine_cpu_s - before.machine_cpu_s;
        let peaks = after.servers.iter().map(|usage| usage.peak_rss);
        Self {
            server_cpu_s_per_gb: round(all / (bytes / 1e9), 1),
            server_cpu_us_per_op: (done.ops > 0).then(|| round(all * 1e6 / float(done.ops), 1)),
            server_cpu_s: cpu.iter().map(|cpu| round(*cpu, 2)).collect(),
            client_cpu_s: round(client, 2),
            other_cpu_s: round(machine - all - client, 2),
            rss_peak_mb: peaks.map(|bytes| round(float(bytes) / 1e6, 0)).collect(),
            proc_write_per_byte: writes.then(|| round(float(written.sum()) / bytes, 2)),
            device_write_per_byte: writes
                .then(|| round(float(*device_bytes) / float(done.total_bytes), 2)),
            proc_read_per_byte: (!writes).then(|| round(float(read.sum()) / bytes, 2)),
        }
    }
}
