//! What 55a07e0 offered, held against what is built now.

#![expect(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests: a failure is a panic, and nothing is simulated"
)]

mod archive;
mod commands;
mod crashed;
mod data;
mod interfaces;
mod kinds;
mod old_hosts;
mod settings;
mod stopped;
mod upgrade;

/// Whether `make record-release` runs the tests. They then rewrite their files in `data`.
fn is_recording() -> bool {
    std::env::var_os("DOS_TEST_RECORD").is_some()
}

fn data_file(name: &str) -> std::path::PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "data", name].iter().collect()
}
