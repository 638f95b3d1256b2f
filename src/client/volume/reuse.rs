//! Makes the plain files of a job's worker a volume again, without copying them. This undoes an export.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use super::format::{DATA_DIR, JOB_VOLUME, ROOT, TABLE_FILES, Tree, data_path};
use crate::{
    client::ClientError,
    env::{fs, sys::has_no_other_user},
};

/// Links the files of a worker's `directory` into the empty `volume`, and returns their number.
/// Their content is unverified, and may be changed: nobody else can reach them.
pub(in crate::client) fn link_files(directory: &Path, volume: &Path) -> Result<usize, ClientError> {
    let data = volume.join(DATA_DIR);
    fs::create_dir(&data).map_err(|error| ClientError::local("create", data, error))?;
    let tables = directory.join(JOB_VOLUME);
    let Ok(tree) = Tree::load(&tables) else {
        return Ok(0);
    };
    for name in TABLE_FILES {
        link(&[tables.join(name)], &volume.join(name));
    }

    let (mut files, mut left) = (
        BTreeMap::<_, Vec<_>>::new(),
        vec![(ROOT, directory.to_owned())],
    );
    while let Some((parent, above)) = left.pop() {
        for name in tree.children(parent) {
            let path = above.join(OsStr::from_bytes(&name.name));
            if !tree.inode(name.inode).is_some_and(|it| it.is_dir()) {
                files.entry(name.inode).or_default().push(path);
            } else if fs::symlink_metadata(&path).is_ok_and(|it| it.is_dir()) {
                left.push((name.inode, path));
            }
        }
    }
    let is_linked = |(number, names): &(&usize, &Vec<_>)| {
        link(names, &volume.join(data_path(**number))).is_some()
    };
    Ok(files.iter().filter(is_linked).count())
}

/// Links a regular file, unless it has other `names` than these, or is open in any process. Of a
/// symbolic link, the target is copied.
fn link(names: &[PathBuf], to: &Path) -> Option<()> {
    if let Ok(target) = fs::read_link(names.first()?) {
        let file = fs::open_or_create(to).ok()?;
        return fs::write_all_at(&file, target.as_os_str().as_bytes(), 0).ok();
    }

    let look = |path| fs::symlink_metadata(path).ok().filter(|it| it.is_file());
    let (path, found) = names.iter().find_map(|it| Some((it, look(it)?)))?;
    let same = names
        .iter()
        .filter_map(look)
        .filter(|it| it.ino() == found.ino());
    if same.count() as u64 != found.nlink() || !has_no_other_user(&fs::open(path).ok()?) {
        return None;
    }

    // It must be writable, and must not keep a group that it got after the checkpoint.
    fs::set_mode(path, 0o600).ok()?;
    let group = fs::metadata(fs::parent_dir(to)).ok()?.gid();
    if found.gid() != group {
        fs::give_to(path, found.uid(), group).ok()?;
    }
    fs::hard_link(path, to).ok()
}
