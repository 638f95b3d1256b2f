//! Converts between types and bytes on disk or on the wire. Pure: no I/O, and no length field is ever trusted.

mod checked;
pub mod evlog;
pub mod incremental;
pub mod legacy;
pub mod ops;
#[cfg(test)]
mod testing;
pub mod wire;

pub use checked::CheckedBytes;

pub use crate::domain::wire::CodecError;
