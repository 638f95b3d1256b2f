//! Compares a worker's directory with its [`Index`], and appends the records that make them equal.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    os::unix::ffi::OsStrExt,
    path::Path,
    sync::mpsc,
};

use bytes::Bytes;
use rustix::fs::FileType;

use super::{
    Excludes, ScanError,
    blocks::{READ_BYTES, Sink},
    index::{Index, SavedFile, lock_inode},
    listing::{self, Entry, Listing, is_sign_of_change, place, refusal},
    tables::{Append, Tables, content_of},
};
use crate::{
    client::{ClientError, identity::LOCK_FILE, volume::format::ROOT},
    codec::ops::Op,
    domain::JournalName,
    env::{
        fs,
        observe::{self, Observed, Stamp},
    },
};

/// Most records that wait for the local journal.
const QUEUED_MAX: usize = 16;
/// So many listings in a row do not all miss a file.
const EQUAL_LISTINGS: usize = 10;
/// The longest path that Linux takes, less what a resume adds while it prepares the directory.
const PATH_BYTES_MAX: usize = 4095 - 48;

/// What a scan needs of its caller.
pub(super) struct Context<'a> {
    /// The worker's raw journals, whose names no file may have.
    pub(super) journals: &'a BTreeSet<JournalName>,
    pub(super) is_cancelled: &'a (dyn Fn() -> bool + Sync),
    pub(super) append: Append<'a>,
}

/// The first path that a pass has found changed.
type Changed = Option<Bytes>;

impl Index {
    /// Reads a directory that a restore has just made. What the volume lacks is appended.
    pub(super) fn read_restored(&mut self, context: &Context<'_>) -> Result<(), ScanError> {
        // Excluded files are read too, so that the first scan removes them from the journal.
        let mut listed = listing::list(&self.root, &Excludes::default())?;
        for entry in &listed.entries {
            if is_journal(entry, context.journals) {
                self.raw_journals.insert(entry.path.clone(), entry.stamp);
            }
        }
        self.leave_out_journals(&mut listed.entries, context)?;
        self.update(&listed, false, context)?;
        self.weigh();

        // IMPORTANT: a later read would take the worker's changes for the journal's content.
        let is_unread = |(number, file): &(usize, &SavedFile)| {
            let has_content = self.tables.kind(*number) != Some(FileType::Directory);
            has_content && file.blocks.is_some() && file.stamp.is_none()
        };
        if let Some((number, _)) = self.files.iter().enumerate().find(is_unread) {
            let path = self
                .tables
                .path_of(self.tables.tree.links(number).slot as usize);
            return Err(ScanError::Changed(place(&self.root, &path)));
        }
        if self.excludes.is_none() {
            self.files.iter_mut().for_each(|it| it.blocks = None);
        }
        Ok(())
    }

    /// Appends the records that make the journal's files equal to the directory's.
    pub(super) fn save(&mut self, context: &Context<'_>) -> Result<(), ScanError> {
        let Some(excludes) = self.excludes.clone() else {
            return Ok(self.save_touched(context.append)?);
        };

        // If a pass finds everything as the one before has, all files had that content together.
        let mut listed = self.list(&excludes, context)?;
        let mut changed = self.update(&listed, false, context)?;
        if changed.is_some() {
            listed = self.list(&excludes, context)?;
            changed = self.update(&listed, true, context)?;
        }
        if changed.is_none() {
            changed = self.confirm(listed, &excludes, context)?;
        }

        self.has_lost_file &= changed.is_some();
        changed.map_or(Ok(()), |it| Err(ScanError::Changed(place(&self.root, &it))))
    }

    /// Makes sure that a listing has missed no file that was moved meanwhile: lists again until no
    /// directory changes. Excluded files may change one for ever, so many equal listings do too.
    fn confirm(
        &self,
        mut listed: Listing,
        excludes: &Excludes,
        context: &Context<'_>,
    ) -> Result<Changed, ClientError> {
        let mut restless = None;
        for _ in 0..EQUAL_LISTINGS {
            restless = listed.restless(&self.root, self.has_lost_file);
            if restless.is_none() {
                break;
            }
            observe::await_tick_after(observe::coarse_now());
            let before = std::mem::replace(&mut listed, self.list(excludes, context)?);
            if let Some(path) = listed.difference(&before) {
                return Ok(Some(path));
            }
        }
        Ok(restless.filter(|_| excludes.is_empty()))
    }

