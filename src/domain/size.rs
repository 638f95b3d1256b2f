//! Sizes as people read them.

use std::fmt;

/// A number of bytes; shown in the units of the flags, as `512 B` or `1.50 GiB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ByteSize(pub u64);

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2}", bytesize::ByteSize(self.0).display().iec())
    }
}
