//! Finds the state that a time or a position means in one chain. Where the chain lacks it for a known reason, that is an earlier one.

use super::{
    dates::{self, Dated},
    format::{Header, Mark, Segment, UnixMs},
    index::Index,
    reader::Reader,
};
use crate::{
    backup::{Error, Unreadable, s3::Folder},
    domain::Offset,
    pb::{self, Dating},
    volume::history::{When, exact_time},
};

pub(super) const THINNED: &str = "`backup prune` has thinned the states of that time";

/// What a chain says to a request.
#[derive(Default)]
pub(super) struct Answer {
    /// The state that is meant, if the chain can name one. Its objects may be unreadable.
    pub(super) mark: Option<Mark>,
    /// Why the worker may have had later files.
    pub(super) inexact: Option<String>,
    /// Without a mark: the state is at this position or after it, but an unreadable object hides where.
    pub(super) hidden_from: Option<Offset>,
    /// The object that hides the state, or that its listing lacks.
    pub(super) obstacle: Option<Unreadable>,
}

impl Answer {
    fn hidden(from: Offset, object: Unreadable) -> Self {
        Self {
            hidden_from: Some(from),
            obstacle: Some(object),
            ..Self::default()
        }
    }

    /// The position of the state, or the earliest that it can have.
    pub(super) fn position(&self) -> Option<Offset> {
        self.mark.map(Mark::position).or(self.hidden_from)
    }

    /// Adds a reason, unless it has one.
    pub(super) fn doubt(&mut self, why: impl Into<String>) {
        self.inexact.get_or_insert_with(|| why.into());
    }
}

/// A request for the newest state that is not later than a time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Time {
    pub(super) at: UnixMs,
    pub(super) now: UnixMs,
    /// No change of the chain is earlier, whatever its date.
    pub(super) floor: UnixMs,
    /// Whether the archive has no earlier chain of this worker.
    pub(super) is_first_chain: bool,
}

impl Segment {
    pub(super) fn end(self) -> Mark {
        Mark {
            unix_ms: self.last_date.0,
            offset: self.to.0,
        }
    }
}

impl Reader {
    pub(super) async fn latest(&mut self) -> Result<Answer, Error> {
        let index = self.index(false).await?;
        let Some(&segment) = index.segments.last() else {
            return Ok(Answer::hidden(
                Offset::ZERO,
                self.missing(Folder::Segments, "*"),
            ));
        };
        let mut answer = Answer {
            mark: Some(segment.end()),
            ..Answer::default()
        };
        if !index.has(segment.to) {
            let header = self.header(segment).await?;
            match header.and_then(|it| self.why_not(&index, segment, &it, u64::MAX)) {
                Ok(why) => {
                    answer.mark = index.last_state(segment.to).map(Segment::end);
                    answer.doubt(why);
                }
                Err(object) => answer.obstacle = Some(object),
            }
        }
        Ok(answer)
    }

    pub(super) async fn by_position(&mut self, offset: Offset) -> Result<Answer, Error> {
        let index = self.index(true).await?;
        let Some(&segment) = index.segments.iter().find(|it| it.to >= offset) else {
            return Ok(Answer::default());
        };
        let header = self.header(segment).await?;
        let reaching = header
            .iter()
            .flat_map(|it| &it.marks)
            .find(|it| it.position() >= offset);
        let unix_ms = reaching.map_or(segment.last_date.0, |it| it.unix_ms);
        let obstacle = match header {
            _ if index.has(offset) => None,
            Ok(header) => match self.why_not(&index, segment, &header, unix_ms) {
                Err(object) if offset >= header.span.position() => Some(object),
                _ => return Ok(Answer::default()),
            },
            Err(object) => Some(object),
        };
        Ok(Answer {
            mark: Some(Mark {
                unix_ms,
                offset: offset.0,
            }),
            obstacle,
            ..Answer::default()
        })
    }

    /// Looks no further than the position `limit`.
    pub(super) async fn by_time(&mut self, time: Time, mut limit: Offset) -> Result<Answer, Error> {
        let index = self.index(true).await?;
        let all = dates::judge(index.changes(), time.floor, time.now);
        let mut answer = Answer::default();
        while limit > Offset::ZERO
            && let Some(dated) = dates::find(&all, time.at, limit)
        {
            let segment = dated.upload.segment;
            let header = match self.header(segment).await? {
                Ok(header) => header,
                Err(object) => return Ok(self.by_name(&dated, time, limit, object)),
            };
            let mut marks = header.marks.iter().copied();
            let Some(mark) = marks.rfind(|it| it.date() <= time.at && it.position() <= limit)
            else {
                limit = segment.from;
                continue;
            };
            if let Some(earlier) = misdated(&dated, &header, mark, time) {
                answer.doubt(wrong_dates(mark.position()));
                limit = earlier;
                continue;
            }
            if !index.has(mark.position()) {
                match self.why_not(&index, segment, &header, time.at.0) {
                    Ok(why) => {
                        answer.doubt(why);
                        limit = index
                            .last_state(mark.position())
                            .map_or(Offset::ZERO, |it| it.to);
                        continue;
                    }
                    Err(object) => answer.obstacle = Some(object),
                }
            }
            answer.mark = Some(mark);
            if let Some(rival) = dates::rival(&all, mark.position(), time.at, time.now) {
                answer.doubt(wrong_dates(rival.to));
            }
            return match limit {
                Offset(u64::MAX) => self.qualify(answer, segment, &header, time.at.0).await,
                _ => Ok(answer),
            };
        }
        match index.segments.first().map(|it| self.before(*it, time)) {
            _ if answer.inexact.is_some() => {}
            Some(Ok(why)) => answer.doubt(why),
            Some(Err(object)) => return Ok(Answer::hidden(Offset::ZERO, object)),
            None => {
                return Ok(Answer::hidden(
                    Offset::ZERO,
                    self.missing(Folder::Segments, "*"),
                ));
            }
        }
        Ok(answer)
    }

