//! Small chunks end up in segments, and so do the blobs of earlier releases.

use super::*;

pub(super) struct Fixture {
    pub(super) driver: Driver,
    pub(super) store: Arc<RocksStore>,
    pub(super) journals: [JournalId; 2],
    pub(super) dir: tempfile::TempDir,
}

impl Fixture {
    /// A store with two journals, none of whose chunks stay in the log.
    pub(super) fn new(memory_bytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksStore::open(&dir.path().join("state"), RocksOptions { memory_bytes });
        let store = Arc::new(store.unwrap());
        let mut driver = Driver::over(store.clone());
        driver.log.one_in = u64::MAX;
        let journals = ["a", "b"].map(|name| driver.open_journal(name));
        Self {
            driver,
            store,
            journals,
            dir,
        }
    }

    /// As earlier releases left it: each blob file has ten chunks of 3,000 bytes of both journals.
    pub(super) fn with_blob_files(files: usize) -> Self {
        let mut this = Self::new(128 << 20);
        let database = this.store.current();
        let set = |value| {
            let options = [("enable_blob_files", value)];
            database
                .db
                .set_options_cf(database.chunks().unwrap(), &options)
                .unwrap();
        };
        set("true");
        for _ in 0..files {
            this.append_to_both(10, 3000);
            this.store.flush().unwrap();
        }
        set("false");
        assert_eq!(this.blob_files().len(), files);
        this
    }

    pub(super) fn append_to_both(&mut self, rounds: usize, bytes: usize) {
        for fill in (1..=u8::MAX).cycle().take(rounds) {
            for journal in self.journals {
                self.driver.append(journal, &vec![fill; bytes]);
            }
            self.driver.write();
        }
    }

    pub(super) fn blob_files(&self) -> Vec<blob_files::BlobFile> {
        wait_until_quiet(&self.store.current());
        self.store.current().blob_files().unwrap().unwrap()
    }

    /// Makes an image, verifies it, and returns its size.
    pub(super) fn snapshot(&self) -> Result<u64, StorageError> {
        let image = self.dir.path().join("image");
        crashsafe::remove_dir(&image).unwrap();
        self.store.snapshot(&image).unwrap();
        self.store.verify(&image)?;
        Ok(fs::taken_by_all(&image).unwrap())
    }

    pub(super) fn segments(&self) -> Vec<std::path::PathBuf> {
        let dir = self.store.current().path.clone();
        let files = fs::list_dir(&dir)
            .unwrap()
            .into_iter()
            .map(|it| dir.join(it));
        files
            .filter(|it| segments::segment_of(it).is_some())
            .collect()
    }
}

#[test]
fn small_chunks_reach_segments_without_a_snapshot_and_a_small_share_is_freed() {
    let mut it = Fixture::new(8 << 20);
    let [kept, removed] = it.journals;
    for round in 0..=255 {
        it.driver.append(kept, &[round; 8000]);
        it.driver.append(removed, &[round; 2000]);
        it.driver.write();
    }
    assert!(!it.segments().is_empty());
    it.driver.check();
    let before = it.snapshot().unwrap();

    it.driver.delete(removed);
    it.driver.write();
    let after = it.snapshot().unwrap();
    assert!(after < before - 450_000, "{after} of {before}");
    it.driver.check();
}

#[test]
fn tiny_chunks_are_joined_and_can_still_be_cut() {
    let mut it = Fixture::new(128 << 20);
    it.append_to_both(300, 10);
    it.snapshot().unwrap();
    let all = it
        .store
        .current()
        .walk_segments((walk::FIRST, walk::LAST), |_, _| Ok(true));
    assert_eq!(all.unwrap().chunks.len(), 2);

    it.driver.cut(it.journals[0], 1234);
    it.append_to_both(1, 10);
    it.snapshot().unwrap();
    it.driver.check();
}

#[test]
fn frequent_snapshots_leave_few_files() {
    let mut it = Fixture::new(128 << 20);
    for _ in 0..40 {
        it.append_to_both(1, 30_000);
        it.snapshot().unwrap();
    }
    assert!(it.segments().len() < 12, "{:?}", it.segments());
    it.driver.check();
}

#[test]
fn with_little_room_each_step_frees_one_blob_file() {
    let it = Fixture::with_blob_files(6);
    let database = it.store.current();
    let before = it.store.bytes();
    for left in (0..6).rev() {
        let oldest = it.blob_files().remove(0);
        assert_eq!(fs::metadata(&oldest.path).unwrap().len(), oldest.bytes);
        it.store.drain_and_compact(&database, 1).unwrap();
        assert_eq!(it.blob_files().len(), left);
        assert!(it.store.bytes() < before + 30_000);
        it.driver.check();
    }
    it.snapshot().unwrap();
    assert_eq!(engine::bytes(&database.db, database.chunks().unwrap()), 0);
}

#[test]
fn a_start_removes_an_unfinished_blob_file_and_no_other() {
    let mut it = Fixture::with_blob_files(2);
    let crashed = it.dir.path().join("crashed");
    contract::crash(&it.dir.path().join("state"), &crashed);
    let whole = fs::read(&it.blob_files()[0].path).unwrap();
    let unfinished = crashed.join("db-1/000999.blob");
    crashsafe::replace(&unfinished, &whole[..10_000]).unwrap();

    it.driver.store = open(&crashed).unwrap().into();
    assert!(!fs::exists(&unfinished).unwrap());
    it.driver.check();
}

#[test]
fn tables_have_the_format_that_all_releases_read() {
    let it = Fixture::with_blob_files(1);
    let database = it.store.current();
    let (name, _) = engine::tables(&database.db).unwrap().remove(0);
    let table = fs::read(database.path.join(name)).unwrap();
    // A table ends with its format and a magic number of eight bytes.
    assert_eq!(table[table.len() - 12..][..4], 7_u32.to_le_bytes());
}
