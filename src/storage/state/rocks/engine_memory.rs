//! Stands in for RocksDB in builds without it, above all in the simulation: the same interface as `engine_rocksdb.rs`, over tables in
//! memory.
//!
//! As in RocksDB without a write-ahead log, a crash loses what was written since the last flush, of all tables at once.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock, RwLockReadGuard};

use bytes::{Buf, Bytes};

use super::RocksOptions;
use crate::env::fs;
use crate::rules::value;
use crate::storage::{StorageError, crashsafe};

/// The database's only file, named like one of RocksDB's tables.
const FILE_NAME: &str = "tables.sst";
pub(super) const CHUNKS: &str = "chunks";
pub(super) const RECORDS: &str = "records";
pub(super) const PLACES: &str = "places";
const FAMILIES: [&str; 3] = [CHUNKS, RECORDS, PLACES];

type Table = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug, Clone, Default)]
struct Tables([Arc<Table>; FAMILIES.len()]);

/// The place of a table among the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ColumnFamily(usize);

static HANDLES: [ColumnFamily; FAMILIES.len()] =
    [ColumnFamily(0), ColumnFamily(1), ColumnFamily(2)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErrorKind {
    Corruption,
    IOError,
    InvalidArgument,
}

#[derive(Debug)]
pub(super) struct Error {
    kind: ErrorKind,
    text: String,
}

impl Error {
    pub(super) fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub(super) fn into_string(self) -> String {
        self.text
    }
}

impl AsRef<str> for Error {
    fn as_ref(&self) -> &str {
        &self.text
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Error {}

impl From<StorageError> for Error {
    fn from(error: StorageError) -> Self {
        let kind = match error {
            StorageError::StateDamaged { .. } => ErrorKind::Corruption,
            _ => ErrorKind::IOError,
        };
        Self {
            kind,
            text: error.to_string(),
        }
    }
}

/// An open database.
pub(super) struct DB {
    path: PathBuf,
    tables: RwLock<Tables>,
}

/// The tables at one moment.
#[derive(Debug, Clone)]
pub(super) struct Snapshot<'a>(Tables, PhantomData<&'a DB>);

/// The tables need no cache.
pub(super) struct Cache;

pub(super) fn cache(_: RocksOptions) -> Cache {
    Cache
}

pub(super) fn empty_cache(_: &Cache, _: RocksOptions) {}

/// Opens the database in `dir`; with `create`, makes it, and fails if there is one.
pub(super) fn open(dir: &Path, _: RocksOptions, _: &Cache, create: bool) -> Result<DB, Error> {
    let file = dir.join(FILE_NAME);
    let tables = match crashsafe::read(&file)? {
        Some(_) if create => {
            let text = format!("{} exists already", dir.display());
            return Err(Error {
                kind: ErrorKind::InvalidArgument,
                text,
            });
        }
        Some(raw) => decode(&file, raw.into())?,
        None if create => Tables::default(),
        None => {
            let text = format!("No such file: {}", file.display());
            return Err(Error {
                kind: ErrorKind::IOError,
                text,
            });
        }
    };
    let db = DB {
        path: dir.to_owned(),
        tables: RwLock::new(tables),
    };
    if create {
        fs::create_private_dir_all(dir).map_err(StorageError::io("create", dir))?;
        flush(&db, &[])?;
    }
    Ok(db)
}

/// Opens a database for reading.
pub(super) fn open_read_only(
    dir: &Path,
    options: RocksOptions,
    cache: &Cache,
) -> Result<DB, Error> {
    open(dir, options, cache, false)
}

impl DB {
    fn tables(&self) -> RwLockReadGuard<'_, Tables> {
        self.tables
            .read()
            .expect("a writer panicked: the tables are not to be trusted")
    }

    pub(super) fn cf_handle(&self, name: &str) -> Option<&ColumnFamily> {
        let place = FAMILIES.iter().position(|family| *family == name)?;
        Some(&HANDLES[place])
    }

    pub(super) fn get_cf(
        &self,
        family: &ColumnFamily,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.tables().0[family.0].get(key.as_ref()).cloned())
    }

    pub(super) fn snapshot(&self) -> Snapshot<'_> {
        Snapshot(self.tables().clone(), PhantomData)
    }

    pub(super) fn raw_iterator_cf_opt(
        &self,
        family: &ColumnFamily,
        options: ReadOptions,
    ) -> DBRawIterator<'_> {
        let tables = options.snapshot.unwrap_or_else(|| self.tables().clone());
        DBRawIterator {
            table: tables.0[family.0].clone(),
            from: options.from,
            to: options.to,
            at: None,
            _db: PhantomData,
        }
    }
}

