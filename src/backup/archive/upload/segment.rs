//! Makes the next segment of a chain.

use prost::Message;

use super::{Shared, transfer::Stop};
use crate::{
    backup::{
        archive::{
            chain::Chain,
            format::{Base, Bookmark, Gap, Header, Mark, Segment},
        },
        s3::Folder,
    },
    client::volume::EPOCH_SHIFT,
    codec::ops::{OpReader, OpenGroup, Record},
    console::Failure,
    domain::{Journal, Offset, State, history::History},
};

/// A backlog is cut into segments of about this length.
const SEGMENT_BYTES: u64 = 32 << 20;
const SCAN_BYTES: u64 = 1 << 20;
/// So many of the last bytes identify a chain's end.
const END_BYTES: u64 = 64 << 10;
/// A new chain begins with the base of so long ago, so that a new worker's first fold costs no state.
const BEGINS_BEFORE_MS: u64 = 60_000;

/// Where a chain ends.
pub(super) struct End {
    pub(super) chain: Chain,
    /// The last segment, if there is one, and its header without marks.
    pub(super) segment: Option<Segment>,
    pub(super) header: Header,
    /// The newest base of the last span, and whether the header does not know it yet.
    pub(super) base: Option<Base>,
    pub(super) is_base_new: bool,
    /// How often the journal's end was cut when it was compared with the chain.
    pub(super) cuts: u64,
    /// How far an unfinished group was read, which may be as long as all files.
    pub(super) scanned: Option<(u64, OpenGroup)>,
}

/// Where the next segment begins, and the journal as it reads from there.
pub(super) struct Next {
    pub(super) view: Journal,
    from: u64,
    after: Option<u64>,
}

impl Next {
    pub(super) fn begins_span(&self) -> bool {
        self.after != Some(self.from)
    }
}

impl End {
    pub(super) fn next(
        &self,
        state: &State,
        journal: &Journal,
        history: &History,
        now: u64,
    ) -> Next {
        let (from, after) = match self.segment.map(|it| Offset(it.to)) {
            None => {
                let mark = history.marks.at(now.saturating_sub(BEGINS_BEFORE_MS));
                (
                    state
                        .view(
                            journal,
                            mark.map_or(Offset::ZERO, |it| it.offset)
                                .max(history.kept_from(journal)),
                        )
                        .journal
                        .own_from(),
                    None,
                )
            }
            Some(end) => match history.gaps(journal).find(|it| it.from == end) {
                Some(rewind) => (rewind.to, Some(end.0)),
                None if state.next_stored(journal, end).from == end => (end, Some(end.0)),
                // The oldest records are the next to be dropped, so after a gap the newest base is taken.
                None => (journal.own_from(), None),
            },
        };
        Next {
            view: state.view(journal, from).journal,
            from: from.0,
            after,
        }
    }

    /// The marks of a segment. The last one dates its end.
    fn marks(&self, history: &History, next: &Next, to: u64) -> Option<Vec<Mark>> {
        let marks = history.marks.within(
            Offset(next.from + u64::from(!next.begins_span())),
            Offset(to),
        );
        let mut marks: Vec<_> = marks
            .map(|it| Mark {
                unix_ms: it.unix_ms,
                offset: it.offset.0,
            })
            .collect();
        marks.push(Mark {
            offset: to,
            unix_ms: match self.segment.filter(|it| it.to == to) {
                Some(last) => last.last_ms,
                None => {
                    history
                        .marks
                        .reaching(Offset(to))
                        .or(history.marks.last())?
                        .unix_ms
                }
            },
        });
        Some(marks)
    }

    /// The segment from `next` to an offset. `written` is the epoch of its last record.
    fn describe(
        &self,
        (state, journal, history): (&State, &Journal, &History),
        next: &Next,
        to: u64,
        written: u64,
    ) -> Option<(Segment, Header)> {
        let worker = state.worker_by_id(journal.owner)?;
        let marks = self.marks(history, next, to)?;
        let segment = Segment {
            to,
            number: self.segment.map_or(0, |it| it.number + 1),
            from: next.from,
            after: next.after,
            first_ms: marks.first()?.unix_ms,
            last_ms: marks.last()?.unix_ms,
        };
        let bookmarks = history
            .timeline
            .bookmarks
            .iter()
            .filter(|it| it.position <= to);
        let mut header = Header {
            first_epoch: state.counters().first_epoch.0,
            // IMPORTANT: with the present epoch on older records, a restored cluster would seem newer than a host's newer copy.
            epoch: if to >= journal.writer_from.0 {
                worker.epoch.0
            } else {
                written
                    .max(self.header.epoch)
                    .clamp(1, worker.epoch.0.max(1))
            },
            marks,
            bookmarks: bookmarks
                .map(|it| Bookmark {
                    name: it.name.clone(),
                    mark: Mark {
                        unix_ms: it.unix_ms,
                        offset: it.position,
                    },
                    expires: it.expires || it.is_undo,
                })
                .collect(),
            is_doubtful: if next.from < to {
                history.doubts(Offset(next.from), Offset(to))
            } else {
                self.header.is_doubtful
            },
            stopped_by: state
                .lease(worker.id)?
                .control
                .as_ref()
                .filter(|it| it.stopped)
                .map(|it| it.by.clone()),
            retired_ms: worker.retired_at_unix_ms,
            ..self.header.clone()
        };
        self.note_span(history, next, segment, &mut header);
        Some((segment, header))
    }

