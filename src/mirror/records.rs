//! Makes sure that a file consists of records before it is sent to an `ops` journal. A restore replays such a journal, so any other
//! content would leave the whole worker unrestorable.

use std::{io, sync::Arc};

use super::{fault::MirrorFault, file::FileMirror};
use crate::{
    client::{ClientError, local_journal::read_block},
    codec::ops::OpReader,
    domain::{JournalKind, Offset},
    env::{fs::File, task},
};

/// Bytes read at a time.
const BLOCK_BYTES: u64 = 256 * 1024;
/// The position of the version in a record.
const VERSION_AT: u64 = 4;

/// How far a file was checked. Holds at most one unfinished record in memory.
#[derive(Debug)]
pub(super) struct Records {
    reader: OpReader,
    read: Offset,
}

impl Default for Records {
    fn default() -> Self {
        Self {
            reader: OpReader::new(0),
            read: Offset::ZERO,
        }
    }
}

impl Records {
    /// Reads on up to `to`. Returns the offset of the first bytes that are no record, if there are any.
    async fn read(&mut self, file: &Arc<File>, to: Offset) -> io::Result<Option<Offset>> {
        while self.read < to {
            let bytes = to.since(self.read).min(BLOCK_BYTES);
            let block = read(file, self.read.0, bytes).await?;
            self.read = Offset(self.read.0 + bytes);
            self.reader.push(block);
            loop {
                match self.reader.next_record() {
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(error) => return Ok(Some(Offset(error.offset))),
                }
            }

            // A text that begins with a line break looks like the beginning of a record of 160 MiB, but for the version.
            let begun = self.reader.offset();
            if begun + VERSION_AT < self.read.0
                && read(file, begun + VERSION_AT, 1).await? != [0].as_slice()
            {
                return Ok(Some(Offset(begun)));
            }
        }
        Ok(None)
    }
}

async fn read(file: &Arc<File>, at: u64, bytes: u64) -> io::Result<bytes::Bytes> {
    let (file, bytes) = (file.clone(), usize::try_from(bytes).unwrap_or(0));
    task::blocking(move || read_block(&file, Offset(at), bytes)).await
}

impl FileMirror {
    /// How many of the file's first `length` bytes may be sent. Of an `ops` journal that is none until the first record is whole,
    /// which it must be when the mirror ends. A later record may be incomplete: a restore leaves it out.
    pub(super) async fn sendable(
        &mut self,
        file: &Arc<File>,
        length: Offset,
    ) -> Result<Offset, MirrorFault> {
        if self.kind == JournalKind::Raw || length == Offset::ZERO {
            return Ok(length);
        }
        let at = match self.records.read(file, length).await {
            Ok(Some(at)) => at,
            Ok(None) if self.records.reader.offset() > 0 => return Ok(length),
            Ok(None) if !self.is_ending() => return Ok(Offset::ZERO),
            Ok(None) => Offset::ZERO,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(self.replaced());
            }
            Err(error) => return Err(ClientError::local("read", &self.path, error).into()),
        };
        Err(MirrorFault::NoRecords {
            path: self.path.clone(),
            journal: self.journal.clone(),
            at,
        })
    }
}
