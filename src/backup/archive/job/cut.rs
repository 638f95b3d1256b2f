//! Finds a consistent cut across a job's workers of `run`, whose chains are uploaded apart.
//!
//! There are two kinds of cuts: the offsets in a manifest, and the end of a second by which all
//! chains are complete. Only a manifest shows whether a chain has ended because its worker is idle.

use super::{ArchivedJob, JobHead, JobState};
use crate::{
    backup::{
        Error,
        archive::{Archive, Fallback, Found, Search, chain::ChainId, format::Mark},
    },
    domain::ClusterId,
    rules::{history::SECOND_MS, job::PartialRewind},
    volume::history::{When, exact_time},
};

/// Beyond the interval, a cut may cost the rest of a second and the time of an upload.
const SLACK_MS: u64 = 3000;
/// How many earlier times the search for a cut tries.
const STEPS_MAX: usize = 16;
const NO_MANIFEST: &str = "the archive does not show whether they were idle or behind, as after a restore that has left one of them out, or with uploads before release 0.5.0";

pub(crate) struct Cuts<'a> {
    /// The newest manifests of the job that have a cut, the newest first.
    recent: Vec<&'a JobState>,
    /// The newest manifest of each of the job's clusters.
    newest: Vec<&'a JobState>,
}

pub(crate) fn second_before(unix_ms: u64) -> u64 {
    unix_ms - unix_ms % SECOND_MS
}

impl JobState {
    /// Where a worker's journal ended; 0 if it did not exist yet. `None` in another cluster.
    fn end_of(&self, found: &Found) -> Option<u64> {
        let id = &found.chain.id;
        (id.cluster == self.cluster()).then(|| self.listed_end(id).unwrap_or(0))
    }

    /// The same, but `None` if the journal did not exist.
    fn listed_end(&self, id: &ChainId) -> Option<u64> {
        let mut volumes = self.manifest.volumes.iter();
        let listed = volumes.find(|it| it.journal == id.journal.0)?;
        (id.cluster == self.cluster()).then_some(listed.offset)
    }

    fn is_reached(&self, found: &Found, end: Mark) -> bool {
        self.end_of(found).is_some_and(|it| it <= end.offset)
    }
}

impl<'a> Cuts<'a> {
    pub(crate) fn of(job: Option<&'a ArchivedJob>) -> Self {
        let recent = job
            .into_iter()
            .flat_map(|it| it.heads[0].recent.iter().flatten());
        let heads = job.into_iter().flat_map(|it| &it.heads);
        Self {
            recent: recent
                .filter(|it| !it.manifest.volumes.is_empty())
                .collect(),
            newest: heads.filter_map(JobHead::readable).collect(),
        }
    }

    /// Tells a worker's search until when the manifests show the worker to be idle.
    pub(crate) fn inform(&self, search: &mut Search) {
        let (id, end) = (&search.newest().id, search.end().map(|it| it.offset));
        let idle = self
            .recent
            .iter()
            .filter(|it| end.is_some() && it.listed_end(id) == end);
        search.idle_until_ms = idle.map(|it| it.unix_ms()).fold(0, u64::max);
    }

    /// The rewind that had reached only some of the job's workers at a time from `first` to
    /// `last`. The headers of these states may know more than the manifests.
    fn rewind_in(&self, states: &[&Found], (first, last): (u64, u64)) -> Option<PartialRewind> {
        let mut known = Vec::<PartialRewind>::new();
        for state in &self.newest {
            // An unfinished rewind has ended with its cluster.
            let is_own = states
                .iter()
                .any(|it| it.chain.id.cluster == state.cluster());
            let all = state.export.recovery.partial_rewinds.iter();
            known.extend(all.filter(|it| is_own || !it.is_open));
        }
        let of_headers = states.iter().flat_map(|it| &it.header.partial_rewinds);
        known.extend(of_headers.flat_map(|it| PartialRewind::try_from(*it)));

        // An object that was uploaded during a rewind lacks its end.
        let is_outdated = |open: &PartialRewind| {
            let mut ended = known.iter().filter(|it| !it.is_open);
            open.is_open
                && ended.any(|it| (it.from_unix_ms..=it.to_unix_ms).contains(&open.from_unix_ms))
        };
        let mut current = known.iter().filter(|it| !is_outdated(it));
        current.find(|it| it.overlaps(first, last)).copied()
    }

    /// The time before which a worker's state at `end` has all its changes.
    fn complete_until(&self, found: &Found, end: Mark) -> u64 {
        let reached = self.recent.iter().filter(|it| it.is_reached(found, end));
        reached.map(|it| it.unix_ms()).fold(end.unix_ms, u64::max)
    }

