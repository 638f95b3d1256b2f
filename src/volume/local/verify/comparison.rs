//! Compares the files of a copy with parts of the cluster's files. All of this blocks.

use std::{
    collections::HashSet,
    ffi::OsStr,
    io,
    ops::Range,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::Weak,
};

use super::{Ranges, Stop, failed, note_done};
use crate::{
    client::{
        files::next_data,
        volume::{
            format::{DATA_DIR, data_path, inode_of},
            resync::files::read_padded,
        },
    },
    codec::ops::block_hash::{HASHED_BYTES_MAX, hash},
    env::{
        fs::{self, File},
        sync::Mutex,
    },
    pb::{FilePart, FileRange, file_part::Content},
};

#[derive(Debug)]
pub(super) struct Comparison {
    directory: PathBuf,
    /// What the copy has changed since the comparison began.
    changed: Weak<Mutex<Ranges>>,
    /// The inodes whose files the cluster has.
    named: HashSet<usize>,
    /// The blocks that have another hash, and that the copy has not changed as a whole.
    doubtful: Ranges,
}

impl Comparison {
    pub(super) fn new(directory: &Path, changed: Weak<Mutex<Ranges>>) -> Self {
        Self {
            directory: directory.to_owned(),
            changed,
            named: HashSet::new(),
            doubtful: Ranges::default(),
        }
    }

    /// Fails once nobody waits for the outcome.
    pub(super) fn check_wanted(&self) -> Result<(), Stop> {
        self.changed.upgrade().map(drop).ok_or(Stop::Dropped)
    }

    /// A part may come twice. A missing file means the same as an empty one.
    pub(super) fn compare(&mut self, part: &FilePart) -> Result<(), Stop> {
        let (path, offset) = (&part.path[..], part.offset);
        let up_to = |bytes| offset..offset.saturating_add(bytes);
        match &part.content {
            Some(Content::Length(length)) => {
                self.named.extend(inode_at(path));
                self.check_length(path, *length)
            }
            Some(Content::IsMissing(_)) => self.check_length(path, 0),
            Some(Content::Zeros(bytes)) => self.check_hole(path, up_to(*bytes)),
            Some(Content::Data(data)) => self.check_data(path, offset, data),
            Some(Content::Hash(wanted)) => {
                let range = up_to(wanted.length.into());
                let block =
                    self.read(path, offset, HASHED_BYTES_MAX.min(wanted.length as usize))?;
                if hash(&block) != *wanted && self.first_unchanged(path, [range.clone()])?.is_some()
                {
                    self.doubtful.add(path, range);
                }
                Ok(())
            }
            Some(Content::Record(_) | Content::Written(_)) | None => {
                Err(failed(&"the cluster sent file content of an unknown kind").into())
            }
        }
    }

    /// The ranges whose data must still be compared.
    pub(super) fn take_doubtful(&mut self) -> Vec<FileRange> {
        std::mem::take(&mut self.doubtful).into_list()
    }

    /// Checks that the files which no part has named are empty, and notes that the scrub is done.
    pub(super) fn finish(self) -> Result<(), Stop> {
        for name in fs::list_dir(&self.directory.join(DATA_DIR)).unwrap_or_default() {
            let path = [DATA_DIR.as_bytes(), b"/", name.as_bytes()].concat();
            if !inode_at(&path).is_some_and(|it| self.named.contains(&it)) {
                self.check_length(&path, 0)?;
            }
        }
        Ok(note_done(&self.directory)?)
    }

    fn check_length(&self, path: &[u8], length: u64) -> Result<(), Stop> {
        let found = self.with_file(path, |file| Ok(file.metadata()?.len()))?;
        let differs = match found.unwrap_or(0) {
            found if found > length => found - 1..found,
            found => found..length,
        };
        self.blame(path, [differs])
    }

    fn check_data(&self, path: &[u8], offset: u64, data: &[u8]) -> Result<(), Stop> {
        let found = self.read(path, offset, data.len())?;
        if found == data {
            return Ok(());
        }
        let pairs = (offset..).zip(found.iter().zip(data));
        let differing = pairs.filter(|(_, (one, other))| one != other);
        self.blame(path, differing.map(|(at, _)| at..at + 1))
    }

    /// Reads only those parts of the range that take space on the disk.
    fn check_hole(&self, path: &[u8], mut range: Range<u64>) -> Result<(), Stop> {
        while !range.is_empty() {
            let next = self.with_file(path, |file| Ok(next_data(file, range.start)))?;
            let Some(from) = next.flatten().filter(|it| *it < range.end) else {
                break;
            };
            let bytes = usize::try_from(range.end - from).unwrap_or(usize::MAX);
            let zeros = vec![0; HASHED_BYTES_MAX.min(bytes)];
            self.check_data(path, from, &zeros)?;
            range.start = from + zeros.len() as u64;
        }
        Ok(())
    }

    /// Gives zeros for what the file lacks.
    fn read(&self, path: &[u8], offset: u64, bytes: usize) -> Result<Vec<u8>, Stop> {
        let mut found = vec![0; bytes];
        self.with_file(path, |file| read_padded(file, &mut found, offset))?;
        Ok(found)
    }

