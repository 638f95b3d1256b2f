//! The tests with deadlines that a busy machine could miss. `.config/nextest.toml` runs each of them alone.

mod handovers;
mod legacy_elections;
mod legacy_hostile;
mod legacy_streams;
mod legacy_vanished;
mod no_quorum;
