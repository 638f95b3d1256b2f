//! Reports on a mirror: progress and lag while it runs, the end of each file, and the durable result at its end.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::Serialize;

use crate::{
    client::Effect,
    codec::wire,
    console::{Context, Exit, Failure, Output, Progress, arguments, output},
    domain::{JournalName, WorkerRef},
    env::time::{self, Instant},
    mirror::{
        DirMirrorView, FilePhase, FileStatus, GoneFile, MirrorError, MirrorFault, MirrorSnapshot,
    },
};

/// How often progress is drawn.
const DRAW_EVERY: Duration = Duration::from_millis(500);
/// How often progress is reported as a line, where no bar can be drawn and if there is any.
const LINE_EVERY: Duration = Duration::from_secs(10);

/// The final report for programs.
#[derive(Debug, Serialize)]
struct Summary {
    worker: String,
    journals: Vec<Row>,
    /// How many files match the pattern, and are not mirrored.
    skipped_files: usize,
    /// These files, or the first of very many.
    skipped: Vec<Skipped>,
    #[serde(flatten)]
    deleted: Deleted,
}

/// What has become of the journals whose files are gone.
#[derive(Debug, Default, Serialize)]
struct Deleted {
    /// How many were removed.
    removed_journals: usize,
    /// These, or the first of very many.
    removed: Vec<String>,
    /// Those that stay for now.
    held: Vec<Held>,
    /// Those that stay because their files were never seen in this directory.
    unseen: Vec<String>,
}

impl Deleted {
    fn of(view: &DirMirrorView) -> Self {
        Self {
            removed_journals: view.removed_count(),
            removed: view.removed().iter().map(ToString::to_string).collect(),
            held: view.held().iter().map(Held::of).collect(),
            unseen: view.unseen().iter().map(ToString::to_string).collect(),
        }
    }
}

/// A journal whose file is gone.
#[derive(Debug, Serialize)]
pub(super) struct Held {
    journal: String,
    /// The checkpoint that needs it; `null`: nothing does.
    needed_by: Option<String>,
}

impl Held {
    pub(super) fn of(file: &GoneFile) -> Self {
        Self {
            journal: file.journal.to_string(),
            needed_by: file.needed_by.map(|id| id.to_string()),
        }
    }
}

#[derive(Debug, Serialize)]
struct Skipped {
    file: String,
    error: String,
}

#[derive(Debug, Serialize)]
struct Row {
    journal: String,
    kind: &'static str,
    /// The file's length, as last seen.
    local: u64,
    durable: u64,
    state: &'static str,
    error: Option<String>,
}

/// Reports the status of a mirror.
pub(super) struct Reporter {
    output: Output,
    worker: WorkerRef,
    view: DirMirrorView,
    progress: Progress,
    /// The last reported phase of each file.
    said: BTreeMap<JournalName, &'static str>,
    refused: BTreeSet<String>,
    /// How many journals were said to be removed.
    removed: usize,
    /// Journals that were said to stay.
    held: BTreeSet<JournalName>,
    /// How many journals were said to be of files that were never seen here.
    unseen: usize,
    warning: Option<String>,
    is_outage_said: bool,
    job_stop: Option<String>,
    is_new_said: bool,
    is_idle_said: bool,
    next_tick: Instant,
    next_line: Instant,
    last_line: String,
}

impl Reporter {
    pub(super) fn new(context: &Context, worker: WorkerRef, view: DirMirrorView) -> Self {
        let now = Instant::now();
        Self {
            output: context.output.clone(),
            progress: Progress::spinner(format!("mirror {worker}")),
            worker,
            view,
            said: BTreeMap::new(),
            refused: BTreeSet::new(),
            removed: 0,
            held: BTreeSet::new(),
            unseen: 0,
            warning: None,
            is_outage_said: false,
            job_stop: None,
            is_new_said: false,
            is_idle_said: false,
            next_tick: now,
            next_line: now + LINE_EVERY,
            last_line: String::new(),
        }
    }

    /// Waits until progress is due, and reports it.
    pub(super) async fn tick(&mut self) {
        time::sleep_until(self.next_tick).await;
        let now = Instant::now();
        self.next_tick = now + DRAW_EVERY;
        let worker = &self.worker;
        let line = match self.view.comparison() {
            Some((done, all)) => {
                format!("mirror {worker}: compared {done} of {all} bytes with the cluster's")
            }
            None => progress_line(worker, &self.view.snapshot()),
        };
        if !output::stderr_is_terminal() && now >= self.next_line && line != self.last_line {
            self.output.talk(&line);
            self.last_line.clone_from(&line);
            self.next_line = now + LINE_EVERY;
        }
        self.progress.say(line);
    }

