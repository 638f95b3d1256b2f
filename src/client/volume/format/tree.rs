//! The tables of a volume in memory. They can follow the files at the cost of what changes there.

use std::{
    collections::{BTreeSet, HashMap},
    hash::{BuildHasher, RandomState},
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use super::{
    Inode, Name, ROOT, Slot, TableChecksums, Xattrs, data_path, read_format, short, slots,
};
use crate::{client::ClientError, env::fs};

/// The default has read nothing yet.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    /// What follows the version in `format`; `None` if the creation of the volume was not finished.
    pub(crate) origin: Option<String>,
    /// Whether that version allows extended attributes.
    pub(crate) has_xattrs: bool,
    pub(crate) inodes: Vec<Option<Inode>>,
    /// By slot; also those that a rename has replaced.
    pub(crate) names: Vec<Option<Name>>,
    /// The *entries*, which are the names that count: directory, hash of the name, and slot. This takes a third of a map by name.
    entries: BTreeSet<[u32; 3]>,
    hasher: RandomState,
    /// Directory and slot of each entry. A listing continues at a slot, whatever was added or removed meanwhile.
    listing: BTreeSet<[u32; 2]>,
    /// By inode.
    links: Vec<Links>,
    /// For each set of extended attributes that is in use, how many inodes point to it.
    shares: HashMap<u32, u32>,
    /// The slots of the names that are no entries.
    pub(crate) replaced: BTreeSet<usize>,
    /// The inodes that neither an entry nor another inode leads to, but for the top directory.
    nameless: BTreeSet<usize>,
    pub(crate) free_inodes: BTreeSet<usize>,
    pub(crate) free_names: BTreeSet<usize>,
    /// The slots that were [forgotten](Self::forget).
    stale_inodes: BTreeSet<usize>,
    stale_names: BTreeSet<usize>,
}

/// What the entries say about an inode.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Links {
    pub(crate) names: u32,
    pub(crate) subdirectories: u32,
    /// The slot of the name that was used last.
    pub(crate) slot: u32,
}

fn check_xattrs(volume: &Path, expected: Option<&TableChecksums>, set: usize) -> io::Result<()> {
    let found = Xattrs::read(&fs::open(&volume.join(data_path(set)))?)?;
    expected.map_or(Ok(()), |it| it.check_set(set, &found))
}

impl Tree {
    /// Reads and checks the tables. A volume may come from anybody who may write the worker.
    pub(crate) fn load(volume: &Path) -> Result<Self, ClientError> {
        Self::default().refresh(volume)
    }

    /// The same, but reads and checks only the slots that were forgotten or are new.
    pub(crate) fn refresh(self, volume: &Path) -> Result<Self, ClientError> {
        self.refresh_verified(volume, None)
    }

    /// The same, and each of those slots must have the `expected` checksum.
    pub(crate) fn refresh_verified(
        mut self,
        volume: &Path,
        expected: Option<&TableChecksums>,
    ) -> Result<Self, ClientError> {
        (self.origin, self.has_xattrs) = read_format(volume, expected)?;
        self.read(volume, expected)
            .map_err(|e| ClientError::local("load the volume", volume, e))?;
        Ok(self)
    }

    /// Notes that a range of one of the volume's files changes. Only [`Tree::refresh`] makes the tree usable again.
    pub(crate) fn forget(&mut self, path: &[u8], bytes: &Range<u64>) {
        if path == Inode::FILE.as_bytes() {
            slots::touched(&self.inodes, bytes).for_each(|it| self.forget_inode(it));
        } else if path == Name::FILE.as_bytes() {
            slots::touched(&self.names, bytes).for_each(|it| self.forget_name(it));
        }
    }

    pub(crate) fn forget_inode(&mut self, number: usize) {
        self.stale_inodes.insert(number);
    }

    pub(crate) fn forget_name(&mut self, slot: usize) {
        if self.names[slot].is_some() {
            self.remove_entry(slot);
        }
        self.names[slot] = None;
        self.replaced.remove(&slot);
        self.stale_names.insert(slot);
    }

    /// A check of the tables on the disk, which needs neither this tree nor a second one.
    pub(crate) fn checker(
        &self,
        volume: PathBuf,
        expected: Option<Box<TableChecksums>>,
    ) -> impl FnOnce() -> io::Result<()> + use<> {
        let inodes: Vec<_> = self.inodes.iter().map(Option::is_some).collect();
        let names: Vec<_> = self.names.iter().map(Option::is_some).collect();
        let sets: Vec<_> = self.sets().collect();
        move || {
            slots::check::<Inode>(&volume, expected.as_deref(), &inodes)?;
            slots::check::<Name>(&volume, expected.as_deref(), &names)?;
            sets.into_iter()
                .try_for_each(|it| check_xattrs(&volume, expected.as_deref(), it))
        }
    }

