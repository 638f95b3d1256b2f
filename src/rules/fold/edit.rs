//! What a record does to a file, without its data.

use std::{borrow::Cow, ops::Range};

use bytes::Bytes;

use super::Unfoldable;
use crate::{
    codec::ops::{Op, OpenGroup, RawRecord, Record, SIGNED_END},
    planted::{self, Bug},
};

#[derive(Debug)]
pub(super) enum Edit {
    SetLength(u64),
    /// A range of the file, and where its data begins in the journal.
    Write(Range<u64>, u64),
    Remove,
}

/// The path and the edit of a record that ends at `end`; `None` for padding.
pub(super) fn edit_of(
    raw: RawRecord,
    end: u64,
    group: &mut OpenGroup,
) -> Result<Option<(Bytes, Edit)>, Unfoldable> {
    // The data of a write is its second string, and the strings end with the record.
    let after_path: usize = raw.strings.iter().skip(1).map(Bytes::len).sum();
    let record = raw.interpret()?;
    group.note(&record);
    let (offset, op) = match record {
        Record::Op { offset, record } => (offset, record.op),
        Record::Unknown(raw) if raw.is_padding() => return Ok(None),
        Record::Unknown(raw) => return Err(Unfoldable::Unknown(raw.offset)),
    };
    let path = match plain(op.path()).ok_or(Unfoldable::Outside(offset))? {
        Cow::Borrowed(_) => op.path().clone(),
        Cow::Owned(path) => path.into(),
    };
    let edit = match op {
        Op::SetLength { length, .. } => Edit::SetLength(length),
        Op::WriteV { .. } if planted::has(Bug::FoldDropsRecord) && offset.is_multiple_of(16) => {
            return Ok(None);
        }
        Op::WriteV {
            offset: at, data, ..
        } => {
            let to = at
                .checked_add(data.len() as u64)
                .filter(|to| *to < SIGNED_END);
            Edit::Write(
                at..to.ok_or(Unfoldable::Outside(offset))?,
                end - after_path as u64,
            )
        }
        Op::Remove { .. } => Edit::Remove,
    };
    Ok(Some((path, edit)))
}

/// The one spelling of a relative path; `None` if a restore would refuse it, or needs a rule to know which file it means.
fn plain(path: &[u8]) -> Option<Cow<'_, [u8]>> {
    let names = || path.split(|byte| *byte == b'/');
    let is_skipped = |name: &[u8]| matches!(name, b"" | b".");
    if path.starts_with(b"/")
        || path.contains(&0)
        || names().any(|name| name == b"..")
        || names().next_back().is_some_and(is_skipped)
    {
        return None;
    }
    Some(match names().any(is_skipped) {
        true => {
            let names: Vec<_> = names().filter(|name| !is_skipped(name)).collect();
            Cow::Owned(names.join(&b'/'))
        }
        false => Cow::Borrowed(path),
    })
}
