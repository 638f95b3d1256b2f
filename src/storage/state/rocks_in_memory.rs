//! The files of `rocks/` over the simulation's engine, so that its tests need no second build of the crate without RocksDB.

#![expect(
    clippy::duplicate_mod,
    dead_code,
    unreachable_pub,
    reason = "a second instance of these modules, which only their tests use"
)]

#[path = "rocks/blob_files.rs"]
mod blob_files;
#[path = "rocks/cursor.rs"]
mod cursor;
#[path = "rocks/database.rs"]
mod database;
#[path = "rocks/drain.rs"]
mod drain;
#[path = "rocks/engine_memory.rs"]
mod engine;
#[path = "rocks/errors.rs"]
mod errors;
#[path = "rocks/garbage.rs"]
mod garbage;
#[path = "rocks/layout.rs"]
mod layout;
#[path = "rocks/place.rs"]
mod place;
#[path = "rocks/repair.rs"]
mod repair;
#[path = "rocks/segments.rs"]
mod segments;
#[path = "rocks/spans.rs"]
mod spans;
#[path = "rocks/store.rs"]
mod store;
#[path = "rocks/usage.rs"]
mod usage;
#[path = "rocks/walk.rs"]
mod walk;
#[path = "rocks/waste.rs"]
mod waste;

pub(super) use self::store::{RocksOptions, RocksStore};
