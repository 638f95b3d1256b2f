//! Compares the lengths of a copy's files with those that its records have given them.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt, path::Path};

use crate::{
    client::{
        local_journal::{MadeFiles, Scan},
        volume::format::FORMAT_FILE,
    },
    env::fs,
};

/// The damage of a file that has this length, or is missing.
pub(crate) fn damage(made: &MadeFiles, path: &[u8], length: Option<u64>) -> Option<String> {
    match made.least_length(path) {
        Some(expected) => compare(path, length, expected, is_exact(made)),
        // Opening a file creates it without a record.
        None => compare(path, length.or(Some(0)), 0, is_exact(made)),
    }
}

/// The same for a file that may be longer.
pub(crate) fn shortness(path: &[u8], length: Option<u64>, least: u64) -> Option<String> {
    compare(path, length, least, false)
}

pub(crate) fn find_one(directory: &Path, made: &MadeFiles, path: &[u8]) -> Option<String> {
    damage(made, path, length_of(directory, path))
}

/// Finds damage among all files but a `skipped` one. That blocks, so it is left to the caller.
pub(crate) fn finder(
    made: &MadeFiles,
    skipped: Option<&[u8]>,
) -> impl FnOnce(&Path) -> Option<String> + use<> {
    let (mut lengths, is_exact) = (made.lengths(), is_exact(made));
    lengths.retain(|(path, _)| Some(&**path) != skipped);
    move |directory| {
        let mut all = lengths.into_iter();
        all.find_map(|(path, expected)| {
            compare(&path, length_of(directory, &path), expected, is_exact)
        })
    }
}

/// Says so if the file of a journal's last record is missing or short: applying that record again would hide it.
pub(crate) fn find_last_missing(directory: &Path, scan: &Scan) -> Option<String> {
    let path = scan.last.as_ref()?.1.op.path();
    scan.made.least_length(path)?;
    shortness(path, length_of(directory, path), scan.last_length)
}

/// Release 0.1.0 listed files without their lengths. Then only the later records bound those.
fn is_exact(made: &MadeFiles) -> bool {
    made.least_length(FORMAT_FILE.as_bytes()) > Some(0)
}

fn length_of(directory: &Path, path: &[u8]) -> Option<u64> {
    let found = fs::metadata(directory.join(OsStr::from_bytes(path))).ok();
    found.filter(|it| it.is_file()).map(|it| it.len())
}

fn compare(path: &[u8], length: Option<u64>, expected: u64, is_exact: bool) -> Option<String> {
    let path = path.escape_ascii();
    match length {
        None => Some(format!("its file {path} is missing")),
        Some(length) => (length < expected || is_exact && length > expected)
            .then(|| format!("its file {path} has {length} bytes, and must have {expected}")),
    }
}
