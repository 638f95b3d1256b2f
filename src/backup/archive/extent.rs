//! A state is read as a list of *extents*: ranges of whole records in objects that any number of bases may share.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;

use super::{
    chain::Chain,
    format::{Base, MAP, Parts, Segment},
};
use crate::{
    backup::{Error, Flaw, s3::Folder},
    domain::Offset,
};

/// Fewer bytes are not worth a request of their own: they get no map, and a base uploads them again with their neighbours.
pub(super) const REQUEST_WORTH_BYTES: u64 = 256 << 10;
/// Enough for three million extents.
const LIST_BYTES_MAX: u64 = 256 << 20;
/// Stands for the journal itself among the holders.
pub(super) const OWN: u64 = 0;

/// Records that were uploaded together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    /// They are in the segment's own object.
    Inline(Segment),
    Parts(Parts),
}

impl Unit {
    pub(super) fn folder(self) -> Folder {
        match self {
            Self::Inline(_) => Folder::Segments,
            Self::Parts(_) => Folder::Parts,
        }
    }

    /// The journal under whose number the servers store these records.
    pub(super) fn holder(self) -> u64 {
        match self {
            Self::Inline(_) | Self::Parts(Parts::Records(..)) => OWN,
            Self::Parts(Parts::Base(Base { id: holder, .. }) | Parts::Piece { holder, .. }) => {
                holder
            }
        }
    }

    /// The name of its [map](super::map) among the parts, if it is long enough for one.
    pub(super) fn map_name(self) -> Option<String> {
        let Range { start, end } = self.parts().range();
        (end - start >= REQUEST_WORTH_BYTES).then(|| format!("{}.{MAP}", self.parts()))
    }

    fn parts(self) -> Parts {
        match self {
            Self::Inline(segment) => Parts::Records(segment.from, segment.to),
            Self::Parts(parts) => parts,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) unit: Unit,
    pub(super) range: Range<u64>,
    /// The length of the holder, unless that is [`OWN`]. Servers that have returned to snapshots of their disks use a number again.
    pub(super) holder_bytes: u64,
}

/// One object of a unit.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) unit: Unit,
    pub(super) name: String,
    pub(super) range: Range<u64>,
}

impl Extent {
    pub(super) fn of_records(segment: Segment, range: Range<Offset>) -> Self {
        Self {
            unit: segment.parts().map_or(Unit::Inline(segment), Unit::Parts),
            range: range.start.0..range.end.0,
            holder_bytes: 0,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// The objects that have some of it, in order.
    pub(super) fn sources(&self) -> impl Iterator<Item = Source> + use<> {
        let Self {
            unit,
            range: wanted,
            ..
        } = self.clone();
        let all = unit.parts().each().map(move |(part, range)| Source {
            unit,
            name: match unit {
                Unit::Inline(segment) => segment.to_string(),
                Unit::Parts(_) => part,
            },
            range,
        });
        all.take_while(move |it| it.range.start < wanted.end)
            .filter(move |it| wanted.start < it.range.end)
    }
}

/// The content of a base that is a list. Stored: never renumber.
#[derive(Message)]
struct List {
    #[prost(message, repeated, tag = "1")]
    extents: Vec<Listed>,
}

#[derive(Message)]
struct Listed {
    /// The name of a segment, or that of parts without their offsets.
    #[prost(string, tag = "1")]
    unit: String,
    #[prost(uint64, tag = "2")]
    from: u64,
    #[prost(uint64, tag = "3")]
    to: u64,
    #[prost(uint64, tag = "4")]
    holder_bytes: u64,
}

pub(super) fn encode(extents: &[Extent]) -> Vec<u8> {
    let listed = |it: &Extent| Listed {
        unit: match it.unit {
            Unit::Inline(segment) => segment.to_string(),
            Unit::Parts(parts) => parts.to_string(),
        },
        from: it.range.start,
        to: it.range.end,
        holder_bytes: it.holder_bytes,
    };
    List {
        extents: extents.iter().map(listed).collect(),
    }
    .encode_to_vec()
}

/// `None` unless the list has so many bytes, and each extent lies within its unit.
fn decode(content: &[u8], bytes: u64) -> Option<Vec<Extent>> {
    let mut left = bytes;
    let extent = |it: Listed| {
        let unit = match Segment::parse(&it.unit).filter(|it| it.parts().is_none()) {
            Some(segment) => Unit::Inline(segment),
            None => Unit::Parts(Parts::parse(&it.unit)?),
        };
        let whole = unit.parts().range();
        left = left.checked_sub(it.to.checked_sub(it.from)?)?;
        (whole.start <= it.from && it.to <= whole.end).then_some(Extent {
            unit,
            range: it.from..it.to,
            holder_bytes: it.holder_bytes,
        })
    };
    let extents: Option<_> = List::decode(content)
        .ok()?
        .extents
        .into_iter()
        .map(extent)
        .collect();
    extents.filter(|_| left == 0)
}

impl Chain {
    /// Where the bytes of a base are, once its seal has proven its name.
    pub(super) async fn extents(&self, base: Base) -> Result<Vec<Extent>, Error> {
        if base == Base::default() {
            return Ok(Vec::new());
        }
        let name = base.to_string();
        let content = self.read(Folder::Bases, &name, LIST_BYTES_MAX).await?;
        if !base.is_list {
            return Ok(vec![Extent {
                unit: Unit::Parts(Parts::Base(base)),
                range: 0..base.bytes,
                holder_bytes: base.bytes,
            }]);
        }
        decode(&content, base.bytes)
            .ok_or_else(|| self.damage(Folder::Bases, &name, Flaw::Malformed))
    }

    /// What an object has of some ranges, joined.
    pub(super) async fn download(
        &self,
        source: &Source,
        wanted: &[Range<u64>],
    ) -> Result<Bytes, Error> {
        let bytes = source.range.end - source.range.start;
        let data = match source.unit {
            Unit::Inline(segment) => self.segment(segment).await?.1,
            Unit::Parts(_) => self.read(Folder::Parts, &source.name, bytes).await?,
        };
        if data.len() as u64 != bytes {
            return Err(self.damage(source.unit.folder(), &source.name, Flaw::Malformed));
        }
        let within = |at: u64| {
            usize::try_from(at.saturating_sub(source.range.start))
                .map_or(data.len(), |it| it.min(data.len()))
        };
        let slice = |range: &Range<u64>| data.slice(within(range.start)..within(range.end));
        Ok(match wanted {
            [one] => slice(one),
            many => many.iter().map(slice).collect::<Vec<_>>().concat().into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_keeps_its_bytes_and_must_fit_its_base_and_its_units() {
        let unit = Unit::Parts(Parts::Piece {
            at: Offset(99),
            holder: 7,
            from: Offset(10),
            to: Offset(20),
        });
        let list = |range| {
            vec![Extent {
                unit,
                range,
                holder_bytes: 30,
            }]
        };
        let stored = b"\x0a\x17\x0a\x0fpiece-63-7-a-14\x10\x0c\x18\x14\x20\x1e";
        assert_eq!(encode(&list(12..20)), stored);
        assert_eq!(decode(stored, 8), Some(list(12..20)));
        for wrong in [12..19, 11..20, 9..17, 13..21] {
            assert_eq!(decode(&encode(&list(wrong)), 8), None);
        }
    }
}
