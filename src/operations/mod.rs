//! Changes of a cluster that take several steps. Each has a command of its own, and is also a part of the work through [ssh](crate::ssh).

mod admit;
mod switchover;

pub(crate) use admit::admit;
pub(crate) use switchover::Switchover;
