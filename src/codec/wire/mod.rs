//! Converts between domain types and wire messages. Anything from outside is checked here, once: names, kinds, missing fields.
#![deny(clippy::indexing_slicing)]

mod detail;
pub(crate) mod metadata;
mod stat;

pub(crate) use detail::{CLUSTER_HEADER, ErrorCode, unavailable};
pub(crate) use detail::{attach_detail, detail_of};

pub(crate) use crate::domain::wire::{endpoints::*, names::*};
