//! Jobs and their workers. Each table has a bounded number of rows, those with a problem first; a search finds the others.

use std::{cmp::Reverse, collections::BTreeSet};

use super::html::{Html, all, badge, grouped, html, or_dash, size, table};
use crate::{
    domain::JobName,
    health::{
        program::{ProgramState, commits, ports},
        words::{listed, span},
    },
    node::overview::{Aged, JobSummary, WorkerSummary},
    pb,
    rules::{Worker, history::History, lease::Lease},
};

const ROWS_MAX: usize = 25;

/// The first rows of a table.
#[derive(Default)]
struct Rows<const COLUMNS: usize> {
    urgent: Vec<[Html; COLUMNS]>,
    others: Vec<[Html; COLUMNS]>,
    count: u64,
}

impl<const COLUMNS: usize> Rows<COLUMNS> {
    fn add(&mut self, is_urgent: bool, row: impl FnOnce() -> [Html; COLUMNS]) {
        self.count += 1;
        let rows = if is_urgent {
            &mut self.urgent
        } else {
            &mut self.others
        };
        if rows.len() < ROWS_MAX {
            rows.push(row());
        }
    }

    /// Leaves out the columns that have no header.
    fn render(self, headers: &[&str]) -> Html {
        let rows = self.urgent.into_iter().chain(self.others).take(ROWS_MAX);
        let more = (self.count > ROWS_MAX as u64).then(|| {
            html!("<p><small>{} of {} are shown, those with a problem first. Search to find the others.</small></p>", ROWS_MAX, grouped(self.count))
        });
        all((self.count > 0)
            .then(|| table(headers, rows))
            .into_iter()
            .chain(more))
    }
}

/// The workers that a search finds.
#[derive(Default)]
pub(super) struct Listing {
    find: String,
    jobs: BTreeSet<JobName>,
    workers: Rows<5>,
    programs: Rows<8>,
}

impl Listing {
    pub(super) fn new(find: String) -> Self {
        Self {
            find,
            ..Self::default()
        }
    }

    pub(super) fn add(&mut self, worker: &Worker, summary: &WorkerSummary<'_>) {
        if !self.find.is_empty() && !format!("/{}", worker.name).contains(&self.find) {
            return;
        }
        self.jobs.insert(worker.name.job.clone());
        match summary.lease {
            Some(lease) => self.programs.add(
                summary.silent_ms.is_some()
                    || summary.has_lost_standby
                    || summary.room.has_problem()
                    || lease.repeated_failure(summary.now).is_some()
                    || summary.history_problem.is_some(),
                || program_row(worker, summary, lease.clone()),
            ),
            None => self
                .workers
                .add(summary.late_ms.is_some(), || worker_row(worker, summary)),
        }
    }

