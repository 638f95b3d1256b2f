//! Where the bytes of a chunk are in a segment.

use bytes::Bytes;

use crate::{codec::CodecError, rules::value};

/// A [`value::Place`], possibly of a chunk that was cut while it could not be read.
///
/// The shorter chunk has no checksum of its own then. It is kept all the same, because the disk may
/// work again, and no other copy may exist. The next snapshot that can read the chunk moves it, and
/// so gives it an ordinary place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) bytes: u32,
    /// The checksum also covers so many bytes after the chunk.
    pub(super) cut_bytes: u32,
    pub(super) crc32c: u32,
}

impl Place {
    /// The end of the bytes that the checksum covers.
    pub(super) fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.bytes) + u64::from(self.cut_bytes)
    }

    /// The place of the chunk's first bytes.
    pub(super) fn cut_to(self, bytes: u64) -> Self {
        let bytes = u32::try_from(bytes).map_or(self.bytes, |it| it.min(self.bytes));
        let cut_bytes = self.cut_bytes + (self.bytes - bytes);
        Self {
            bytes,
            cut_bytes,
            ..self
        }
    }

    /// A cut place is a frame around `cut_bytes` (little-endian) and the ordinary value. Releases
    /// before 0.5.0 take that for a damaged chunk.
    pub(super) fn encode(&self) -> Vec<u8> {
        let Self {
            segment,
            offset,
            bytes,
            cut_bytes,
            crc32c,
        } = *self;
        let ordinary = value::Place {
            segment,
            offset,
            bytes,
            crc32c,
        }
        .encode();
        match cut_bytes {
            0 => ordinary,
            _ => value::seal(&[&cut_bytes.to_le_bytes()[..], &ordinary].concat()),
        }
    }

    pub(super) fn decode(raw: &[u8]) -> Result<Self, CodecError> {
        let (ordinary, cut_bytes) = match value::Place::decode(Bytes::copy_from_slice(raw)) {
            Ok(ordinary) => (ordinary, 0),
            Err(error) => {
                let body = value::open("place of a chunk", Bytes::copy_from_slice(raw))?;
                let cut_bytes = u32::from_le_bytes(*body.first_chunk().ok_or(error)?);
                (value::Place::decode(body.slice(4..))?, cut_bytes)
            }
        };
        let value::Place {
            segment,
            offset,
            bytes,
            crc32c,
        } = ordinary;
        Ok(Self {
            segment,
            offset,
            bytes,
            cut_bytes,
            crc32c,
        })
    }
}