    /// Reports every change except progress.
    pub(super) fn news(&mut self) {
        let snapshot = self.view.snapshot();
        let lines = self.warnings().into_iter().chain(self.stop_line(&snapshot));
        for line in lines.chain(self.lines(&snapshot)) {
            self.progress.aside(|| line.print(&self.output));
        }
    }

    fn stop_line(&mut self, snapshot: &MirrorSnapshot) -> Option<Line> {
        let said = std::mem::replace(&mut self.job_stop, snapshot.job_stop.clone());
        (said != self.job_stop).then(|| match &self.job_stop {
            Some(why) => Line::Warning(format!("waiting: {why}")),
            None => Line::Note(format!("job {} goes on", self.worker.job)),
        })
    }

    fn warnings(&mut self) -> Vec<Line> {
        let mut lines = Vec::new();
        let warning = self.view.warning();
        if warning != self.warning {
            lines.extend(
                warning
                    .iter()
                    .map(|why| Line::Warning(format!("note: {why}"))),
            );
            self.warning = warning;
        }
        let unseen = self.view.unseen();
        let (count, worker) = (unseen.len(), &self.worker);
        if let Some(first) = unseen.first().filter(|_| count > self.unseen) {
            lines.push(Line::Warning(format!("note: journals that were not mirrored from this directory stay ({count}, such as {first}): `dos-cluster restore` gets their files back, `dos-cluster journal rm {worker}/NAME` removes one")));
        }
        self.unseen = count;
        lines
    }

    fn lines(&mut self, snapshot: &MirrorSnapshot) -> Vec<Line> {
        let mut lines = Vec::new();
        if let Some(why) = snapshot.idle.as_ref().filter(|_| !self.is_idle_said) {
            self.is_idle_said = true;
            lines.push(Line::Note(format!("note: {why}; waiting for the first")));
        }
        if snapshot.worker_is_new && !self.is_new_said {
            self.is_new_said = true;
            lines.push(Line::Note(format!(
                "note: worker {} is new in job {}, as a mirror",
                self.worker, self.worker.job
            )));
        }
        match &snapshot.outage {
            Some(why) if !self.is_outage_said => {
                lines.push(Line::Warning(format!("waiting for the cluster: {why}")));
            }
            None if self.is_outage_said => lines.push(Line::Note("the cluster answers".into())),
            _ => {}
        }
        self.is_outage_said = snapshot.outage.is_some();
        for (name, why) in &snapshot.refused {
            if self.refused.insert(name.clone()) {
                lines.push(Line::Warning(format!(
                    "note: file {name} is skipped: {why}"
                )));
            }
        }
        let removed = self.view.removed();
        for name in removed.iter().skip(self.removed) {
            lines.push(Line::Note(format!(
                "removed journal {name}: its file is gone"
            )));
        }
        self.removed = removed.len();
        for file in self.view.held() {
            if let Some(checkpoint) = file.needed_by
                && self.held.insert(file.journal.clone())
            {
                lines.push(Line::Note(format!(
                    "note: file {} is gone; its journal stays while checkpoint {checkpoint} needs it (`checkpoint commit --files-in` leaves it out of the next)",
                    file.journal
                )));
            }
        }
        for (name, file) in &snapshot.files {
            let word = file.phase.as_str();
            if self.said.insert(name.clone(), word) == Some(word) {
                continue;
            }
            match &file.phase {
                FilePhase::Stopped(fault) => lines.push(Line::Failure(failure(fault))),
                FilePhase::Waiting { reason: Some(why) } => {
                    lines.push(Line::Warning(format!("{name} waits: {why}")));
                }
                _ => {}
            }
        }
        lines
    }

    /// Reports the final state of all files; the exit code is that of the worst one.
    pub(super) fn finish(
        mut self,
        is_late: bool,
        error: Option<MirrorError>,
    ) -> Result<Exit, Failure> {
        self.news();
        drop(self.progress);
        let (snapshot, skipped) = (self.view.snapshot(), self.view.refused_count());
        let deleted = Deleted::of(&self.view);
        let summary = summary(&self.worker, &snapshot, skipped, deleted);
        self.output.show(&summary, text)?;
        let is_explained = |error: &MirrorError| {
            matches!(error, MirrorError::NothingToMirror { .. }) && skipped > 0
        };
        if let Some(error) = error.filter(|error| !is_explained(error)) {
            let what = format!("cannot mirror worker {}", self.worker);
            return Err(of_the_whole(error).before(&what));
        }
        match of_missing_files(&snapshot, skipped) {
            Some(failure) => Err(failure),
            None if is_late => Err(late(&self.worker, &snapshot)),
            None => Ok(Exit::Done),
        }
    }
}

