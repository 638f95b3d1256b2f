//! The names and the content of an archive's objects. The fuzzer compiles this file by itself.

use std::{fmt, ops::Range};

use bytes::{Buf, Bytes};
use prost::Message;

use super::Offset;

/// No object has more of a journal.
pub(crate) const PART_BYTES: u64 = 4 << 20;
/// Enough for all marks of a history.
pub(crate) const HEADER_BYTES_MAX: u64 = 2 << 20;
/// Offsets and times are below this, so that no sum of them overflows.
pub(super) const NUMBER_END: u64 = 1 << 62;
const LIST: &str = "-list";
const PIECE: &str = "piece-";
/// Takes the place of the offset in the name of a map.
pub(crate) const MAP: &str = "map";

/// A date, in milliseconds since 1970. Unlike a duration, a date cannot be added to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UnixMs(pub(crate) u64);

/// The name of a *segment*: the records between two offsets. Both are *settled*: no takeover cuts a journal before them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Segment {
    pub(crate) to: Offset,
    /// Counts the segments of a chain, for some have only a new header.
    pub(crate) number: u64,
    pub(crate) from: Offset,
    /// Where the previous one ends: at `from`, or before it after a rewind. `None` for the first, and after a gap.
    /// In a gap the records may go on, if only their times are lost.
    pub(crate) after: Option<Offset>,
    /// The times of its first and last mark.
    pub(crate) first_date: UnixMs,
    pub(crate) last_date: UnixMs,
}

/// The newest is listed first.
impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            to: Offset(to),
            number,
            from: Offset(from),
            after,
            first_date: UnixMs(first_ms),
            last_date: UnixMs(last_ms),
        } = self;
        write!(
            f,
            "{:016x}-{:016x}-{from:x}-{:x}-{first_ms:x}-{last_ms:x}",
            !to,
            !number,
            after.map_or(0, |it| it.0 + 1)
        )
    }
}

impl Segment {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let [to, number, from, after, first_ms, last_ms] = numbers(name)?;
        let it = Self {
            to: Offset(!to),
            number: !number,
            from: Offset(from),
            after: after.checked_sub(1).map(Offset),
            first_date: UnixMs(first_ms),
            last_date: UnixMs(last_ms),
        };
        let is_in_order = it.after <= Some(it.from) && it.from <= it.to && first_ms <= last_ms;
        (is_in_order && it.to.0.max(it.number).max(last_ms) < NUMBER_END && it.to_string() == name)
            .then_some(it)
    }

    /// Its records, if they are too long for its own object.
    pub(crate) fn parts(self) -> Option<Parts> {
        (self.to.0 - self.from.0 > PART_BYTES).then_some(Parts::Records(self.from, self.to))
    }

    /// The length of the records in its own object.
    pub(crate) fn inline_bytes(self) -> u64 {
        self.parts().map_or(self.to.0 - self.from.0, |_| 0)
    }
}

/// The name of a *base*: what a fold or a rewind has put in place of all records before `at`. The default is the empty beginning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Base {
    /// The first offset whose files it makes. It is after `at` only if a worker has folded by itself.
    pub(crate) valid_from: Offset,
    pub(crate) at: Offset,
    pub(crate) bytes: u64,
    /// The number of its journal in the cluster.
    pub(crate) id: u64,
    /// Whether its object lists where its bytes are. Otherwise they are in parts with its own name.
    pub(crate) is_list: bool,
}

impl fmt::Display for Base {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:x}-{:x}-{:x}-{:x}{}",
            self.at.0,
            self.valid_from.0,
            self.bytes,
            self.id,
            if self.is_list { LIST } else { "" }
        )
    }
}

impl Base {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let [at, valid_from, bytes, id] = numbers(name.trim_end_matches(LIST))?;
        let it = Self {
            valid_from: Offset(valid_from),
            at: Offset(at),
            bytes,
            id,
            is_list: name.ends_with(LIST),
        };
        (bytes < at && at <= valid_from && valid_from < NUMBER_END && it.to_string() == name)
            .then_some(it)
    }
}

/// Bytes that are stored in several objects, each named `PARTS.OFFSET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parts {
    Base(Base),
    Records(Offset, Offset),
    /// Whole records that the base `at` an offset was the first to need. The servers store them under this `holder` and these offsets.
    Piece {
        at: Offset,
        holder: u64,
        from: Offset,
        to: Offset,
    },
}

impl fmt::Display for Parts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Base(base) => base.fmt(f),
            Self::Records(Offset(from), Offset(to)) => write!(f, "{from:x}-{to:x}"),
            Self::Piece {
                at: Offset(at),
                holder,
                from: Offset(from),
                to: Offset(to),
            } => write!(f, "{PIECE}{at:x}-{holder:x}-{from:x}-{to:x}"),
        }
    }
}

impl Parts {
    /// What an object is a part or the map of.
    pub(crate) fn of(name: &str) -> Option<Self> {
        let (whole, at) = name.split_once('.')?;
        Self::parse(whole).filter(|_| at == MAP || numbers::<1>(at).is_some())
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let parts = match (name.strip_prefix(PIECE).and_then(numbers), numbers(name)) {
            (Some([at, holder, from, to]), _) => Self::Piece {
                at: Offset(at),
                holder,
                from: Offset(from),
                to: Offset(to),
            },
            (_, Some([from, to])) => Self::Records(Offset(from), Offset(to)),
            _ => return Base::parse(name).map(Self::Base),
        };
        (!parts.range().is_empty() && parts.range().end < NUMBER_END).then_some(parts)
    }

