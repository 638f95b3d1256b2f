//! Finds a state among the chains of one worker, and objects that make it. An unreadable object costs only the states that need it.

use std::sync::Arc;

use super::{
    Found, Head,
    chain::{Chain, HEADS_MAX, PRUNED_MEANWHILE, REMOVED},
    choice::{self, Choice},
    format::{Header, Mark, UnixMs},
    index::Index,
    locate::{Answer, Time},
    reader::Reader,
    restore::check,
};
use crate::{
    backup::{Error, Unreadable},
    console::Failure,
    domain::{ClusterId, JobName, Offset, WorkerRef},
    env::time,
    volume::history::{SKEW_MS_MAX, When, exact_time},
};

/// The changes of one second share a mark, so two chains may date one state so differently.
const MARK_MS: u64 = 1000;

/// What happens if no chain can make the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fallback {
    Fail,
    /// Fail, and name the nearest earlier state whose objects can be read.
    NameNearest,
    TakeNearest,
}

#[derive(Debug, Clone)]
pub(super) enum Request {
    Latest,
    Time(Time),
    Position(Offset),
    Bookmark(String),
}

pub(crate) struct Search {
    /// At least one, the oldest first.
    readers: Vec<Reader>,
    /// Those of the whole history, the oldest first.
    clusters: Vec<ClusterId>,
    worker: Option<WorkerRef>,
    pub(super) when: Option<When>,
    pub(super) request: Request,
    pub(super) fallback: Fallback,
    /// Whether earlier states get their headers too.
    needs_headers: bool,
    /// After a failed download, a state's objects are read once before it is offered.
    checks: bool,
    /// The job's manifests show that the worker had no change after its newest chain until this time.
    pub(super) idle_until_ms: u64,
}

impl Search {
    pub(super) fn new(
        mut readers: Vec<Reader>,
        clusters: Vec<ClusterId>,
        worker: Option<WorkerRef>,
    ) -> Self {
        let removed: Vec<_> = readers
            .iter()
            .filter(|it| it.chain.has_note(REMOVED))
            .map(|it| it.chain.id.clone())
            .collect();
        readers.sort_by_key(|it| choice::rank(&it.chain.id, &clusters, &removed));
        Self {
            readers,
            clusters,
            worker,
            when: None,
            request: Request::Latest,
            fallback: Fallback::Fail,
            checks: false,
            needs_headers: false,
            idle_until_ms: 0,
        }
    }

    /// A search in this chain alone.
    pub(crate) fn of(head: &Head) -> Self {
        Self::new(
            vec![head.into()],
            vec![head.cluster()],
            Some(head.worker.clone()),
        )
    }

    /// Learns the worker's name, which only headers have.
    pub(super) async fn with_name(mut self) -> Result<Self, Error> {
        let is_removed = self.is_removed();
        for reader in self.readers.iter_mut().rev() {
            if self.worker.is_some() {
                break;
            }
            match reader.head().await {
                Ok(head) => self.worker = head.as_ref().ok().map(|it| it.worker.clone()),
                Err(error) if is_removed => tracing::debug!(%error, "a removed worker has no name"),
                Err(error) => return Err(error),
            }
        }
        Ok(self)
    }

    /// For a new cluster, which needs the worker's epoch.
    pub(crate) fn with_headers(self) -> Self {
        Self {
            needs_headers: true,
            ..self
        }
    }

    pub(crate) fn job(&self) -> Option<&JobName> {
        self.worker.as_ref().map(|it| &it.job)
    }

    /// The worker's name, or else the folder of its newest chain.
    pub(crate) fn name(&self) -> String {
        self.worker
            .as_ref()
            .map_or_else(|| self.newest().id.to_string(), ToString::to_string)
    }

    pub(super) fn newest(&self) -> &Chain {
        &self.readers[self.readers.len() - 1].chain
    }

    /// The last change of the newest chain.
    pub(super) fn end(&self) -> Option<Mark> {
        Some(self.readers.last()?.newest?.segment.end())
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.newest().has_note(REMOVED)
    }

    /// Whether the archive shows that the worker had left its job by this time.
    pub(crate) async fn was_removed_by(&self, unix_ms: u64) -> Result<bool, Error> {
        let head = self.readers.last().and_then(Reader::known_head);
        let retired_ms = head.and_then(|it| it.header.retired_ms);
        if let Some(retired_ms) = retired_ms {
            return Ok(retired_ms < unix_ms);
        }

        // The listing gives whole seconds of the store's clock, which may be behind.
        let noted_ms = self.newest().noted_ms(REMOVED).await?;
        Ok(noted_ms.is_some_and(|it| it + SKEW_MS_MAX <= unix_ms)
            && self.end().is_none_or(|it| it.unix_ms < unix_ms))
    }