    /// Answers without a segment's header. Its name still dates its end, unless the clocks went back.
    fn by_name(&self, dated: &Dated, time: Time, limit: Offset, object: Unreadable) -> Answer {
        let segment = dated.upload.segment;
        let has_setbacks = self
            .known_head()
            .is_some_and(|it| !it.header.dating().setbacks.is_empty());
        if has_setbacks || segment.to > limit || !dated.is_reached(segment.last_date, time.at) {
            return Answer::hidden(segment.after.unwrap_or(segment.from).min(limit), object);
        }
        Answer {
            mark: Some(segment.end()),
            inexact: Some(object.to_string()),
            hidden_from: None,
            obstacle: Some(object),
        }
    }

    /// Adds why the worker may have changed between a state of this segment and the time `at`.
    async fn qualify(
        &mut self,
        mut answer: Answer,
        segment: Segment,
        header: &Header,
        at: u64,
    ) -> Result<Answer, Error> {
        let index = self.index(true).await?;
        let mut is_doubtful = header.is_doubtful;
        let mut has_missed = header.dating().has_missed(at)
            || self
                .known_head()
                .is_some_and(|it| it.header.dating().has_missed(at));
        if at > segment.last_date.0
            && let Some(&next) = index.segments.iter().find(|it| it.to > segment.to)
        {
            match index.hole_at(segment.to).map(|it| self.hole(it, at)) {
                Some(Ok(why)) => answer.doubt(why),
                Some(Err(object)) => return Ok(Answer::hidden(segment.to, object)),
                None => {}
            }
            // Only the next segment's own seal proves that it begins after that time.
            match self.header(next).await? {
                Ok(next) => {
                    is_doubtful |= next.is_doubtful;
                    has_missed |= next.dating().has_missed(at);
                }
                Err(object) => answer.doubt(format!(
                    "the time of the next change cannot be verified; {object}"
                )),
            }
        }
        if has_missed {
            answer.doubt(Dating::MISSED);
        }
        if is_doubtful {
            answer.doubt("the servers' clocks disagreed then");
        }
        Ok(answer)
    }

    /// Why a chain has no state before its first segment. Fails if it should have one.
    fn before(&self, first: Segment, time: Time) -> Result<String, Unreadable> {
        if time.is_first_chain && first.after.is_none() && time.at.0 >= self.chain.pruned_ms() {
            let start = exact_time(first.first_date.0);
            return Ok(format!("the worker's archive begins at {start}"));
        }
        self.hole(first, time.at.0)
    }

    /// Why nothing is there before a segment. Fails if something should be.
    fn hole(&self, next: Segment, at: u64) -> Result<String, Unreadable> {
        match next.after {
            _ if at < self.chain.pruned_ms() => Ok(THINNED.into()),
            None => Ok(format!(
                "the archive has a gap until {}",
                exact_time(next.first_date.0)
            )),
            Some(end) => Err(self.missing(Folder::Segments, &format!("{:016x}-*", !end.0))),
        }
    }

    /// Why the states of a segment cannot be made. Fails if they should.
    fn why_not(
        &self,
        index: &Index,
        segment: Segment,
        header: &Header,
        at: u64,
    ) -> Result<String, Unreadable> {
        let start = index.start_of(segment.to).unwrap_or(segment);
        if start.from > header.span.position() || at < self.chain.pruned_ms() {
            return self.hole(start, at);
        }
        let base = self.missing(Folder::Bases, &format!("{:x}-*", start.from.0));
        match header.based_since {
            Some(_) => Err(base),
            None => Ok(format!("the upload of {} was not finished", base.url)),
        }
    }
}

/// If a mark may be later than its date says, and than the time that was asked for: the position at which the search goes on.
fn misdated(dated: &Dated, header: &Header, mark: Mark, time: Time) -> Option<Offset> {
    if !dated.is_reached(mark.date(), time.at) {
        return Some(
            dated
                .upload
                .segment
                .from
                .min(Offset(mark.offset.saturating_sub(1))),
        );
    }
    // The listing does not show a setback of changes that were uploaded only afterwards.
    let mut dating = header.dating();
    let is_confirmed = !header.is_doubtful && dated.upload.confirms(mark.date());
    dating
        .setbacks
        .retain(|it| !is_confirmed && !dated.is_uploaded(UnixMs(it.peak_unix_ms), time.at));
    dating
        .limit(
            pb::Moment {
                position: mark.offset,
                unix_ms: mark.unix_ms,
            },
            time.at.0,
            time.now.0,
        )
        .map(Offset)
}

fn wrong_dates(position: Offset) -> String {
    format!(
        "the clocks disagreed, so the times of the changes up to {} are not known",
        When::Position(position.0)
    )
}
