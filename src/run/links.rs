//! Finds the symbolic links through which a program would write outside its directory. The cluster would not get those writes.

use std::{
    ffi::OsString,
    io,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

use crate::env::fs;

/// The kernel follows no more links in one path.
const LINKS_MAX: usize = 40;
/// The files below these belong to the system's packages. A virtual environment of Python has links to them.
const INSTALLED: [&str; 6] = [
    "/usr/bin",
    "/usr/lib",
    "/usr/lib64",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/share",
];

/// The links at or below these names in `top` that lead outside it, sorted, each with the place to which it leads. `top` has no links.
pub(super) fn leading_out(top: &Path, names: &[OsString]) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let mut left: Vec<_> = names.iter().map(|name| top.join(name)).collect();
    let mut links = Vec::new();
    while let Some(path) = left.pop() {
        let found = fs::symlink_metadata(&path)?;
        if found.is_dir() {
            left.extend(fs::list_dir(&path)?.iter().map(|name| path.join(name)));
        } else if found.is_symlink()
            && let Some(target) = resolve(&path, |_| true)
            && !target.starts_with(top)
            && may_hold_data(&target)
        {
            links.push((path, target));
        }
    }
    links.sort();
    Ok(links)
}

/// The directory outside the mount `top` to which a new link would lead. `path` is the link's directory joined with its target.
///
/// Only directories count, because programs make harmless links to sockets, programs and names that never exist.
pub(super) fn outside_directory(top: &Path, path: &Path) -> Option<PathBuf> {
    // IMPORTANT: the caller serves the mount, so a look into it would wait for ever.
    let target = resolve(path, |it| !it.starts_with(top))?;
    let is_installed = INSTALLED.iter().any(|it| target.starts_with(it));
    (!target.starts_with(top) && !is_installed && target.is_dir()).then_some(target)
}

/// Where an absolute path leads, even if nothing is there yet. `None` for a loop, and for a descriptor such as `/dev/stdout`.
fn resolve(path: &Path, may_read: impl Fn(&Path) -> bool) -> Option<PathBuf> {
    let parts = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let (mut resolved, mut left, mut links) = (PathBuf::new(), parts(path), 0);
    while let Some(part) = left.pop() {
        if part == ".." {
            resolved.pop();
        } else if may_read(&resolved.join(&part))
            && let Ok(target) = fs::read_link(&resolved.join(&part))
        {
            links += 1;
            let is_descriptor =
                resolved == Path::new("/proc") && left.last().is_some_and(|it| it == "fd");
            if links > LINKS_MAX || is_descriptor {
                return None;
            }
            left.extend(parts(&target));
        } else {
            resolved.push(part);
        }
    }
    Some(resolved)
}

/// True if nothing is there, because the program may create it.
fn may_hold_data(path: &Path) -> bool {
    let Ok(kind) = fs::metadata(path).map(|it| it.file_type()) else {
        return true;
    };
    let is_installed = kind.is_file() && INSTALLED.iter().any(|it| path.starts_with(it));
    !(is_installed || kind.is_char_device() || kind.is_socket() || kind.is_fifo())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_counts_if_data_written_through_it_would_stay_outside() {
        let dir = tempfile::tempdir().unwrap();
        let outside = fs::canonicalize(dir.path()).unwrap();
        let top = outside.join("top");
        fs::create_dir_all(&top.join("below")).unwrap();
        let own = format!("{}/below/missing", top.display());
        let rows = [
            ("directory", outside.to_str().unwrap(), true),
            ("below/missing_outside", "../../missing/wal", true),
            ("through_another", "directory/wal", true),
            ("parent_of_a_target", "below/up/..", true),
            ("below/up", "..", false),
            ("absolute_inside", &own, false),
            ("out_and_back", "../top/below", false),
            ("loop", "loop", false),
            ("null", "/dev/null", false),
            ("stdout", "/dev/stdout", false),
            ("program", "/usr/bin/env", false),
        ];
        for (name, target, _) in rows {
            std::os::unix::fs::symlink(target, top.join(name)).unwrap();
        }
        let found = leading_out(&top, &fs::list_dir(&top).unwrap()).unwrap();
        for (name, _, counts) in rows {
            let is_found = found.iter().any(|(link, _)| *link == top.join(name));
            assert_eq!(is_found, counts, "{name}");
        }
    }
}
