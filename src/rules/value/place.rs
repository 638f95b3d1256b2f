//! Where a chunk's bytes are, if they were left in the Raft log.

use bytes::{Buf, Bytes};

use super::{CodecError, open, seal};

/// The bytes of a chunk in a segment of the log. The segment is identified by its random number, which is the same on every
/// member.
///
/// ```text
/// segment u64 | offset u32 | bytes u32 | crc32c u32, all little-endian, in a frame
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    /// The segment.
    pub segment: u64,
    /// Offset of the first byte in the segment.
    pub offset: u32,
    /// Number of bytes.
    pub bytes: u32,
    /// Their checksum.
    pub crc32c: u32,
}

impl Place {
    /// A sealed value.
    #[must_use]
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = [0; 20];
        let parts = [self.offset, self.bytes, self.crc32c];
        let parts = parts.iter().flat_map(|part| part.to_le_bytes());
        let all = self.segment.to_le_bytes().into_iter().chain(parts);
        for (to, from) in body.iter_mut().zip(all) {
            *to = from;
        }
        seal(&body)
    }

    /// Reads it back.
    ///
    /// # Errors
    /// When it is damaged.
    pub(crate) fn decode(raw: Bytes) -> Result<Self, CodecError> {
        const WHAT: &str = "place of a chunk";
        let mut body = open(WHAT, raw)?;
        if body.len() != 20 {
            return Err(CodecError::damaged(WHAT, format!("{} bytes", body.len())));
        }
        Ok(Self {
            segment: body.get_u64_le(),
            offset: body.get_u32_le(),
            bytes: body.get_u32_le(),
            crc32c: body.get_u32_le(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_comes_back_or_is_damaged() {
        let place = Place {
            segment: u64::MAX - 7,
            offset: 4096,
            bytes: 65_536,
            crc32c: 77,
        };
        let raw = place.encode();
        assert_eq!(Place::decode(raw.clone().into()).ok(), Some(place));
        for at in 0..raw.len() {
            let flipped = raw.iter().enumerate();
            let flipped = flipped.map(|(nth, byte)| byte ^ u8::from(nth == at));
            let bad: Vec<_> = flipped.collect();
            assert!(Place::decode(bad.into()).is_err(), "byte {at}");
        }
        assert!(Place::decode(seal(b"short").into()).is_err());
    }
}
