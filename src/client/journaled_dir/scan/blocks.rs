//! Knows a file of the journal by the hashes of its blocks, and finds the records that update it.

use std::{collections::BTreeMap, io};

use bytes::Bytes;

use crate::{codec::ops::Op, env::observe::Observed};

/// A change sends whole blocks. Each takes about 50 bytes of memory.
const BLOCK_BYTES: usize = 16 << 10;
const BLOCK: u64 = BLOCK_BYTES as u64;
/// How much is read at a time, which is also the most data of one record.
pub(super) const READ_BYTES: usize = 16 * BLOCK_BYTES;

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

type Hash = [u8; 16];

/// The hash of a block that is filled up with zeros; `None` if it has only zeros.
fn hash(block: &[u8]) -> Option<Hash> {
    if ZEROS.starts_with(block) {
        return None;
    }
    let mut hasher = blake3::Hasher::new();
    hasher.update(block).update(&ZEROS[block.len()..]);
    hasher.finalize().as_bytes().first_chunk().copied()
}

/// The content that the journal gives one file.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    /// `None` before the file's first record.
    length: Option<u64>,
    /// All blocks that may have other bytes than zeros, by their offsets. The hash is unknown after
    /// a record that has changed only a part of the block.
    hashes: BTreeMap<u64, Option<Hash>>,
}

impl Blocks {
    /// About how much of the file is not zeros.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.length
            .unwrap_or(0)
            .min(self.hashes.len() as u64 * BLOCK)
    }

    /// Follows a record that sets the length.
    pub(super) fn note_length(&mut self, length: u64) {
        if Some(length) < self.length {
            self.hashes.split_off(&length);
            if let Some(last) = self.hashes.get_mut(&(length - length % BLOCK)) {
                *last = None;
            }
        }
        self.length = Some(length);
    }

    /// Follows a record that writes.
    pub(super) fn note_write(&mut self, mut at: u64, mut data: &[u8]) {
        let end = if data.is_empty() {
            0
        } else {
            at + data.len() as u64
        };
        let length = self.length.unwrap_or(0).max(end);
        self.length = Some(length);

        while !data.is_empty() {
            let within = (at % BLOCK) as usize;
            let (part, rest) = data.split_at(data.len().min(BLOCK_BYTES - within));
            let next = at + part.len() as u64;
            if within == 0 && (part.len() == BLOCK_BYTES || next == length) {
                self.replace(at, hash(part));
            } else {
                self.hashes.insert(at - at % BLOCK, None);
            }
            (at, data) = (next, rest);
        }
    }

    /// Returns whether the block may have had other bytes.
    fn replace(&mut self, at: u64, new: Option<Hash>) -> bool {
        match new {
            Some(_) => self.hashes.insert(at, new) != Some(new),
            None => self.hashes.remove(&at).is_some(),
        }
    }

    /// Begins to bring the journal's file up to date.
    pub(super) fn update<'a>(&'a mut self, path: &'a Bytes, send: Sink<'a>) -> Update<'a> {
        Update {
            blocks: self,
            path,
            send,
        }
    }
}

/// Takes the records of an update.
pub(super) type Sink<'a> = &'a mut dyn FnMut(Op);

/// Sends what differs, and notes it. So the hashes match the records even if it stops halfway.
pub(super) struct Update<'a> {
    blocks: &'a mut Blocks,
    path: &'a Bytes,
    send: Sink<'a>,
}

impl Update<'_> {
    pub(super) fn with_bytes(mut self, content: &[u8]) {
        self.set_length(content.len() as u64);
        for (at, part) in (0..).step_by(READ_BYTES).zip(content.chunks(READ_BYTES)) {
            self.write(at, part);
        }
    }

    /// `buffer` has [`READ_BYTES`]. Fails with `Interrupted` once the work `is_cancelled`.
    pub(super) fn with_file(
        mut self,
        file: &Observed,
        buffer: &mut [u8],
        is_cancelled: impl Fn() -> bool,
    ) -> io::Result<()> {
        let (mut at, length) = (0, file.stamp.length);
        let bytes_from = |at, most| usize::try_from(length - at).map_or(most, |it| it.min(most));
        self.set_length(length);

        while at < length {
            if is_cancelled() {
                return Err(io::ErrorKind::Interrupted.into());
            }

            // Blocks that had data may be a hole now.
            let data = file.next_data(at).max(at);
            let hole_end = if data < length {
                data - data % BLOCK
            } else {
                length
            };
            while let Some((&block, _)) = self.blocks.hashes.range(at..hole_end).next() {
                self.write(block, &ZEROS[..bytes_from(block, BLOCK_BYTES)]);
            }

            let part = &mut buffer[..bytes_from(hole_end, READ_BYTES)];
            file.read_exact_at(part, hole_end)?;
            self.write(hole_end, part);
            at = hole_end + part.len() as u64;
        }
        Ok(())
    }

    fn set_length(&mut self, length: u64) {
        if self.blocks.length != Some(length) {
            self.blocks.note_length(length);
            let path = self.path.clone();
            (self.send)(Op::SetLength { path, length });
        }
    }

    /// `data` begins with a block, and ends with one or with the file.
    fn write(&mut self, at: u64, data: &[u8]) {
        let blocks = (at..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES));
        let differs: Vec<_> = blocks
            .map(|(at, block)| self.blocks.replace(at, hash(block)))
            .collect();

        let mut from = 0;
        for run in differs.chunk_by(bool::eq) {
            let to = data.len().min(from + run.len() * BLOCK_BYTES);
            if run[0] {
                (self.send)(Op::WriteV {
                    offset: at + from as u64,
                    path: self.path.clone(),
                    data: Bytes::copy_from_slice(&data[from..to]),
                });
            }
            from = to;
        }
    }
}
