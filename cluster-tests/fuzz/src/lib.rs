//! What must hold for any bytes: one module for each fuzz target, each with one `check`.
//!
//! ```text
//! legacy     requests of old workers: frames, commands, numbers, replies, listings
//! ops        records of an ops journal
//! event_log  entries of an event log
//! scan       what a scan finds in either, against the readers
//! archive    names, headers and compressed content of an archive's objects
//! input      how a fuzzer's input is cut into slices
//! memory     what a reader holds, measured at the allocator
//! ```
//!
//! No panic is the least of it: slices must make no difference, what is read must be written back the same, and nothing
//! may hold more than was pushed. The corpus of a target is packed in `corpus/TARGET.tar.gz`: what the legacy
//! protocol's test vectors say, and what fuzzing found, minimised (`make corpus`).

pub mod archive;
pub mod event_log;
pub mod input;
pub mod legacy;
pub mod memory;
pub mod ops;
pub mod scan;

// `archive` includes a file of the library, which names this module.
use dos_cluster::pb;

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    fn replay(target: &str, check: fn(&[u8])) {
        let dir = tempfile::tempdir().unwrap();
        let archive = format!("{}/corpus/{target}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let mut tar = Command::new("tar");
        tar.args(["-xzf", &archive, "-C"]).arg(dir.path());
        assert!(tar.status().unwrap().success(), "cannot unpack {archive}");
        let inputs: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
        assert!(!inputs.is_empty(), "{archive} is empty");
        for input in inputs {
            let input = input.unwrap();
            println!("{target}: {}", input.file_name().display());
            check(&fs::read(input.path()).unwrap());
        }
    }

    /// This is one test for all targets, because `memory` counts the allocations of the whole process.
    #[test]
    fn every_input_of_the_corpus_passes() {
        replay("legacy", super::legacy::check);
        replay("ops", super::ops::check);
        replay("event_log", super::event_log::check);
        replay("scan", super::scan::check);
        replay("archive", super::archive::check);
    }
}
