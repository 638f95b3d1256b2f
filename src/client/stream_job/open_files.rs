//! Finds the files of a worker that stay open across a resume. Their later writes would go to
//! deleted files, and no checkpoint would have them.

use std::{os::unix::ffi::OsStrExt, path::Path};

use crate::{
    client::{ClientError, journaled_dir::scan::Excludes},
    domain::WorkerRef,
    env::{
        fs,
        observe::{Writable, open_for_writing},
        task,
    },
};

/// The files that were mapped when the worker resumed. An array of NumPy cannot be closed, and stays
/// mapped until its variable gets the new one. So these only have to be gone by the next checkpoint.
#[derive(Debug, Default)]
pub(super) struct OldMappings {
    files: Vec<Writable>,
    /// Set once one of them has outlasted that. Its writes may be lost, so only a resume helps.
    failure: Option<ClientError>,
}

impl OldMappings {
    /// Refuses any other file in the directory that is open for writing.
    pub(super) fn find(
        root: &Path,
        worker: &WorkerRef,
        excludes: &Excludes,
    ) -> Result<Self, ClientError> {
        let real = fs::canonicalize(root).or_else(|_| std::path::absolute(root));
        let real = real.map_err(|error| ClientError::local("find", root, error))?;
        let journal = format!("{}.journal", worker.worker);
        let is_saved = |file: &Writable| {
            file.path.strip_prefix(&real).is_ok_and(|it| {
                let path = it.as_os_str().as_bytes();
                !path.starts_with(b".dos-") && path != journal.as_bytes() && !excludes.covers(path)
            })
        };

        let saved = open_for_writing().into_iter().filter(is_saved);
        let (files, open): (Vec<_>, Vec<_>) = saved.partition(|it| it.is_mapped);
        let mut unmapped = open.iter().filter(|it| !has(&files, it));
        match unmapped.next() {
            Some(file) => Err(refusal(file)),
            None => Ok(Self {
                files,
                failure: None,
            }),
        }
    }

    /// Fails if one of the files is still there to be written.
    pub(super) async fn check(&mut self) -> Result<(), ClientError> {
        if !self.files.is_empty() {
            let mut open = task::blocking(open_for_writing).await;
            open.retain(|it| it.is_deleted);
            let mut files = std::mem::take(&mut self.files).into_iter();
            self.failure = files.find(|it| has(&open, it)).as_ref().map(refusal);
        }
        self.failure.clone().map_or(Ok(()), Err)
    }
}

fn has(files: &[Writable], file: &Writable) -> bool {
    files.iter().any(|it| it.inode == file.inode)
}

fn refusal(file: &Writable) -> ClientError {
    ClientError::unusable(
        &file.path,
        "this process or a child has had it open for writing since before the resume, so its \
         later writes would be in no checkpoint",
        "close that file or database, and then resume the worker again",
    )
}
