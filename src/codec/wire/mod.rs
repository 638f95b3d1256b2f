//! Converts between domain types and wire messages. Anything from outside is checked here, once: names, kinds, missing fields.
#![deny(clippy::indexing_slicing)]

mod detail;
pub(crate) mod metadata;
mod stat;
#[cfg(test)]
pub(super) mod testing;
#[cfg(test)]
mod tests;

pub(crate) use detail::{CLUSTER_HEADER, ErrorCode, unavailable};
pub use detail::{attach_detail, detail_of};

pub use crate::domain::commands::{
    answers_from_pb, answers_to_pb, decode_command, encode_command, outcome_from_pb, outcome_to_pb,
};
pub use crate::domain::wire::{endpoints::*, names::*};
