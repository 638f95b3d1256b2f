//! Finds what is mounted at or below a directory: a mount point cannot be renamed, and what is mounted must not be removed with the
//! directory around it.

use std::{
    ffi::OsString,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use crate::{domain::WorkerRef, env::fs};

/// How the sources of the mounts of `run` begin.
pub(crate) const RUN_SOURCE: &str = "dos-cluster:";

/// The name under which `mount` and `df` show the mount of a worker of `run`.
pub(crate) fn source_of(worker: &WorkerRef) -> String {
    let plain = worker
        .to_string()
        .replace(|c: char| !c.is_alphanumeric() && !"/-.".contains(c), "_");
    format!("{RUN_SOURCE}{plain}")
}

/// A line of the kernel's table of mounts, `mountinfo`.
#[derive(Debug)]
pub struct MountEntry {
    /// `MAJOR:MINOR`.
    pub device: String,
    /// Where it is mounted.
    pub point: PathBuf,
    /// Whether this mount is read-only. Its file system may be writable elsewhere.
    pub is_read_only: bool,
    /// The type of its file system.
    pub kind: String,
    /// What is mounted.
    pub source: String,
    options: String,
}

impl MountEntry {
    /// Parses a table, in which the topmost mount of a place comes last. A path need not be UTF-8.
    #[must_use]
    pub fn all_in(table: &[u8]) -> Vec<Self> {
        table
            .split(|it| *it == b'\n')
            .filter_map(Self::parse)
            .collect()
    }

    fn parse(line: &[u8]) -> Option<Self> {
        let fields: Vec<_> = line.split(|it| *it == b' ').collect();
        let text = |at: usize| Some(String::from_utf8_lossy(fields.get(at)?).into_owned());
        let dash = fields.iter().position(|it| *it == b"-")?;
        Some(Self {
            device: text(2)?,
            point: unescaped(fields.get(4)?),
            is_read_only: fields.get(5)?.starts_with(b"ro"),
            kind: text(dash + 1)?,
            source: text(dash + 2)?,
            options: text(dash + 3)?,
        })
    }
}

/// This process's mounts. None where the system does not list them.
fn all() -> impl DoubleEndedIterator<Item = MountEntry> {
    MountEntry::all_in(&fs::read(Path::new("/proc/self/mountinfo")).unwrap_or_default()).into_iter()
}

/// The mount points at or below a directory, given without links.
pub(in crate::client) fn at_or_below(directory: &Path) -> Vec<PathBuf> {
    let is_there = |point: &PathBuf| fs::exists(point).unwrap_or(true); // not hidden by a later mount
    let inside = all()
        .map(|it| it.point)
        .filter(|it| it.starts_with(directory));
    inside.filter(is_there).collect()
}

/// The source of the topmost mount at a directory, given without links.
pub(crate) fn source_at(directory: &Path) -> Option<String> {
    mount_at(directory).map(|it| it.source)
}

/// The places at which a source is mounted.
pub(crate) fn points_of(source: &str) -> Vec<PathBuf> {
    all()
        .filter(|it| it.source == source)
        .map(|it| it.point)
        .collect()
}

/// The user whose `run` has mounted a directory, given without links.
pub(crate) fn user_of_run_at(directory: &Path) -> Option<u32> {
    let mount = mount_at(directory).filter(|it| it.source.starts_with(RUN_SOURCE))?;
    mount
        .options
        .split(',')
        .find_map(|it| it.strip_prefix("user_id=")?.parse().ok())
}

fn mount_at(directory: &Path) -> Option<MountEntry> {
    all().rfind(|it| it.point == directory)
}

/// Blanks and backslashes are written as three octal digits behind a backslash.
fn unescaped(field: &[u8]) -> PathBuf {
    let (mut bytes, mut rest) = (Vec::new(), field);
    while let Some((first, behind)) = rest.split_first() {
        let digits = behind.get(..3).filter(|_| *first == b'\\');
        let code = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        match code.and_then(|code| u8::from_str_radix(code, 8).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = behind.get(3..).unwrap_or_default();
            }
            None => {
                bytes.push(*first);
                rest = behind;
            }
        }
    }
    PathBuf::from(OsString::from_vec(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_listed_by_their_names() {
        assert!(at_or_below(Path::new("/proc")).contains(&"/proc".into()));
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(at_or_below(dir.path()), Vec::<PathBuf>::new());
        for (field, path) in [
            ("/a\\040b", "/a b"),
            ("/a\\134040", "/a\\040"),
            ("/a\\0", "/a\\0"),
        ] {
            assert_eq!(unescaped(field.as_bytes()), Path::new(path));
        }
    }
}
