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

/// The mount points at or below a directory, given without links. None where the system does not list them.
pub(in crate::client) fn at_or_below(directory: &Path) -> Vec<PathBuf> {
    let listed = fs::read(Path::new("/proc/self/mountinfo")).unwrap_or_default();
    let lines = listed.split(|byte| *byte == b'\n');
    let points = lines.filter_map(|line| Some(unescaped(line.split(|byte| *byte == b' ').nth(4)?)));
    let is_there = |point: &PathBuf| fs::exists(point).unwrap_or(true); // not hidden by a later mount
    let inside = points.filter(|point| point.starts_with(directory));
    inside.filter(is_there).collect()
}

/// The source of the topmost mount at a directory, given without links.
pub(crate) fn source_at(directory: &Path) -> Option<String> {
    mount_at(directory).map(|(source, _)| source)
}

/// The places at which a source is mounted.
pub(crate) fn points_of(source: &str) -> Vec<PathBuf> {
    let listed = fs::read(Path::new("/proc/self/mountinfo")).unwrap_or_default();
    let points = listed.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        let point = fields.nth(4)?;
        let found = fields.skip_while(|field| *field != b"-").nth(2)?;
        (found == source.as_bytes()).then(|| unescaped(point))
    });
    points.collect()
}

/// The user whose `run` has mounted a directory, given without links.
pub(crate) fn user_of_run_at(directory: &Path) -> Option<u32> {
    let (_, options) = mount_at(directory).filter(|(source, _)| source.starts_with(RUN_SOURCE))?;
    options
        .split(',')
        .find_map(|it| it.strip_prefix("user_id=")?.parse().ok())
}

/// The source, and the options of the file system.
fn mount_at(directory: &Path) -> Option<(String, String)> {
    let listed = fs::read(Path::new("/proc/self/mountinfo")).ok()?;
    listed.rsplit(|byte| *byte == b'\n').find_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        fields
            .nth(4)
            .filter(|point| unescaped(point) == directory)?;
        let mut rest = fields
            .skip_while(|field| *field != b"-")
            .map(|it| String::from_utf8_lossy(it).into_owned());
        Some((rest.nth(2)?, rest.next()?))
    })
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