    /// Notes a new span or base in a header, and the gap that it ends.
    fn note_span(&self, history: &History, next: &Next, segment: Segment, header: &mut Header) {
        let mut gap = None;
        if next.begins_span() {
            gap = self.segment.and_then(|last| match self.base {
                None => Some((header.span.unix_ms, segment.first_ms)),
                Some(_) => next
                    .after
                    .is_none()
                    .then_some((last.last_ms, segment.first_ms)),
            });
            header.span = Mark {
                unix_ms: segment.first_ms,
                offset: next.from,
            };
            header.based_since = (next.from == 0).then_some(segment.number);
        } else if let Some(base) = self.base.filter(|_| self.is_base_new)
            && header.based_since.replace(segment.number).is_none()
            && base.at > header.span.offset
        {
            gap = Some((
                header.span.unix_ms,
                history
                    .marks
                    .reaching(Offset(base.valid_from))
                    .map_or(segment.last_ms, |it| it.unix_ms),
            ));
        }
        if let Some((from_ms, to_ms)) = gap {
            let from_ms = header
                .gap
                .filter(|it| it.to_ms >= from_ms)
                .map_or(from_ms, |it| it.from_ms);
            header.gap = Some(Gap { from_ms, to_ms });
        }
    }

    /// The settled offset at which the next segment ends, the epoch of the last record before it, and whether more is there to read.
    async fn scan(&mut self, shared: &Shared, next: &Next) -> Result<(u64, u64, bool), Stop> {
        let (mut at, mut group) = self
            .scanned
            .take()
            .filter(|(_, group)| group.0 == Some(Offset(next.from)))
            .unwrap_or((next.from, OpenGroup::default()));
        let (mut reader, mut settled, mut epoch, tail) =
            (OpReader::new(at), next.from, 0, next.view.tail.0);
        let _memory = shared.limits.request((tail - at).min(2 * SCAN_BYTES)).await;
        while at < tail && settled - next.from < SEGMENT_BYTES {
            let (_core, to) = (
                shared.limits.core.acquire().await,
                tail.min(at + SCAN_BYTES),
            );
            reader.push(shared.read(&next.view, at..to, Vec::new()).await?.into());
            while let Some(record) = reader
                .next_record()
                .map_err(|error| Failure::error(error.to_string()))?
            {
                group.note(&record);
                if let Record::Op { record, .. } = record {
                    epoch = epoch.max(record.tag >> EPOCH_SHIFT);
                }
            }
            (at, settled) = (to, group.0.map_or(reader.offset(), |it| it.0));
        }
        self.scanned = Some((reader.offset(), group));
        Ok((settled, epoch, at < tail))
    }

    /// Uploads a segment, unless nothing is new. Returns whether more is due at once.
    pub(super) async fn extend(&mut self, shared: &Shared, next: &Next) -> Result<bool, Stop> {
        let (id, (mut to, written, has_more)) = (next.view.id, self.scan(shared, next).await?);
        let described = shared.volumes.with(id, |state, journal, history| {
            // What a rewind has left behind is cut no more, even if it ends within a record.
            let is_rewound = history.gaps(journal).any(|it| it.from == next.view.tail);
            if is_rewound && !has_more {
                to = next.view.tail.0;
            }
            let is_valid =
                journal.end_cuts() == self.cuts && history.kept_from(journal).0 <= next.from;
            is_valid.then(|| {
                (
                    is_rewound,
                    self.describe((state, journal, history), next, to, written),
                )
            })
        });
        let (is_rewound, described) = described.flatten().ok_or(Stop::Changed)?;
        let Some((segment, mut header)) = described.filter(|_| to > 0) else {
            return Ok(false);
        };
        if segment.after == Some(to)
            && self.header
                == (Header {
                    marks: Vec::new(),
                    ..header.clone()
                })
        {
            return Ok(false);
        }
        if segment.after != Some(to) {
            header.end_from = to.saturating_sub(END_BYTES).max(next.from);
            header.end_crc = shared.checksum(&next.view, header.end_from..to).await?;
        }
        if let Some(parts) = segment.parts() {
            shared.put_parts(&self.chain, &next.view, parts).await?;
        }
        let inline = next.from..next.from + segment.inline_bytes();
        shared
            .put(
                &self.chain,
                (Folder::Segments, &segment.to_string()),
                header.encode_length_delimited_to_vec(),
                &next.view,
                inline,
            )
            .await?;
        if header.gap != self.header.gap {
            tracing::warn!(
                worker = header.worker,
                "the archive has a gap: the servers have dropped history before it was uploaded"
            );
        }
        if next.begins_span() {
            self.base = header.based_since.map(|_| Base::default());
        }
        (self.segment, self.header, self.is_base_new) = (
            Some(segment),
            Header {
                marks: Vec::new(),
                ..header
            },
            false,
        );
        Ok(has_more || is_rewound)
    }
}

impl Shared {
    pub(super) async fn checksum(
        &self,
        view: &Journal,
        range: std::ops::Range<u64>,
    ) -> Result<u32, Stop> {
        let _core = self.limits.core.acquire().await;
        Ok(crc32c::crc32c(&self.read(view, range, Vec::new()).await?))
    }
}
