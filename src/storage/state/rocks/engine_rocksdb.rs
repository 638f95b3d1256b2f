//! RocksDB, as this store uses it: how databases are opened, and what their settings are.

use std::path::Path;

use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, ColumnFamilyDescriptor, CompactOptions,
    DBCompressionType, FlushOptions, InfoLogger, LogLevel, Options, WriteOptions,
    checkpoint::Checkpoint, properties,
};
pub(super) use rocksdb::{
    Cache, ColumnFamily, DB, DBRawIterator, Error, ErrorKind, ReadOptions, Snapshot, WriteBatch,
};

use super::RocksOptions;
use super::database::TABLE_BYTES;
use super::errors::kind_of;
use crate::env::{fs, limits};

pub(super) const CHUNKS: &str = "chunks";
pub(super) const RECORDS: &str = "records";
/// The column family of the chunks that stay in the log, with the bytes used of each segment. Going through the keys of the other
/// family reads the journals' bytes, too, so these are apart. It is `default` because every database has that.
pub(super) const PLACES: &str = "default";
/// The format of new tables. Snapshots travel between releases, so every release must read it.
const TABLE_FORMAT: i32 = 7;
/// A compaction needs free space for its output, so it is kept small.
const COMPACTION_BYTES_MAX: u64 = 8 * TABLE_BYTES;
/// Most files that one database keeps open, if the process may have 16 times as many. Each keeps a table reader in memory.
const OPEN_FILES_MAX: usize = 512;
/// RocksDB's property with the number of bytes in blob files.
const BLOB_BYTES: &str = "rocksdb.total-blob-file-size";

/// Makes the block cache of a database.
pub(super) fn cache(options: RocksOptions) -> Cache {
    Cache::new_lru_cache(options.memory_bytes / 2)
}

/// Drops the cached blocks that no reader is using.
pub(super) fn empty_cache(cache: &Cache, options: RocksOptions) {
    let mut cache = cache.clone();
    cache.set_capacity(0);
    cache.set_capacity(options.memory_bytes / 2);
}

/// Opens the database in `path`; with `create`, makes it, and fails if there is one.
pub(super) fn open(
    path: &Path,
    options: RocksOptions,
    cache: &Cache,
    create: bool,
) -> Result<DB, Error> {
    let mut settings = database_options(options, create);
    // Through the page cache, copying was the largest part of a node's work under load, and pushed out data that is read.
    let disk = path.parent().unwrap_or(path);
    settings.set_use_direct_io_for_flush_and_compaction(fs::takes_direct_io(disk));
    DB::open_cf_descriptors(&settings, path, families(options, cache))
}

/// Opens a database for reading; nothing in it changes.
pub(super) fn open_read_only(
    path: &Path,
    options: RocksOptions,
    cache: &Cache,
) -> Result<DB, Error> {
    let settings = database_options(options, false);
    DB::open_cf_descriptors_read_only(&settings, path, families(options, cache), false)
}

/// Writes a batch: all of it or nothing. Lost in a crash before the next [`flush`].
pub(super) fn write(db: &DB, batch: WriteBatch) -> Result<(), Error> {
    with_room(|| write_unlogged(db, WriteBatch::default()))?;
    write_unlogged(db, batch)
}

fn write_unlogged(db: &DB, batch: WriteBatch) -> Result<(), Error> {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    db.write_opt(batch, &options)
}

/// Repeats what finds no room on the disk, for a while. Once something has found none, every write fails until RocksDB has seen that there
/// is room again. So `work` begins with an empty write: repeating anything else would keep RocksDB from recovering.
fn with_room<T>(work: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
    // RocksDB resumes after ENOSPC only: after any other error it must be opened again.
    fs::with_room(work, |error| {
        kind_of(error) == std::io::ErrorKind::StorageFull
    })
}

/// Makes everything durable that was written, in all column families at once.
pub(super) fn flush(db: &DB, families: &[&ColumnFamily]) -> Result<(), Error> {
    let mut options = FlushOptions::default();
    options.set_wait(true);
    with_room(|| {
        write_unlogged(db, WriteBatch::default())?;
        db.flush_cfs_opt(families, &options)
    })
}

/// Makes a database with the content of this moment in a new directory. RocksDB flushes first, links the tables, syncs the files it
/// copies and the directory, and renames that into place last.
pub(super) fn snapshot_into(db: &DB, dir: &Path) -> Result<(), Error> {
    Checkpoint::new(db).and_then(|checkpoint| checkpoint.create_checkpoint(dir))
}

