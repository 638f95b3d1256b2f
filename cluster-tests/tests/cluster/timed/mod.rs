//! The tests with deadlines that a busy machine could miss. `.config/nextest.toml` runs them
//! one at a time, and only the simulation runs beside them, with the CPU time that they leave idle.

mod handovers;
mod legacy_elections;
mod legacy_hostile;
mod legacy_streams;
mod legacy_vanished;
mod no_quorum;
