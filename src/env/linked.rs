//! Files with two names on the simulated disk, which copies a file when it is linked, and so knows nothing of later writes.
//!
//! Here the second name is a symbolic link to the first. When the first is removed, the file stays where it is, with a mark beside it
//! that hides it. Names and marks are as durable as the simulated disk makes them.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io,
    path::{Path, PathBuf},
};

use turmoil::fs::shim::std::fs as disk;

const REMOVED: &str = ".removed";

thread_local! {
    /// First names of files that have ever had a second one. That a crash may have taken the link back does no harm: such a file is
    /// removed instead of being used again.
    static LINKED: RefCell<BTreeSet<PathBuf>> = RefCell::default();
    /// The hard links that were ever made of each file, on any host.
    static HARD_LINKS: RefCell<BTreeMap<PathBuf, BTreeSet<PathBuf>>> = RefCell::default();
}

/// The name that a file was created with.
pub(super) fn first_name(path: &Path) -> PathBuf {
    disk::read_link(path).unwrap_or_else(|_| path.to_owned())
}

pub(super) fn has_other_names(path: &Path) -> bool {
    LINKED.with_borrow(|linked| linked.contains(&first_name(path)))
}

pub(super) fn link_growing(file: &Path, name: &Path) -> io::Result<()> {
    let first = first_name(file);
    disk::symlink(&first, name)?;
    LINKED.with_borrow_mut(|linked| linked.insert(first));
    Ok(())
}

/// Gives a file a second name (a hard link). If it can still be written to, use [`link_growing`].
pub fn hard_link(file: impl AsRef<Path>, name: impl AsRef<Path>) -> io::Result<()> {
    let (file, name) = (file.as_ref(), name.as_ref());
    if first_name(file) == file {
        HARD_LINKS.with_borrow_mut(|all| all.entry(file.into()).or_default().insert(name.into()));
        disk::hard_link(file, name)
    } else {
        link_growing(file, name)
    }
}

/// The simulated disk copies a linked file only when the link becomes durable. A link that is not
/// durable yet would become empty with the file's removal, so this syncs the links first.
fn remove_keeping_links(file: &Path) -> io::Result<()> {
    let links = HARD_LINKS.with_borrow(|all| all.get(file).cloned().unwrap_or_default());
    let links = links.iter().filter(|link| disk::exists(link));
    for dir in links.filter_map(|link| link.parent()) {
        disk::sync_dir(dir)?;
    }
    disk::remove_file(file)
}

/// Removes one name of a file.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    if first_name(path) == path && has_other_names(path) {
        disk::File::create(with_mark(path.as_os_str()))?;
        return Ok(());
    }
    remove_keeping_links(path)
}

/// Removes a directory with all that is in it. What is in it goes durably: the simulated disk would never be done with what was
/// removed from a directory that is gone, and get slower with each.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    for entry in disk::read_dir(path)? {
        let path = entry?.path();
        if disk::metadata(&path)?.is_dir() {
            remove_dir_all(&path)?;
        } else {
            remove_keeping_links(&path)?;
        }
    }
    disk::sync_dir(path)?;
    disk::remove_dir(path)
}

fn with_mark(name: &std::ffi::OsStr) -> OsString {
    let mut name = name.to_owned();
    name.push(REMOVED);
    name
}

/// Leaves removed files out of a directory's sorted names.
pub(super) fn hide_removed(names: &mut Vec<OsString>) {
    let all = names.clone();
    names.retain(|name| {
        let is_mark = name.to_string_lossy().ends_with(REMOVED);
        !is_mark && all.binary_search(&with_mark(name)).is_err()
    });
}
