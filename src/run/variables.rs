//! The variables that the program gets, and with it its check, its kill command and each command of `exec`.

use std::{
    ffi::{OsStr, OsString},
    fmt,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::PathBuf,
    sync::Arc,
};

use super::env_file::EnvFile;
use crate::env::sync::Mutex;

/// Names the copy of the application that `deploy --copy` has made.
pub(crate) const APP_VARIABLE: &str = "DOS_APP";
/// Stands for that copy in an argument.
pub(crate) const APP: &str = "{app}";

/// Clones share their values.
#[derive(Clone, Default)]
pub(crate) struct Variables {
    /// `None`: there is no file that can be read again.
    file: Option<PathBuf>,
    of_file: Arc<Mutex<Vec<(String, String)>>>,
    /// Those that `deploy` has set in the unit. A command of `exec` would not inherit them.
    of_unit: Vec<(String, String)>,
}

impl Variables {
    pub(crate) fn read(file: Option<PathBuf>, is_deployed: bool) -> Result<Self, String> {
        let read = file.as_deref().map(EnvFile::read).transpose()?;
        if let Some(warning) = read.as_ref().and_then(|it| it.warning.as_ref()) {
            tracing::warn!("{warning}");
        }
        let own = |name: &str| Some((name.to_owned(), std::env::var(name).ok()?));
        let of_unit = ["HOME", APP_VARIABLE].into_iter().filter(|_| is_deployed);
        Ok(Self {
            file: file.filter(|it| it.is_file()),
            of_file: Arc::new(Mutex::new(read.map(|it| it.values).unwrap_or_default())),
            of_unit: of_unit.filter_map(own).collect(),
        })
    }

    /// Reads the file again, so that `worker restart` gives the program what it has now.
    pub(super) fn reload(&self) {
        match self.file.as_deref().map(EnvFile::read) {
            Some(Ok(file)) => *self.of_file.lock() = file.values,
            Some(Err(why)) => {
                tracing::warn!("{why}; the program gets the values that were read last")
            }
            None => {}
        }
    }

    /// Of two with one name, the later counts.
    pub(super) fn all(&self) -> Vec<(String, String)> {
        [&self.of_unit[..], &self.of_file.lock()].concat()
    }

    /// The `PATH` in which the program is looked for.
    pub(super) fn path(&self) -> Option<OsString> {
        let own = self.all().into_iter().find(|(name, _)| name == "PATH");
        own.map(|(_, it)| it.into())
            .or_else(|| std::env::var_os("PATH"))
    }
}

/// The values are secrets.
impl fmt::Debug for Variables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Variables")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

/// An argument with the path of the application's copy in place of [`APP`].
pub(crate) fn with_app(word: &OsStr, app: &str) -> OsString {
    let mut replaced = Vec::new();
    for chunk in word.as_bytes().utf8_chunks() {
        replaced.extend(chunk.valid().replace(APP, app).bytes());
        replaced.extend(chunk.invalid());
    }
    OsString::from_vec(replaced)
}
