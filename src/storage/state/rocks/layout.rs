//! The databases in the store's directory, and the pointer that names the live one.

use std::path::{Path, PathBuf};

use crate::{
    env::fs,
    rules::value,
    storage::{StorageError, crashsafe},
};

/// The file that names the live database.
pub(super) const POINTER_NAME: &str = "CURRENT_STATE";
/// The file that says what is damaged. While the store runs, that may show long after its start, and again at each one.
const DAMAGE_NAME: &str = "DAMAGE";
const DATABASE_PREFIX: &str = "db-";

/// The directory of a database.
pub(super) fn database_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{DATABASE_PREFIX}{number}"))
}

/// Parses a name made by [`database_path`].
fn database_number(name: &str) -> Option<u64> {
    let number = name.strip_prefix(DATABASE_PREFIX)?.parse().ok()?;
    (name == format!("{DATABASE_PREFIX}{number}")).then_some(number)
}

/// Has the next start know of damage.
pub(super) fn note_damage(dir: &Path, what: &str) {
    let path = dir.join(DAMAGE_NAME);
    if fs::exists(&path).unwrap_or_default() {
        return; // the first tells most
    }
    if let Err(error) = crashsafe::replace(&path, what.as_bytes()) {
        tracing::warn!(%error, "cannot record that the state is corrupt");
    }
}

/// The damage that an earlier run has met in a store's directory.
pub(in crate::storage::state) fn noted_damage(
    dir: &Path,
) -> Result<Option<StorageError>, StorageError> {
    let noted = crashsafe::read(&dir.join(DAMAGE_NAME))?;
    Ok(noted.map(|what| StorageError::StateDamaged {
        path: dir.to_owned(),
        what: String::from_utf8_lossy(&what).into_owned(),
    }))
}

/// Forgets damage that is gone with its database.
pub(super) fn forget_damage(dir: &Path) -> Result<(), StorageError> {
    let path = dir.join(DAMAGE_NAME);
    fs::unless_missing(fs::remove_file(&path)).map_err(StorageError::io("remove", &path))
}

/// Makes a database the live one, durably; a crash before this returns leaves the previous one live.
pub(super) fn write_pointer(dir: &Path, number: u64) -> Result<(), StorageError> {
    let name = format!("{DATABASE_PREFIX}{number}");
    crashsafe::replace(&dir.join(POINTER_NAME), &value::seal(name.as_bytes()))
}

/// The number of the live database, which is checked to exist; `None` when there is no pointer.
pub(super) fn read_pointer(dir: &Path) -> Result<Option<u64>, StorageError> {
    let path = dir.join(POINTER_NAME);
    let Some(raw) = crashsafe::read(&path)? else {
        return Ok(None);
    };
    let damaged = |what: String| StorageError::StateDamaged {
        path: path.clone(),
        what,
    };
    let name = value::open("pointer", raw.into()).map_err(|error| damaged(error.to_string()))?;
    let number = std::str::from_utf8(&name).ok().and_then(database_number);
    let number = number.ok_or_else(|| {
        damaged(format!(
            "this file should name the database's directory, but contains {name:?}"
        ))
    })?;
    let named = database_path(dir, number);
    if fs::exists(&named).map_err(StorageError::io("inspect", &named))? {
        Ok(Some(number))
    } else {
        Err(damaged(format!(
            "this file points to the database {}, which is missing",
            named.display()
        )))
    }
}

/// The databases that the pointer does not name.
pub(super) fn left_overs(dir: &Path, pointer: Option<u64>) -> Result<Vec<PathBuf>, StorageError> {
    let mut found = Vec::new();
    for name in fs::list_dir(dir).map_err(StorageError::io("list", dir))? {
        let number = name.to_str().and_then(database_number);
        let Some(number) = number.filter(|number| Some(*number) != pointer) else {
            continue;
        };
        let path = database_path(dir, number);
        if pointer.is_none() && holds_tables(&path)? {
            // No crash leaves this: a first database has no tables before the pointer exists.
            return Err(StorageError::StateDamaged {
                path: dir.join(POINTER_NAME),
                what: format!(
                    "this file, which names the current database, is missing, although {} \
                     holds data",
                    path.display()
                ),
            });
        }
        found.push(path);
    }
    Ok(found)
}

fn holds_tables(path: &Path) -> Result<bool, StorageError> {
    let names = fs::list_dir(path).map_err(StorageError::io("list", path))?;
    let is_table = |name: &std::ffi::OsString| Path::new(name).extension() == Some("sst".as_ref());
    Ok(names.iter().any(is_table))
}
