//! POSIX ACLs in the form of their extended attributes. The kernel validates and enforces them.
//!
//! ```text
//! acl     version u32 | entries, sorted by tag
//! entry   tag u16 | rights u16 | id u32            all little-endian
//! ```
//!
//! Three entries of an access ACL are also the file's mode: the owner's, the mask (or else the group's), and that of others.

pub(crate) const ACCESS: &[u8] = b"system.posix_acl_access";
pub(crate) const DEFAULT: &[u8] = b"system.posix_acl_default";
/// FUSE reads an ACL into one page.
pub(super) const BYTES_MAX: usize = 4096;

const HEAD_BYTES: usize = 4;
const OWNER: u8 = 0x01;
const NAMED_USER: u8 = 0x02;
const GROUP: u8 = 0x04;
const NAMED_GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHERS: u8 = 0x20;

pub(crate) fn is_acl(name: &[u8]) -> bool {
    name == ACCESS || name == DEFAULT
}

fn entries(acl: &[u8]) -> &[[u8; 8]] {
    acl.get(HEAD_BYTES..).unwrap_or_default().as_chunks().0
}

/// Whether an entry has the id -1, as Linux shows one from outside the reader's user namespace.
pub(super) fn has_unmapped_id(acl: &[u8]) -> bool {
    entries(acl).iter().any(|[tag, _, _, _, id @ ..]| {
        [NAMED_USER, NAMED_GROUP].contains(tag) && *id == [u8::MAX; 4]
    })
}

/// Whether it says more than a mode can.
pub(super) fn is_extended(acl: &[u8]) -> bool {
    entries(acl).iter().any(|[tag, ..]| *tag == MASK)
}

/// For each entry that is a part of the mode: the offset of its rights in the ACL, and their shift in the mode.
fn mode_entries(acl: &[u8]) -> impl Iterator<Item = (usize, u32)> {
    let group = if is_extended(acl) { MASK } else { GROUP };
    [(OWNER, 6), (group, 3), (OTHERS, 0)]
        .into_iter()
        .filter_map(|(wanted, shift)| {
            let nth = entries(acl).iter().position(|[tag, ..]| *tag == wanted)?;
            Some((HEAD_BYTES + 8 * nth + 2, shift))
        })
}

/// The nine permission bits of a file with this ACL.
pub(super) fn permissions(acl: &[u8]) -> u32 {
    mode_entries(acl)
        .map(|(at, shift)| u32::from(acl[at] & 7) << shift)
        .sum()
}

/// The ACL after a `chmod`.
pub(super) fn with_mode(acl: &[u8], mode: u32) -> Vec<u8> {
    let mut changed = acl.to_vec();
    for (at, shift) in mode_entries(acl) {
        changed[at] = (mode >> shift & 7) as u8;
    }
    changed
}

/// The widest mode that grants nobody more than the ACL does.
///
/// With an ACL the mode shows its mask in place of the group's rights. And a user or group that the ACL names may have fewer rights than
/// the class into which it falls without the ACL.
pub(super) fn narrowed(mode: u32, acl: &[u8]) -> u32 {
    let mask = mode >> 3 & 7;
    let mut group = mask;
    let mut others = mode & 7;
    for [tag, _, rights, ..] in entries(acl) {
        let rights = u32::from(*rights) & mask;
        if [NAMED_USER, GROUP].contains(tag) {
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