    /// Lists the directory, without the worker's journals.
    fn list(&self, excludes: &Excludes, context: &Context<'_>) -> Result<Listing, ClientError> {
        let listed = listing::list(&self.root, excludes);

        // IMPORTANT: a directory that was deleted must not be saved as an empty one.
        if lock_inode(&self.root).ok() != Some(self.lock) {
            let why = format!("it was deleted or replaced, or {LOCK_FILE} was removed from it");
            return Err(ClientError::unusable(
                &self.root,
                why,
                "resume the worker again to restore its files",
            ));
        }

        let mut listed = listed?;
        let real = fs::canonicalize(&self.root).unwrap_or_else(|_| self.root.clone());
        let room = PATH_BYTES_MAX.saturating_sub(real.as_os_str().len());
        if let Some(entry) = listed.entries.iter().find(|it| it.path.len() > room) {
            let why = format!("its whole path is longer than {PATH_BYTES_MAX} bytes");
            return Err(refusal(&self.root, &entry.path, &why));
        }
        self.leave_out_journals(&mut listed.entries, context)?;
        Ok(listed)
    }

    /// Removes the journals' own files from a listing, and refuses others that have their names.
    fn leave_out_journals(
        &self,
        entries: &mut Vec<Entry>,
        context: &Context<'_>,
    ) -> Result<(), ClientError> {
        let content = |it: &Stamp| (it.length, it.mtime);
        for entry in entries.iter().filter(|it| is_journal(it, context.journals)) {
            if self.raw_journals.get(&entry.path).map(content) != Some(content(&entry.stamp)) {
                return Err(ClientError::Refused {
                    what: format!("save {:?} in a checkpoint", place(&self.root, &entry.path)),
                    why: "a journal of the worker has that name; rename the file".into(),
                });
            }
        }
        listing::remove_files(entries, |it| {
            is_journal(it, context.journals) || is_journal(it, &self.ops_journals)
        });
        Ok(())
    }

    /// One pass. The second of a scan relies on the files that the first has found steady.
    fn update(
        &mut self,
        Listing { entries, top, .. }: &Listing,
        is_second: bool,
        context: &Context<'_>,
    ) -> Result<Changed, ScanError> {
        self.save_top(top, context.append)?;
        let numbers = self.number(entries, context.append)?;
        let mut changed = self.save_names(entries, &numbers, context.append)?;

        let mut suspects = Vec::new();
        let mut is_seen = vec![false; self.files.len()];
        for (entry, &number) in entries.iter().zip(&numbers) {
            if std::mem::replace(&mut is_seen[number], true) {
                continue;
            }
            if self.save_attributes(number, entry, context.append)? {
                changed.get_or_insert_with(|| entry.path.clone());
            }

            let (file, kind) = (&self.files[number], entry.inode(self.own_group).kind());
            let is_unchanged =
                file.stamp == Some(entry.stamp) && (file.is_settled || file.is_steady && is_second);
            let needs_hashes = self.excludes.is_some() || file.blocks.is_some();
            if kind != FileType::Directory && !is_unchanged && needs_hashes {
                suspects.push((number, kind, &entry.path));
            }
        }
        Ok(self.read(suspects, context)?.or(changed))
    }

    /// Finds the inode of each entry. A file keeps its inode when it is renamed, and a new file gets
    /// the inode of the one that it has replaced. So only blocks that differ are sent.
    fn number(&mut self, entries: &[Entry], append: Append<'_>) -> Result<Vec<usize>, ClientError> {
        let ids = self.files.iter().enumerate();
        let known: HashMap<_, _> = ids.filter_map(|(n, it)| Some((it.id?, n))).collect();
        let mut is_taken = vec![false; self.files.len()];
        let mut take = |tables: &Tables, number: usize, kind| {
            tables.kind(number) == Some(kind)
                && is_taken
                    .get_mut(number)
                    .is_some_and(|it| !std::mem::replace(it, true))
        };

        let mut kept = Vec::with_capacity(entries.len());
        for entry in entries {
            let kind = entry.inode(self.own_group).kind();
            let number = known.get(&entry.id).copied();
            kept.push(number.filter(|it| take(&self.tables, *it, kind)));
        }

        let (mut numbers, mut linked) = (Vec::with_capacity(entries.len()), HashMap::new());
        for (entry, kept) in entries.iter().zip(kept) {
            let (inode, parent) = (entry.inode(self.own_group), entry.parent);
            let other_name = linked.get(&entry.id).filter(|_| entry.has_other_names);
            let number = kept.or(other_name.copied()).or_else(|| {
                let parent = parent.map_or(ROOT, |it| numbers[it]);
                let (replaced, _) = self.tables.find(parent, entry.name())?;
                take(&self.tables, replaced, inode.kind()).then_some(replaced)
            });
            let number = match number {
                Some(number) => number,
                None => self.add(inode, append)?,
            };
            if entry.has_other_names {
                linked.insert(entry.id, number);
            }
            numbers.push(number);
        }
        Ok(numbers)
    }

