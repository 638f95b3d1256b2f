//! The segment that is written to: how it begins, and how it is taken up again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::GroupId;
use super::block_buffer::BlockBuffer;
use super::record::{Generation, LogState, Record, encode};
use super::segment::{
    FIRST_RECORD, Segment, encode_header, is_reusable, remove, rename_if_room, segment_path,
};
use crate::env::{fs, rng};
use crate::storage::{StorageError, crashsafe};

/// The segment that the log writes to.
#[derive(Debug)]
pub(super) struct Active {
    pub(super) segment: Arc<Segment>,
    pub(super) file: fs::File,
    /// Where the next write goes.
    pub(super) written: u32,
    /// Everything before this is durable.
    pub(super) synced: u32,
    /// Checksum over the checksums of the records so far.
    pub(super) chain: u32,
    /// Whether it holds more than its first record, which says what came before.
    pub(super) has_records: bool,
}

impl Active {
    /// Removes what follows the records in the file: zeros, and the content from before the file was reused.
    pub(super) fn drop_leftover(&self) -> Result<(), StorageError> {
        let bytes = u64::from(self.written).next_multiple_of(fs::BLOCK_BYTES as u64);
        let segment = &self.segment;
        if segment.file_bytes.load(Ordering::Relaxed) > bytes {
            let shortened = fs::with_room(|| self.file.set_len(bytes), fs::is_full);
            shortened.map_err(StorageError::io("shorten", &segment.path))?;
            segment.file_bytes.store(bytes, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Creates a segment file, from a spare if there is one, and buffers its first record. The file name is durable on return.
pub(super) fn begin_segment(
    dir: &Path,
    sequence: u64,
    spare: Option<(PathBuf, u64)>,
    head: &LogState,
    direct: bool,
    buffer: &mut BlockBuffer,
) -> Result<Active, StorageError> {
    let path = segment_path(dir, sequence);
    let mut file_bytes = 0;
    if let Some((spare, bytes)) = spare {
        if is_reusable(&spare, sequence)
            && rename_if_room(&spare, &path).map_err(StorageError::io("rename", &spare))?
        {
            // IMPORTANT: the name is durable before anything in the file is acknowledged.
            crashsafe::sync_parent(&path)?;
            file_bytes = bytes;
        } else {
            remove(&spare)?;
        }
    }
    let file = open_segment(&path, direct)?;
    crashsafe::sync_parent(&path)?;
    let generation = Generation {
        sequence,
        secret: rng::u64(),
    };
    buffer.restart();
    buffer.end().extend_from_slice(&encode_header(generation));
    let first = Record::State(*head);
    let crc = encode(&first, generation, 0, GroupId::ONLY, buffer.end());
    debug_assert!(
        buffer.len() > FIRST_RECORD as usize,
        "the first record is behind the header"
    );
    Ok(Active {
        segment: Arc::new(Segment {
            generation,
            path,
            file_bytes: AtomicU64::new(file_bytes),
        }),
        file,
        written: 0,
        synced: 0,
        chain: chain(0, crc),
        has_records: false,
    })
}

/// Continues the segment in which recovery ended.
pub(super) fn resume_segment(
    mut active: Active,
    direct: bool,
    buffer: &mut BlockBuffer,
) -> Result<Active, StorageError> {
    let path = &active.segment.path;
    buffer
        .resume(&active.file, active.written)
        .map_err(StorageError::io("read", path))?;
    active.file = open_segment(path, direct)?;
    Ok(active)
}

/// Opens a segment for writing, or makes it.
fn open_segment(path: &Path, direct: bool) -> Result<fs::File, StorageError> {
    let open = || {
        if direct {
            fs::open_or_create_direct(path)
        } else {
            fs::open_or_create(path)
        }
    };
    fs::with_room(open, fs::is_full).map_err(StorageError::io("open", path))
}

/// The checksum over the checksums of a segment's records, one record on.
pub(super) fn chain(chain: u32, crc: u32) -> u32 {
    crc32c::crc32c_append(chain, &crc.to_le_bytes())
}
