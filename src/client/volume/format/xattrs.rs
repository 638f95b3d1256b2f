//! The extended attributes of a file. All numbers are big-endian.
//!
//! ```text
//! set         crc32c u32 of the rest | attributes, sorted by name
//! attribute   length u32 | name | length u32 | value
//! ```
//!
//! A set is the content of an inode without a name or a type. It never changes, and many files may point to it. An access ACL is stored
//! without the rights that are in the mode, so a `chmod` needs no new set.

use std::{collections::BTreeMap, io};

use bytes::{Buf, BufMut};
use rustix::io::Errno;

use super::{Inode, acl};
use crate::{client::local_journal::read_block, domain::Offset, env::fs::File};

pub(super) const CHECKSUM_BYTES: usize = 4;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Xattrs(BTreeMap<Vec<u8>, Vec<u8>>);

impl Xattrs {
    /// The bound of [`Xattrs::bytes`]. It is also the kernel's limit for one value, and for the list of names.
    pub(crate) const BYTES_MAX: usize = 64 << 10;

    /// Refuses the names that ext4 refuses.
    pub(crate) fn check_name(name: &[u8]) -> io::Result<()> {
        let mut prefixes = ["user.", "trusted.", "security."].into_iter();
        match prefixes.find_map(|it| name.strip_prefix(it.as_bytes())) {
            Some([]) => Err(Errno::INVAL.into()),
            None if !acl::is_acl(name) => Err(Errno::OPNOTSUPP.into()),
            _ => Ok(()),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0
            .iter()
            .map(|(name, value)| stored_bytes(name, value))
            .sum()
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.0.keys().map(Vec::as_slice)
    }

    /// The value of an attribute of a file with this mode.
    pub(crate) fn get(&self, name: &[u8], mode: u32) -> Option<Vec<u8>> {
        let value = self.0.get(name)?;
        Some(match name {
            acl::ACCESS => acl::with_mode(value, mode),
            _ => value.clone(),
        })
    }

    /// An access ACL also sets the `mode`, and is kept only if it says more than that. An error changes nothing.
    pub(crate) fn set(&mut self, name: &[u8], value: &[u8], mode: &mut u32) -> io::Result<()> {
        Self::check_name(name)?;
        let replaced = self.0.get(name).map_or(0, |old| stored_bytes(name, old));
        if self.bytes() - replaced + stored_bytes(name, value) > Self::BYTES_MAX
            || acl::is_acl(name) && value.len() > acl::BYTES_MAX
        {
            return Err(Errno::NOSPC.into());
        }
        if name == acl::ACCESS {
            *mode = *mode & !0o777 | acl::permissions(value);
            self.set_access(value);
        } else {
            self.0.insert(name.into(), value.into());
        }
        Ok(())
    }

    fn set_access(&mut self, access: &[u8]) {
        match acl::is_extended(access) {
            true => self.0.insert(acl::ACCESS.into(), acl::with_mode(access, 0)),
            false => self.0.remove(acl::ACCESS),
        };
    }

    /// Returns whether it was there.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        self.0.remove(name).is_some()
    }

    /// The attributes of a `new` file in a directory that has these. Restricts its mode by the default ACL, or else by the umask.
    pub(crate) fn inherit(&self, new: &mut Inode, umask: u32) -> Self {
        let mut inherited = Self::default();
        let Some(default) = self.0.get(acl::DEFAULT) else {
            new.mode &= !(umask & 0o777);
            return inherited;
        };
        new.mode &= !0o777 | acl::permissions(default);
        inherited.set_access(default);
        if new.is_dir() {
            inherited.0.insert(acl::DEFAULT.into(), default.clone());
        }
        inherited
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(self.bytes());
        for part in self.0.iter().flat_map(|(name, value)| [name, value]) {
            body.put_u32(part.len().try_into().expect("a set is bounded"));
            body.put_slice(part);
        }
        [&crc32c::crc32c(&body).to_be_bytes()[..], &body].concat()
    }

    /// Reads the content of a set's inode.
    pub(crate) fn read(file: &File) -> io::Result<Self> {
        let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
        let stored = read_block(
            file,
            Offset::ZERO,
            length.min(CHECKSUM_BYTES + Self::BYTES_MAX),
        )?;
        Self::decode(&stored).ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the extended attributes of a file are corrupt",
            )
        })
    }

    fn decode(mut stored: &[u8]) -> Option<Self> {
        let part = |stored: &mut &[u8]| {
            let length = stored.try_get_u32().ok()? as usize;
            Some(stored.split_off(..length)?.to_vec())
        };
        if stored.try_get_u32().ok()? != crc32c::crc32c(stored) {
            return None;
        }
        let mut set = Self::default();
        while !stored.is_empty() {
            set.0.insert(part(&mut stored)?, part(&mut stored)?);
        }
        Some(set).filter(|it| !it.is_empty())
    }
}

fn stored_bytes(name: &[u8], value: &[u8]) -> usize {
    8 + name.len() + value.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_keeps_its_bytes_and_any_change_of_them_is_damage() {
        let mut set = Xattrs::default();
        set.set(b"user.b", b"", &mut 0).unwrap();
        set.set(b"user.a", b"\0\xff", &mut 0).unwrap();
        let stored = set.encode();
        assert_eq!(
            &stored[CHECKSUM_BYTES..],
            b"\0\0\0\x06user.a\0\0\0\x02\0\xff\0\0\0\x06user.b\0\0\0\0"
        );
        assert_eq!(Xattrs::decode(&stored), Some(set));
        for at in 0..stored.len() {
            let mut changed = stored.clone();
            changed[at] ^= 1;
            for damaged in [&changed, &stored[..at], &vec![0; at]] {
                assert_eq!(Xattrs::decode(damaged), None);
            }
        }
    }

    #[test]
    fn a_full_set_takes_no_more_but_its_values_can_be_replaced() {
        let mut set = Xattrs::default();
        let longest = Xattrs::BYTES_MAX - 14;
        assert!(set.set(b"user.a", &vec![1; longest + 1], &mut 0).is_err());
        for byte in [1, 2] {
            set.set(b"user.a", &vec![byte; longest], &mut 0).unwrap();
        }
        assert!(set.set(b"user.b", b"", &mut 0).is_err());
        assert_eq!(set.bytes(), Xattrs::BYTES_MAX);
    }
}
