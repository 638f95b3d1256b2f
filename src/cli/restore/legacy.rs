//! The part of a restore's report that only legacy workers have.

use serde::Serialize;

use super::{Refused, counted};
use crate::{
    client::restore::{CutTail, LegacyReport},
    console::Context,
};

#[derive(Debug, Serialize)]
pub(super) struct Legacy {
    /// The prefix of its files' names.
    prefix: String,
    /// The checkpoint that the worker rolls back to when it is started.
    pub(super) rolls_back_to: String,
    /// The files that were put into the directory.
    files: Vec<String>,
    /// Paths of other workers' files, which were skipped.
    skipped: Vec<Refused>,
    /// Journals that stay in the cluster.
    others: Vec<String>,
    cut: Vec<Cut>,
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Cut {
    journal: String,
    at: u64,
    bytes: u64,
}

impl Legacy {
    pub(super) fn of(report: LegacyReport) -> Self {
        let cut = |cut: CutTail| Cut {
            journal: cut.journal.to_string(),
            at: cut.at.0,
            bytes: cut.bytes,
        };
        Self {
            prefix: report.prefix,
            rolls_back_to: report.rolls_back_to.to_string(),
            files: report.files,
            skipped: report.skipped.into_iter().map(Refused::of).collect(),
            others: report.others.iter().map(ToString::to_string).collect(),
            cut: report.cut.into_iter().map(cut).collect(),
            warnings: report.warnings,
        }
    }

    pub(super) fn say(&self, context: &Context, worker: &str) {
        let note = |note: String| context.output.talk(&format!("note: {note}"));
        for Cut { journal, at, bytes } in &self.cut {
            let gone = counted(*bytes, "byte");
            note(format!(
                "journal {journal} was cut at {at}, here and in the cluster, and lost {gone} after that"
            ));
        }
        for Refused { path, records, .. } in &self.skipped {
            note(format!(
                "{path} is not one of this worker's files and was skipped, with {}",
                counted(*records, "record")
            ));
        }
        for journal in &self.others {
            note(format!(
                "journal {journal} does not belong to {} and stays in the cluster",
                self.prefix
            ));
        }
        for warning in &self.warnings {
            context.output.talk(&format!("warning: {warning}"));
        }
        note(format!(
            "make sure that the old process of {worker} is dead: the legacy protocol has no identity, so any process that connects is taken for the new one"
        ));
    }
}
