//! `dos-cluster restore --dry-run`: shows what would be done.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::{
    client::restore::{PlannedJournal, RestorePlan},
    console::{Column, Context, Exit, Failure, fields, or_dash, table},
    domain::WorkerRef,
};

#[derive(Debug, Serialize)]
struct Plan {
    worker: String,
    directory: String,
    /// The prefix of a legacy worker's files; `null` for any other worker.
    legacy_prefix: Option<String>,
    /// The current epoch; a restore raises it.
    epoch: u64,
    /// Who took the worker over last.
    by: String,
    /// The checkpoint that the restore point means now; `null` for the latest bytes.
    checkpoint: Option<String>,
    journals: Vec<Row>,
    replaces: Vec<String>,
    /// Whether the restore is refused without `--force`.
    needs_force: bool,
    addresses: BTreeMap<String, String>,
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Row {
    journal: String,
    kind: &'static str,
    bytes: u64,
    /// Where the journal would be cut, as far as that is known.
    cut_at: Option<u64>,
}

/// Shows a plan.
pub(super) fn show(
    context: &Context,
    worker: &WorkerRef,
    plan: RestorePlan,
) -> Result<Exit, Failure> {
    let shown = Plan::of(worker, plan);
    context.output.show(&shown, text)?;
    say(context, &[shown]);
    Ok(Exit::Done)
}

/// The plans for all workers of a job.
#[derive(Debug, Serialize)]
struct JobPlan {
    workers: Vec<Plan>,
}

/// Shows the plans for a job.
pub(super) fn show_job(
    context: &Context,
    plans: Vec<(WorkerRef, RestorePlan)>,
) -> Result<Exit, Failure> {
    let workers = plans
        .into_iter()
        .map(|(worker, plan)| Plan::of(&worker, plan));
    let shown = JobPlan {
        workers: workers.collect(),
    };
    context.output.show(&shown, |shown| {
        let workers: Vec<_> = shown.workers.iter().map(text).collect();
        workers.join("\n\n")
    })?;
    say(context, &shown.workers);
    Ok(Exit::Done)
}

fn say(context: &Context, plans: &[Plan]) {
    for warning in plans.iter().flat_map(|plan| &plan.warnings) {
        context.output.talk(&format!("warning: {warning}"));
    }
    context.output.talk(if plans.iter().any(|plan| plan.needs_force) {
        "note: nothing was changed; the same without --dry-run is refused: what is there is replaced only with --force"
    } else {
        "note: nothing was changed; the same without --dry-run does it"
    });
}

impl Plan {
    fn of(worker: &WorkerRef, plan: RestorePlan) -> Self {
        let row = |journal: PlannedJournal| Row {
            journal: journal.name.to_string(),
            kind: journal.kind.as_str(),
            bytes: journal.bytes,
            cut_at: journal.cut_at.map(|at| at.0),
        };
        let addresses = plan.endpoint.iter().flat_map(|endpoint| endpoint.iter());
        let addresses = addresses.map(|(role, address)| (role.to_owned(), address.to_owned()));
        let replaces = plan.replaces.iter();
        Self {
            worker: worker.to_string(),
            directory: plan.directory.display().to_string(),
            legacy_prefix: plan.prefix,
            epoch: plan.epoch.0,
            by: plan.by,
            checkpoint: plan.checkpoint.map(|id| id.to_string()),
            journals: plan.journals.into_iter().map(row).collect(),
            replaces: replaces.map(|path| path.display().to_string()).collect(),
            needs_force: plan.needs_force,
            addresses: addresses.collect(),
            warnings: plan.warnings,
        }
    }
}

fn text(plan: &Plan) -> String {
    let addresses = plan.addresses.iter();
    let addresses = addresses.map(|(role, address)| format!("{role}={address}"));
    let addresses = addresses.collect::<Vec<_>>().join(" ");
    let kind = match &plan.legacy_prefix {
        Some(prefix) => format!("{} (legacy, its files are {prefix}.*)", plan.worker),
        None => plan.worker.clone(),
    };
    let header = fields(&[
        ("would restore", kind),
        ("into", plan.directory.clone()),
        ("would fence", format!("epoch {}", plan.epoch)),
        ("checkpoint", or_dash(plan.checkpoint.as_ref())),
        (
            "addresses",
            or_dash(Some(&addresses).filter(|all| !all.is_empty())),
        ),
    ]);
    let columns: &[Column<Row>] = &[
        ("journal", |row| row.journal.clone()),
        ("kind", |row| row.kind.to_owned()),
        ("tail", |row| row.bytes.to_string()),
        ("cut at", |row| or_dash(row.cut_at)),
    ];
    let mut shown = format!("{header}\n{}", table(&plan.journals, columns));
    if !plan.replaces.is_empty() {
        let what = if plan.needs_force {
            "there already (refused without --force)"
        } else {
            "would be replaced or removed"
        };
        shown.push_str("\n\n");
        shown.push_str(&table(&plan.replaces, &[(what, String::clone)]));
    }
    shown
}