    /// Why the job's other workers may not fit a state that a time has found, even if all states are exact.
    pub(crate) fn doubt(&self, found: &Found, at: u64) -> Option<String> {
        let rewind = self.rewind_in(&[found], (second_before(at), at));
        rewind.map(|it| it.doubt())
    }

    /// The workers that had files in the state `then`, or else at the time of the newest manifest.
    pub(crate) fn workers(&self, then: Option<&'a JobState>) -> impl Iterator<Item = &str> {
        let state = then.or(self.newest.first().copied()).into_iter();
        let listed = state.flat_map(|it| &it.manifest.volumes);
        listed
            .filter(|it| it.offset > 0)
            .map(|it| it.worker.as_str())
    }

    /// Whether all other workers are known to have been idle until after the newest change.
    fn are_at_one_moment(&self, states: &[&Found]) -> bool {
        let newest = states.iter().max_by_key(|it| it.unix_ms());
        newest.is_none_or(|newest| {
            let mut others = states.iter().filter(|it| it.worker != newest.worker);
            others.all(|it| self.complete_until(it, it.mark) > newest.unix_ms())
        })
    }

    /// The newest manifest that all states have reached, unless the cut at this `second` is newer.
    fn reached_by(&self, states: &[&Found], second: u64) -> Option<&'a JobState> {
        let mut cuts = self.recent.iter().copied();
        let cut = cuts.find(|cut| states.iter().all(|it| cut.is_reached(it, it.mark)))?;
        let is_latest = states
            .iter()
            .all(|it| cut.end_of(it) == Some(it.mark.offset));
        (is_latest || cut.unix_ms() >= second).then_some(cut)
    }

    /// Moves the workers' latest states back to their newest cut. Otherwise leaves them as they
    /// are, and returns why. Only `at_any_cost` does it give up more than one interval of changes.
    /// Also returns a doubt if the cut lies within a rewind of the job.
    pub(crate) async fn align(
        &self,
        workers: &mut [(Search, Found)],
        at_any_cost: bool,
    ) -> Result<Option<String>, Error> {
        let doubt = self.move_to_cut(workers, at_any_cost).await?;

        // A rewind is a change, so the newest change shows whether the last worker was rewound.
        let states: Vec<_> = workers.iter().map(|it| &it.1).collect();
        let newest_ms = states.iter().map(|it| it.unix_ms()).fold(0, u64::max);
        let rewind = self.rewind_in(&states, (newest_ms, newest_ms));
        Ok(rewind.map(|it| it.doubt()).or(doubt))
    }

    /// Moves the workers to the newest cut that is not after the time `at`, whatever that costs.
    /// Returns false if it finds none; the workers then have arbitrary states.
    pub(crate) async fn move_to_nearest(
        &self,
        workers: &mut [(Search, Found)],
        at: Option<u64>,
    ) -> Result<bool, Error> {
        let newest_ms = |all: &[(Search, Found)]| all.iter().map(|it| it.1.unix_ms()).max();
        if find_all(workers, None).await?
            && self.align(workers, true).await?.is_none()
            && (at.is_none() || newest_ms(workers) <= at)
        {
            return Ok(true);
        }

        let mut second = second_before(at.or(newest_ms(workers)).unwrap_or(0));
        for _ in 0..STEPS_MAX {
            if !find_all(workers, Some(When::At(second))).await? {
                break;
            }
            let earlier = workers.iter().filter_map(|it| self.retreat(&it.1, second));
            let Some(earlier) = earlier.min() else {
                for (_, found) in workers.iter_mut() {
                    found.forget_removal_after(second);
                }
                return Ok(true);
            };
            second = second_before(earlier.min(second.saturating_sub(1)));
        }
        Ok(false)
    }

    /// If a worker's state is not part of a cut at this second: an earlier time that may be one.
    fn retreat(&self, found: &Found, second: u64) -> Option<u64> {
        if let Some(rewind) = self.rewind_in(&[found], (second, second)) {
            return Some(rewind.from_unix_ms.saturating_sub(1));
        }
        found.inexact.as_ref()?;
        Some(match found.thinned_to_ms(second) {
            Some(step) => second - second % step,
            None => found.unix_ms(),
        })
    }

    async fn move_to_cut(
        &self,
        workers: &mut [(Search, Found)],
        at_any_cost: bool,
    ) -> Result<Option<String>, Error> {
        let live = workers.iter().filter(|it| it.1.header.retired_ms.is_none());
        let untils = live.map(|(_, it)| (self.complete_until(it, it.mark), it.worker.clone()));
        let Some((until, slowest)) = untils.min() else {
            return Ok(None);
        };

        // A retired worker holds no cut back, but must not be beyond the cut either.
        let second = second_before(until.saturating_sub(1));
        let mut workers: Vec<_> = workers
            .iter_mut()
            .filter(|(_, it)| it.header.retired_ms.is_none() || it.unix_ms() > second)
            .collect();
        let states: Vec<_> = workers.iter().map(|it| &it.1).collect();
        if self.are_at_one_moment(&states) {
            return Ok(None);
        }
        let manifest = self.reached_by(&states, second);
        let cut_ms = manifest.map_or(second, |it| it.unix_ms());
        let choice = |why: &str| {
            let time = exact_time(cut_ms);
            Some(format!("{why}, so their last common moment is {time}"))
        };
        if self.recent.is_empty() && !at_any_cost {
            return Ok(choice(NO_MANIFEST));
        }

        let newest_ms = workers.iter().map(|it| it.1.unix_ms()).fold(0, u64::max);
        let every_ms = self.recent.first().map_or(0, |it| it.manifest.every_ms);
        let owed_ms = newest_ms.saturating_sub(every_ms).saturating_sub(SLACK_MS);
        let mut moves = Vec::new();
        for (nth, (search, latest)) in workers.iter_mut().map(|it| &mut **it).enumerate() {
            let when = match manifest.and_then(|it| it.end_of(latest)) {
                Some(offset) if offset < latest.mark.offset => When::Position(offset),
                None if latest.unix_ms() > second => When::At(second),
                _ => continue,
            };
            let Some(earlier) = search
                .peek(when.clone())
                .await?
                .filter(|it| it.inexact.is_none())
            else {
                let time = exact_time(cut_ms);
                return Ok(Some(format!(
                    "{slowest} is archived until {time}, and {} has no state of that time",
                    latest.worker
                )));
            };
            if !at_any_cost
                && cut_ms < owed_ms
                && search
                    .peek(When::At(owed_ms))
                    .await?
                    .is_none_or(|it| it.mark.offset > earlier.mark.offset)
            {
                let lag_s = (newest_ms - cut_ms) / SECOND_MS;
                return Ok(choice(&format!(
                    "the state of {slowest} is {lag_s} s behind"
                )));
            }
            moves.push((nth, when));
        }

        for (nth, when) in moves {
            let (search, found) = &mut *workers[nth];
            *found = search.find(Some(when), search.fallback).await?;
            found.forget_removal_after(cut_ms);
        }
        Ok(None)
    }

    /// Makes the state that a time has found for one worker part of the job's cut at that time.
    /// Otherwise returns why it may not be. The servers do the same, in `State::cut_time`.
    pub(crate) async fn align_one(
        &self,
        (archive, cluster): (&Archive, Option<ClusterId>),
        (search, found): (&mut Search, &mut Found),
        at: u64,
    ) -> Result<Option<String>, Error> {
        let second = second_before(at);
        let doubt = self.doubt(found, at);
        if found.unix_ms() <= second && doubt.is_none()
            || doubt.is_some() && !self.recent.is_empty()
        {
            return Ok(doubt);
        }
        let mut all = archive.survey(None, cluster).await?.workers;
        all.retain(|it| it.job() == Some(&found.worker.job));
        if all.len() < 2 || doubt.is_some() {
            return Ok(doubt.filter(|_| all.len() > 1));
        }

        // A later mark of the same second hides where its worker was at that time.
        let mut is_hidden = false;
        for other in &mut all {
            let later = other.peek(When::At(second + SECOND_MS)).await?;
            is_hidden |= later.is_some_and(|it| it.unix_ms() > at);
        }
        if !is_hidden {
            return Ok(None);
        }
        if found.unix_ms() == at || search.peek(When::At(second)).await?.is_none() {
            return Ok(Some(
                "a worker has written later in the same second; give a whole second".into(),
            ));
        }
        *found = search.find(Some(When::At(second)), search.fallback).await?;
        Ok(None)
    }
}

/// Finds each worker's state anew. Returns false if one has none.
async fn find_all(workers: &mut [(Search, Found)], when: Option<When>) -> Result<bool, Error> {
    for (search, found) in workers {
        *found = match search.find(when.clone(), search.fallback).await {
            Err(Error::Unreadable(_) | Error::Absent(_) | Error::Unfinished { .. }) => {
                return Ok(false);
            }
            other => other?,
        };
    }
    Ok(true)
}

impl Search {
    /// Finds another state, if the archive has it, and leaves the present request as it is.
    async fn peek(&mut self, when: When) -> Result<Option<Found>, Error> {
        let before = (self.when.clone(), self.request.clone(), self.fallback);
        let found = self.find(Some(when), Fallback::Fail).await;
        (self.when, self.request, self.fallback) = before;
        match found {
            Err(error) if error.is_unreadable() || error.is_absence() => Ok(None),
            found => found.map(|it| (it.mark.offset > 0).then_some(it)),
        }
    }
}
