//! Finds the state that an `--at` means. Where the archive lacks it for a known reason, that is an earlier one, with a warning.

use super::{
    Archive, Head,
    chain::Chain,
    format::{Header, Mark, Segment},
    index::Index,
};
use crate::{
    backup::{Error, Flaw, command, s3::Folder},
    client::history::{SKEW_MS_MAX, When, exact_time},
    console::{Exit, Failure},
    domain::{ClusterId, Epoch, WorkerRef},
    env::time,
};

const LATEST: u64 = u64::MAX;
const THINNED: &str = "`backup prune` has thinned the states of that time";

/// A state that can be restored, if its objects are whole.
pub(crate) struct Found {
    pub(crate) worker: WorkerRef,
    /// Why the worker may have had later files.
    pub(crate) inexact: Option<String>,
    pub(super) chain: Chain,
    pub(super) index: Index,
    pub(super) mark: Mark,
    pub(super) header: Header,
}

impl Found {
    fn new(head: &Head, index: Index, mark: Mark, header: Header) -> Self {
        Self {
            worker: head.worker.clone(),
            inexact: None,
            chain: head.chain.clone(),
            index,
            mark,
            header,
        }
    }

    /// The time of its last change.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.mark.unix_ms
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.chain.id.cluster
    }

    /// How often its cluster was restored before.
    pub(crate) fn era(&self) -> u64 {
        Epoch(self.header.first_epoch).era()
    }

    pub(crate) fn is_damaged_by(&self, error: &Error) -> bool {
        matches!(error, Error::Unreadable(it) if self.chain.owns(it))
    }

    /// Of its base and its records.
    pub(crate) fn bytes(&self) -> u64 {
        let base = self.index.base_for(self.mark.offset);
        base.bytes + self.mark.offset - base.at
    }
}

impl Archive {
    /// The chains of one worker.
    pub(crate) async fn worker(
        &self,
        worker: &WorkerRef,
        cluster: Option<ClusterId>,
    ) -> Result<Vec<Head>, Error> {
        self.workers(Some(worker), cluster)
            .await?
            .pop()
            .unwrap_or_else(|| Err(self.lacks(&format!("worker {worker}"))))
    }

    /// Finds a state among the chains of one worker, which has at least one. Without `when` it is the latest.
    pub(crate) async fn locate(&self, heads: &[Head], when: Option<&When>) -> Result<Found, Error> {
        Head::require_one_history(heads)?;
        let (now, worker) = (time::unix_millis(), &heads[0].worker);
        let mut found = match when {
            None => by_time(heads, LATEST).await?,
            Some(When::At(at))
                if *at
                    > heads
                        .iter()
                        .fold(now, |now, it| now.max(it.segment.last_ms))
                        + SKEW_MS_MAX =>
            {
                return Err(
                    Failure::refused(format!("{} is in the future", exact_time(*at)))
                        .try_next("no --at, for the latest state")
                        .into(),
                );
            }
            Some(When::At(at)) => by_time(heads, *at).await?,
            Some(When::Ago(ago)) => by_time(heads, now.saturating_sub(time::millis(*ago))).await?,
            Some(When::Bookmark(name)) => by_bookmark(heads, name).await?,
            Some(When::Position(offset)) => by_offset(&heads[heads.len() - 1], *offset).await?,
            Some(When::Checkpoint(_)) => None,
        };
        // A new cluster must follow the newest one, even if only an earlier one's upload is whole.
        if let (Some(found), Some(newest)) = (&mut found, heads.last()) {
            found.header.first_epoch = newest.header.first_epoch;
        }
        found.ok_or_else(|| match when {
            Some(when) => self.lacks(&format!("state of worker {worker} at {when}")),
            None => Failure::new(Exit::Verification, format!("{self} has no whole state of worker {worker}: its first upload was not finished")).into(),
        })
    }

    fn lacks(&self, what: &str) -> Error {
        Failure::refused(format!("{self} has no {what}"))
            .try_next(command("list", self))
            .into()
    }
}

impl Head {
    /// Refuses to guess between clusters unless each was restored after the previous one's last change: the newest may be a new, empty
    /// cluster, or a copy for a test.
    pub(crate) fn require_one_history(heads: &[Head]) -> Result<(), Error> {
        let goes_on = |a: &Head, b: &Head| {
            a.cluster() == b.cluster() || a.era() < b.era() && a.segment.last_ms < b.header.since_ms
        };
        if heads.is_sorted_by(goes_on) {
            return Ok(());
        }
        let message = format!(
            "worker {} was archived by clusters that do not follow each other: choose one",
            heads[0].worker
        );
        let choices = heads.iter().map(|it| {
            format!(
                "--cluster {}, with changes until {}",
                it.cluster(),
                exact_time(it.segment.last_ms)
            )
        });
        Err(choices
            .fold(Failure::refused(message), Failure::try_next)
            .into())
    }
}

async fn by_bookmark(heads: &[Head], name: &str) -> Result<Option<Found>, Error> {
    let mut wanted = None;
    for head in heads.iter().rev() {
        head.require_whole()?;
        // An earlier chain may have the files, but also an earlier bookmark of that name.
        if let Some(bookmark) = head.header.bookmarks.iter().find(|it| it.name == name)
            && *wanted.get_or_insert(bookmark.mark) == bookmark.mark
            && let Some(found) = by_offset(head, bookmark.mark.offset).await?
        {
            return Ok(Some(Found {
                mark: bookmark.mark,
                ..found
            }));
        }
    }
    Ok(None)
}