    /// Reads at most so many of the sets of attributes that are in use.
    pub(crate) fn check_sets(
        self,
        volume: &Path,
        expected: Option<&TableChecksums>,
        count_max: usize,
    ) -> Result<Self, ClientError> {
        let checked = self
            .sets()
            .take(count_max)
            .try_for_each(|it| check_xattrs(volume, expected, it));
        checked.map_err(|e| ClientError::local("load the volume", volume, e))?;
        Ok(self)
    }

    fn sets(&self) -> impl Iterator<Item = usize> {
        self.shares.keys().map(|it| *it as usize)
    }

    /// What an error of [`Tree::load`] says about the volume, without its path.
    pub(crate) fn damage(error: &ClientError) -> String {
        match error {
            ClientError::Local { source, .. } => source.to_string(),
            ClientError::LocalState { why, .. } => why.clone(),
            other => other.to_string(),
        }
    }

    fn read(&mut self, volume: &Path, expected: Option<&TableChecksums>) -> io::Result<()> {
        let stale_inodes = std::mem::take(&mut self.stale_inodes);
        let known_inodes = self.inodes.len();
        if !self.read_inodes(volume, expected, &stale_inodes)? {
            *self = Self {
                origin: self.origin.take(),
                has_xattrs: self.has_xattrs,
                ..Self::default()
            };
            return self.read(volume, expected);
        }
        let stale = std::mem::take(&mut self.stale_names);
        let known = self.names.len();
        slots::refresh(
            volume,
            expected,
            &mut self.names,
            &stale,
            &mut self.free_names,
        )?;
        let count = self.names.len();
        let replaced = std::mem::take(&mut self.replaced);
        let unsettled = replaced
            .iter()
            .chain(stale.range(..count))
            .copied()
            .chain(known..count);
        for slot in unsettled.clone() {
            let Some(name) = &self.names[slot] else {
                continue;
            };
            match self.find(name.parent, &name.name) {
                Some(other) if self.name(other).sequence >= name.sequence => {
                    self.replaced.insert(slot);
                    continue;
                }
                Some(other) => {
                    self.remove_entry(other);
                    self.replaced.insert(other);
                }
                None => {}
            }
            self.add_entry(slot);
        }
        for number in stale_inodes
            .into_iter()
            .chain(known_inodes..self.inodes.len())
        {
            self.share(number, 1);
            self.note_if_nameless(number);
            self.check_set(number)?;
        }
        self.check(unsettled)
    }

    /// Returns false if an inode that entries depend on is gone, or has become another kind. Then all entries must be checked anew.
    fn read_inodes(
        &mut self,
        volume: &Path,
        expected: Option<&TableChecksums>,
        stale: &BTreeSet<usize>,
    ) -> io::Result<bool> {
        stale.iter().for_each(|it| self.share(*it, -1));
        let take_kind = |number: &usize| self.inodes[*number].take().map(|it| it.kind());
        let kinds: Vec<_> = stale.iter().map(take_kind).collect();
        slots::refresh(
            volume,
            expected,
            &mut self.inodes,
            stale,
            &mut self.free_inodes,
        )?;
        for (&number, kind) in stale.iter().zip(kinds) {
            let is_used = self.links(number).names > 0 || self.list(number, 0).next().is_some();
            if is_used && kind != self.inode(number).map(Inode::kind) {
                return Ok(false);
            }
        }
        self.inodes.resize(self.inodes.len().max(ROOT + 1), None);
        self.free_inodes = self.free_inodes.split_off(&(ROOT + 1));
        self.links.resize(self.inodes.len(), Links::default());
        self.nameless.split_off(&self.inodes.len());
        Ok(true)
    }

    /// Checks that each entry among these slots leads from a directory to an inode, and that no directory has two.
    fn check(&self, slots: impl Iterator<Item = usize>) -> io::Result<()> {
        let is_dir = |inode| {
            self.inode(inode)
                .filter(|it| !it.is_set())
                .map(Inode::is_dir)
        };
        if self.origin.is_some() && is_dir(ROOT) != Some(true) {
            return Err(slots::damaged::<Inode>(ROOT));
        }
        for slot in slots.filter(|it| self.names[*it].is_some() && !self.replaced.contains(it)) {
            let name = self.name(slot);
            let is_valid = is_dir(name.inode)
                .is_some_and(|is_dir| !is_dir || self.links(name.inode).names == 1);
            if !is_valid || name.inode <= ROOT || is_dir(name.parent) != Some(true) {
                return Err(slots::damaged::<Name>(slot));
            }
        }
        Ok(())
    }

