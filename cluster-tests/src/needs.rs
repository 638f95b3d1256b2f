//! What a test needs of the machine, and how it reports that it cannot run.

use std::{fs::File, io::Write};

/// Why a test may be skipped. CI looks for each of these itself (`.ci/runner/needs.py`), and fails if the machine has it.
#[derive(Debug, Clone, Copy)]
pub enum Need {
    /// Namespaces, mounts, and other users' files.
    Root,
    /// Access to `/dev/fuse`.
    Fuse,
    /// A server from conda-forge.
    Micromamba,
    /// Something that the Makefile installs or arranges on every machine.
    Make,
}

/// Reports that this test, or a part of it, cannot run here. It then counts as skipped.
pub fn skip(need: Need, why: &str) {
    let thread = std::thread::current();
    let test = std::env::var("NEXTEST_TEST_NAME");
    let test = test.as_deref().ok().or(thread.name()).unwrap();
    let need = format!("{need:?}").to_lowercase();
    let line = format!(
        "skipped: {test}: needs {need}: {}\n",
        why.replace('\n', " ")
    );
    let written = match std::env::var_os("DOS_TEST_SKIPS") {
        Some(path) => File::options()
            .append(true)
            .open(path)
            .unwrap()
            .write_all(line.as_bytes()),
        // `cargo test` would hide a `println!`.
        None => std::io::stderr().write_all(line.as_bytes()),
    };
    written.unwrap();
}

/// Whether this user may use FUSE; skips the test if not.
#[must_use]
pub fn has_fuse() -> bool {
    let device = File::options().read(true).write(true).open("/dev/fuse");
    device
        .inspect_err(|error| skip(Need::Fuse, &format!("/dev/fuse: {error}")))
        .is_ok()
}

/// Whether a server from conda-forge is installed; skips the test if not.
#[must_use]
pub fn has_server(program: &str) -> bool {
    let servers = std::env::var_os("DOS_TEST_SERVERS");
    let is_there = servers.is_some_and(|dir| std::path::Path::new(&dir).join(program).exists());
    if !is_there {
        skip(
            Need::Micromamba,
            &format!("there is no {program}; `make programs` installs it"),
        );
    }
    is_there
}
