//! Answers reads from the local copy.
//!
//! A read that needs the disk goes to another thread, so it delays no other request. The kernel
//! caches each answer in the mount, so the pages of the copy are evicted afterwards.

use std::{
    collections::VecDeque,
    io::{self, IoSliceMut},
    num::NonZeroU64,
    ops::Range,
    sync::{Arc, Weak},
};

use fuser::ReplyData;
use rustix::{fs::Advice, io::ReadWriteFlags};

use crate::{
    env::{
        fs::{self, File},
        sync::Mutex,
    },
    run::live::LiveVolume,
};

/// Most reads into its cache that the kernel has under way.
pub(super) const CONCURRENT_MAX: u16 = 64;
/// A read of this size counts as part of a scan, which the kernel also reads ahead in the copy.
const SCAN_BYTES: usize = 64 << 10;
/// The kernel caches a scan in units of up to this size, and evicts only whole units.
const FOLIO_BYTES_MAX: u64 = 2 << 20;
/// Evicting a page that was cached just now interrupts all processors, so it waits for later reads.
const EVICTED_AFTER_READS: usize = 32;

#[derive(Debug)]
pub(super) struct Read {
    pub(super) inode: usize,
    pub(super) offset: u64,
    pub(super) bytes: usize,
    /// With `O_DIRECT` the mount caches nothing.
    pub(super) is_direct: bool,
}

type CachedRange = (Weak<File>, Range<u64>);

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(in crate::run) struct Reads {
    to_evict: Arc<Mutex<VecDeque<CachedRange>>>,
}

impl Reads {
    pub(super) fn serve(&self, live: &Arc<LiveVolume>, read: Read, reply: ReplyData) {
        let Read {
            inode,
            offset,
            bytes,
            is_direct,
        } = read;
        let end = offset + bytes as u64;
        let found =
            live.with(|it| Ok((it.read(inode, offset..end)?, it.has_partial_writes(inode))));
        let (file, has_partial_writes) = match found {
            Ok(found) => found,
            Err(error) => return reply.error(error.into()),
        };

        // The ordinary read below reports an error that has another cause than a cache miss.
        let (mut buffer, is_scan) = (vec![0; bytes], bytes >= SCAN_BYTES);
        if !is_scan && let Ok(data) = fill(&file, &mut buffer, offset, read_cached) {
            return reply.data(data);
        }

        let reads = self.clone();
        live.in_background(move |live| {
            let data = fill(&file, &mut buffer, offset, fs::read_at);
            let data = data.or_else(|error| live.with(|it| Err(it.read_failed(inode, error))));
            // IMPORTANT: once the volume is stopped, a repair may change the copy under this read.
            match live.check_running().and(data) {
                Ok(data) => reply.data(data),
                Err(error) => reply.error(error.into()),
            }

            // A write to a part of an evicted page would read the disk under the volume's lock.
            if !is_direct && !has_partial_writes {
                let start = if is_scan {
                    offset - offset % FOLIO_BYTES_MAX
                } else {
                    offset
                };
                reads.evict_later((Arc::downgrade(&file), start..end));
            }
        });
    }

    fn evict_later(&self, cached: CachedRange) {
        let oldest = {
            let mut queue = self.to_evict.lock();
            queue.push_back(cached);
            (queue.len() > EVICTED_AFTER_READS)
                .then(|| queue.pop_front())
                .flatten()
        };
        if let Some((file, range)) = oldest
            && let Some(file) = file.upgrade()
        {
            // Pages that stay cost only memory.
            rustix::fs::fadvise(
                file,
                range.start,
                NonZeroU64::new(range.end - range.start),
                Advice::DontNeed,
            )
            .ok();
        }
    }
}

fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    match rustix::io::preadv2(
        file,
        &mut [IoSliceMut::new(buffer)],
        offset,
        ReadWriteFlags::NOWAIT,
    )? {
        // IMPORTANT: Linux 5.9 and 5.10 may also return nothing for a cache miss.
        0 => fs::read_at(file, buffer, offset),
        bytes => Ok(bytes),
    }
}

/// Reads until the buffer is full or the file ends. The kernel takes a short answer for the end.
fn fill<'a>(
    file: &File,
    buffer: &'a mut [u8],
    offset: u64,
    read: fn(&File, &mut [u8], u64) -> io::Result<usize>,
) -> io::Result<&'a [u8]> {
    let mut length = 0;
    while length < buffer.len()
        && let more @ 1.. = read(file, &mut buffer[length..], offset + length as u64)?
    {
        length += more;
    }
    Ok(&buffer[..length])
}