async fn by_offset(head: &Head, offset: u64) -> Result<Option<Found>, Error> {
    let index = head.chain.index(|it| it.from <= offset).await?;
    let Some(&segment) = index.segments.iter().find(|it| it.to >= offset) else {
        return Ok(None);
    };
    let (header, _) = head.chain.segment(segment).await?;
    let unix_ms = header
        .marks
        .iter()
        .find(|it| it.offset >= offset)
        .map_or(segment.last_ms, |it| it.unix_ms);
    if !index.has(offset) {
        if offset >= header.span.offset {
            why_not(&head.chain, &index, segment, &header, unix_ms)?;
        }
        return Ok(None);
    }
    Ok(Some(Found::new(
        head,
        index,
        Mark { unix_ms, offset },
        header,
    )))
}

async fn by_time(heads: &[Head], at: u64) -> Result<Option<Found>, Error> {
    let mut inexact = None;
    let counted = heads.partition_point(|it| it.header.since_ms <= at).max(1);
    for head in heads[..counted].iter().rev() {
        let is_newest = !heads
            .iter()
            .any(|it| it.cluster() == head.cluster() && it.order() > head.order());
        let (found, why) = in_chain(head, at, is_newest).await?;
        inexact = inexact.or(why);
        if let Some(found) = found {
            // Only a chain that has ended with its worker is known to have its last changes.
            let has_ended =
                counted < heads.len() && at > head.segment.last_ms && !head.is_removed();
            let inexact = inexact
                .or(has_ended.then(|| "its chain ends there, and a new one begins later".into()));
            return Ok(Some(Found { inexact, ..found }));
        }
    }
    Ok(None)
}

/// The chain's newest state that is not after a time, and why the worker may have had a later one then.
async fn in_chain(
    head: &Head,
    at: u64,
    is_newest: bool,
) -> Result<(Option<Found>, Option<String>), Error> {
    let chain = &head.chain;
    let index = chain.index(|it| it.first_ms <= at).await?;
    let advise = |failure, before| advise(failure, (head, is_newest), &index, before);
    // A segment without records repeats the last mark, so only the latest state needs its header.
    let is_repeat = |it: &Segment| {
        at != LATEST && it.after == Some(it.to) && index.start_of(it.to) != Some(*it)
    };
    let Some(&segment) = index
        .segments
        .iter()
        .rfind(|it| it.first_ms <= at && !is_repeat(it))
    else {
        return Ok((
            None,
            index
                .segments
                .first()
                .map(|it| hole(chain, *it, at))
                .transpose()?,
        ));
    };
    let (header, _) = chain
        .segment(segment)
        .await
        .map_err(|it| advise(it, segment.from))?;
    let mark = header.marks[header.marks.partition_point(|it| it.unix_ms <= at) - 1];
    if !index.has(mark.offset) {
        let why =
            why_not(chain, &index, segment, &header, at).map_err(|it| advise(it, mark.offset))?;
        return Ok((last_before(head, index, mark.offset).await?, Some(why)));
    }
    let (mut why, mut is_doubtful) = (None, header.is_doubtful && at != LATEST);
    if at > segment.last_ms
        && let Some(next) = index.segments.iter().find(|it| it.to > segment.to)
    {
        // Only the next segment's own seal proves that it begins after that time.
        is_doubtful |= chain
            .segment(*next)
            .await
            .map_err(|it| advise(it, segment.to))?
            .0
            .is_doubtful;
        why = index
            .hole_at(segment.to)
            .map(|it| hole(chain, it, at))
            .transpose()
            .map_err(|it| advise(it, segment.to))?;
    }
    let why = why.or(is_doubtful.then(|| "the servers' clocks disagreed then".into()));
    Ok((Some(Found::new(head, index, mark, header)), why))
}

async fn last_before(head: &Head, index: Index, offset: u64) -> Result<Option<Found>, Error> {
    let Some(last) = index.last_state(offset) else {
        return Ok(None);
    };
    let (header, _) = head.chain.segment(last).await?;
    let mark = Mark {
        unix_ms: last.last_ms,
        offset: last.to,
    };
    Ok(Some(Found::new(head, index, mark, header)))
}

/// Names the last state before damage. A position is exact, but always means the cluster's newest chain.
fn advise(error: Error, (head, is_newest): (&Head, bool), index: &Index, offset: u64) -> Error {
    match (index.last_state(offset), error) {
        (Some(it), Error::Unreadable(object)) => Error::Unreadable(crate::backup::Unreadable {
            advice: Some(format!(
                "--cluster {} --at {}, for the state before it",
                head.cluster(),
                if is_newest {
                    When::Position(it.to).to_string()
                } else {
                    exact_time(it.last_ms)
                }
            )),
            ..object
        }),
        (_, error) => error,
    }
}

/// Why nothing is there before a segment. Fails if something should be.
fn hole(chain: &Chain, next: Segment, at: u64) -> Result<String, Error> {
    match next.after {
        _ if at < chain.pruned_ms() => Ok(THINNED.into()),
        None => Ok(format!(
            "the archive has a gap until {}",
            exact_time(next.first_ms)
        )),
        Some(end) => {
            Err(chain.damage(Folder::Segments, &format!("{:016x}-*", !end), Flaw::Missing))
        }
    }
}

/// Why the states of a segment cannot be made. Fails if they should.
fn why_not(
    chain: &Chain,
    index: &Index,
    segment: Segment,
    header: &Header,
    at: u64,
) -> Result<String, Error> {
    let start = index.start_of(segment.to).unwrap_or(segment);
    if start.from > header.span.offset || at < chain.pruned_ms() {
        return hole(chain, start, at);
    }
    let base = format!("{:x}-*", start.from);
    match header.based_since {
        Some(_) => Err(chain.damage(Folder::Bases, &base, Flaw::Missing)),
        None => Ok(format!(
            "the upload of {} was not finished",
            chain.place().url(Folder::Bases, &base)
        )),
    }
}
