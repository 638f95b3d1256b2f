//! Makes one time mean one log position for all of a job's workers of `run`.
//!
//! A history keeps one mark for each second: the worker's last append in it. The seconds of a job's
//! appends never decrease along the log, so the end of each second is a consistent cut. A time
//! within a second is one only if no worker has appended later in that second.

use crate::{
    domain::JournalId,
    rules::{
        State, StoreChange,
        history::{SECOND_MS, SKEW_MS_MAX},
    },
};

impl State {
    /// Dates an append no earlier than the second of its job's previous one. The members that
    /// forward appends date them, and their clocks differ.
    pub(in crate::rules) fn date_in_job(
        &mut self,
        journal: JournalId,
        unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) -> u64 {
        let Some(journal) = self.journals.get(&journal).filter(|it| self.is_volume(it)) else {
            return unix_ms;
        };
        let job = &self.workers[&journal.owner].name.job;
        let last = self.recovery(job).appended_unix_s;
        let own = unix_ms.div_ceil(SECOND_MS);
        if own == last || self.jobs[job].workers.len() < 2 {
            return unix_ms;
        }

        // A larger step back is a wrong clock, which the worker's history notes.
        if own < last && last - own <= SKEW_MS_MAX / SECOND_MS {
            return (last - 1) * SECOND_MS + 1;
        }
        self.change_recovery(&job.clone(), changes, |it| it.appended_unix_s = own);
        unix_ms
    }

    /// Returns the time of the job's newest consistent cut up to `asked`. Where the worker cannot
    /// have that cut, returns `asked` and the reason.
    pub(crate) fn cut_time(
        &self,
        worker: &crate::rules::Worker,
        asked: u64,
        now: u64,
    ) -> (u64, Option<String>) {
        let (cut, doubt) = self.cut_of_marks(worker, asked, now);
        let mut rewinds = self.recovery(&worker.name.job).partial_rewinds.iter();
        let rewind = rewinds.find(|it| it.overlaps(cut, asked));
        (cut, rewind.map(|it| it.doubt()).or(doubt.map(String::from)))
    }

    /// The same, as far as the workers' marks show it.
    fn cut_of_marks(
        &self,
        worker: &crate::rules::Worker,
        asked: u64,
        now: u64,
    ) -> (u64, Option<&'static str>) {
        let volumes = || {
            self.workers_of(&worker.name.job)
                .filter_map(|it| self.volume_of(it))
        };
        let Some((_, own)) = self
            .volume_of(worker)
            .filter(|_| volumes().nth(1).is_some())
        else {
            return (asked, None);
        };
        let step = crate::rules::history::Marks::step_ms(now.saturating_sub(asked));
        let begin = asked - asked % step;
        let hides_appends = |marks: &crate::rules::history::Marks| {
            marks
                .at(begin.saturating_add(step))
                .is_some_and(|it| it.unix_ms > asked)
        };
        if begin == asked || !volumes().any(|(_, it)| hides_appends(&it.marks)) {
            return (asked, None);
        }

        // Commands print the time of a state, and that time must keep finding the state.
        let names_a_state = own.marks.at(asked).is_some_and(|it| it.unix_ms == asked)
            || own.timeline.bookmarks.iter().any(|it| it.unix_ms == asked);
        if step > SECOND_MS {
            (
                asked,
                Some(
                    "the history of that time is thinned; give a whole minute, or a whole hour if \
                     the time is over 30 days ago",
                ),
            )
        } else if names_a_state || own.marks.at(begin).is_none() {
            (
                asked,
                Some("a worker has written later in the same second; give a whole second"),
            )
        } else {
            (begin, None)
        }
    }
}
