//! Random histories against a naive model, and the checkpoints of legacy workers. Each command has its own tests in its file.

mod history;
mod legacy_checkpoints;
mod legacy_membership;
mod line;
mod model;
mod random;
mod runs;
mod steps;
pub(in crate::rules) mod store;

use bytes::Bytes;

use super::*;
use crate::rules::bench::*;

#[test]
fn the_hash_tells_histories_apart() {
    let hash_of = |entries: &[(u64, u32)]| {
        let mut state = State::default();
        for (log_index, digest) in entries {
            let _ = state.execute(*log_index, *digest, &Command::AllocateNode, &mut Vec::new());
        }
        state.counters().hash
    };
    let first = hash_of(&[(1, 7), (2, 8)]);
    assert_eq!(first, hash_of(&[(1, 7), (2, 8)]));
    for other in [
        &[(1, 8), (2, 7)],
        &[(2, 8), (1, 7)],
        &[(1, 7), (2, 9)],
        &[(1, 7), (3, 8)],
    ] {
        assert_ne!(first, hash_of(other));
    }
}