    /// Reads a file, unless it is missing.
    fn with_file<T>(
        &self,
        path: &[u8],
        read: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<Option<T>, Stop> {
        match fs::open(&self.directory.join(OsStr::from_bytes(path))).and_then(|file| read(&file)) {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Stop::Damage(format!(
                "its file {} cannot be read: {error}",
                path.escape_ascii()
            ))),
        }
    }

    /// Fails unless the copy has changed all that `differs` since the comparison began.
    fn blame(
        &self,
        path: &[u8],
        differs: impl IntoIterator<Item = Range<u64>>,
    ) -> Result<(), Stop> {
        match self.first_unchanged(path, differs)? {
            Some(at) => Err(Stop::Damage(format!(
                "its file {} differs from the cluster's at byte {at}",
                path.escape_ascii()
            ))),
            None => Ok(()),
        }
    }

    /// IMPORTANT: to be called after the file was read.
    fn first_unchanged(
        &self,
        path: &[u8],
        ranges: impl IntoIterator<Item = Range<u64>>,
    ) -> Result<Option<u64>, Stop> {
        let changed = self.changed.upgrade().ok_or(Stop::Dropped)?;
        let changed = changed.lock();
        let mut ranges = ranges.into_iter();
        Ok(ranges.find_map(|range| changed.first_outside(path, range)))
    }
}

/// The inode whose content has exactly this path.
fn inode_at(path: &[u8]) -> Option<usize> {
    inode_of(str::from_utf8(path).ok()?).filter(|it| data_path(*it).as_bytes() == path)
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;

    use bytes::{Bytes, BytesMut};

    use super::*;
    use crate::{
        codec::ops::{Op, OpRecord, encode},
        pb::ReadFilesRequest,
        rules::fold::{Bounds, tests::extracted},
    };

    const PATH: Bytes = Bytes::from_static(b"data/2");

    fn write(offset: u64, data: &'static [u8]) -> Op {
        Op::WriteV {
            path: PATH,
            offset,
            data: data.into(),
        }
    }

    fn set_length(length: u64) -> Op {
        Op::SetLength { path: PATH, length }
    }

    /// The cluster has `ab`, a hole, `ef` and a hole.
    pub(in super::super) fn cluster_ops() -> [Op; 3] {
        [set_length(8), write(0, b"ab"), write(4, b"ef")]
    }

    /// Checks what a way to `compare` says about local files, some of which have changed since.
    pub(in super::super) fn check_all_cases(compare: impl Fn(Comparison) -> Result<(), Stop>) {
        let damage = |name: &str, content: &[u8], changes: &[Op]| {
            let volume = tempfile::tempdir().unwrap();
            fs::create_dir(volume.path().join(DATA_DIR)).unwrap();
            let file = fs::open_or_create(&volume.path().join(name)).unwrap();
            fs::write_all_at(&file, content, 0).unwrap();

            let changed = Arc::new(Mutex::new(Ranges::default()));
            changes.iter().for_each(|op| changed.lock().add_change(op));
            let comparison = Comparison::new(volume.path(), Arc::downgrade(&changed));
            compare(comparison).err().map(|stop| stop.to_string())
        };

        for (content, changes, at) in [
            (&b"ab\0\0ef\0\0"[..], vec![], None),
            (b"aX\0\0ef\0\0", vec![], Some(1)),
            (b"ab\0Xef\0\0", vec![], Some(3)),
            (b"ab\0\0ef\0", vec![], Some(7)),
            (b"ab\0\0ef\0\0\0", vec![], Some(8)),
            (b"aXX\0ef\0\0", vec![write(1, b"X"), write(2, b"X")], None),
            (b"XXX\0ef\0\0", vec![write(1, b"XX")], Some(0)),
            (b"ab\0\0ef\0\0\0X", vec![write(9, b"X")], None),
            (b"ab\0\0ef\0\0\0\0", vec![set_length(10)], None),
            (b"ab\0", vec![set_length(3)], None),
            (b"a", vec![set_length(3)], Some(1)),
            (b"", vec![Op::Remove { path: PATH }], None),
        ] {
            let expected =
                at.map(|at| format!("its file data/2 differs from the cluster's at byte {at}"));
            assert_eq!(damage("data/2", content, &changes), expected, "{content:?}");
        }

        assert!(damage("data/3", b"", &[]).unwrap().contains("data/2"));
        let removed = [Op::Remove { path: PATH }];
        assert!(damage("data/3", b"x", &removed).unwrap().contains("data/3"));
    }

    #[test]
    fn hashes_show_every_difference_unless_the_copy_has_made_it_since() {
        let mut records = BytesMut::new();
        for op in cluster_ops() {
            encode(&OpRecord { tag: 0, op }, &mut records).unwrap();
        }
        let records = records.freeze();

        check_all_cases(|mut comparison| {
            for hashes in [true, false] {
                let request = ReadFilesRequest {
                    hashes,
                    ranges: comparison.take_doubtful(),
                    ..ReadFilesRequest::default()
                };
                for part in extracted(&records, &request, Bounds::PATCH) {
                    comparison.compare(&part)?;
                }
            }
            comparison.finish()
        });
    }
}