    /// The section of the programs under `run`, which leads the page.
    pub(super) fn take_programs(&mut self) -> Html {
        let rows = std::mem::take(&mut self.programs);
        let headers = [
            "Program",
            "State",
            "Primary",
            "Standbys",
            "Ports",
            "Commits",
            "Retention window",
            "Size",
        ];
        let section = (rows.count > 0).then(|| {
            html!(
                "<section><h2>Programs</h2>{}</section>",
                rows.render(&headers)
            )
        });
        html!(r#"<div id="programs">{}</div>"#, all(section))
    }

    pub(super) fn render(self, mut jobs: Vec<JobSummary>, is_stale: bool) -> Html {
        let remark = if jobs.is_empty() {
            html!(
                "<p>No worker yet. To make one: <code>echo hello | dos-cluster journal append tour/w1/notes</code></p>"
            )
        } else if self.jobs.is_empty() {
            html!(
                r#"<p>No job or worker has “{}” in its name. <a href="?">Show all</a></p>"#,
                self.find
            )
        } else if is_stale {
            html!(
                "<p>This server has no leader. What follows is its own copy, which may be out of date.</p>"
            )
        } else {
            all((!self.find.is_empty()).then(|| html!(r#"<p><a href="?">Show all</a></p>"#)))
        };
        jobs.sort_by_key(|job| Reverse(job.bytes));
        let mut rows = Rows::default();
        for job in jobs.iter().filter(|job| self.jobs.contains(&job.name)) {
            let is_urgent = job.late.count + job.silent.count > 0 || job.space.is_tight();
            let is_stuck = job.down_ms.is_some() || job.rollback_loop.is_some();
            rows.add(is_urgent || is_stuck, || job_row(job));
        }
        let (job_columns, worker_columns) = match jobs.iter().any(|job| job.has_checkpoints) {
            true => (5, 5),
            false => (3, 4),
        };
        html!(
            r##"<section id="jobs"><form id="search" action="#jobs"><h2>Jobs and workers</h2>
<input type="search" name="find" value="{}" placeholder="Search" aria-label="Search jobs and workers"></form>
<form id="choose" action="#jobs">{}{}</form><div id="workers">{}</div></section>"##,
            self.find,
            remark,
            rows.render(&["Job", "Size", "Workers", "Late", "Recovery line"][..job_columns]),
            self.workers.render(
                &["Worker", "Size", "Epoch", "Journals", "Newest checkpoint"][..worker_columns]
            ),
        )
    }
}

fn checkpoint(checkpoint: Option<Aged>) -> Html {
    or_dash(
        checkpoint
            .map(|Aged { id, age_ms }| html!("{} <small>{} ago</small>", id, span(age_ms / 1000))),
    )
}

fn job_size(job: &JobSummary) -> Html {
    let space = job.space;
    let limit = space
        .max_bytes
        .map(|max| html!(" <small>of {}</small>", size(max)));
    let warning = match space.is_stopped() {
        true => Some("writes wait"),
        false => space.is_near_limit().then_some("near its limit"),
    };
    let warning = warning.map(|it| badge("warning", it));
    html!("{}{}{}", size(job.bytes), all(limit), all(warning))
}

fn job_row(job: &JobSummary) -> [Html; 5] {
    [
        // No name has a slash, so this search finds exactly one job.
        html!(
            r#"<button name="find" value="/{0}/">{0}</button>"#,
            job.name
        ),
        job_size(job),
        html!(
            "{}{}",
            grouped(job.workers),
            all(job.down_ms.map(|_| badge("warning", "gone")))
        ),
        or_dash((job.late.count > 0).then(|| badge("warning", grouped(job.late.count)))),
        html!(
            "{}{}",
            checkpoint(job.line),
            all(job
                .rollback_loop
                .as_ref()
                .map(|_| badge("warning", "rollback loop")))
        ),
    ]
}

fn name(worker: &Worker, summary: &WorkerSummary<'_>) -> Html {
    let removed = worker.retired_at_unix_ms.map(|_| badge("", "removed"));
    let late = summary
        .late_ms
        .map(|ms| badge("warning", format!("{} late", span(ms / 1000))));
    html!("<bdi>{}</bdi>{}", worker.name, all(removed.or(late)))
}

fn worker_row(worker: &Worker, summary: &WorkerSummary<'_>) -> [Html; 5] {
    [
        name(worker, summary),
        size(summary.bytes),
        html!("{}", worker.epoch),
        html!("{}", worker.journals.len()),
        checkpoint(summary.newest),
    ]
}

fn reach((history, is_short): (&History, bool), now: u64) -> Option<Html> {
    let age = |unix_ms: u64| span(now.saturating_sub(unix_ms) / 1000);
    let exact = age(history.marks.first()?.unix_ms);
    let states: Vec<_> = history
        .timeline
        .states
        .iter()
        .rev()
        .map(|it| age(it.unix_ms))
        .collect();
    let thinned = (!states.is_empty()).then(|| {
        html!(
            "<div><small>any point in the last {}; snapshots from {} ago</small></div>",
            exact,
            states.join(", ")
        )
    });
    Some(html!(
        "{}{}{}",
        age(history.reach()?),
        all(is_short.then(|| badge("", "shortened"))),
        all(thinned)
    ))
}

fn program_row(worker: &Worker, summary: &WorkerSummary<'_>, mut lease: Lease) -> [Html; 8] {
    lease.drop_silent(summary.now);
    let lease = pb::Lease::from(lease);
    let (state, published) = (ProgramState::of(&lease, summary.now), listed(ports(&lease)));
    let tone = match state {
        ProgramState::Serving => "well",
        ProgramState::Failing
        | ProgramState::Silent
        | ProgramState::Blocked
        | ProgramState::Full => "warning",
        _ => "",
    };
    let silent = summary
        .silent_ms
        .map(|ms| badge("warning", format!("silent for {}", span(ms / 1000))));
    let holder = lease
        .holder
        .as_ref()
        .map(|it| html!("<bdi>{}</bdi>{}", it.host, all(silent)));
    let standby = |standby: &pb::Runner| {
        let state = if standby.caught_up {
            badge("well", "caught up")
        } else if lease.is_outdated(standby) {
            badge("warning", "outdated")
        } else {
            badge("", "catching up")
        };
        html!("<div><bdi>{}</bdi>{}</div>", standby.host, state)
    };
    let lost = summary.has_lost_standby.then(|| badge("warning", "lost"));
    let standbys = (!lease.standbys.is_empty())
        .then(|| all(lease.standbys.iter().map(standby)))
        .or(lost);
    let commits = commits(&lease, summary.now)
        .map(|it| html!("{}<div><small>{}</small></div>", it.rate(), it.latencies()));
    let reach = summary.reach.and_then(|it| reach(it, summary.now));
    [
        name(worker, summary),
        badge(tone, state.as_str()),
        or_dash(holder),
        or_dash(standbys),
        or_dash(published),
        or_dash(commits),
        or_dash(reach),
        size(summary.bytes),
    ]
}
