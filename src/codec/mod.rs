//! Converts between types and bytes on disk or on the wire. Pure: no I/O, and no length field is ever trusted.

mod checked;
pub mod evlog;
pub(crate) mod incremental;
pub mod legacy;
pub mod ops;
#[cfg(test)]
mod testing;
pub(crate) mod volume;
pub(crate) mod wire;

pub(crate) use checked::CheckedBytes;

pub(crate) use crate::domain::wire::CodecError;
