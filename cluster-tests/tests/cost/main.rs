//! What an append costs, counted and not timed, so that it is the same everywhere: allocations, and bytes allocated, from the
//! command to the store. The bounds leave room for half as much again; a step that copies or allocates twice fails.
#![expect(clippy::unwrap_used, reason = "a test: a failure is a panic")]

use dos_cluster::internals::storage::state;
use dos_cluster_tests::appends::Appends;

const BATCHES: u32 = 50;
const APPENDS: u32 = 64;

/// Allocations, and bytes allocated, of one append: encoded, decoded, applied, and handed to the store.
fn cost(payload_bytes: usize) -> (f64, f64) {
    let dir = tempfile::tempdir().unwrap();
    let store = state::open(&dir.path().join("state"), 64 << 20).unwrap();
    let mut appends = Appends::new(16, payload_bytes);
    let mut run = || {
        let batch = appends.batch(APPENDS as usize);
        let encoded = Appends::encode(batch);
        store.write(appends.apply_encoded(encoded)).unwrap();
    };
    run(); // what is made once is not counted
    let counted = allocation_counter::measure(|| (0..BATCHES).for_each(|_| run()));
    let appends = f64::from(BATCHES * APPENDS);
    let per_append = |total: u64| f64::from(u32::try_from(total).unwrap()) / appends;
    (
        per_append(counted.count_total),
        per_append(counted.bytes_total),
    )
}

#[test]
fn a_small_append_needs_few_allocations() {
    let (allocations, bytes) = cost(128);
    println!("{allocations:.2} allocations and {bytes:.0} bytes for an append of 128 bytes");
    assert!(allocations < SMALL_ALLOCATIONS_MAX, "{allocations:.2}");
    assert!(bytes < SMALL_BYTES_MAX, "{bytes:.0}");
}

#[test]
fn a_large_append_is_copied_no_more_often_than_it_must_be() {
    let payload = 64 << 10;
    let (_, bytes) = cost(payload);
    let copies = bytes / f64::from(u32::try_from(payload).unwrap());
    println!("{copies:.2} copies of an append of {payload} bytes");
    assert!(copies < COPIES_MAX, "{copies:.2}");
}

/// Measured: 2.2.
const SMALL_ALLOCATIONS_MAX: f64 = 3.5;
/// Measured: 900.
const SMALL_BYTES_MAX: f64 = 1_400.0;
/// Measured: 2.0. One into the log entry, one into the value of the store.
const COPIES_MAX: f64 = 2.6;