    /// Finds a state. Without `when` it is the latest.
    pub(crate) async fn find(
        &mut self,
        when: Option<When>,
        fallback: Fallback,
    ) -> Result<Found, Error> {
        let now = time::unix_millis();
        let last_ms = self
            .readers
            .iter()
            .filter_map(|it| it.newest)
            .fold(now, |last, it| last.max(it.segment.last_date.0));
        // A time after the present shows that this machine's clock is no judge of dates.
        let time = |at| {
            Request::Time(Time {
                at: UnixMs(at),
                now: UnixMs(if at > now + SKEW_MS_MAX {
                    u64::MAX
                } else {
                    now
                }),
                floor: UnixMs(0),
                is_first_chain: false,
            })
        };
        self.when.clone_from(&when);
        self.fallback = fallback;
        self.request = match when {
            None => Request::Latest,
            Some(When::At(at)) => refuse_future(at, last_ms).map(|()| time(at))?,
            Some(When::Ago(ago)) => time(now.saturating_sub(time::millis(ago))),
            Some(When::Bookmark(name)) => Request::Bookmark(name),
            Some(When::Position(offset)) => Request::Position(Offset(offset)),
            Some(When::Checkpoint(_)) => return Err(self.lacks(None)),
        };
        Box::pin(self.search()).await
    }

    pub(crate) fn owns(&self, error: &Error) -> bool {
        matches!(error, Error::Unreadable(object) if self.readers.iter().any(|it| it.chain.owns(object)))
    }

    /// Searches again, without the object on which a download has failed. Any other error is returned.
    pub(crate) async fn avoid(&mut self, error: Error) -> Result<Found, Error> {
        if !matches!(&error, Error::Unreadable(object) if self.readers.iter_mut().any(|it| it.avoid(object)))
        {
            return Err(error);
        }
        self.checks = true;
        Box::pin(self.search()).await
    }

    /// Searches again as long as `prune` removes objects under the search.
    async fn search(&mut self) -> Result<Found, Error> {
        let mut was_pruned = self.follow_prune().await?;
        loop {
            match Box::pin(self.search_once()).await {
                _ if self.follow_prune().await? => was_pruned = true,
                Err(Error::Absent(_)) if was_pruned => {
                    return Err(self.newest().archive.lacks(PRUNED_MEANWHILE));
                }
                found => return found,
            }
        }
    }

    /// Whether an object is missing only because `prune` has removed its state meanwhile.
    pub(super) async fn was_pruned(&mut self, object: &Unreadable) -> Result<bool, Error> {
        Ok(self.readers.iter_mut().any(|it| it.avoid(object)) && self.follow_prune().await?)
    }

    async fn follow_prune(&mut self) -> Result<bool, Error> {
        let mut was_pruned = false;
        for reader in &mut self.readers {
            was_pruned |= Box::pin(reader.follow_prune()).await?;
        }
        Ok(was_pruned)
    }

    async fn search_once(&mut self) -> Result<Found, Error> {
        let (choice, doubt) = self.choose().await?;
        let mut nth = choice.main;
        let mut answer = self.ask(nth, &choice).await?;
        for &earlier in &choice.earlier {
            if answer.position().is_none() {
                let before = self.ask(earlier, &choice).await?;
                answer = Answer {
                    inexact: answer.inexact.or(before.inexact.clone()),
                    ..before
                };
                nth = earlier;
            }
        }
        let mut found = self.source(nth, &answer).await?;
        if found.as_ref().is_none_or(|it| it.inexact.is_some()) {
            found = self.ask_others(nth, &choice, &answer).await?.or(found);
        }
        if found.is_none() {
            found = self.copy_of(nth, &choice, &answer).await?;
        }
        let obstacle = answer
            .obstacle
            .clone()
            .or(self.readers[nth].unreadable.first().cloned());
        match (found, obstacle.zip(answer.position())) {
            (Some(found), obstacle) => Ok(Found {
                inexact: self.late_upload(&found).or(found.inexact).or(doubt),
                avoided: obstacle.map(|it| it.0),
                ..found
            }),
            (None, Some((obstacle, position))) => {
                self.fall_back(nth, &choice, position, obstacle).await
            }
            (None, None) => Err(self.lacks(answer.inexact)),
        }
    }

