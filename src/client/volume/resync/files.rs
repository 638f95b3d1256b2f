//! Applies the servers' parts to the files of a copy, and compares those with hashes. All of this blocks, and nothing is synced.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use rustix::fs::{Advice, Mode, OFlags};

use super::draft::Draft;
use crate::{
    client::{
        files::next_data,
        local_journal::MadeFiles,
        volume::{
            format::{
                DATA_DIR, Name, Slot, TABLE_FILES, TableChecksums, Tree, data_path, inode_of,
            },
            resync::{lengths::shortness, ranges::Ranges},
        },
    },
    codec::ops::{
        Op,
        block_hash::{HASHED_BYTES_MAX, hash},
    },
    env::fs::{self, File},
    pb::{FilePart, FileParts, file_part::Content},
    planted::{self, Bug},
};

#[derive(Debug)]
pub(crate) struct Files {
    directory: PathBuf,
    /// The files that the copy is known to have.
    pub(crate) made: MadeFiles,
    /// Where they are known to differ from the servers' files.
    pub(crate) differing: Ranges,
    /// What the host has of their tables in memory.
    pub(crate) tree: Option<Tree>,
    pub(crate) checksums: Option<Box<TableChecksums>>,
    /// An earlier file list, and the operations that update it.
    pub(crate) draft: Option<(Draft, Vec<Op>)>,
    /// Whether the copy is compared with hashes.
    is_doubted: bool,
    /// The file that was used last.
    open: Option<(Bytes, File)>,
}

impl Files {
    /// `made`: its files, if the copy is sound.
    pub(crate) fn new(directory: &Path, made: Option<MadeFiles>) -> Self {
        Self {
            directory: directory.to_owned(),
            is_doubted: made.is_none(),
            made: made.unwrap_or_default(),
            differing: Ranges::default(),
            tree: None,
            checksums: None,
            draft: None,
            open: None,
        }
    }

    pub(crate) fn apply_all(&mut self, parts: FileParts) -> io::Result<()> {
        parts.parts.into_iter().try_for_each(|it| self.apply(it))
    }

    /// Applies parts to files that began empty, and so have their holes already. A table comes slot by slot, so its neighbouring parts
    /// are written together.
    pub(crate) fn fill(&mut self, mut parts: FileParts) -> io::Result<()> {
        let parts = &mut parts.parts;
        parts.retain(|it| !matches!(it.content, Some(Content::Zeros(_))));
        for run in parts.chunk_by(are_near) {
            let part = match run {
                [part] => part.clone(),
                _ => self.join(run)?,
            };
            self.apply(part)?;
        }
        Ok(())
    }

    /// One part in place of a run of near ones. Between them it has the bytes that the file has there.
    fn join(&mut self, run: &[FilePart]) -> io::Result<FilePart> {
        let (first, last) = (&run[0], &run[run.len() - 1]);
        let within =
            |part: &FilePart| usize::try_from(part.offset - first.offset).expect("they are near");
        let mut bytes = vec![0; within(last) + data_of(last).len()];
        read_padded(self.file(&first.path)?, &mut bytes, first.offset)?;
        for part in run {
            bytes[within(part)..][..data_of(part).len()].copy_from_slice(data_of(part));
        }
        Ok(FilePart {
            content: Some(Content::Data(bytes.into())),
            ..first.clone()
        })
    }

    pub(crate) fn apply(&mut self, part: FilePart) -> io::Result<()> {
        self.checksums
            .iter_mut()
            .for_each(|it| note_part(it, &part));

        let FilePart { path, offset, .. } = part;
        let up_to = |bytes| offset..offset.saturating_add(bytes);
        if let Some(tree) = &mut self.tree {
            let changed = match &part.content {
                Some(Content::Length(length)) => *length..u64::MAX,
                Some(Content::Data(data)) => up_to(data.len() as u64),
                Some(Content::Zeros(bytes)) => up_to(*bytes),
                _ => 0..u64::MAX,
            };
            tree.forget(&path, &changed);
        }
        match part.content {
            Some(Content::Length(length)) => {
                let is_new = self.is_doubted && self.made.least_length(&path).is_none();
                let file = self.file(&path)?;
                if is_new {
                    // IMPORTANT: after a failed write the kernel keeps pages that the disk lacks, and they would pass the comparison.
                    rustix::fs::fadvise(file, 0, None, Advice::DontNeed)?;
                }
                if file.metadata()?.len() != length {
                    fs::set_len_unsynced(file, length)?;
                }
                self.note(Op::SetLength { path, length });
            }
            Some(Content::IsMissing(_)) => {
                self.open = None;
                fs::unless_missing(fs::remove_unsynced(&self.path(&path)?))?;
                self.note(Op::Remove { path });
            }
            Some(Content::Data(_))
                if planted::has(Bug::RepairSkipsRange)
                    && path.starts_with(DATA_DIR.as_bytes())
                    && offset % 2 == 1 => {}
            Some(Content::Data(data)) => fs::write_all_at(self.file(&path)?, &data, offset)?,
            Some(Content::Zeros(bytes)) => clear(self.file(&path)?, up_to(bytes))?,
            Some(Content::Hash(wanted)) => {
                let mut block = vec![0; HASHED_BYTES_MAX.min(wanted.length as usize)];
                read_padded(self.file(&path)?, &mut block, offset)?;
                if hash(&block) != wanted {
                    self.differing.add(&path, up_to(wanted.length.into()));
                }
            }
            Some(Content::Record(_) | Content::Written(_)) | None => {
                return Err(io::Error::other(
                    "the cluster sent file content of an unknown kind",
                ));
            }
        }
        Ok(())
    }

