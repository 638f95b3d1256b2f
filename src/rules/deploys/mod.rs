//! The record of a worker's deploys: which version has run on its files when, and with what result.
//!
//! | who | records |
//! | --- | --- |
//! | `deploy` | that it was called, that it has passed its checks, and its verdict |
//! | the host, before it starts a program | that the files pass to its version. That makes the bookmark |
//! | the servers | that the program serves or has failed, and that a rollback has rewound the files |
//!
//! So the record stays true when a command is killed. Each change is safe to repeat.

pub(crate) mod plan;
#[cfg(test)]
mod tests;

use crate::{
    domain::limits::{DEPLOYS_MAX, VERSIONS_KEPT},
    pb::{
        Deploy, DeployAttempt, DeployEntry, DeployProgress as Progress, DeployRecord, DeployStart,
        DeployTurn as Turn, RollbackStart, record_deploy::Step,
    },
};

impl DeployEntry {
    pub(crate) fn digest(&self) -> u64 {
        self.deploy.unwrap_or_default().digest
    }

    /// Whether it may have acknowledged writes that nobody has decided to give up.
    pub(crate) fn is_good(&self) -> bool {
        self.progress() >= Progress::Served && !self.is_undone
    }

    /// Whether it is a deploy that has neither succeeded nor served for long.
    pub(crate) fn is_on_trial(&self) -> bool {
        !self.is_finished && self.progress() < Progress::Proven && self.rollback.is_none()
    }

    /// Whether it is a rollback that has not changed the files yet.
    pub(crate) fn awaits_rewind(&self) -> bool {
        self.rollback.is_some() && self.progress() == Progress::Planned
    }
}

impl DeployRecord {
    pub(crate) fn entry(&self, number: u64) -> Option<&DeployEntry> {
        self.entries.iter().find(|it| it.number == number)
    }

    fn running_mut(&mut self) -> Option<&mut DeployEntry> {
        self.entries.iter_mut().find(|it| it.number == self.running)
    }

    /// Whether this version was the last to start on the files.
    pub(crate) fn runs(&self, digest: u64) -> bool {
        self.entry(self.running)
            .is_some_and(|it| it.digest() == digest)
    }

    /// The entries that have served and were not undone, the newest first.
    pub(crate) fn good(&self) -> impl Iterator<Item = &DeployEntry> {
        self.entries.iter().rev().filter(|it| it.is_good())
    }

    /// The newest good entry of each of the newest versions.
    pub(crate) fn kept(&self) -> Vec<&DeployEntry> {
        let mut kept = Vec::<&DeployEntry>::new();
        for entry in self.good() {
            if kept.len() < VERSIONS_KEPT && kept.iter().all(|it| it.digest() != entry.digest()) {
                kept.push(entry);
            }
        }
        kept
    }

    /// The entry whose version the hosts get back if a deploy fails. That of a stopped worker is
    /// not known to be good, but no earlier one may follow it.
    pub(crate) fn last_good(&self) -> Option<&DeployEntry> {
        let is_failing = |it: &DeployEntry| {
            it.number == self.running && self.turn() == Turn::Failing && it.is_on_trial()
        };
        let mut standing = self.entries.iter().filter(|it| !it.is_undone);
        standing.rfind(|it| it.is_finished || it.is_good() && !is_failing(it))
    }

    fn next_number(&self) -> u64 {
        let last = self.entries.last();
        last.map_or(1, |it| it.number.saturating_add(1))
    }

    /// Returns the name of a bookmark that must be made of the present files.
    pub(crate) fn apply(&mut self, step: &Step, unix_ms: u64) -> Option<String> {
        match step {
            Step::Adopt(found) => self.adopt(found),
            Step::Attempt(_) => {
                self.attempt = Some(DeployAttempt {
                    unix_ms,
                    first_number: self.next_number(),
                });
            }
            Step::Begin(start) => self.begin(start, unix_ms),
            Step::Start(start) => return self.start(start, unix_ms),
            Step::Serve(deploy) => {
                self.pass_to(*deploy, "", unix_ms);
                self.note_serving(true);
            }
            Step::Fail(deploy) => self.fail(deploy.digest),
            Step::Succeed(deploy) => self.succeed(deploy.digest),
            Step::RollBack(start) => self.roll_back(start, unix_ms),
        }
        None
    }

    fn adopt(&mut self, found: &Self) {
        if self.entries.is_empty() {
            let attempt = self.attempt.or(found.attempt);
            *self = found.clone();
            self.attempt = attempt.map(|it| DeployAttempt {
                first_number: self.next_number(),
                ..it
            });
        }
    }

    /// Adds an entry. If that makes too many, forgets the oldest that no host keeps.
    fn push(&mut self, deploy: Option<Deploy>, unix_ms: u64) -> &mut DeployEntry {
        let number = self.next_number();
        if self.entries.len() >= DEPLOYS_MAX {
            let kept: Vec<_> = self.kept().iter().map(|it| it.number).collect();
            let is_spare =
                |it: &DeployEntry| it.number != self.running && !kept.contains(&it.number);
            let oldest = self.entries.iter().position(is_spare);
            self.entries.remove(oldest.unwrap_or_default());
        }

        let place = self.entries.len();
        self.entries.push(DeployEntry {
            number,
            deploy,
            unix_ms,
            ..DeployEntry::default()
        });
        &mut self.entries[place]
    }

