//! The slots of a volume's tables. All numbers are big-endian.
//!
//! ```text
//! slot    crc32c u32 of the body | length u16 | body            a free slot has the length 0
//! inode   mode u32 | user u32 | group u32 | device u32 | accessed, modified, changed: seconds i64, nanoseconds u32
//!         | the inode of its extended attributes u32, if it has any
//! name    directory u64 | inode u64 | sequence u64 | the name
//! ```
//!
//! No slot crosses a page, so neither a kill nor a full disk leaves half of one.

use std::{collections::BTreeSet, io, ops::Range, path::Path};

use bytes::{Buf, BufMut};
use rustix::fs::{FileType, Timespec};

use super::TableChecksums;
use crate::{
    client::local_journal::read_block,
    codec::{
        ops::Op,
        volume::{NAME_SLOT_BYTES, NameFields, SLOTS_MAX, slot_body},
    },
    domain::Offset,
    env::fs,
};

/// The content of a slot.
pub(crate) trait Slot: Sized {
    /// The table's file.
    const FILE: &str;
    /// The distance between two slots.
    const BYTES: usize;
    /// Most slots of a table.
    const COUNT_MAX: usize = SLOTS_MAX;

    fn decode(body: &[u8]) -> Option<Self>;

    fn body(&self) -> Vec<u8>;

    /// The bytes that fill a slot, or free it.
    fn encode(content: Option<&Self>) -> Vec<u8> {
        let body = content.map(Self::body).unwrap_or_default();
        let length = u16::try_from(body.len()).expect("a body fits its slot");
        [
            &crc32c::crc32c(&body).to_be_bytes()[..],
            &length.to_be_bytes(),
            &body,
        ]
        .concat()
    }
}

/// The attributes of a file, but for its size and its number of links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Inode {
    /// Type and permissions, as in `st_mode`.
    pub(crate) mode: u32,
    pub(crate) user: u32,
    pub(crate) group: u32,
    pub(crate) device: u32,
    pub(crate) accessed: Timespec,
    pub(crate) modified: Timespec,
    pub(crate) changed: Timespec,
    /// The inode whose content is the set of its [extended attributes](super::Xattrs); 0 if it has none.
    pub(crate) xattrs: u32,
}

impl Inode {
    /// The mode of such a set.
    pub(crate) const SET_MODE: u32 = 0;

    /// One of root's, made at this time.
    pub(crate) fn new(mode: u32, at: Timespec) -> Self {
        Self {
            mode,
            user: 0,
            group: 0,
            device: 0,
            accessed: at,
            modified: at,
            changed: at,
            xattrs: 0,
        }
    }

    pub(crate) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    pub(crate) fn set(&self) -> Option<usize> {
        (self.xattrs != 0).then_some(self.xattrs as usize)
    }

    pub(super) fn is_set(&self) -> bool {
        self.mode == Self::SET_MODE && self.xattrs == 0
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.kind() == FileType::Directory
    }
}

impl Slot for Inode {
    const FILE: &str = "inodes";
    const BYTES: usize = 64;

    fn decode(mut body: &[u8]) -> Option<Self> {
        let time = |body: &mut &[u8]| {
            let (tv_sec, tv_nsec) = (body.try_get_i64().ok()?, body.try_get_u32().ok()?.into());
            (tv_nsec < 1_000_000_000).then_some(Timespec { tv_sec, tv_nsec })
        };
        Some(Self {
            mode: body.try_get_u32().ok()?,
            user: body.try_get_u32().ok()?,
            group: body.try_get_u32().ok()?,
            device: body.try_get_u32().ok()?,
            accessed: time(&mut body)?,
            modified: time(&mut body)?,
            changed: time(&mut body)?,
            xattrs: body.try_get_u32().unwrap_or(0),
        })
    }

    fn body(&self) -> Vec<u8> {
        let mut body = [self.mode, self.user, self.group, self.device]
            .map(u32::to_be_bytes)
            .concat();
        for time in [self.accessed, self.modified, self.changed] {
            body.put_i64(time.tv_sec);
            body.put_u32(time.tv_nsec.try_into().unwrap_or(0));
        }
        if self.xattrs != 0 {
            body.put_u32(self.xattrs);
        }
        body
    }
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Name {
    pub(crate) parent: usize,
    pub(crate) inode: usize,
    /// Higher than that of the entry which this one replaced.
    pub(crate) sequence: u64,
    pub(crate) name: Box<[u8]>,
}

impl Name {
    pub(crate) const BYTES_MAX: usize = 255;
}

impl Slot for Name {
    const FILE: &str = crate::domain::journal::NAMES_FILE;
    const BYTES: usize = NAME_SLOT_BYTES;

