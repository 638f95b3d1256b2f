//! Compares a worker's directory with the files that its journal makes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::mpsc,
};

use bytes::Bytes;

use super::{
    ScanError, attributes,
    blocks::{Blocks, READ_BYTES, Sink},
    tree::{Excludes, Tree, place},
};
use crate::{
    client::{ClientError, identity::LOCK_FILE},
    codec::ops::Op,
    domain::JournalName,
    env::{
        fs,
        observe::{self, Observed, Stamp},
    },
};

/// Most records that wait for the local journal.
const QUEUED_MAX: usize = 16;

#[derive(Debug, Default)]
struct SavedFile {
    blocks: Blocks,
    /// The stamp with which the file was last read.
    stamp: Option<Stamp>,
    /// Whether the same stamp proves the same content.
    is_settled: bool,
}

/// What a scan needs of its caller.
pub(super) struct Context<'a> {
    /// The worker's raw journals, whose names no file may have.
    pub(super) journals: &'a BTreeSet<JournalName>,
    pub(super) is_cancelled: &'a (dyn Fn() -> bool + Sync),
    /// Appends a record to the journal. After an error, the index is of no use.
    pub(super) append: &'a dyn Fn(Op) -> Result<(), ClientError>,
}

/// The files that the journal makes.
#[derive(Debug)]
pub(in crate::client::journaled_dir) struct Index {
    root: PathBuf,
    excludes: Excludes,
    files: BTreeMap<Bytes, SavedFile>,
    attributes: Blocks,
    /// The inode of the directory's lock file.
    lock: (u64, u64),
    /// Their local files are in the directory too.
    ops_journals: Vec<JournalName>,
    /// The copies of raw journals that the restore has left.
    raw_journals: BTreeMap<Bytes, Stamp>,
}

impl Index {
    /// Reads a directory that a restore has just made, with the `attributes` that it had.
    pub(super) fn of_restored(
        (root, ops_journals): (PathBuf, Vec<JournalName>),
        (excludes, attributes): (Excludes, &[u8]),
        context: &Context<'_>,
    ) -> Result<Self, ScanError> {
        let mut tree = Tree::list(&root, &Excludes::default())?;
        tree.leave_out(&ops_journals);
        let names = context.journals.iter();
        let copies = names.filter_map(|name| tree.files.remove_entry(name.as_str().as_bytes()));
        let mut index = Self {
            raw_journals: copies.map(|(name, file)| (name, file.stamp)).collect(),
            lock: lock_inode(&root)?,
            root,
            excludes,
            files: BTreeMap::new(),
            attributes: Blocks::default(),
            ops_journals,
        };

        // Excluded files are read too, so that the first scan removes them from the journal.
        index.attributes.note_write(0, attributes);
        index.read_changed(&tree, context)?;
        Ok(index)
    }

    /// Follows a record that a method of the directory has applied to the file at `path`.
    pub(in crate::client::journaled_dir) fn note(&mut self, path: Bytes, op: &Op) {
        let file = self.files.entry(path.clone()).or_default();
        file.is_settled = false;
        match op {
            Op::SetLength { length, .. } => file.blocks.note_length(*length),
            Op::WriteV { offset, data, .. } => file.blocks.note_write(*offset, data),
            Op::Remove { .. } => drop(self.files.remove(&path)),
        }
    }

    /// The files of the journal that are gone here, and would keep a restore from creating `path`.
    pub(in crate::client::journaled_dir) fn in_the_way_of(&self, path: &Bytes) -> Vec<Bytes> {
        let ends = (0..path.len()).filter(|at| path[*at] == b'/');
        let above = ends.filter_map(|end| self.files.get_key_value(&path[..end]));
        let prefix = Bytes::from([&path[..], b"/"].concat());
        let below = self.files.range(prefix.clone()..);
        let below = below.take_while(|(it, _)| it.starts_with(&prefix));

        let is_there =
            |it: &[u8]| fs::symlink_metadata(place(&self.root, it)).is_ok_and(|it| it.is_file());
        let gone = above.chain(below).filter(|(it, _)| !is_there(it));
        gone.map(|(it, _)| it.clone()).collect()
    }

    /// Appends the records that make the journal's files equal to the directory's.
    pub(super) fn save(&mut self, context: &Context<'_>) -> Result<(), ScanError> {
        let tree = self.list(context)?;
        if self.update(&tree, context)?.is_none() {
            return Ok(());
        }

        // If a second pass finds everything as the first has, all files had that content together.
        let tree = self.list(context)?;
        let stamp_of = |path| self.files.get(path).and_then(|it| it.stamp);
        let touched = tree
            .files
            .iter()
            .find(|(path, it)| stamp_of(*path) != Some(it.stamp));
        let changed = match touched {
            Some((path, _)) => Some(path.clone()),
            None => self.update(&tree, context)?,
        };
        changed.map_or(Ok(()), |path| {
            Err(ScanError::Changed(place(&self.root, &path)))
        })
    }

