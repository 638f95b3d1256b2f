//! Bytes with a checksum that is computed once and travels with them.

use std::{fmt, ops::Deref};

use bytes::Bytes;

use super::CodecError;

/// Bytes with their CRC-32C. Cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct CheckedBytes {
    bytes: Bytes,
    crc32c: u32,
}

impl CheckedBytes {
    /// Computes the checksum of new bytes, or of bytes that something else has just verified.
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        let crc32c = crc32c::crc32c(&bytes);
        Self { bytes, crc32c }
    }

    /// Checks bytes that came with a checksum.
    ///
    /// # Errors
    /// When it does not match.
    pub fn verified(bytes: Bytes, crc32c: u32) -> Result<Self, CodecError> {
        let here = Self::new(bytes);
        if here.crc32c == crc32c {
            Ok(here)
        } else {
            let why = "it does not match its checksum: it was corrupted in transit";
            Err(CodecError::damaged("payload", why))
        }
    }

    /// Their checksum.
    #[must_use]
    pub fn crc32c(&self) -> u32 {
        self.crc32c
    }

    /// Drops the checksum.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }
}

impl fmt::Debug for CheckedBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.bytes.len())
    }
}

impl Deref for CheckedBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<T: Into<Bytes>> From<T> for CheckedBytes {
    fn from(bytes: T) -> Self {
        Self::new(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_do_not_match_their_checksum_are_refused() {
        let sent = CheckedBytes::from("payload");
        let came = CheckedBytes::verified(Bytes::from("payload"), sent.crc32c());
        assert_eq!(came.ok(), Some(sent.clone()));
        assert!(CheckedBytes::verified(Bytes::from("paylaod"), sent.crc32c()).is_err());
    }
}
