//! Knows by content what was sent of a file, and compares a file with the journal that the cluster has.

use std::{path::Path, sync::Arc};

use crate::{
    client::{
        Client, ClientError, Floor, JournalReader,
        local_journal::{ReadAt, read_block},
    },
    domain::{JournalRef, Offset, Rejected},
    env::task,
    pb,
};

/// How many of the last sent bytes are kept, to be found again in front of the next ones.
const LAST_BYTES: usize = 4096;

/// The bytes of a file up to `end`, by their CRC-32C.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Checksum {
    pub(crate) end: Offset,
    pub(crate) crc32c: u32,
}

impl Checksum {
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        self.end = Offset(self.end.0.saturating_add(bytes.len() as u64));
        self.crc32c = crc32c::crc32c_append(self.crc32c, bytes);
    }
}

/// What was sent of a file.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sent {
    pub(crate) checksum: Checksum,
    /// The last of the bytes.
    pub(crate) last: Vec<u8>,
}

impl Sent {
    /// Everything before `end`, without knowing its content.
    pub(super) fn up_to(end: Offset) -> Self {
        let checksum = Checksum { end, crc32c: 0 };
        Self {
            checksum,
            last: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) {
        self.checksum.add(bytes);
        self.keep_last(bytes);
    }

    /// Adds the bytes that `next` has got.
    pub(crate) fn join(&mut self, next: Self) {
        let Checksum { end, crc32c } = self.checksum;
        if end == Offset::ZERO {
            *self = next;
            return;
        }
        let bytes = usize::try_from(next.checksum.end.0).unwrap_or(usize::MAX);
        self.checksum = Checksum {
            end: Offset(end.0.saturating_add(next.checksum.end.0)),
            crc32c: crc32c::crc32c_combine(crc32c, next.checksum.crc32c, bytes),
        };
        self.keep_last(&next.last);
    }

    fn keep_last(&mut self, bytes: &[u8]) {
        let kept = bytes.len().saturating_sub(LAST_BYTES);
        self.last.extend_from_slice(&bytes[kept..]);
        let surplus = self.last.len().saturating_sub(LAST_BYTES);
        self.last.drain(..surplus);
    }
}

/// What the cluster knows of a journal; of one that does not exist yet, what a new one has.
///
/// # Errors
/// As any call.
pub(crate) async fn stat(
    client: &Client,
    journal: &JournalRef,
) -> Result<pb::StatResponse, ClientError> {
    match client.stat(journal, Floor::Linearizable).await {
        Err(error) if matches!(error.rejected(), Some(Rejected::UnknownJournal { .. })) => {
            Ok(pb::StatResponse::default())
        }
        found => found,
    }
}

/// The first difference between a file and its journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Difference {
    /// The first byte that differs.
    pub(crate) at: Offset,
    /// CRC-32C of the file's bytes around it.
    pub(crate) here: u32,
    /// CRC-32C of the journal's bytes around it.
    pub(crate) there: u32,
}

/// Compares the file with what `journal` reads, byte for byte, up to the first difference. `same` gets the bytes that are equal, in
/// order.
///
/// # Errors
/// `Local` when the file cannot be read, or is shorter; or as the reads of the journal.
pub(crate) async fn compare(
    mut journal: JournalReader,
    file: &Arc<impl ReadAt>,
    path: &Path,
    mut same: impl FnMut(&[u8]) + Send,
) -> Result<Option<Difference>, ClientError> {
    while let Some((at, there)) = journal.next().await? {
        let (file, bytes) = (file.clone(), there.len());
        let here = task::blocking(move || read_block(&file, at, bytes)).await;
        let here = here.map_err(|error| ClientError::local("read", path, error))?;
        if here != there {
            let pairs = here.iter().zip(&there);
            let equal = pairs.take_while(|(here, there)| here == there).count();
            return Ok(Some(Difference {
                at: Offset(at.0.saturating_add(equal as u64)),
                here: crc32c::crc32c(&here),
                there: crc32c::crc32c(&there),
            }));
        }
        same(&here);
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_sent_in_pieces_has_the_checksum_and_the_end_of_the_whole() {
        let bytes: Vec<u8> = (0..20_000_u32)
            .map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0])
            .collect();
        for piece in [1, 7, 4095, 4096, 4097, 20_000] {
            let mut sent = Sent::default();
            bytes.chunks(piece).for_each(|piece| sent.add(piece));
            let whole = Checksum {
                end: Offset(20_000),
                crc32c: crc32c::crc32c(&bytes),
            };
            assert_eq!(sent.checksum, whole, "{piece}");
            assert_eq!(sent.last, bytes[20_000 - LAST_BYTES..], "{piece}");
        }
    }
}