    /// Lists the directory, without the worker's journals.
    fn list(&self, context: &Context<'_>) -> Result<Tree, ClientError> {
        let listed = Tree::list(&self.root, &self.excludes);

        // IMPORTANT: a directory that was deleted must not be saved as an empty one.
        if lock_inode(&self.root).ok() != Some(self.lock) {
            let why = format!("it was deleted or replaced, or {LOCK_FILE} was removed from it");
            return Err(ClientError::unusable(
                &self.root,
                why,
                "resume the worker again to restore its files",
            ));
        }

        let mut tree = listed?;
        tree.leave_out(&self.ops_journals);
        for journal in context.journals {
            let name = journal.as_str().as_bytes();
            let content = |it: &Stamp| (it.length, it.mtime);
            let copy = self.raw_journals.get(name).map(content);
            let file = tree.files.remove(name);
            if tree.directories.contains_key(name)
                || file.is_some_and(|it| Some(content(&it.stamp)) != copy)
            {
                return Err(ClientError::Refused {
                    what: format!("save {:?} in a checkpoint", place(&self.root, name)),
                    why: "a journal of the worker has that name; rename the file".into(),
                });
            }
        }
        Ok(tree)
    }

    /// One pass. Returns a path that had changed, if any.
    fn update(&mut self, tree: &Tree, context: &Context<'_>) -> Result<Option<Bytes>, ScanError> {
        // Removals come first, because a new file may have the name of a former directory.
        let gone = self
            .files
            .extract_if(.., |path, _| !tree.files.contains_key(path));
        let mut records: Vec<_> = gone.map(|(path, _)| Op::Remove { path }).collect();

        let (path, content) = (attributes::FILE.into(), attributes::encode(tree));
        self.attributes
            .update(&path, &mut |op| records.push(op))
            .with_bytes(&content);

        let changed = records.first().map(|it| it.path().clone());
        records.into_iter().try_for_each(context.append)?;
        Ok(self.read_changed(tree, context)?.or(changed))
    }

    /// Reads each file whose stamp does not prove that it is unchanged.
    fn read_changed(
        &mut self,
        tree: &Tree,
        context: &Context<'_>,
    ) -> Result<Option<Bytes>, ScanError> {
        let is_unchanged = |path, stamp| {
            let saved = self.files.get::<Bytes>(path);
            saved.is_some_and(|it| it.is_settled && it.stamp == Some(stamp))
        };
        let suspects = tree
            .files
            .iter()
            .filter(|(path, it)| !is_unchanged(path, it.stamp));
        let suspects: Vec<_> = suspects.map(|(path, _)| path).collect();
        if suspects.is_empty() {
            return Ok(None);
        }

        let (sender, records) = mpsc::sync_channel(QUEUED_MAX);
        let (root, files, is_cancelled) = (&self.root, &mut self.files, context.is_cancelled);
        let read = move || {
            let mut buffer = vec![0; READ_BYTES];
            // The receiver goes only after an error, which it reports.
            let send = &mut |op| drop(sender.send(op));
            suspects.into_iter().try_for_each(|path| {
                let (saved, place) = (files.entry(path.clone()).or_default(), place(root, path));
                match saved.read((&place, path), &mut buffer, send, is_cancelled) {
                    Ok(true) => Ok(()),
                    Err(error) if !is_sign_of_change(&error) => {
                        Err(ClientError::local("read", place, error).into())
                    }
                    _ => Err(ScanError::Changed(place)),
                }
            })
        };
        let append = || {
            records.into_iter().try_fold(None, |_, op: Op| {
                let path = op.path().clone();
                (context.append)(op).map(|()| Some(path))
            })
        };

        let (read, appended) = observe::keeping_locks(read, append)
            .map_err(|error| ClientError::local("start a thread to read", root, error))?;
        let changed = appended?;
        read.map(|()| changed)
    }
}

impl SavedFile {
    /// Sends the file's changes. Returns false if it has been written meanwhile.
    fn read(
        &mut self,
        (place, path): (&Path, &Bytes),
        buffer: &mut [u8],
        send: Sink<'_>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<bool> {
        self.is_settled = false;
        let file = Observed::open(place)?;
        let mut send = |op| send(op);
        self.blocks
            .update(path, &mut send)
            .with_file(&file, buffer, is_cancelled)?;

        (self.stamp, self.is_settled) = (Some(file.stamp), file.is_settled);
        file.has_same_stamp()
    }
}

fn is_sign_of_change(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof)
}

fn lock_inode(root: &Path) -> Result<(u64, u64), ClientError> {
    let path = root.join(LOCK_FILE);
    let found = std::fs::symlink_metadata(&path);
    let found = found.map_err(|error| ClientError::local("inspect", path, error))?;
    Ok(Stamp::of(&found).inode)
}