    fn decode(body: &[u8]) -> Option<Self> {
        let NameFields {
            parent,
            inode,
            sequence,
            name,
        } = NameFields::decode(body)?;
        // IMPORTANT: no name may lead an export out of its directory.
        let is_special =
            matches!(name, b"" | b"." | b"..") || name.contains(&b'/') || name.contains(&0);
        (!is_special && name.len() <= Self::BYTES_MAX).then(|| Self {
            parent,
            inode,
            sequence,
            name: name.into(),
        })
    }

    fn body(&self) -> Vec<u8> {
        let numbers = [self.parent as u64, self.inode as u64, self.sequence].map(u64::to_be_bytes);
        [numbers.as_flattened(), &self.name].concat()
    }
}

/// The slots of a table that a range of its file touches.
pub(super) fn touched<S: Slot>(table: &[Option<S>], bytes: &Range<u64>) -> Range<usize> {
    let within = |slot: u64| usize::try_from(slot).unwrap_or(usize::MAX).min(table.len());
    within(bytes.start / S::BYTES as u64)..within(bytes.end.div_ceil(S::BYTES as u64))
}

/// Reads the `stale` slots of a table, and those that its file has gained. A missing file is an empty table. Keeps the set of `free`
/// slots up to date.
pub(super) fn refresh<S: Slot>(
    volume: &Path,
    expected: Option<&TableChecksums>,
    table: &mut Vec<Option<S>>,
    stale: &BTreeSet<usize>,
    free: &mut BTreeSet<usize>,
) -> io::Result<()> {
    let wanted = stale
        .iter()
        .map(|it| *it..it + 1)
        .chain(std::iter::once(table.len()..S::COUNT_MAX));
    let count = read(volume, expected, wanted, |slot, content| {
        match content {
            Some(_) => free.remove(&slot),
            None => free.insert(slot),
        };
        match table.get_mut(slot) {
            Some(known) => *known = content,
            None => table.push(content),
        }
    })?;
    free.split_off(&count);
    match table.drain(count..).any(|it| it.is_some()) {
        true => Err(damaged::<S>(count)),
        false => Ok(()),
    }
}

/// Checks each slot of a table by itself, and that exactly those are in use that should be: lost pages read as free slots.
pub(super) fn check<S: Slot>(
    volume: &Path,
    expected: Option<&TableChecksums>,
    is_used: &[bool],
) -> io::Result<()> {
    let mut wrong = None;
    read::<S>(
        volume,
        expected,
        std::iter::once(0..S::COUNT_MAX),
        |slot, content| {
            if is_used.get(slot) != Some(&content.is_some()) {
                wrong.get_or_insert(slot);
            }
        },
    )?;
    wrong.map_or(Ok(()), |slot| Err(damaged::<S>(slot)))
}

/// Checks the slots in a range of a file, if that is a table.
pub(crate) fn check_range(
    volume: &Path,
    expected: Option<&TableChecksums>,
    path: &[u8],
    bytes: &Range<u64>,
) -> io::Result<()> {
    let slots = |size: usize| {
        let slot = |number| usize::try_from(number).unwrap_or(usize::MAX);
        std::iter::once(slot(bytes.start / size as u64)..slot(bytes.end.div_ceil(size as u64)))
    };
    if path == Inode::FILE.as_bytes() {
        read::<Inode>(volume, expected, slots(Inode::BYTES), |_, _| {})?;
    } else if path == Name::FILE.as_bytes() {
        read::<Name>(volume, expected, slots(Name::BYTES), |_, _| {})?;
    }
    Ok(())
}

/// Whether a write to a table would leave its first slot with the right checksum.
pub(crate) fn leaves_valid_slot(volume: &Path, op: &Op) -> io::Result<bool> {
    let tables = [(Inode::FILE, Inode::BYTES), (Name::FILE, Name::BYTES)];
    let table = tables.into_iter().find(|it| op.path() == it.0);
    let (Op::WriteV { offset, data, .. }, Some((file, size))) = (op, table) else {
        return Ok(true);
    };

    let (mut slot, within) = (vec![0; size], offset % size as u64);
    let read =
        fs::open(&volume.join(file)).and_then(|it| fs::read_at(&it, &mut slot, offset - within));
    fs::unless_missing(read.map(drop))?;
    let written = slot
        .iter_mut()
        .skip(usize::try_from(within).unwrap_or(size));
    written.zip(data).for_each(|(old, new)| *old = *new);
    Ok(slot_body(&slot).is_some())
}

/// Passes the `wanted` slots of a file to `each`, and returns how many it has.
fn read<S: Slot>(
    volume: &Path,
    expected: Option<&TableChecksums>,
    wanted: impl Iterator<Item = Range<usize>>,
    mut each: impl FnMut(usize, Option<S>),
) -> io::Result<usize> {
    const AT_ONCE: usize = 2048;
    let path = volume.join(S::FILE);
    let whole = |count| match expected.and_then(|it| it.first_missing::<S>(count)) {
        Some(slot) => Err(damaged::<S>(slot)),
        None => Ok(count),
    };
    if !fs::exists(&path)? {
        return whole(0);
    }
    let file = fs::open(&path)?;
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    let count = length.div_ceil(S::BYTES);
    if count > S::COUNT_MAX {
        return Err(damaged::<S>(S::COUNT_MAX));
    }
    for slots in wanted {
        for first in (slots.start..slots.end.min(count)).step_by(AT_ONCE) {
            let from = first * S::BYTES;
            let to = length.min(slots.end.min(first + AT_ONCE) * S::BYTES);
            let block = read_block(&file, Offset(from as u64), to - from)?;
            for (slot, bytes) in (first..).zip(block.chunks(S::BYTES)) {
                let is_expected = expected.is_none_or(|it| it.matches::<S>(slot, bytes));
                let content = match slot_body(bytes).filter(|_| is_expected) {
                    Some([]) => None,
                    body => Some(body.and_then(S::decode).ok_or_else(|| damaged::<S>(slot))?),
                };
                each(slot, content);
            }
        }
    }
    whole(count)
}

pub(super) fn damaged<S: Slot>(slot: usize) -> io::Error {
    let why = format!("slot {slot} of its table `{}` is corrupt", S::FILE);
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(name: &[u8]) -> Name {
        Name {
            parent: 1,
            inode: 2,
            sequence: 3,
            name: name.into(),
        }
    }

    #[test]
    fn slots_keep_their_bytes() {
        let hex = |bytes: Vec<u8>| {
            bytes
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
        };
        let time = |tv_sec| Timespec { tv_sec, tv_nsec: 9 };
        let inode = Inode {
            mode: 0o100_644,
            user: 1,
            group: 2,
            device: 3,
            accessed: time(-1),
            modified: time(5),
            changed: time(6),
            xattrs: 0,
        };
        assert_eq!(
            hex(Inode::encode(Some(&inode))),
            "3ed4b6c20034000081a4000000010000000200000003ffffffffffffffff00000009000000000000000500000009000000000000000600000009"
        );
        assert_eq!(
            hex(Name::encode(Some(&name(b"a\xff")))),
            "96cf2251001a00000000000000010000000000000002000000000000000361ff"
        );
        assert_eq!(Name::encode(None), [0; 6]);
        assert_eq!(Inode::decode(&inode.body()), Some(inode));
        let with_set = Inode { xattrs: 7, ..inode };
        assert_eq!(hex(with_set.body()), hex(inode.body()) + "00000007");
        assert_eq!(Inode::decode(&with_set.body()), Some(with_set));
    }

    #[test]
    fn names_that_are_paths_and_changed_bytes_are_damage() {
        for bad in [&b""[..], b".", b"..", b"a/b", b"a\0", &[b'a'; 256]] {
            assert_eq!(Name::decode(&name(bad).body()), None);
        }
        let mut slot = Name::encode(Some(&name(b"a")));
        slot[9] ^= 1;
        assert_eq!(slot_body(&slot), None);
    }
}
