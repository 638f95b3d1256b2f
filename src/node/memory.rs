//! Divides the memory that a node may use among what can grow: appends under way, the newest part of the log, and the state store.
//! Together they take half of it. The rest is for connections, for what the state needs to be at hand, and for the allocator.

use super::NodeConfig;
use crate::env::limits;

const MIB: u64 = 1 << 20;

/// How much memory each part may take, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemoryBudget {
    /// Payloads of appends that are not durable yet.
    pub(super) appends: usize,
    /// Durable entries of the log that followers and the state store may still need.
    pub(super) log: usize,
    /// The state store's caches.
    pub(super) state: usize,
    /// The list of what one call of `ReadFiles` reads next. Only volumes with very many files or
    /// writes fill it.
    pub(super) file_read: usize,
}

impl MemoryBudget {
    /// By the settings; if they set no limit, by the system's.
    pub(super) fn of(config: &NodeConfig) -> Self {
        let memory = config.memory_bytes.unwrap_or_else(limits::memory_bytes);
        let part = |one_in: u64, least: u64, most: u64| {
            let bytes = (memory / one_in).clamp(least, most.max(least));
            usize::try_from(bytes).unwrap_or(usize::MAX)
        };
        Self {
            // A payload keeps the buffer that it was received in, which is up to twice as large.
            appends: part(16, 8 * MIB, 64 * MIB),
            log: part(8, 8 * MIB, 64 * MIB),
            state: part(4, 8 * MIB, config.state_memory_bytes),
            file_read: part(32, 8 * MIB, 32 * MIB),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(memory: u64) -> MemoryBudget {
        MemoryBudget::of(&NodeConfig {
            memory_bytes: Some(memory),
            ..NodeConfig::default()
        })
    }

    #[test]
    fn a_small_node_uses_half_of_its_memory_and_a_large_one_no_more_than_it_needs() {
        let small = of(256 * MIB);
        // What waits to be appended counts twice, with its buffer.
        let sum = 2 * small.appends + small.log + small.state;
        assert_eq!(sum as u64, 128 * MIB);
        assert_eq!(of(1 << 40), of(1 << 30));
    }
}
