//! Makes the next segment of a chain.

use prost::Message;

use super::{
    Shared,
    plan::{End, Start, Stored},
    transfer::Stop,
};
use crate::{
    backup::{
        archive::{
            chain::Chain,
            format::{Bookmark, Header, Mark, Parts, Segment},
            map::Mapper,
        },
        s3::Folder,
    },
    codec::ops::OpenGroup,
    domain::{Epoch, Offset},
    node::Stamp,
    rules::{
        Journal, State,
        history::{self, History},
    },
    volume::EPOCH_SHIFT,
};

/// This many of the last bytes identify a chain's end.
const END_BYTES: u64 = 64 << 10;
/// A new chain begins with the base of so long ago, so that a new worker's first fold costs no state.
const BEGINS_BEFORE_MS: u64 = 60_000;

/// A chain that is being written.
pub(super) struct OpenChain {
    pub(super) chain: Chain,
    pub(super) end: End,
    /// How often the journal's end had been cut when it was compared with the chain.
    pub(super) cuts: u64,
    /// How far an unfinished group was read, which may be as long as all files.
    scanned: Option<(u64, OpenGroup)>,
}

/// Where the next segment begins, and the journal as it reads from there.
pub(super) struct Next {
    pub(super) start: Start,
    pub(super) view: Journal,
    pub(super) stamp: Stamp,
}

/// The records of the next segment.
struct Records {
    /// The settled offset at which they end.
    to: Offset,
    /// The epoch of the last one.
    epoch: Epoch,
    /// Whether more is there to upload.
    has_more: bool,
}

fn archived(mark: &history::Mark) -> Mark {
    Mark {
        unix_ms: mark.unix_ms,
        offset: mark.offset.0,
    }
}

impl OpenChain {
    pub(super) fn new(chain: Chain, end: End, cuts: u64) -> Self {
        Self {
            chain,
            end,
            cuts,
            scanned: None,
        }
    }

    pub(super) fn next(
        &self,
        state: &State,
        journal: &Journal,
        history: &History,
        now: u64,
        skips_records: bool,
    ) -> Next {
        let end = self.end.offset();
        let recent = history.marks.at(now.saturating_sub(BEGINS_BEFORE_MS));
        let recent = recent
            .map_or(Offset::ZERO, |it| it.offset)
            .max(history.kept_from(journal));
        let start = self.end.next(&Stored {
            first_base: state.view(journal, recent).journal.own_from(),
            newest_base: journal.own_from(),
            has_next_records: history.has_records_at(journal, end)
                && !(skips_records && end < journal.own_from()),
            rewound_to: history
                .gaps(journal)
                .find(|it| it.from == end)
                .map(|it| it.to),
        });
        Next {
            start,
            view: state.view(journal, start.offset()).journal,
            stamp: Stamp::of(state, journal, history),
        }
    }

    /// The marks of a segment. The last one dates its end.
    fn marks(&self, history: &History, start: Start, to: Offset) -> Option<Vec<Mark>> {
        let from = Offset(start.offset().0 + u64::from(!start.begins_span()));
        let unix_ms = match self.end.segment.filter(|it| it.to == to) {
            Some(last) => last.last_date.0,
            None => history.marks.reaching(to).or(history.marks.last())?.unix_ms,
        };
        let marks = history.marks.within(from, to).map(archived);
        Some(
            marks
                .chain([Mark {
                    unix_ms,
                    offset: to.0,
                }])
                .collect(),
        )
    }

