//! The wire forms of the domain's types. Anything from outside is checked here, once: names, kinds, missing fields. Programs find
//! the functions in `codec::wire`.
#![deny(clippy::indexing_slicing)]

pub(crate) mod endpoints;
mod error;
mod field;
pub(crate) mod names;
mod rejected;

pub(crate) use endpoints::*;
pub(crate) use error::CodecError;
pub(crate) use field::{Field, fields, message};
pub(crate) use names::*;

pub(crate) type Wire<T> = Result<T, CodecError>;

pub(crate) fn required<T>(field: &'static str, value: Option<T>) -> Wire<T> {
    value.ok_or_else(|| CodecError::field(field, "it is missing"))
}