    /// Checks that an inode points to nothing but a set of attributes, and that it is one if others point to it.
    fn check_set(&self, number: usize) -> io::Result<()> {
        let own = self.inode(number).and_then(Inode::set);
        let shared = (self.shares(number) > 0).then_some(number);
        let mut sets = own.into_iter().chain(shared);
        match sets.find(|it| !self.inode(*it).is_some_and(Inode::is_set)) {
            Some(set) => Err(slots::damaged::<Inode>(set)),
            None => Ok(()),
        }
    }

    /// Adds an inode to those that share its set of attributes, or takes it away.
    fn share(&mut self, number: usize, change: i32) {
        let Some(set) = self.inode(number).and_then(Inode::set) else {
            return;
        };
        let shares = self.shares.remove(&short(set)).unwrap_or(0);
        if let shares @ 1.. = shares.saturating_add_signed(change) {
            self.shares.insert(short(set), shares);
        }
        self.note_if_nameless(set);
    }

    /// How many inodes point to a set of attributes.
    pub(crate) fn shares(&self, set: usize) -> u32 {
        self.shares.get(&short(set)).copied().unwrap_or(0)
    }

    /// Whether neither an entry nor another inode leads to an inode.
    pub(crate) fn is_nameless(&self, number: usize) -> bool {
        self.links(number).names == 0 && self.shares(number) == 0
    }

    pub(crate) fn links(&self, number: usize) -> Links {
        let mut links = self.links.get(number).copied().unwrap_or_default();
        links.names += u32::from(number == ROOT);
        links
    }

    /// Notes that an inode was reached by the entry in a slot.
    pub(crate) fn note_use(&mut self, slot: usize) {
        let number = self.name(slot).inode;
        self.links[number].slot = short(slot);
    }

    pub(crate) fn nameless(&self) -> impl DoubleEndedIterator<Item = usize> {
        self.nameless.iter().copied()
    }

    fn note_if_nameless(&mut self, number: usize) {
        match self.inode(number).is_some() && self.is_nameless(number) {
            true => self.nameless.insert(number),
            false => self.nameless.remove(&number),
        };
    }

    /// Fills or frees the slot of an inode.
    pub(crate) fn set_inode(&mut self, number: usize, inode: Option<Inode>) {
        self.share(number, -1);
        let was_free = std::mem::replace(&mut self.inodes[number], inode).is_none();
        self.share(number, 1);
        match inode {
            Some(_) if !was_free => return,
            Some(_) => self.free_inodes.remove(&number),
            None => self.free_inodes.insert(number),
        };
        self.links.resize(self.inodes.len(), Links::default());
        self.note_if_nameless(number);
    }

    pub(crate) fn inode(&self, number: usize) -> Option<&Inode> {
        self.inodes.get(number)?.as_ref()
    }

    /// The name in one of the slots of `entries`.
    pub(crate) fn name(&self, slot: usize) -> &Name {
        self.names[slot]
            .as_ref()
            .expect("an entry's slot has its name")
    }

    /// The slot of the entry with this name in a directory.
    pub(crate) fn find(&self, parent: usize, name: &[u8]) -> Option<usize> {
        let alike = self
            .entries
            .range(self.key(parent, name, 0)..=self.key(parent, name, usize::MAX));
        let mut slots = alike.map(|[_, _, slot]| *slot as usize);
        slots.find(|slot| (self.name(*slot).parent, &*self.name(*slot).name) == (parent, name))
    }

    /// Makes the name in a slot count.
    pub(crate) fn add_entry(&mut self, slot: usize) {
        let name = self.name(slot);
        let key @ [parent, _, slot] = self.key(name.parent, &name.name, slot);
        self.entries.insert(key);
        self.listing.insert([parent, slot]);
        self.count(slot as usize, 1);
    }

    /// Adds an entry to the links, or takes it away. In damaged tables it may name inodes that do not exist.
    fn count(&mut self, slot: usize, change: i32) {
        let Name { parent, inode, .. } = *self.name(slot);
        if self.inode(inode).is_some_and(Inode::is_dir)
            && let Some(links) = self.links.get_mut(parent)
        {
            links.subdirectories = links.subdirectories.saturating_add_signed(change);
        }
        if let Some(links) = self.links.get_mut(inode) {
            links.names = links.names.saturating_add_signed(change);
            if change > 0 {
                links.slot = short(slot);
            }
        }
        self.note_if_nameless(inode);
    }

    /// Undoes that, while the slot still has its name. A name that does not count stays as it is.
    pub(crate) fn remove_entry(&mut self, slot: usize) {
        let name = self.name(slot);
        let key @ [parent, _, slot] = self.key(name.parent, &name.name, slot);
        self.entries.remove(&key);
        if self.listing.remove(&[parent, slot]) {
            self.count(slot as usize, -1);
        }
    }

    fn key(&self, parent: usize, name: &[u8], slot: usize) -> [u32; 3] {
        [
            short(parent),
            (self.hasher.hash_one(name) >> 32) as u32,
            short(slot),
        ]
    }