/// Writes a batch: all of it or nothing. Lost in a crash before the next [`flush`].
#[expect(clippy::unnecessary_wraps, reason = "as in RocksDB")]
pub(super) fn write(db: &DB, batch: WriteBatch) -> Result<(), Error> {
    let mut tables = db
        .tables
        .write()
        .expect("a writer panicked: the tables are not to be trusted");
    for (family, change) in batch.changes {
        let table = Arc::make_mut(&mut tables.0[family.0]);
        match change {
            Change::Put(key, raw) => drop(table.insert(key, raw)),
            Change::Delete(key) => drop(table.remove(&key)),
            Change::DeleteRange(from, to) => {
                let gone: Vec<_> = table.range(from..to).map(|(key, _)| key.clone()).collect();
                for key in gone {
                    table.remove(&key);
                }
            }
        }
    }
    Ok(())
}

/// Makes everything durable that was written.
pub(super) fn flush(db: &DB, _: &[&ColumnFamily]) -> Result<(), Error> {
    write_file(&db.path, &db.tables().clone())
}

/// Makes a database with the content of this moment in a new directory.
pub(super) fn snapshot_into(db: &DB, dir: &Path) -> Result<(), Error> {
    let tables = db.tables().clone();
    write_file(&db.path, &tables)?;
    if fs::exists(dir).map_err(StorageError::io("inspect", dir))? {
        let there = std::io::ErrorKind::AlreadyExists.into();
        return Err(StorageError::io("create", dir)(there).into());
    }
    fs::create_private_dir_all(dir).map_err(StorageError::io("create", dir))?;
    write_file(dir, &tables)
}

fn write_file(dir: &Path, tables: &Tables) -> Result<(), Error> {
    Ok(crashsafe::replace(&dir.join(FILE_NAME), &encode(tables))?)
}

/// The size of all keys and values of a table.
pub(super) fn bytes(db: &DB, family: &ColumnFamily) -> u64 {
    let tables = db.tables();
    let table = tables.0[family.0].iter();
    table.map(|(key, raw)| (key.len() + raw.len()) as u64).sum()
}

/// There is no manifest: the only file was checked when it was opened.
#[expect(clippy::unnecessary_wraps, reason = "as in RocksDB")]
pub(super) fn tables(_: &DB) -> Result<Vec<(String, u64)>, Error> {
    Ok(Vec::new())
}

/// There are no blobs.
#[expect(clippy::unnecessary_wraps, reason = "as in RocksDB")]
pub(super) fn blob_files(_: &DB, _: &ColumnFamily) -> Result<Option<Vec<(u64, u64)>>, Error> {
    Ok(Some(Vec::new()))
}

/// Deleted keys are gone at once.
pub(super) fn compact(_: &DB, _: &ColumnFamily, _: (&[u8], &[u8])) {}

#[derive(Debug)]
enum Change {
    Put(Vec<u8>, Vec<u8>),
    Delete(Vec<u8>),
    DeleteRange(Vec<u8>, Vec<u8>),
}

#[derive(Debug, Default)]
pub(super) struct WriteBatch {
    changes: Vec<(ColumnFamily, Change)>,
}

impl WriteBatch {
    pub(super) fn with_capacity_bytes(_: usize) -> Self {
        Self::default()
    }

    pub(super) fn put_cf(
        &mut self,
        family: &ColumnFamily,
        key: impl AsRef<[u8]>,
        raw: impl AsRef<[u8]>,
    ) {
        let change = Change::Put(key.as_ref().to_vec(), raw.as_ref().to_vec());
        self.changes.push((*family, change));
    }

    pub(super) fn delete_cf(&mut self, family: &ColumnFamily, key: impl AsRef<[u8]>) {
        let change = Change::Delete(key.as_ref().to_vec());
        self.changes.push((*family, change));
    }

    pub(super) fn delete_range_cf(
        &mut self,
        family: &ColumnFamily,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
    ) {
        let change = Change::DeleteRange(from.as_ref().to_vec(), to.as_ref().to_vec());
        self.changes.push((*family, change));
    }
}

#[derive(Debug, Default)]
pub(super) struct ReadOptions {
    from: Option<Vec<u8>>,
    to: Option<Vec<u8>>,
    snapshot: Option<Tables>,
}

impl ReadOptions {
    pub(super) fn set_iterate_lower_bound(&mut self, from: impl Into<Vec<u8>>) {
        self.from = Some(from.into());
    }

    pub(super) fn set_iterate_upper_bound(&mut self, to: impl Into<Vec<u8>>) {
        self.to = Some(to.into());
    }

    pub(super) fn set_snapshot(&mut self, snapshot: &Snapshot<'_>) {
        self.snapshot = Some(snapshot.0.clone());
    }

    pub(super) fn fill_cache(&mut self, _: bool) {}
}