    pub(crate) fn range(self) -> Range<u64> {
        match self {
            Self::Base(base) if base.is_list => 0..0,
            Self::Base(base) => 0..base.bytes,
            Self::Records(from, to) | Self::Piece { from, to, .. } => from.0..to.0,
        }
    }

    /// The name and the offsets of each.
    pub(crate) fn each(self) -> impl Iterator<Item = (String, Range<u64>)> {
        let Range {
            start: from,
            end: to,
        } = self.range();
        let starts = (0..(to - from).div_ceil(PART_BYTES)).map(move |nth| from + nth * PART_BYTES);
        starts.map(move |at| (format!("{self}.{at:x}"), at..to.min(at + PART_BYTES)))
    }
}

pub(super) fn numbers<const N: usize>(name: &str) -> Option<[u64; N]> {
    let numbers = name
        .splitn(N, '-')
        .map(|it| u64::from_str_radix(it, 16).ok());
    numbers.collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// What a segment has before its records.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Header {
    /// `JOB/WORKER`.
    #[prost(string, tag = "1")]
    pub(crate) worker: String,
    /// From this time on, the chain counts in place of the worker's earlier ones.
    #[prost(uint64, tag = "2")]
    pub(crate) since_ms: u64,
    /// The cluster's first epoch, which shows how often it was restored.
    #[prost(uint64, tag = "3")]
    pub(crate) first_epoch: u64,
    /// No earlier epoch of the worker has acknowledged changes after this segment.
    #[prost(uint64, tag = "4")]
    pub(crate) epoch: u64,
    #[prost(message, repeated, tag = "5")]
    pub(crate) marks: Vec<Mark>,
    /// All that the worker has up to here.
    #[prost(message, repeated, tag = "6")]
    pub(crate) bookmarks: Vec<Bookmark>,
    /// The servers' clocks disagreed about its marks.
    #[prost(bool, tag = "7")]
    pub(crate) is_doubtful: bool,
    #[prost(string, optional, tag = "8")]
    pub(crate) stopped_by: Option<String>,
    #[prost(uint64, optional, tag = "9")]
    pub(crate) retired_ms: Option<u64>,
    /// Where and when its *span* begins: the records that follow each other without a rewind or a gap.
    #[prost(message, required, tag = "10")]
    pub(crate) span: Mark,
    /// The number of the first segment that was written after the span's newest base; `None` while it has none.
    #[prost(uint64, optional, tag = "11")]
    pub(crate) based_since: Option<u64>,
    /// Where the chain's last bytes begin, and their CRC-32C: by them a leader knows that its journal is this one.
    #[prost(uint64, tag = "12")]
    pub(crate) end_from: u64,
    #[prost(fixed32, tag = "13")]
    pub(crate) end_crc: u32,
    /// The chain's last gap.
    #[prost(message, optional, tag = "14")]
    pub(crate) gap: Option<Gap>,
    /// When that gap was noticed, which may be long after its end. 0 before release 0.7.0.
    #[prost(uint64, tag = "22")]
    pub(crate) gap_found_ms: u64,
    /// The encoded `Dating` of the history: when the cluster was restored, and when its clocks went back.
    #[prost(bytes = "vec", tag = "20")]
    pub(crate) dating: Vec<u8>,
    /// Those of the job that overlap its marks. The job's manifest may be uploaded later.
    #[prost(message, repeated, tag = "21")]
    pub(crate) partial_rewinds: Vec<crate::pb::StoredPartialRewind>,
}

/// By this time the journal had reached this offset, which may be within a record.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Mark {
    #[prost(uint64, tag = "1")]
    pub(crate) unix_ms: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) offset: u64,
}

impl Mark {
    pub(crate) fn date(self) -> UnixMs {
        UnixMs(self.unix_ms)
    }

    pub(crate) fn position(self) -> Offset {
        Offset(self.offset)
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Bookmark {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(message, required, tag = "2")]
    pub(crate) mark: Mark,
    #[prost(bool, tag = "3")]
    pub(crate) expires: bool,
}

/// The times between which states are missing. The first is 0 if it is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Gap {
    #[prost(uint64, tag = "1")]
    pub(crate) from_ms: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) to_ms: u64,
}

impl Header {
    /// Splits the content of a segment, if it fits the name.
    pub(crate) fn parse(segment: Segment, mut content: Bytes) -> Option<(Self, Bytes)> {
        let bytes = prost::decode_length_delimiter(&mut content).ok()?;
        if bytes as u64 > HEADER_BYTES_MAX
            || content.len().checked_sub(bytes)? as u64 != segment.inline_bytes()
        {
            return None;
        }
        let header = Self::decode(content.copy_to_bytes(bytes)).ok()?;
        let (first, last) = (header.marks.first()?, header.marks.last()?);
        let fits = (first.date(), last.date(), last.position())
            == (segment.first_date, segment.last_date, segment.to)
            && first.position() >= segment.from
            && header
                .marks
                .is_sorted_by(|a, b| a.offset <= b.offset && a.unix_ms <= b.unix_ms)
            && header
                .bookmarks
                .iter()
                .all(|it| it.mark.position() <= segment.to)
            && segment.to.0.checked_sub(header.end_from)? <= PART_BYTES;
        fits.then_some((header, content))
    }
}
