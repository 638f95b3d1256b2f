//! A consumer's place in a raw journal, which stays comparable when the job is rewound.
//!
//! An offset alone does not tell which bytes a consumer has read: after a rewind, the job writes
//! others at the same offsets. So the servers record each cut of confirmed bytes, and a cursor names
//! the last cuts before its bytes were read. Any other cut may have replaced some of them.

use std::{fmt, str::FromStr};

use super::{
    Offset,
    wire::{CodecError, fields},
};
use crate::pb;

/// Most cuts that a journal's record keeps.
const RECORDED_MAX: usize = 64;
/// Most cuts that a cursor names. A restored cluster may lack the newest, and know an older one.
const NAMED_MAX: usize = 4;

impl pb::ConfirmedCuts {
    /// Records that the confirmed bytes from `at` on are discarded.
    pub(crate) fn add(&mut self, id: u64, at: Offset) {
        let same = self.cuts.pop_if(|it| it.id == id);
        let at = same.map_or(at.0, |it| it.at.min(at.0));
        self.cuts.push(pb::ConfirmedCut { id, at });
        self.shorten(RECORDED_MAX);
    }

    /// Merges the oldest cuts. A cursor from between them is then valid up to the lower one only.
    fn shorten(&mut self, count: usize) {
        let dropped = self.cuts.drain(..self.cuts.len().saturating_sub(count));
        if let Some(lowest) = dropped.map(|it| it.at).min() {
            self.cuts[0].at = self.cuts[0].at.min(lowest);
        }
    }

    /// The cursor of a consumer that has read the journal's present bytes up to `offset`.
    pub(crate) fn cursor(&self, offset: Offset) -> Cursor {
        let mut seen = self.clone();
        seen.shorten(NAMED_MAX);
        let seen = Some(seen);
        Cursor { offset, seen }
    }

    /// How many of the bytes before a cursor are still the same. `None` if it is of another journal.
    pub(crate) fn valid_part(&self, cursor: &Cursor) -> Option<Offset> {
        let seen = match &cursor.seen {
            Some(seen) if seen.origin != self.origin && cursor.offset > Offset::ZERO => {
                return None;
            }
            Some(seen) => &seen.cuts[..],
            None => &[],
        };
        let common = seen.iter().enumerate().rev().find_map(|(nth, cut)| {
            let own = self.cuts.iter().position(|it| it.id == cut.id)?;
            Some((nth + 1, own + 1))
        });
        let (of_cursor, own) = common.unwrap_or_default();
        let later = seen[of_cursor..].iter().chain(&self.cuts[own..]);
        Some(later.fold(cursor.offset, |valid, it| valid.min(Offset(it.at))))
    }
}

/// Where a consumer goes on in a raw journal. Store its text, and parse that again.
///
/// A plain offset is a cursor too. But it does not say when its bytes were read, so it is refused
/// if the job was ever rewound to an earlier offset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cursor {
    offset: Offset,
    seen: Option<pb::ConfirmedCuts>,
}

impl Cursor {
    /// The offset of the next byte.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.offset
    }

    pub(crate) fn is_plain(&self) -> bool {
        self.seen.is_none()
    }
}

impl From<Offset> for Cursor {
    fn from(offset: Offset) -> Self {
        Self { offset, seen: None }
    }
}

/// `OFFSET@ORIGIN`, and `+ID:OFFSET` for each cut.
impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.offset)?;
        let Some(seen) = &self.seen else {
            return Ok(());
        };
        write!(f, "@{:016x}", seen.origin)?;
        let mut cuts = seen.cuts.iter();
        cuts.try_for_each(|it| write!(f, "+{:016x}:{}", it.id, it.at))
    }
}

/// The text is not a [`Cursor`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected an offset, or a cursor exactly as it was given out, such as 42@00c0ffee00c0ffee")]
pub struct CursorError;

impl FromStr for Cursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        parse(text.trim()).ok_or(CursorError)
    }
}

fn parse(text: &str) -> Option<Cursor> {
    let Some((offset, rest)) = text.split_once('@') else {
        return Some(Offset(text.parse().ok()?).into());
    };
    let id = |it: &str| u64::from_str_radix(it, 16).ok().filter(|_| it.len() == 16);
    let mut parts = rest.split('+');
    let origin = id(parts.next()?)?;
    let cuts = parts.map(|part| {
        let (name, at) = part.split_once(':')?;
        let (id, at) = (id(name)?, at.parse().ok()?);
        Some(pb::ConfirmedCut { id, at })
    });
    let cuts = cuts.collect::<Option<_>>()?;
    Some(pb::ConfirmedCuts { origin, cuts }.cursor(Offset(offset.parse().ok()?)))
}

fields! { |it|
    Cursor = String: it.to_string(), it.parse().map_err(|why| CodecError::field("cursor", why));
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// A journal in which each byte says how many cuts came before it.
    #[derive(Clone, Default)]
    struct Model {
        bytes: Vec<u64>,
        cuts: pb::ConfirmedCuts,
    }

    impl Model {
        fn after(&self, steps: &[(usize, usize)], first_id: u64) -> Self {
            let mut next = self.clone();
            for (id, (cut, added)) in (first_id..).zip(steps) {
                let at = next.bytes.len().saturating_sub(*cut);
                next.bytes.truncate(at);
                next.bytes.resize(at + added, id);
                next.cuts.add(id, Offset(at as u64));
            }
            next
        }
    }

    proptest! {
        /// The consumer may have read a cluster that is lost, and be ahead of the restored one.
        #[test]
        fn the_valid_part_has_only_bytes_that_are_still_there(
            shared in vec((0..9usize, 0..12usize), 0..70),
            lost in vec((0..9usize, 0..12usize), 0..7),
            later in vec((0..9usize, 0..12usize), 0..70),
        ) {
            let common = Model::default().after(&shared, 1);
            let (read, now) = (common.after(&lost, 100), common.after(&later, 200));
            let cursor = read.cuts.cursor(Offset(read.bytes.len() as u64));
            prop_assert_eq!(&cursor.to_string().parse(), &Ok(cursor.clone()));

            let valid = usize::try_from(now.cuts.valid_part(&cursor).unwrap().0).unwrap();
            let same = read.bytes.iter().zip(&now.bytes).take_while(|(a, b)| a == b).count();
            prop_assert!(valid <= same);
            if lost.len() < NAMED_MAX && later.len() < RECORDED_MAX {
                prop_assert_eq!(valid, same);
            }
        }
    }

    #[test]
    fn a_plain_offset_is_valid_up_to_the_lowest_cut_and_another_journals_cursor_is_not() {
        let mut cuts = pb::ConfirmedCuts::default();
        let valid = |cuts: &pb::ConfirmedCuts, text: &str| cuts.valid_part(&text.parse().unwrap());
        assert_eq!(valid(&cuts, "9\n"), Some(Offset(9)));
        cuts.add(1, Offset(4));
        cuts.add(2, Offset(7));
        assert_eq!(valid(&cuts, "9"), Some(Offset(4)));
        assert_eq!(valid(&cuts, "9@0000000000000001"), None);
        assert_eq!(valid(&cuts, "0@0000000000000001"), Some(Offset::ZERO));
        for bad in ["", "-1", "9@", "9@00c0ffee", "9@0000000000000000+1"] {
            assert_eq!(bad.parse::<Cursor>(), Err(CursorError), "{bad}");
        }
    }
}