/// Roughly how many bytes a column family takes.
pub(super) fn bytes(db: &DB, family: &ColumnFamily) -> u64 {
    let sizes = [properties::TOTAL_SST_FILES_SIZE.as_ref(), BLOB_BYTES]
        .map(|size: &str| db.property_int_value_cf(family, size));
    sizes
        .into_iter()
        .filter_map(|size| size.ok().flatten())
        .sum()
}

/// The name and size of each table, according to the manifest.
pub(super) fn tables(db: &DB) -> Result<Vec<(String, u64)>, Error> {
    let tables = db.live_files()?.into_iter();
    let tables = tables.map(|it| (it.name.trim_start_matches('/').to_owned(), it.size as u64));
    Ok(tables.collect())
}

/// The number and the bytes of records of each blob file, oldest first, according to the manifest.
///
/// RocksDB lists them only in a text for people. Returns `None` if that text does not yield as many
/// files as RocksDB counts.
pub(super) fn blob_files(db: &DB, family: &ColumnFamily) -> Result<Option<Vec<(u64, u64)>>, Error> {
    let text = db
        .property_value_cf(family, properties::SSTABLES)?
        .unwrap_or_default();
    let files = text.lines().filter_map(|line| {
        let (number, rest) = line.strip_prefix("blob_file_number: ")?.split_once(' ')?;
        let (bytes, _) = rest.split_once("total_blob_bytes: ")?.1.split_once(' ')?;
        Some((number.parse().ok()?, bytes.parse().ok()?))
    });
    let files: Vec<_> = files.collect();

    let counted = db.property_int_value_cf(family, "rocksdb.num-blob-files")?;
    Ok((counted == Some(files.len() as u64)).then_some(files))
}

/// Rewrites the tables that have keys of a range, without those that were deleted.
///
/// RocksDB's C interface drops the result. A failure that matters fails the next write, and after
/// any other the tables are still there for the next attempt.
pub(super) fn compact(db: &DB, family: &ColumnFamily, (from, to): (&[u8], &[u8])) {
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    // Otherwise a table of tombstones may only be moved to the last level.
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    db.compact_range_cf_opt(family, Some(from), Some(to), &options);
}

fn database_options(options: RocksOptions, create: bool) -> Options {
    let mut database = Options::default();
    database.create_if_missing(create);
    database.create_missing_column_families(create);
    database.set_error_if_exists(create);
    // IMPORTANT: without atomic flush one column family may be durable without the other, and there is no write-ahead log to
    // replay.
    database.set_atomic_flush(true);
    database.set_paranoid_checks(true);
    database.set_db_write_buffer_size(options.memory_bytes / 2);
    database.set_max_background_jobs(2);
    let open_files = OPEN_FILES_MAX.min(limits::open_files() / 16);
    database.set_max_open_files(i32::try_from(open_files).unwrap_or(i32::MAX));
    // Writes tables back steadily: one big sync at a table's end would hold up the Raft log on the same disk.
    database.set_bytes_per_sync(1 << 20);
    database.set_max_manifest_file_size(16 << 20);
    database.set_stats_dump_period_sec(0);
    database.set_stats_persist_period_sec(0);
    // RocksDB's warnings go to our log instead of a LOG file in each database. Its errors come back from the calls anyway.
    let logger = InfoLogger::new_callback_logger(LogLevel::Warn, |level, text| {
        tracing::debug!(?level, "rocksdb: {text}");
    });
    database.set_info_logger(logger);
    database
}

fn families(options: RocksOptions, cache: &Cache) -> Vec<ColumnFamilyDescriptor> {
    let family = || {
        let mut tables = BlockBasedOptions::default();
        tables.set_format_version(TABLE_FORMAT);
        tables.set_block_cache(cache);
        tables.set_block_size(16 << 10);
        // Indexes count against the cache too, so that memory stays bounded however much data there is.
        tables.set_cache_index_and_filter_blocks(true);
        let mut family = Options::default();
        family.set_block_based_table_factory(&tables);
        family.set_write_buffer_size(options.memtable_bytes());
        family.set_target_file_size_base(TABLE_BYTES);
        family.set_max_compaction_bytes(COMPACTION_BYTES_MAX);
        family.set_max_write_buffer_number(2);
        family.set_compression_type(DBCompressionType::None);
        family
    };
    let mut chunks = family();
    // Drained chunks leave tombstones, which every read of their journal has to skip.
    chunks.add_compact_on_deletion_collector_factory(0, 0, 0.5);
    vec![
        ColumnFamilyDescriptor::new(CHUNKS, chunks),
        ColumnFamilyDescriptor::new(PLACES, family()),
        ColumnFamilyDescriptor::new(RECORDS, family()),
    ]
}
