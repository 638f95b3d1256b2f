//! The append path: admission, one batcher per node, and the way to the leader.
//!
//! ```text
//! stream --admission--> queue --batcher--> leads here?  -> Raft
//!                                          else         -> forwarder -> the leader's Raft
//! ```
//! Group commit without timers: while batches are under way, new appends gather in the queue and leave as one batch. Order is
//! kept from the queue to the log. The deterministic core checks each append again: if a batch is lost on the way, the later
//! appends of its streams no longer start at the tail and are refused, so a journal never gets a hole.

mod admission;
mod batcher;
mod elsewhere;
mod forwarder;
mod origins;
mod pacer;
mod room;
mod stream;
mod writers;

pub(super) use admission::Admission;
pub(super) use batcher::AppendQueue;
pub(super) use elsewhere::StreamsElsewhere;
pub(super) use origins::{Origin, Origins};
pub(super) use room::{Room, bytes_awaiting, slowdown};
pub(super) use stream::serve;
pub(super) use writers::OpenWriters;