    /// Says so if a state that seems exact may lack changes, because the servers had thinned their times before the upload.
    fn late_upload(&self, found: &Found) -> Option<String> {
        let Request::Time(time) = self.request else {
            return None;
        };
        (found.inexact.is_none() && found.thinned_to_ms(time.at.0).is_some()).then(|| {
            "the changes of that time were uploaded or copied over an hour later, and may be \
             thinned; give a whole minute, or after 30 days a whole hour"
                .into()
        })
    }

    /// Reads headers from the newest chain back to the one that answers. Also returns why a later one might have had the answer.
    async fn choose(&mut self) -> Result<(Choice, Option<String>), Error> {
        let mut unreadable = None;
        for nth in (0..self.readers.len()).rev() {
            let head = self.readers[nth].head().await?;
            let at = match &self.request {
                Request::Time(time) => Some(time.at.0),
                Request::Latest | Request::Position(_) => None,
                Request::Bookmark(name) => {
                    unreadable = unreadable.or(head
                        .as_ref()
                        .map_or_else(Some, |it| it.damage.as_ref())
                        .cloned());
                    if bookmark(&self.readers[nth], name).is_none() {
                        continue;
                    }
                    None
                }
            };
            let counted = at.map_or(nth + 1, |_| self.readers.len());
            let facts: Vec<_> = self.readers[..counted].iter().map(Reader::facts).collect();
            let choice = choice::choose(&facts, at);
            if choice.main == nth {
                return Ok((
                    choice,
                    unreadable.map(|it| {
                        format!(
                            "the bookmark may have been moved to a later state, which cannot be \
                             checked: {it}"
                        )
                    }),
                ));
            }
        }
        Err(unreadable.map_or_else(|| self.lacks(None), Error::Unreadable))
    }

    /// Puts the request to one chain.
    async fn ask(&mut self, nth: usize, choice: &Choice) -> Result<Answer, Error> {
        self.readers[nth].head().await?;
        let has_main_journal = self.readers[nth]
            .chain
            .id
            .has_journal_of(&self.readers[choice.main].chain.id);
        match self.request.clone() {
            Request::Latest => {
                let mut answer = self.readers[nth].latest().await?;
                if let Some(cluster) = self
                    .clusters
                    .last()
                    .filter(|it| **it != self.newest().id.cluster && !self.is_removed())
                {
                    answer.doubt(format!(
                        "the newest cluster, {cluster}, has not archived this worker"
                    ));
                }
                Ok(answer)
            }
            Request::Time(time) => {
                let time = self.time_in(nth, choice, time);
                let mut answer = self.readers[nth].by_time(time, Offset(u64::MAX)).await?;
                answer.inexact = answer
                    .inexact
                    .or(self.beyond_end(nth, time.at.0).map(String::from));
                Ok(answer)
            }
            // Another cluster uses the same positions for other states.
            Request::Position(_) if !has_main_journal => Ok(Answer::default()),
            Request::Position(offset) => self.readers[nth].by_position(offset).await,
            Request::Bookmark(name) => {
                // An earlier chain may have the files, but also an earlier bookmark of that name.
                let wanted = bookmark(&self.readers[choice.main], &name);
                let Some(mark) = wanted
                    .filter(|_| has_main_journal || bookmark(&self.readers[nth], &name) == wanted)
                else {
                    return Ok(Answer::default());
                };
                let answer = self.readers[nth].by_position(mark.position()).await?;
                Ok(Answer {
                    mark: answer.mark.and(wanted),
                    ..answer
                })
            }
        }
    }

    /// A worker that was made again has no change before its first chain counts.
    fn time_in(&self, nth: usize, choice: &Choice, time: Time) -> Time {
        let first = *choice.earlier.last().unwrap_or(&choice.main);
        let is_made_again = first > 0
            && self.readers[first - 1].chain.id.cluster == self.readers[nth].chain.id.cluster;
        let floor_ms = if is_made_again {
            self.readers[first - 1].facts().last_ms
        } else {
            0
        };
        Time {
            floor: UnixMs(floor_ms),
            is_first_chain: nth == 0,
            ..time
        }
    }

