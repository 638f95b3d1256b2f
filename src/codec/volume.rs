//! The part of a volume's format that servers read too. The whole format is in `client::volume::format`.

use bytes::Buf;

/// Has the content of each inode.
pub(crate) const DATA_DIR: &str = "data";
/// The distance between two slots in the table of names.
pub(crate) const NAME_SLOT_BYTES: usize = 512;
/// Most slots of a table.
pub(crate) const SLOTS_MAX: usize = 1 << 24;

/// The inode whose content is in this file of a volume.
pub(crate) fn inode_of(path: &str) -> Option<usize> {
    path.strip_prefix(DATA_DIR)?.strip_prefix('/')?.parse().ok()
}

/// The body of a slot; `None` if it does not match its checksum. That of a free slot is empty.
pub(crate) fn slot_body(mut slot: &[u8]) -> Option<&[u8]> {
    let (checksum, length) = (slot.try_get_u32().ok()?, slot.try_get_u16().ok()?);
    slot.get(..length.into())
        .filter(|body| crc32c::crc32c(body) == checksum)
}

/// The body of a slot in the table of names.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NameFields<'a> {
    pub(crate) parent: usize,
    pub(crate) inode: usize,
    pub(crate) sequence: u64,
    pub(crate) name: &'a [u8],
}

impl<'a> NameFields<'a> {
    pub(crate) fn decode(mut body: &'a [u8]) -> Option<Self> {
        Some(Self {
            parent: body.try_get_u64().ok()?.try_into().ok()?,
            inode: body.try_get_u64().ok()?.try_into().ok()?,
            sequence: body.try_get_u64().ok()?,
            name: body,
        })
    }
}