    fn note(&mut self, mut op: Op) {
        self.made.note(&op);
        if let Some((_, resized)) = &mut self.draft {
            // A copy, because the path in a part keeps all of its message.
            let (Op::SetLength { path, .. } | Op::WriteV { path, .. } | Op::Remove { path }) =
                &mut op;
            *path = Bytes::copy_from_slice(path);
            resized.push(op);
        }
    }

    /// Removes the files that no part has named.
    pub(crate) fn remove_others(&mut self) -> io::Result<()> {
        self.open = None;
        let data = fs::list_dir(&self.directory.join(DATA_DIR))?;
        let data = data.into_iter().map(|it| Path::new(DATA_DIR).join(it));
        for path in data.chain(TABLE_FILES.map(PathBuf::from)) {
            let name = path.as_os_str().as_encoded_bytes();
            if self.made.least_length(name).is_none() {
                fs::unless_missing(fs::remove_unsynced(&self.directory.join(path)))?;
            }
        }
        Ok(())
    }

    /// Refuses all but the files of a volume: whoever may write the worker can name any path.
    fn path(&self, path: &[u8]) -> io::Result<PathBuf> {
        let is_of_volume = |it: &&str| {
            TABLE_FILES.contains(it) || inode_of(it).is_some_and(|inode| data_path(inode) == *it)
        };
        let found = str::from_utf8(path).ok().filter(is_of_volume);
        let foreign = || {
            io::Error::other(format!(
                "the cluster sent a file named {}, which is not a valid file name in a volume",
                path.escape_ascii()
            ))
        };
        Ok(self.directory.join(found.ok_or_else(foreign)?))
    }

    fn file(&mut self, path: &Bytes) -> io::Result<&File> {
        let open = match self.open.take().filter(|(open, _)| open == path) {
            Some(open) => open,
            None => {
                let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC | OFlags::NOFOLLOW;
                let file = File::from(rustix::fs::open(
                    self.path(path)?,
                    flags,
                    Mode::RUSR | Mode::WUSR,
                )?);
                // A write or a new length would hide that the file has lost its end.
                if let Some(least) = self.made.least_length(path)
                    && let Some(damage) = shortness(path, Some(file.metadata()?.len()), least)
                {
                    return Err(io::Error::other(damage));
                }
                (Bytes::copy_from_slice(path), file)
            }
        };
        Ok(&self.open.insert(open).1)
    }
}

/// Empty unless the part is data.
fn data_of(part: &FilePart) -> &[u8] {
    match &part.content {
        Some(Content::Data(data)) => data,
        _ => &[],
    }
}

/// Whether two parts are short data of one file, and the second follows the first closely.
fn are_near(one: &FilePart, next: &FilePart) -> bool {
    let is_short = |part| (1..=Name::BYTES).contains(&data_of(part).len());
    let end = one.offset.saturating_add(data_of(one).len() as u64);
    let gap = next.offset.checked_sub(end);
    is_short(one)
        && is_short(next)
        && one.path == next.path
        && gap.is_some_and(|it| it < 2 * Name::BYTES as u64)
}

/// Makes a range of a file read as zeros. One that does so already is not changed.
fn clear(file: &File, range: Range<u64>) -> io::Result<()> {
    let mut at = range.start;
    let mut is_released = false;
    while let Some(from) = next_data(file, at).filter(|it| *it < range.end) {
        let bytes = usize::try_from(range.end - from).unwrap_or(usize::MAX);
        let mut block = vec![0; HASHED_BYTES_MAX.min(bytes)];
        read_padded(file, &mut block, from)?;
        if block.iter().any(|byte| *byte != 0) {
            if !std::mem::replace(&mut is_released, true) {
                // Not every file system can do this, so the block is read again.
                fs::release(file, from, range.end - from)?;
                continue;
            }
            block.fill(0);
            fs::write_all_at(file, &block, from)?;
        }
        at = from + block.len() as u64;
    }
    Ok(())
}

/// Follows a part of a file.
pub(crate) fn note_part(checksums: &mut TableChecksums, part: &FilePart) {
    let FilePart {
        path,
        offset,
        content,
    } = part;
    match content {
        Some(Content::Data(data)) => checksums.write(path, *offset, data),
        Some(Content::Zeros(bytes)) => {
            checksums.clear(path, &(*offset..offset.saturating_add(*bytes)))
        }
        Some(Content::Length(length)) => checksums.clear(path, &(*length..u64::MAX)),
        Some(Content::IsMissing(_)) => checksums.clear(path, &(0..u64::MAX)),
        _ => {}
    }
}

/// Leaves the buffer as it is behind the end of the file.
pub(crate) fn read_padded(file: &File, mut buffer: &mut [u8], mut at: u64) -> io::Result<()> {
    while let length @ 1.. = fs::read_at(file, buffer, at)? {
        (buffer, at) = (&mut buffer[length..], at + length as u64);
    }
    Ok(())
}