    /// The name and the header of the segment that has these records.
    fn describe(
        &self,
        state: &State,
        journal: &Journal,
        start: Start,
        records: &Records,
    ) -> Option<(Segment, Header)> {
        let history = state.history(journal.id)?;
        let worker = state.worker_by_id(journal.owner)?;
        let to = records.to;
        let marks = self.marks(history, start, to)?;
        let segment = self
            .end
            .next_segment(start, &marks, archived(history.marks.first()?))?;
        let base_mark = self
            .end
            .base
            .and_then(|it| history.marks.reaching(it.valid_from));
        let base_ms = base_mark.map_or(segment.last_date.0, |it| it.unix_ms);
        let bookmarks = history
            .timeline
            .bookmarks
            .iter()
            .filter(|it| it.position <= to.0);
        let rewinds = state.recovery(&worker.name.job).partial_rewinds.iter();
        let rewinds = rewinds.filter(|it| it.overlaps(segment.first_date.0, segment.last_date.0));
        let header = Header {
            first_epoch: state.counters().first_epoch.0,
            // IMPORTANT: with the present epoch on older records, a restored cluster would seem newer than a host's newer copy.
            epoch: if to >= journal.writer_from {
                worker.epoch.0
            } else {
                records
                    .epoch
                    .0
                    .max(self.end.header.epoch)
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
            is_doubtful: if start.offset() < to {
                history.doubts(start.offset(), to)
            } else {
                self.end.header.is_doubtful
            },
            stopped_by: state
                .lease(worker.id)?
                .control
                .as_ref()
                .filter(|it| it.stopped)
                .map(|it| it.by.clone()),
            retired_ms: worker.retired_at_unix_ms,
            dating: history.dating.encode_to_vec(),
            partial_rewinds: rewinds.map(|it| (*it).into()).collect(),
            ..self.end.next_header(start, segment, base_ms)
        };
        Some((segment, header))
    }

    async fn scan(&mut self, shared: &Shared, next: &Next) -> Result<Records, Stop> {
        let from = next.start.offset();
        let tail = next.view.tail.0;
        let scanned = self
            .scanned
            .take()
            .filter(|(_, group)| group.0 == Some(from));
        let (at, group) = scanned.unwrap_or((from.0, OpenGroup::default()));
        let unit = |to| Parts::Records(from, to);
        let scanned = shared
            .scan(
                &self.chain,
                &next.view,
                at..tail,
                Mapper::new(at, group),
                unit,
            )
            .await?;
        self.scanned = Some((scanned.end, scanned.group));
        Ok(Records {
            to: scanned.settled,
            epoch: Epoch(scanned.tag >> EPOCH_SHIFT),
            has_more: scanned.has_more,
        })
    }

    /// Uploads a segment, unless nothing is new. Returns whether more is due at once.
    pub(super) async fn extend(&mut self, shared: &Shared, next: &Next) -> Result<bool, Stop> {
        let mut records = self.scan(shared, next).await?;
        let described = shared
            .volumes
            .with(next.view.id, |state, journal, history| {
                // No takeover cuts what a rewind has left behind, so all of it is settled, even half a record.
                if !records.has_more && history.gaps(journal).any(|it| it.from == next.view.tail) {
                    records.to = next.view.tail;
                    records.has_more = true;
                }
                let is_valid = journal.end_cuts() == self.cuts
                    && history.kept_from(journal) <= next.start.offset();
                is_valid.then(|| self.describe(state, journal, next.start, &records))
            });
        let described = described.flatten().ok_or(Stop::Changed)?;
        let Some((segment, mut header)) = described.filter(|_| records.to > Offset::ZERO) else {
            return Ok(false);
        };
        let Segment {
            from: Offset(from),
            to: Offset(to),
            ..
        } = segment;
        if segment.after == Some(segment.to)
            && self.end.header
                == (Header {
                    marks: Vec::new(),
                    ..header.clone()
                })
        {
            return Ok(false);
        }
        if segment.after != Some(segment.to) {
            header.end_from = to.saturating_sub(END_BYTES).max(from);
            header.end_crc = shared.checksum(&next.view, header.end_from..to).await?;
        }
        if let Some(parts) = segment.parts() {
            shared
                .put_parts(&self.chain, &next.view, parts, from)
                .await?;
        }
        if header.gap != self.end.header.gap {
            header.gap_found_ms = shared.volumes.now();
        }
        let inline = from..from + segment.inline_bytes();
        shared
            .put(
                &self.chain,
                (Folder::Segments, &segment.to_string()),
                header.encode_length_delimited_to_vec(),
                &next.view,
                inline,
            )
            .await?;
        if header.gap != self.end.header.gap {
            tracing::warn!(
                worker = header.worker,
                "the archive has a gap: the servers have dropped history before it was uploaded"
            );
        }
        self.end.advance(next.start, segment, header);
        Ok(records.has_more)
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
