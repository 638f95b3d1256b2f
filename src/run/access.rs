//! A volume has no extended attributes, and so no ACLs. An import lists what it drops, and gives nobody more access than before.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use rustix::{
    buffer::spare_capacity,
    fs::{lgetxattr, llistxattr},
    io::Errno,
};

const ACCESS_ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";
/// The kernel's limit for a value, and for the names of a file.
const BYTES_MAX: usize = 64 << 10;
/// Most kinds of attributes that are listed, and most files of each.
const KINDS_MAX: usize = 32;
const PATHS_MAX: usize = 10;

/// For each kind of attribute, how many files had it, and the first of them.
#[derive(Debug, Default)]
pub(super) struct Dropped(BTreeMap<String, (u64, Vec<PathBuf>)>);

impl Dropped {
    /// Notes the attributes of a file; returns the mode that it may have without them.
    pub(super) fn mode_without_attributes(
        &mut self,
        path: &Path,
        mut mode: u32,
    ) -> io::Result<u32> {
        let mut names = Vec::with_capacity(BYTES_MAX);
        match llistxattr(path, spare_capacity(&mut names)) {
            Err(Errno::NOTSUP) => {}
            listed => drop(listed?),
        }
        for name in names
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty())
        {
            let kind = match name.escape_ascii().to_string() {
                name if name == ACCESS_ACL => {
                    let mut acl = Vec::with_capacity(BYTES_MAX);
                    lgetxattr(path, ACCESS_ACL, spare_capacity(&mut acl))?;
                    mode = narrowed(mode, &acl);
                    "the ACL (the mode grants no more than it did)".to_owned()
                }
                name if name == DEFAULT_ACL => {
                    "the default ACL (new files there follow the program's umask)".to_owned()
                }
                name => format!("the extended attribute {name}"),
            };
            let is_listed = self.0.len() < KINDS_MAX || self.0.contains_key(&kind);
            let (count, paths) = self
                .0
                .entry(if is_listed {
                    kind
                } else {
                    "further extended attributes".into()
                })
                .or_default();
            *count += 1;
            paths.extend((paths.len() < PATHS_MAX).then(|| path.to_owned()));
        }
        Ok(mode)
    }

    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(kind, (count, paths))| {
            let mut named: Vec<_> = paths
                .iter()
                .map(|path| path.to_string_lossy().escape_debug().to_string())
                .collect();
            if let more @ 1.. = count - paths.len() as u64 {
                named.push(format!("{more} more"));
            }
            format!("not kept: {kind} of {}", named.join(", "))
        })
    }
}

/// The widest mode that grants nobody more than an ACL in the kernel's format does.
///
/// With an ACL the mode shows its mask in place of the group's rights. And a user or group that the ACL names may have fewer rights than
/// the class into which it falls without the ACL.
fn narrowed(mode: u32, acl: &[u8]) -> u32 {
    const NAMED_USER: u8 = 0x02;
    const OWNING_GROUP: u8 = 0x04;
    const NAMED_GROUP: u8 = 0x08;
    let mask = mode >> 3 & 7;
    let (mut group, mut others) = (mask, mode & 7);
    // After the version, each entry has a tag and the rights in two little-endian bytes each, and an id.
    for [tag, _, rights, ..] in acl.get(4..).unwrap_or_default().as_chunks::<8>().0 {
        let rights = u32::from(*rights) & mask;
        if [NAMED_USER, OWNING_GROUP].contains(tag) {
            group &= rights;
        }
        if [NAMED_USER, NAMED_GROUP].contains(tag) {
            others &= rights;
        }
    }
    mode & !0o77 | group << 3 | others
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_gains_a_right_when_an_acl_is_dropped() {
        for (what, mode, entries, kept) in [
            ("600, and one more user", 0o660, [(2, 6), (4, 0)], 0o600),
            ("640, and one more writer", 0o660, [(2, 6), (4, 4)], 0o640),
            ("all but one user", 0o644, [(2, 0), (4, 4)], 0o600),
            ("all but one group", 0o644, [(4, 4), (8, 0)], 0o640),
            ("a mask below the entries", 0o2747, [(2, 7), (4, 7)], 0o2744),
        ] {
            let entries = entries.map(|(tag, rights)| [tag, 0, rights, 0, 9, 0, 0, 0]);
            let acl = [&[2, 0, 0, 0], entries.as_flattened()].concat();
            assert_eq!(narrowed(mode, &acl), kept, "{what}");
        }
    }
}
