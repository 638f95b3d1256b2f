//! Checks the records that an earlier process has left unsent, before the cluster gets them.
//!
//! Records have no checksums on the host's disk. But the disk has each change twice, in the journal
//! and in the file, so corruption makes the two differ.

use std::{ffi::OsStr, io, os::unix::ffi::OsStrExt, path::Path};

use crate::{
    client::{
        ClientError,
        local_journal::{RecordsError, Segments, read_block, read_records_in},
        volume::{
            format::{self, TABLE_FILES, inode_of},
            resync::{files::read_padded, ranges::Ranges},
        },
    },
    codec::ops::{Op, OpReader, Record},
    domain::{Offset, OffsetRange},
    env::fs,
};

/// Fails unless the files have what the `records` that end after `sent` have written. Blocks.
pub(super) fn check(
    directory: &Path,
    journal: &Segments,
    records: OffsetRange,
    sent: Offset,
) -> io::Result<()> {
    let mut later = Ranges::default();
    let mut end = records.to;
    for from in offsets(journal, records)?.into_iter().rev() {
        if end <= sent {
            break;
        }
        let mut reader = OpReader::new(from.0);
        reader.push(read_block(
            journal,
            from,
            usize::try_from(end.since(from)).map_err(io::Error::other)?,
        )?);
        let Ok(Some(Record::Op { record, .. })) = reader.next_record() else {
            return Err(io::Error::other(
                "the journal changed while it was being read",
            ));
        };

        let op = record.op;
        let is_of_volume = str::from_utf8(op.path())
            .is_ok_and(|it| TABLE_FILES.contains(&it) || inode_of(it).is_some());
        // The process may have ended before it applied the last record.
        let fits = is_of_volume
            && match end == records.to {
                true => format::leaves_valid_slot(directory, &op)?,
                false => is_applied(directory, &op, &later)?,
            };
        if !fits {
            return Err(io::Error::other(format!(
                "the change recorded at offset {from} of its journal does not match its file {}",
                op.path().escape_ascii()
            )));
        }
        later.add_change(&op);
        end = from;
    }
    Ok(())
}

/// Where each record begins.
fn offsets(journal: &Segments, records: OffsetRange) -> io::Result<Vec<Offset>> {
    let failed = |error| ClientError::local("read", journal.path(), error);
    let mut offsets = Vec::new();
    let note = |record| match record {
        Record::Op { offset, .. } => {
            offsets.push(Offset(offset));
            Ok(())
        }
        Record::Unknown(_) => Err(failed(io::Error::other(
            "the journal has a record of a kind that \
            this version of dos-cluster does not know",
        ))),
    };
    let read = read_records_in(journal, records, note, |error| match error {
        RecordsError::Read(error) => failed(error),
        RecordsError::Malformed(error) => failed(io::Error::other(error)),
    });
    read.map_err(io::Error::other)?;
    Ok(offsets)
}

/// Whether a file shows a change, as far as `later` ones have left it.
fn is_applied(directory: &Path, op: &Op, later: &Ranges) -> io::Result<bool> {
    let file = match fs::open(&directory.join(OsStr::from_bytes(op.path()))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        opened => Some(opened?),
    };
    let length = match op {
        Op::WriteV { path, offset, data } => {
            if later.first_outside(path, op.changed_range()).is_none() {
                return Ok(true);
            }
            let mut found = vec![0; data.len()];
            file.map(|it| read_padded(&it, &mut found, *offset))
                .transpose()?;
            let mut bytes = op.changed_range().zip(found.iter().zip(data));
            return Ok(found == *data
                || bytes.all(|(at, (one, other))| {
                    one == other || later.first_outside(path, at..at + 1).is_none()
                }));
        }
        _ if later.has(op.path()) => return Ok(true),
        Op::SetLength { length, .. } => *length,
        Op::Remove { .. } => 0,
    };
    Ok(file
        .map(|it| it.metadata())
        .transpose()?
        .map_or(0, |it| it.len())
        == length)
}
