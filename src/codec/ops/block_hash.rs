//! The hash by which a resync compares a block of a file with the cluster's.

use ring::digest::{SHA256, digest};

use crate::pb::BlockHash;

/// A host fetches so much for one wrong byte.
pub(crate) const HASHED_BYTES_MAX: usize = 64 << 10;

pub(crate) fn hash(data: &[u8]) -> BlockHash {
    BlockHash {
        length: u32::try_from(data.len()).expect("a block is short"),
        sha256: digest(&SHA256, data)
            .as_ref()
            .iter()
            .take(16)
            .copied()
            .collect(),
    }
}