    /// A deploy of the version that runs gets a bookmark, but no entry.
    fn begin(&mut self, start: &DeployStart, unix_ms: u64) {
        if self.runs(start.deploy.unwrap_or_default().digest) {
            self.pending = Some(start.clone());
            if let Some(running) = self.running_mut() {
                running.is_undone = false;
                running.is_repeated |= running.is_finished;
            }
        } else if self.entries.iter().all(|it| it.deploy != start.deploy) {
            self.push(start.deploy, unix_ms)
                .bookmark
                .clone_from(&start.bookmark);
        }
        self.entries.retain(|it| !it.awaits_rewind());
    }

    /// The deploy of a version that has not started yet.
    fn planned(&self, digest: u64) -> Option<&DeployEntry> {
        let later = self.entries.iter().filter(|it| it.number > self.running);
        let mut deploys = later.filter(|it| it.rollback.is_none() && it.digest() == digest);
        deploys.rfind(|it| it.progress() == Progress::Planned && !self.runs(digest))
    }

    fn start(&mut self, start: &DeployStart, unix_ms: u64) -> Option<String> {
        // Otherwise the deploys of an earlier release could not be adopted any more.
        if self.entries.is_empty() {
            return None;
        }

        let deploy = start.deploy.unwrap_or_default();
        let is_own = |it: &DeployStart| it.deploy.unwrap_or_default().digest == deploy.digest;
        let pending = self.pending.take().filter(is_own).map(|it| it.bookmark);
        let planned = self.planned(deploy.digest).map(|it| it.bookmark.clone());
        let bookmark = planned
            .or(pending)
            .unwrap_or_else(|| start.bookmark.clone());
        self.pass_to(deploy, &bookmark, unix_ms);
        Some(bookmark).filter(|it| !it.is_empty())
    }

    /// Notes that a version runs on the files from now on. `bookmark` has them as they are now.
    pub(crate) fn pass_to(&mut self, deploy: Deploy, bookmark: &str, unix_ms: u64) {
        if self.runs(deploy.digest) {
            return;
        }
        self.end_turn(bookmark);

        // A version that is put back after a failed deploy continues its entry.
        let put_back = self.last_good().filter(|it| it.digest() == deploy.digest);
        let known = self.planned(deploy.digest).or(put_back);
        self.running = match known.map(|it| it.number) {
            Some(number) => number,
            None => {
                let new = self.push(Some(deploy), unix_ms);
                new.is_unplanned = true;
                new.number
            }
        };

        if let Some(new) = self.running_mut()
            && new.progress() == Progress::Planned
        {
            new.set_progress(Progress::Started);
            new.bookmark = bookmark.into();
        }
    }

    /// IMPORTANT: a version that was put back, but has not served again, keeps its earlier files.
    /// The present ones may have been migrated by the version that has failed.
    fn end_turn(&mut self, bookmark: &str) {
        let has_served = self.turn() == Turn::Serving;
        if let Some(old) = self.running_mut()
            && (has_served || old.files.is_none())
        {
            old.files = Some(bookmark.into());
        }
        self.set_turn(Turn::Starting);
    }

    /// Many programs listen first, and fail a moment later. One that `has_lasted` did not.
    pub(crate) fn note_serving(&mut self, has_lasted: bool) {
        if has_lasted || self.turn() == Turn::Starting {
            self.set_turn(Turn::Serving);
        }
        match self.running_mut() {
            Some(running) if has_lasted => {
                running.set_progress(Progress::Proven);
                (running.files, running.is_undone) = (None, false);
            }
            Some(running) => running.set_progress(running.progress().max(Progress::Served)),
            None => {}
        }
    }

    pub(crate) fn note_failure(&mut self) {
        self.set_turn(Turn::Failing);
    }

    /// A good version stays good if a later deploy of it fails, as on a host that cannot run it.
    fn fail(&mut self, digest: u64) {
        let last = self.entries.iter_mut().rfind(|it| it.digest() == digest);
        if let Some(entry) = last.filter(|it| it.is_on_trial()) {
            entry.is_undone = true;
        }
    }

    fn succeed(&mut self, digest: u64) {
        self.attempt = None;
        if let Some(entry) = self.entries.iter_mut().rfind(|it| it.digest() == digest) {
            (entry.is_finished, entry.is_unplanned) = (true, false);
        }
    }

    fn roll_back(&mut self, start: &RollbackStart, unix_ms: u64) {
        let is_known = |it: &DeployEntry| it.rollback.as_ref() == Some(start);
        let deploy = self.entry(start.to).and_then(|it| it.deploy);
        if deploy.is_some() && !self.entries.iter().any(is_known) {
            self.entries.retain(|it| !it.awaits_rewind());
            self.push(deploy, unix_ms).rollback = Some(start.clone());
        }
    }

    /// Notes the end of a rewind. `undo` has the replaced files. Returns whether that is news.
    pub(crate) fn note_rewound(&mut self, rewind: u64, undo: &str) -> bool {
        let has_asked = |it: &DeployEntry| {
            it.awaits_rewind() && it.rollback.as_ref().is_some_and(|it| it.rewind == rewind)
        };
        let Some(place) = self.entries.iter().position(has_asked) else {
            // The program has failed on other files, so it counts again if it serves on these.
            let was_failing = self.turn() == Turn::Failing;
            if was_failing {
                self.set_turn(Turn::Starting);
            }
            return was_failing;
        };
        self.end_turn(undo);

        let entry = &mut self.entries[place];
        entry.set_progress(Progress::Served);
        entry.bookmark = undo.into();
        (self.running, self.attempt) = (entry.number, None);
        true
    }
}
