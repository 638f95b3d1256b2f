//! The objects of a chain as the store lists them, with their sizes, times and storage classes.

use std::collections::BTreeMap;

use super::{
    chain::Chain,
    extent::{Extent, Unit},
    format::{Base, Parts, Segment},
    index::Index,
};
use crate::{
    backup::{
        Error, Unreadable,
        s3::{Folder, Object},
    },
    domain::Offset,
};

/// Objects with other names are left out.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) segments: BTreeMap<Segment, Object>,
    pub(super) bases: BTreeMap<Base, Object>,
    pub(super) parts: BTreeMap<String, Object>,
    /// What the bases lack whose lists were [noted](Self::note_list).
    pub(super) lacks: BTreeMap<Base, Lack>,
}

/// An object that a restore could not read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lack {
    pub(super) folder: Folder,
    pub(super) name: String,
    /// It is in a cold storage class. Otherwise it is missing or empty.
    pub(super) is_cold: bool,
}

impl Lack {
    fn of(folder: Folder, name: &impl ToString, listed: Option<&Object>) -> Option<Self> {
        let is_cold = listed.is_some_and(|it| it.is_archived);
        (is_cold || listed.is_none_or(|it| it.bytes == 0)).then(|| Self {
            folder,
            name: name.to_string(),
            is_cold,
        })
    }
}

impl Listing {
    /// Lists a chain, but for the segments that end before the offset `from`.
    pub(super) async fn of(chain: &Chain, from: Offset) -> Result<Self, Error> {
        let place = chain.place();
        let is_last = |name: &str| Segment::parse(name).is_some_and(|it| it.to < from);
        // IMPORTANT: an object is written after those that it needs, so it is listed before them.
        let bases = place.list(Folder::Bases, "", |_| false).await?;
        let segments = place.list(Folder::Segments, "", is_last).await?;
        let parts = place.list(Folder::Parts, "", |_| false).await?;
        Ok(Self {
            segments: by_name(segments, Segment::parse),
            bases: by_name(bases, Base::parse),
            parts: by_name(parts, |name| Parts::of(name).map(|_| name.to_owned())),
            lacks: BTreeMap::new(),
        })
    }

    /// Lists what a base needs, and all after it. Also returns its extents, unless they cannot be read.
    pub(super) async fn from_base(chain: &Chain, base: Base) -> Result<(Self, Vec<Extent>), Error> {
        let list = Error::split(chain.extents(base).await)?;
        let inline = list
            .iter()
            .flatten()
            .filter(|it| matches!(it.unit, Unit::Inline(_)));
        let from = inline
            .map(|it| Offset(it.range.start))
            .fold(base.at, Offset::min);
        let mut listing = Self::of(chain, from).await?;
        listing.note_list(base, list.as_deref());
        Ok((listing, list.unwrap_or_default()))
    }

    pub(super) fn note_list(&mut self, base: Base, list: Result<&[Extent], &Unreadable>) {
        let lack = match list {
            Ok(extents) => extents.iter().find_map(|it| self.lack_in_extent(it)),
            Err(object) => Some(Lack {
                folder: object.folder,
                name: object.name.clone(),
                is_cold: object.is_cold(),
            }),
        };
        self.lacks.extend(lack.map(|it| (base, it)));
    }

    /// Makes an object that cannot be read count like an empty one.
    pub(super) fn note_unreadable(&mut self, object: &Unreadable) {
        let name = &object.name;
        let listed = match object.folder {
            Folder::Segments => Segment::parse(name).and_then(|it| self.segments.get_mut(&it)),
            Folder::Bases => Base::parse(name).and_then(|it| self.bases.get_mut(&it)),
            _ => self.parts.get_mut(name),
        };
        listed.into_iter().for_each(|it| it.bytes = 0);
    }

    pub(super) fn lack_in_extent(&self, extent: &Extent) -> Option<Lack> {
        match extent.unit {
            Unit::Inline(segment) => self.lack_in_segment(segment),
            Unit::Parts(_) => extent
                .sources()
                .find_map(|it| Lack::of(Folder::Parts, &it.name, self.parts.get(&it.name))),
        }
    }

    pub(super) fn index(&self) -> Index {
        Index::new(
            self.segments.keys().copied().collect(),
            self.bases.keys().copied().collect(),
        )
    }

    /// The index of the segments and bases that can be read with all their parts.
    pub(super) fn readable_index(&self) -> Index {
        let segments = self
            .segments
            .keys()
            .copied()
            .filter(|it| self.lack_in_segment(*it).is_none());
        let bases = self
            .bases
            .keys()
            .copied()
            .filter(|it| self.lack_in_base(*it).is_none());
        Index::new(segments.collect(), bases.collect())
    }