#[derive(Debug, Serialize)]
struct Gone {
    gone: Vec<Held>,
    unseen: Vec<String>,
}

/// Shows what a mirror with `--delete` would remove.
pub(super) fn show_gone(
    context: &Context,
    gone: &[GoneFile],
    unseen: &[JournalName],
) -> Result<Exit, Failure> {
    let gone = Gone {
        gone: gone.iter().map(Held::of).collect(),
        unseen: unseen.iter().map(ToString::to_string).collect(),
    };
    context.output.show(&gone, |gone| {
        if gone.gone.is_empty() && gone.unseen.is_empty() {
            return "no journal would be removed".to_owned();
        }
        let lines = gone.gone.iter().map(|file| match &file.needed_by {
            None => format!("would remove {}", file.journal),
            Some(checkpoint) => {
                format!(
                    "would keep {}: checkpoint {checkpoint} needs it",
                    file.journal
                )
            }
        });
        let unseen = gone
            .unseen
            .iter()
            .map(|name| format!("would keep {name}: it was not mirrored from this directory"));
        lines.chain(unseen).collect::<Vec<_>>().join("\n")
    })?;
    Ok(Exit::Done)
}

/// A line on stderr.
enum Line {
    Note(String),
    Warning(String),
    Failure(Failure),
}

impl Line {
    fn print(&self, output: &Output) {
        match self {
            Self::Note(line) => output.talk(line),
            Self::Warning(line) => output.warn(line),
            Self::Failure(failure) => output.failure(failure),
        }
    }
}

/// Converts a file's fault to a failure.
fn failure(fault: &MirrorFault) -> Failure {
    match fault {
        MirrorFault::Client(error) => Failure::from(error.clone()),
        fault => Failure {
            effect: Some(fault.effect()),
            ..Failure::refused(fault.to_string())
        },
    }
}

/// Converts the error that ended the whole mirror to a failure.
fn of_the_whole(error: MirrorError) -> Failure {
    let exit = match error {
        MirrorError::Client(error) => return Failure::from(error),
        MirrorError::NothingToMirror { .. } => Exit::Error,
        MirrorError::TakenOver { .. }
        | MirrorError::TakenOverSince { .. }
        | MirrorError::OtherCluster { .. }
        | MirrorError::Abandoned { .. } => Exit::Refused,
    };
    Failure {
        effect: Some(error.effect()),
        ..Failure::new(exit, error.to_string())
    }
}

/// The failure of a mirror that lacks some files, or the ends of some: that of a refused file, if there is one. Of the files without
/// a journal, `skipped` is the number.
fn of_missing_files(snapshot: &MirrorSnapshot, skipped: usize) -> Option<Failure> {
    let stopped = snapshot
        .files
        .iter()
        .filter_map(|(name, file)| match &file.phase {
            FilePhase::Stopped(fault) => Some((name.as_str(), failure(fault))),
            _ => None,
        });
    let mut faults: Vec<_> = stopped.collect();
    let count = faults.len() + skipped;
    let refused = snapshot.refused.iter();
    faults.extend(refused.map(|(name, why)| (name.as_str(), Failure::refused(why))));
    faults.sort_by_key(|(_, failure)| failure.exit != Exit::Refused);
    let (name, first) = faults.into_iter().next()?;
    let message = match count {
        1 => format!("1 file was not mirrored to its end: {name}"),
        _ => format!("{count} files were not mirrored to their ends, such as {name}"),
    };
    // Files that have not stopped may have sent something.
    let is_nothing_changed = !snapshot.worker_is_new
        && snapshot.files.values().all(
            |file| matches!(&file.phase, FilePhase::Stopped(fault) if fault.effect() == Effect::None),
        );
    let effect = if is_nothing_changed {
        Effect::None
    } else {
        Effect::Unknown
    };
    Some(Failure {
        message,
        effect: Some(effect),
        ..first
    })
}

fn late(worker: &WorkerRef, snapshot: &MirrorSnapshot) -> Failure {
    let message = match snapshot.lag_bytes() {
        0 => format!("stopped before worker {worker}'s files were compared with the cluster's"),
        lag => format!(
            "stopped before everything in worker {worker}'s files was durable: {lag} bytes are not confirmed as durable"
        ),
    };
    let failure = Failure::new(Exit::Timeout, message)
        .try_next("the same command with --once, which goes on where the cluster's journals end");
    Failure {
        effect: Some(Effect::Unknown),
        ..failure
    }
}

fn progress_line(worker: &WorkerRef, snapshot: &MirrorSnapshot) -> String {
    let count = |word| {
        let files = snapshot.files.values();
        files.filter(|file| file.phase.as_str() == word).count()
    };
    let files = snapshot.files.len();
    let (durable, lag) = (snapshot.durable_bytes(), snapshot.lag_bytes());
    let mut line =
        format!("mirror {worker}: {files} files, {durable} bytes durable, lag {lag} bytes");
    for word in ["waiting", "stopped"] {
        match count(word) {
            0 => {}
            some => line.push_str(&format!(", {some} {word}")),
        }
    }
    line
}