    /// The slots of all entries.
    pub(crate) fn entries(&self) -> impl Iterator<Item = usize> {
        self.listing.iter().map(|[_, slot]| *slot as usize)
    }

    /// The entries of a directory with their slots, from the slot `from` on.
    pub(crate) fn list(&self, parent: usize, from: usize) -> impl Iterator<Item = (usize, &Name)> {
        let slots = self
            .listing
            .range([parent, from].map(short)..=[short(parent), u32::MAX]);
        slots.map(|[_, slot]| (*slot as usize, self.name(*slot as usize)))
    }

    pub(crate) fn children(&self, parent: usize) -> impl Iterator<Item = &Name> {
        self.list(parent, 0).map(|(_, name)| name)
    }

    /// Fails if files have no name while a slot of the names is all zeros. A slot that was freed
    /// keeps the rest of its name, so this finds lost blocks without the cluster.
    pub(crate) fn check_lost_names(&self, volume: &Path) -> io::Result<()> {
        if self.nameless.is_empty() || self.free_names.is_empty() {
            return Ok(());
        }
        let file = fs::open(&volume.join(Name::FILE))?;
        for slot in &self.free_names {
            let mut bytes = [0; Name::BYTES];
            fs::read_at(&file, &mut bytes, (slot * Name::BYTES) as u64)?;
            if bytes == [0; Name::BYTES] {
                return Err(slots::damaged::<Name>(*slot));
            }
        }
        Ok(())
    }

    /// The logs that lie beside a file, if it is a database. They have its last transactions, or undo half of one.
    fn logs_of(&self, path: &Path) -> impl Iterator<Item = PathBuf> {
        /// What SQLite and DuckDB append to the name of a database.
        const SUFFIXES: [&str; 4] = ["-wal", "-wal2", "-journal", ".wal"];
        let log = move |suffix| {
            let mut log = path.to_owned();
            log.as_mut_os_string().push(suffix);
            (self.has_file(path) && self.has_file(&log)).then_some(log)
        };
        SUFFIXES.into_iter().filter_map(log)
    }

    /// Whether a path names something other than a directory. Follows no symbolic link.
    fn has_file(&self, path: &Path) -> bool {
        let mut names = path.iter().map(|it| it.as_encoded_bytes());
        let inode = names.try_fold(ROOT, |parent, name| {
            Some(self.name(self.find(parent, name)?).inode)
        });
        inode
            .and_then(|it| self.inode(it))
            .is_some_and(|it| !it.is_dir())
    }

    /// Leaves only the entries at and below some paths, the directories above them, and the logs of databases among them. Without
    /// paths all stay.
    pub(crate) fn only(mut self, paths: &[PathBuf]) -> Result<Self, ClientError> {
        let (mut kept, mut below) = (BTreeSet::new(), Vec::new());
        let logs: Vec<_> = paths.iter().flat_map(|it| self.logs_of(it)).collect();
        for path in paths.iter().chain(&logs) {
            let mut inode = ROOT;
            for name in path {
                let slot = self.find(inode, name.as_encoded_bytes()).ok_or_else(|| {
                    ClientError::Refused {
                        what: format!("copy {}", path.display()),
                        why: "the worker's files have no such path at the selected point in time \
                             (symbolic links are not followed); `dos-cluster worker changes` shows \
                             when the path existed"
                            .into(),
                    }
                })?;
                kept.insert(short(slot));
                inode = self.name(slot).inode;
            }
            below.push(inode);
        }
        let mut whole = BTreeSet::new();
        while let Some(inode) = below.pop() {
            if whole.insert(short(inode)) {
                below.extend(self.children(inode).map(|it| it.inode));
            }
        }
        let stays =
            |parent, slot| paths.is_empty() || whole.contains(&parent) || kept.contains(&slot);
        self.entries
            .retain(|[parent, _, slot]| stays(*parent, *slot));
        self.listing.retain(|[parent, slot]| stays(*parent, *slot));
        Ok(self)
    }

    /// How many names are not those of directories.
    pub(crate) fn files(&self) -> u64 {
        self.named_files().count() as u64
    }

    /// The inodes whose content an export reads: those of these names, and the sets of attributes.
    pub(crate) fn file_inodes(&self) -> BTreeSet<usize> {
        let inodes = self
            .entries()
            .map(|slot| self.name(slot).inode)
            .chain([ROOT]);
        let sets = inodes.filter_map(|it| self.inode(it)?.set());
        self.named_files().chain(sets).collect()
    }

    fn named_files(&self) -> impl Iterator<Item = usize> {
        let inodes = self.entries().map(|slot| self.name(slot).inode);
        inodes.filter(|it| self.inode(*it).is_some_and(|inode| !inode.is_dir()))
    }
}