    /// Why a chain cannot answer for a time after its last change.
    fn beyond_end(&self, nth: usize, at: u64) -> Option<&'static str> {
        let reader = &self.readers[nth];
        let last_ms = reader.newest?.segment.last_date.0;
        if at > last_ms && reader.chain.has_note(REMOVED) {
            return Some("nothing later was archived before the worker was removed");
        }
        let has_later_chain = nth + 1 < self.readers.len();
        after_last_change(last_ms, at, has_later_chain)
            .filter(|_| has_later_chain || at >= self.idle_until_ms)
    }

    /// An exact answer by another chain, which has uploaded the same part of the history.
    async fn ask_others(
        &mut self,
        asked: usize,
        choice: &Choice,
        answer: &Answer,
    ) -> Result<Option<Found>, Error> {
        let others = match self.request {
            Request::Latest => return Ok(None),
            Request::Time(_) => &choice.later,
            Request::Position(_) | Request::Bookmark(_) => &choice.earlier,
        };
        for &nth in others {
            let other = self.ask(nth, choice).await?;
            // A restored cluster answers for an earlier time only if it knows which times it has missed.
            let reader = &self.readers[nth];
            let is_witness = nth < asked
                || reader
                    .chain
                    .id
                    .has_journal_of(&self.readers[asked].chain.id)
                || reader
                    .known_head()
                    .is_some_and(|it| !it.header.dating().restorations.is_empty());
            if is_witness
                && other.inexact.is_none()
                && other.position() >= answer.position()
                && let Some(found) = self.source(nth, &other).await?
            {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// The answer's state from another chain that has reached the same position at the same time.
    async fn copy_of(
        &mut self,
        asked: usize,
        choice: &Choice,
        answer: &Answer,
    ) -> Result<Option<Found>, Error> {
        let Some(mark) = answer.mark else {
            return Ok(None);
        };
        for nth in [&choice.later[..], &choice.earlier].concat() {
            if nth != asked
                && let Some(same) = self.readers[nth].by_position(mark.position()).await?.mark
                && same.unix_ms.abs_diff(mark.unix_ms) < MARK_MS
                && let Some(found) = self.source(nth, answer).await?
            {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// The answer's state, if this chain has objects that make it. An earlier base with more records does as well as the newest.
    async fn source(&mut self, nth: usize, answer: &Answer) -> Result<Option<Found>, Error> {
        let Some(mark) = answer.mark else {
            return Ok(None);
        };
        loop {
            let reader = &mut self.readers[nth];
            let index = reader.usable(false).await?;
            if !index.has(mark.position()) {
                return Ok(None);
            }
            if self.checks
                && let Err(object) =
                    Error::split(check(&reader.chain, &index, mark.position()).await)?
            {
                match reader.avoid(&object) {
                    true => continue,
                    false => return Err(Error::Unreadable(object)),
                }
            }
            let known = reader.unreadable.len();
            let found = self.found(nth, index, mark).await?;
            // A segment whose header has just failed may also have records of this state.
            if self.readers[nth].unreadable.len() > known {
                continue;
            }
            return Ok(found.map(|it| Found {
                inexact: answer.inexact.clone(),
                ..it
            }));
        }
    }

    async fn found(
        &mut self,
        nth: usize,
        index: Arc<Index>,
        mark: Mark,
    ) -> Result<Option<Found>, Error> {
        let needs_header = self.needs_headers || matches!(self.request, Request::Latest);
        let mut header = (!needs_header).then(Header::default);
        let reaching = index
            .segments
            .iter()
            .find(|it| it.to >= mark.position())
            .map_or(mark.position(), |it| it.to);
        let end = index.segments.partition_point(|it| it.to <= reaching);
        for segment in index.segments[..end].iter().rev().take(HEADS_MAX) {
            if header.is_none() {
                header = self.readers[nth].header(*segment).await?.ok();
            }
        }
        self.worker = self
            .worker
            .take()
            .or_else(|| header.as_ref()?.worker.parse().ok());
        let Some((header, worker)) = header.zip(self.worker.clone()) else {
            return Ok(None);
        };
        let chain = self.readers[nth].chain.clone();
        Ok(Some(Found {
            worker,
            inexact: None,
            avoided: None,
            chain,
            index,
            mark,
            header,
        }))
    }

    async fn fall_back(
        &mut self,
        asked: usize,
        choice: &Choice,
        position: Offset,
        mut obstacle: Unreadable,
    ) -> Result<Found, Error> {
        if self.fallback == Fallback::Fail {
            return Err(Error::Unreadable(obstacle));
        }
        self.checks = true;
        let mut nearest = self.nearest(asked, choice, position).await?;
        for &nth in &choice.earlier {
            let reader = &self.readers[nth];
            let limit = match self.request {
                Request::Latest | Request::Time(_) => Offset(u64::MAX),
                _ if reader
                    .chain
                    .id
                    .has_journal_of(&self.readers[asked].chain.id) =>
                {
                    position
                }
                _ => break,
            };
            if nth < asked
                && nearest
                    .as_ref()
                    .is_none_or(|it| it.unix_ms() < reader.facts().last_ms)
            {
                let other = self.nearest(nth, choice, limit).await?;
                nearest = other.into_iter().chain(nearest).max_by_key(Found::unix_ms);
            }
        }
        match nearest {
            Some(found) if self.fallback == Fallback::TakeNearest => Ok(Found {
                inexact: Some(obstacle.to_string()),
                ..found
            }),
            nearest => {
                obstacle.advice = nearest.map(|it| self.advice(&it));
                Err(Error::Unreadable(obstacle))
            }
        }
    }

    /// The last state of a chain up to a position whose objects can all be read.
    async fn nearest(
        &mut self,
        nth: usize,
        choice: &Choice,
        mut limit: Offset,
    ) -> Result<Option<Found>, Error> {
        while limit > Offset::ZERO
            && let Some(segment) = self.readers[nth].usable(true).await?.last_state(limit)
        {
            let answer = match self.request {
                Request::Time(time) => {
                    let time = self.time_in(nth, choice, time);
                    self.readers[nth].by_time(time, segment.to).await?
                }
                _ => Answer {
                    mark: Some(segment.end()),
                    ..Answer::default()
                },
            };
            if let Some(found) = self.source(nth, &answer).await? {
                return Ok(Some(found));
            }
            // Reading from the base on finds the first unreadable object, which rules out all states after it at once.
            let reader = &mut self.readers[nth];
            let index = reader.usable(true).await?;
            limit = answer
                .position()
                .unwrap_or(Offset::ZERO)
                .min(Offset(segment.to.0.saturating_sub(1)));
            if let Some(next) = index
                .last_state(limit)
                .filter(|_| answer.obstacle.is_some())
                && let Err(object) = Error::split(check(&reader.chain, &index, next.to).await)?
            {
                reader.avoid(&object);
            }
        }
        Ok(None)
    }

    /// A position is exact, but always means the cluster's newest journal.
    fn advice(&self, nearest: &Found) -> String {
        let id = &nearest.chain.id;
        let newest = self
            .readers
            .iter()
            .rfind(|it| it.chain.id.cluster == id.cluster);
        let at = match newest.is_some_and(|it| it.chain.id.has_journal_of(id)) {
            true => When::Position(nearest.mark.offset),
            false => When::At(nearest.unix_ms()),
        };
        format!(
            "--nearest, for the nearest state that can be restored, which is from {}; the same as \
             --cluster {} --at {at}",
            exact_time(nearest.unix_ms()),
            id.cluster
        )
    }

    fn lacks(&self, why: Option<String>) -> Error {
        let worker = self.name();
        let archive = &self.newest().archive;
        let why = why.map(|it| format!(": {it}")).unwrap_or_default();
        match &self.when {
            Some(when) => archive.lacks(&format!("state of worker {worker} at {when}{why}")),
            None => Error::Unfinished {
                archive: archive.to_string(),
                worker,
            },
        }
    }
}

/// Refuses a time after `last_ms`, which is the present or the archive's last date.
pub(super) fn refuse_future(at: u64, last_ms: u64) -> Result<(), Error> {
    if at <= last_ms + SKEW_MS_MAX {
        return Ok(());
    }
    let refusal = Failure::refused(format!("{} is in the future", exact_time(at)));
    Err(refusal.try_next("omit --at to get the latest state").into())
}

/// Why the last state of a chain, which is dated `last_ms`, may not be that of the time `at`.
pub(super) fn after_last_change(
    last_ms: u64,
    at: u64,
    has_later_chain: bool,
) -> Option<&'static str> {
    if at > last_ms && has_later_chain {
        return Some(
            "the worker's uploads to the archive stopped before the requested time, and started \
             afresh only later",
        );
    }
    (at > last_ms).then_some(
        "the archive ends there, and cannot show whether the worker was idle or was no longer archived",
    )
}

fn bookmark(reader: &Reader, name: &str) -> Option<Mark> {
    let bookmarks = &reader.known_head()?.header.bookmarks;
    bookmarks
        .iter()
        .find(|it| it.name == name)
        .map(|it| it.mark)
}
