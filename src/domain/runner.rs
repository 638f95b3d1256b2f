//! The id and the name of a runner, which is one `dos-cluster run` process.

/// The first 24 bits in the id of a runner. Servers of 0.7.0 refuse a lease without them.
const MARK: u64 = 0xD0_5A_77;
const RANDOM_BITS: u32 = 40;

/// An id for a runner of this release.
pub(crate) fn marked_id(random: u64) -> u64 {
    MARK << RANDOM_BITS | random >> (u64::BITS - RANDOM_BITS)
}

/// The host in the name of a runner, which also has its process.
pub(crate) fn host_of(runner: &str) -> &str {
    runner.split(" (").next().unwrap_or(runner)
}