    fn save_names(
        &mut self,
        entries: &[Entry],
        numbers: &[usize],
        append: Append<'_>,
    ) -> Result<Changed, ClientError> {
        let parent_of = |entry: &Entry| entry.parent.map_or(ROOT, |it| numbers[it]);
        let (mut stays, mut new) = (vec![false; self.tables.tree.names.len()], Vec::new());
        for (entry, &number) in entries.iter().zip(numbers) {
            match self.tables.find(parent_of(entry), entry.name()) {
                Some((found, slot)) if found == number => stays[slot] = true,
                _ => new.push((entry, number)),
            }
        }
        let gone = Vec::from_iter(self.tables.tree.entries().filter(|it| !stays[*it]));
        let changed = match (new.first(), gone.first()) {
            (Some((entry, _)), _) => Some(entry.path.clone()),
            (None, slot) => slot.map(|it| self.tables.path_of(*it)),
        };

        for slot in gone {
            self.tables.unlink(slot, append)?;
        }
        for (entry, number) in new {
            self.tables
                .link((parent_of(entry), entry.name()), number, append)?;
        }
        self.free_nameless(append)?;
        Ok(changed)
    }

    /// Reads the files whose stamps do not prove that they are unchanged.
    fn read(
        &mut self,
        suspects: Vec<(usize, FileType, &Bytes)>,
        context: &Context<'_>,
    ) -> Result<Changed, ScanError> {
        if suspects.is_empty() {
            return Ok(None);
        }

        let (sender, records) = mpsc::sync_channel(QUEUED_MAX);
        let (root, files, is_cancelled) = (&self.root, &mut self.files, context.is_cancelled);
        let read = move || {
            let (mut buffer, mut changed) = (vec![0; READ_BYTES], None);
            for (number, kind, path) in suspects {
                let (place, mut differs) = (place(root, path), false);
                let send = &mut |op| {
                    differs = true;
                    // The receiver goes only after an error, which it reports.
                    drop(sender.send(op));
                };
                let file = (&*place, kind, &content_of(number));
                match files[number].read(file, &mut buffer, send, is_cancelled) {
                    Ok(()) => {}
                    Err(error) if is_sign_of_change(&error) => differs = true,
                    Err(error) => return Err(ClientError::local("read", place, error)),
                }
                changed = changed.or_else(|| differs.then(|| path.clone()));
            }
            Ok(changed)
        };
        let append = || records.into_iter().try_for_each(context.append);

        let (read, appended) = observe::keeping_locks(read, append)
            .map_err(|error| ClientError::local("start a thread to read", root, error))?;
        appended?;
        Ok(read?)
    }
}

fn is_journal(entry: &Entry, journals: &BTreeSet<JournalName>) -> bool {
    let name = || JournalName::new(str::from_utf8(&entry.path).ok()?).ok();
    entry.parent.is_none() && name().is_some_and(|it| journals.contains(&it))
}

impl SavedFile {
    /// Sends the changes of a file or link, whose content the journal has as `stored`.
    fn read(
        &mut self,
        (place, kind, stored): (&Path, FileType, &Bytes),
        buffer: &mut [u8],
        send: Sink<'_>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        (self.is_settled, self.is_steady) = (false, false);
        let (is_restored, mut sent_bytes) = (self.blocks.is_none(), 0);
        let mut send = |op: Op| {
            if !is_restored {
                if let Op::WriteV { data, .. } = &op {
                    sent_bytes += data.len() as u64;
                }
                send(op);
            }
        };
        let update = self
            .blocks
            .get_or_insert_default()
            .update(stored, &mut send);

        if kind == FileType::Symlink {
            let stamp = Stamp::of(&std::fs::symlink_metadata(place)?);
            let target = std::fs::read_link(place).map_err(|error| match error.kind() {
                io::ErrorKind::InvalidInput => io::ErrorKind::NotFound.into(), // no link any more
                _ => error,
            })?;
            update.with_bytes(target.as_os_str().as_bytes());
            self.stamp = Some(stamp);
            return Ok(());
        }

        // Making a file steady writes its changes to the disk, which pays only if they are few.
        let file = Observed::open(place, !is_restored && !self.is_rewritten)?;
        update.with_file(&file, buffer, is_cancelled)?;
        self.is_rewritten = sent_bytes > file.stamp.length / 16;
        (self.stamp, self.is_settled, self.is_steady) =
            (Some(file.stamp), file.is_settled, file.is_steady);
        Ok(())
    }
}