fn summary(
    worker: &WorkerRef,
    snapshot: &MirrorSnapshot,
    skipped: usize,
    deleted: Deleted,
) -> Summary {
    let row = |(name, file): (&JournalName, &FileStatus)| Row {
        journal: worker.journal(name.clone()).to_string(),
        kind: arguments::kind_name(wire::kind_to_pb(file.kind).into()),
        local: file.local.0,
        durable: file.durable.0,
        state: file.phase.as_str(),
        error: match &file.phase {
            FilePhase::Stopped(fault) => Some(fault.to_string()),
            _ => None,
        },
    };
    Summary {
        worker: worker.to_string(),
        journals: snapshot.files.iter().map(row).collect(),
        skipped_files: skipped,
        skipped: snapshot
            .refused
            .iter()
            .map(|(file, why)| Skipped {
                file: file.clone(),
                error: why.clone(),
            })
            .collect(),
        deleted,
    }
}

fn text(summary: &Summary) -> String {
    if summary.journals.is_empty() {
        return String::new();
    }
    let columns: &[output::Column<Row>] = &[
        ("journal", |row| row.journal.clone()),
        ("kind", |row| row.kind.to_owned()),
        ("local", |row| row.local.to_string()),
        ("durable", |row| row.durable.to_string()),
        ("state", |row| row.state.to_owned()),
    ];
    output::table(&summary.journals, columns)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{JournalKind, Offset};

    fn snapshot(files: &[(&str, u64, u64, FilePhase)]) -> MirrorSnapshot {
        let status = |(name, local, durable, phase): &(&str, u64, u64, FilePhase)| {
            let status = FileStatus {
                kind: JournalKind::Raw,
                local: Offset(*local),
                durable: Offset(*durable),
                phase: phase.clone(),
            };
            (name.parse().unwrap(), status)
        };
        MirrorSnapshot {
            files: files.iter().map(status).collect(),
            ..MirrorSnapshot::default()
        }
    }

    fn shorter(local: u64, tail: u64) -> FilePhase {
        FilePhase::Stopped(MirrorFault::Shorter {
            path: "x".into(),
            journal: "j/w/x".parse().unwrap(),
            local: Offset(local),
            tail: Offset(tail),
        })
    }

    #[test]
    fn progress_tells_of_what_is_durable_of_the_lag_and_of_files_that_do_not_go_on() {
        let worker = "j/w".parse().unwrap();
        let line = |files: &[_]| progress_line(&worker, &snapshot(files));
        let waiting = FilePhase::Waiting { reason: None };
        assert_eq!(
            line(&[
                ("a", 10, 4, FilePhase::Streaming),
                ("b", 7, 7, FilePhase::Durable)
            ]),
            "mirror j/w: 2 files, 11 bytes durable, lag 6 bytes"
        );
        assert_eq!(
            line(&[("a", 10, 4, waiting), ("b", 3, 6, shorter(3, 6))]),
            "mirror j/w: 2 files, 10 bytes durable, lag 6 bytes, 1 waiting, 1 stopped"
        );
    }

    #[test]
    fn what_failed_has_no_effect_only_where_nothing_was_sent_of_any_file() {
        let effect = |files: &[_]| of_missing_files(&snapshot(files), 0).unwrap().effect;
        let refused = ("a", 3, 6, shorter(3, 6));
        assert_eq!(effect(std::slice::from_ref(&refused)), Some(Effect::None));
        let sent = ("b", 6, 6, FilePhase::Durable);
        assert_eq!(effect(&[refused, sent]), Some(Effect::Unknown));
        assert!(of_missing_files(&snapshot(&[("b", 6, 6, FilePhase::Durable)]), 0).is_none());
    }

    #[test]
    fn files_without_a_journal_are_missing_like_those_that_stopped() {
        let mut copied = snapshot(&[("b", 6, 6, FilePhase::Durable)]);
        copied
            .refused
            .insert("a\\xff".into(), "it is not UTF-8".into());
        let failure = of_missing_files(&copied, 2000).unwrap();
        assert_eq!(failure.exit, Exit::Refused);
        assert!(
            failure.message.starts_with("2000 files were not mirrored"),
            "{failure:?}"
        );
        let document = summary(&"j/w".parse().unwrap(), &copied, 2000, Deleted::default());
        assert_eq!(
            (document.skipped_files, &*document.skipped[0].file),
            (2000, "a\\xff")
        );
    }
}