    /// The first object that is lacking to restore the end of the segment `last` from a base.
    pub(super) fn lack_in_state(&self, base: Base, last: Segment) -> Option<Lack> {
        let mut reached = base.at;
        for segment in self.segments.keys() {
            if reached < last.to && (segment.from..segment.to).contains(&reached) {
                if let Some(lack) = self.lack_in_segment(*segment) {
                    return Some(lack);
                }
                reached = segment.to;
            }
        }
        let hole = (reached < last.to).then(|| Lack {
            folder: Folder::Segments,
            name: format!("*-*-{:x}-*", reached.0),
            is_cold: false,
        });
        self.lack_in_base(base)
            .or_else(|| self.lack_in_segment(last))
            .or(hole)
    }

    fn lack_in_segment(&self, segment: Segment) -> Option<Lack> {
        Lack::of(Folder::Segments, &segment, self.segments.get(&segment))
            .or_else(|| self.lack_in_parts(segment.parts()?))
    }

    fn lack_in_base(&self, base: Base) -> Option<Lack> {
        if base == Base::default() {
            return None;
        }
        Lack::of(Folder::Bases, &base, self.bases.get(&base))
            .or_else(|| self.lack_in_parts(Parts::Base(base)))
    }

    pub(super) fn lack_in_parts(&self, parts: Parts) -> Option<Lack> {
        if let Parts::Base(base) = parts
            && base.is_list
        {
            return self.lacks.get(&base).cloned();
        }
        parts
            .each()
            .find_map(|(name, _)| Lack::of(Folder::Parts, &name, self.parts.get(&name)))
    }
}

fn by_name<T: Ord>(objects: Vec<Object>, parse: fn(&str) -> Option<T>) -> BTreeMap<T, Object> {
    objects
        .into_iter()
        .filter_map(|it| Some((parse(&it.name)?, it)))
        .collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::backup::archive::format::UnixMs;

    pub(in crate::backup) fn segment(from: u64, to: u64) -> Segment {
        Segment {
            to: Offset(to),
            number: from,
            from: Offset(from),
            after: Some(Offset(from)),
            first_date: UnixMs(0),
            last_date: UnixMs(0),
        }
    }

    pub(in crate::backup) fn base(at: u64) -> Base {
        Base {
            valid_from: Offset(at),
            at: Offset(at),
            bytes: 1,
            id: at,
            is_list: false,
        }
    }

    /// Has these segments and bases with all their parts.
    pub(in crate::backup) fn listing(segments: &[Segment], bases: &[u64]) -> Listing {
        let object = |name: String| Object {
            name,
            bytes: 1,
            written_unix_s: 0,
            is_archived: false,
        };
        let bases = bases.iter().copied().map(base);
        let parts = bases
            .clone()
            .map(Parts::Base)
            .chain(segments.iter().filter_map(|it| it.parts()));
        Listing {
            lacks: BTreeMap::new(),
            segments: segments
                .iter()
                .map(|it| (*it, object(it.to_string())))
                .collect(),
            bases: bases.map(|it| (it, object(it.to_string()))).collect(),
            parts: parts
                .flat_map(Parts::each)
                .map(|(name, _)| (name.clone(), object(name)))
                .collect(),
        }
    }

    #[test]
    fn a_state_lacks_only_the_objects_that_it_needs() {
        type Harm = fn(&mut Listing);
        let last = segment(40, 5 << 20);
        let segments = [segment(0, 10), segment(10, 30), segment(30, 40), last];
        #[rustfmt::skip]
        let table: [(&str, Harm, &str); 11] = [
            ("nothing",          |_| {},                                                        ""),
            ("an old segment",   |it| drop(it.segments.pop_first()),                            ""),
            ("an old base",      |it| drop(it.bases.pop_first()),                               ""),
            ("everything",       |it| *it = Listing::default(),                                 "bases"),
            ("the base",         |it| drop(it.bases.pop_last()),                                "bases"),
            ("the base's part",  |it| drop(it.parts.remove("14-14-1-14.0")),                    "parts"),
            ("a segment's part", |it| drop(it.parts.remove("28-500000.400028")),                "parts"),
            ("a segment",        |it| drop(it.segments.remove(&segment(30, 40))),               "segments"),
            ("the last segment", |it| drop(it.segments.pop_last()),                             "segments"),
            ("the content",      |it| it.segments.values_mut().for_each(|it| it.bytes = 0),     "segments"),
            ("the class",        |it| it.parts.values_mut().for_each(|it| it.is_archived = true), "cold"),
        ];
        for (lost, harm, expected) in table {
            let mut listing = listing(&segments, &[5, 20]);
            harm(&mut listing);
            let lack = listing.lack_in_state(base(20), last);
            assert_eq!(
                lack.map_or("", |it| if it.is_cold { "cold" } else { it.folder.name() }),
                expected,
                "{lost}"
            );
        }
    }
}
