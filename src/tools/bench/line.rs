//! Prints one run: as a line of JSON for programs, with the same field names as the measurements of other systems, and as a row
//! of a table for people.

use anyhow::Context as _;
use serde::Serialize;

use super::{cluster::Cluster, workload::Name};
use crate::{
    console::{Failure, Output, or_dash, output::aligned},
    env::time,
};

/// The fields with which every line begins.
#[derive(Debug, Serialize)]
pub(super) struct Head {
    peer: &'static str,
    version: &'static str,
    fsync_at_quorum: bool,
    /// Whether this is a build without optimisation, whose figures mean nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    debug_build: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    tls: bool,
    workload: Name,
    t: u64,
    nodes: usize,
}

impl Head {
    pub(super) fn new(workload: Name, cluster: &Cluster) -> Self {
        Self {
            peer: "dos-cluster",
            version: env!("CARGO_PKG_VERSION"),
            fsync_at_quorum: true,
            debug_build: cfg!(debug_assertions),
            tls: cluster.identity().is_some(),
            workload,
            t: time::unix_millis() / 1000,
            nodes: cluster.endpoints.len(),
        }
    }

    pub(super) fn name(&self) -> String {
        format!("{:?}{}", self.workload, if self.tls { " TLS" } else { "" })
    }
}

/// A result that can be printed.
pub(super) trait Printed: Serialize {
    /// Its row in a table: each cell with its header.
    fn row(&self) -> Vec<(&'static str, String)>;
}

/// A result, ready to be printed.
#[derive(Debug)]
pub(super) struct Line {
    json: String,
    headers: Vec<&'static str>,
    row: Vec<String>,
}

impl Line {
    pub(super) fn of<P: Printed>(printed: &P) -> Result<Self, Failure> {
        let json = serde_json::to_string(printed).context("cannot format the result as JSON")?;
        let (headers, row) = printed.row().into_iter().unzip();
        Ok(Self { json, headers, row })
    }

    /// Prints the line to stdout at once.
    pub(super) fn print(&self, output: &Output) -> Result<(), Failure> {
        output.raw(format!("{}\n", self.json).as_bytes())
    }

    /// Prints the rows to stderr, in one table for each kind of result.
    pub(super) fn tables(lines: &[Self], output: &Output) {
        let same = |a: &Self, b: &Self| a.headers == b.headers;
        for kind in lines.chunk_by(same) {
            let rows: Vec<_> = kind.iter().map(|line| line.row.clone()).collect();
            if let Some(first) = kind.first() {
                output.talk(&aligned(&first.headers, &rows));
            }
        }
    }
}

/// Formats a figure with this many decimals; `-` if there is none.
pub(super) fn figure(value: Option<f64>, decimals: usize) -> String {
    or_dash(value.map(|value| format!("{value:.decimals$}")))
}

/// Formats microseconds as milliseconds with three digits.
pub(super) fn millis(micros: u64) -> String {
    format!("{:.2}", float(micros) / 1e3)
}

#[expect(clippy::cast_precision_loss, reason = "figures of three digits")]
pub(super) fn float(count: u64) -> f64 {
    count as f64
}

pub(super) fn round(figure: f64, digits: i32) -> f64 {
    let scale = 10f64.powi(digits);
    (figure * scale).round() / scale
}