/// Goes through a table as it was when this was made.
#[derive(Debug)]
pub(super) struct DBRawIterator<'a> {
    table: Arc<Table>,
    from: Option<Vec<u8>>,
    to: Option<Vec<u8>>,
    /// The current key; `None` before the first and after the last.
    at: Option<Vec<u8>>,
    _db: PhantomData<&'a DB>,
}

impl DBRawIterator<'_> {
    fn is_within(&self, key: &[u8]) -> bool {
        self.from.as_ref().is_none_or(|from| key >= &from[..])
            && self.to.as_ref().is_none_or(|to| key < &to[..])
    }

    /// Takes the first key from `first` on, or the last one before `before`.
    fn go(&mut self, found: Option<Vec<u8>>) {
        self.at = found.filter(|key| self.is_within(key));
    }

    pub(super) fn seek(&mut self, key: impl AsRef<[u8]>) {
        let first = key.as_ref().max(self.from.as_deref().unwrap_or_default());
        let found = self.table.range(first.to_vec()..).next();
        self.go(found.map(|(key, _)| key.clone()));
    }

    pub(super) fn seek_for_prev(&mut self, key: impl AsRef<[u8]>) {
        let key = key.as_ref();
        let found = match &self.to {
            Some(to) if key >= &to[..] => self.table.range(..to.clone()).next_back(),
            _ => self.table.range(..=key.to_vec()).next_back(),
        };
        self.go(found.map(|(key, _)| key.clone()));
    }

    pub(super) fn seek_to_first(&mut self) {
        self.seek([]);
    }

    pub(super) fn seek_to_last(&mut self) {
        let found = match &self.to {
            Some(to) => self.table.range(..to.clone()).next_back(),
            None => self.table.last_key_value(),
        };
        self.go(found.map(|(key, _)| key.clone()));
    }

    pub(super) fn next(&mut self) {
        use std::ops::Bound::{Excluded, Unbounded};
        if let Some(at) = self.at.take() {
            let found = self.table.range((Excluded(at), Unbounded)).next();
            self.go(found.map(|(key, _)| key.clone()));
        }
    }

    pub(super) fn key(&self) -> Option<&[u8]> {
        self.at.as_deref()
    }

    pub(super) fn item(&self) -> Option<(&[u8], &[u8])> {
        let key = self.at.as_deref()?;
        Some((key, self.table.get(key)?))
    }

    #[expect(clippy::unused_self, reason = "as in RocksDB")]
    pub(super) fn status(&self) -> Result<(), Error> {
        Ok(())
    }
}

/// One frame around all entries: table u8, key length u32, value length u32 (little-endian), key, value.
fn encode(tables: &Tables) -> Vec<u8> {
    let length = |part: &[u8]| {
        u32::try_from(part.len())
            .expect("keys are short and chunks bounded")
            .to_le_bytes()
    };
    let mut body = Vec::new();
    for (place, table) in (0_u8..).zip(&tables.0) {
        for (key, raw) in &**table {
            body.push(place);
            body.extend_from_slice(&length(key));
            body.extend_from_slice(&length(raw));
            body.extend_from_slice(key);
            body.extend_from_slice(raw);
        }
    }
    value::seal(&body)
}

fn decode(path: &Path, raw: Bytes) -> Result<Tables, StorageError> {
    let damaged = |what: String| StorageError::StateDamaged {
        path: path.to_owned(),
        what,
    };
    let mut body = value::open("tables", raw).map_err(|error| damaged(error.to_string()))?;
    let mut tables: [Table; FAMILIES.len()] = Default::default();
    while !body.is_empty() {
        let entry = take_entry(&mut body);
        let entry = entry.and_then(|(place, key, raw)| Some((tables.get_mut(place)?, key, raw)));
        let (table, key, raw) =
            entry.ok_or_else(|| damaged("a key-value entry is truncated".to_owned()))?;
        table.insert(key.to_vec(), raw.to_vec());
    }
    Ok(Tables(tables.map(Arc::new)))
}

fn take_entry(body: &mut Bytes) -> Option<(usize, Bytes, Bytes)> {
    let place = body.try_get_u8().ok()?;
    let key_len = usize::try_from(body.try_get_u32_le().ok()?).ok()?;
    let raw_len = usize::try_from(body.try_get_u32_le().ok()?).ok()?;
    if body.len() < key_len.checked_add(raw_len)? {
        return None;
    }
    Some((
        usize::from(place),
        body.split_to(key_len),
        body.split_to(raw_len),
    ))
}

#[cfg(test)]
mod tests {
    use super::super::super::contract;
    use super::super::RocksStore;
    use super::*;

    #[test]
    fn the_store_over_tables_in_memory_keeps_the_contract() {
        contract::run_all(|dir| Ok(Box::new(RocksStore::open(dir, RocksOptions::default())?)));
    }
}
