//! Prints a local `ops` journal file record by record, and applies it if asked, without a cluster. Replaces the legacy
//! `journal-dump.py`.
//!
//! The output is the same as the original's, down to its Python 2 spelling of lists, so that scripts that read it go on working.
//! Unlike the original, this one writes only below a target directory, syncs the files, and prints no debug lines.

use std::io::{self, Read, Write};

use bytes::Bytes;

use super::replay::{Applied, PathMap, ReplayError, Replayer};
use crate::codec::{
    legacy::python_repr,
    ops::{OpError, OpReader, RawRecord, Record, Tail},
};

/// Bytes read from the journal at a time.
const READ_BYTES: usize = 64 * 1024;
/// Length of a record's length field, in bytes: a tail shorter than that is ignored silently.
const LENGTH_BYTES: u64 = 4;

/// Options of a dump.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DumpOptions {
    /// Apply nothing, even if there is a target (`-n`).
    pub parse_only: bool,
    /// Print a line for each record (`-v`).
    pub verbose: bool,
}

/// The result of a dump. Counts are records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DumpSummary {
    /// All complete records.
    pub records: u64,
    /// Records with an unknown version or op, which were skipped.
    pub unknown: u64,
    /// Records whose path or range was refused: named in the output, and not applied.
    pub refused: u64,
    /// Removals of files that did not exist.
    pub nothing_to_remove: u64,
    /// How the journal ended.
    pub tail: Tail,
}

impl DumpSummary {
    /// Whether the exit code is 0: no record was torn after its length field, and none was refused.
    pub(crate) fn succeeded(&self) -> bool {
        self.refused == 0 && cut_body(self.tail).is_none()
    }
}

/// Why a dump stopped. The records before that are printed, and applied if asked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DumpError {
    /// The journal file cannot be read.
    #[error("cannot read the journal: {0}")]
    Read(#[source] io::Error),
    /// The output cannot be written.
    #[error("cannot write the output: {0}")]
    Output(#[source] io::Error),
    /// A record is malformed.
    #[error(transparent)]
    Malformed(#[from] OpError),
    /// A record could not be applied, or the files could not be synced.
    #[error(transparent)]
    Replay(#[from] ReplayError),
}

/// Reads a journal to its end and prints it to `out`; with a target, also applies the records to files below it.
///
/// Memory is bounded by the longest record. On return the files are durable, even if the journal was torn or malformed; after any
/// other error they are not.
///
/// # Errors
/// See [`DumpError`]. A torn tail and refused paths are not errors: see [`DumpSummary::succeeded`].
pub(crate) fn dump(
    mut journal: impl Read,
    options: DumpOptions,
    target: Option<PathMap>,
    out: &mut dyn Write,
) -> Result<DumpSummary, DumpError> {
    let replayer = target.filter(|_| !options.parse_only).map(Replayer::new);
    let mut dump = Dump {
        verbose: options.verbose,
        replayer,
        out,
        summary: DumpSummary {
            records: 0,
            unknown: 0,
            refused: 0,
            nothing_to_remove: 0,
            tail: Tail::Clean,
        },
    };
    let mut reader = OpReader::new(0);
    let read = dump.records(&mut journal, &mut reader);
    if matches!(read, Ok(()) | Err(DumpError::Malformed(_))) {
        dump.replayer.take().map_or(Ok(()), Replayer::finish)?;
    }
    read?;

    dump.summary.tail = reader.finish();
    match cut_body(dump.summary.tail) {
        None => writeln!(dump.out, "EOF"),
        Some((wanted, have)) => {
            writeln!(
                dump.out,
                "Error: wanted {wanted} bytes but got {have} instead"
            )
        }
    }
    .and_then(|()| dump.out.flush())
    .map_err(DumpError::Output)?;
    Ok(dump.summary)
}

/// How many bytes a torn record needed and had after its length field; `None` if it was not torn there.
fn cut_body(tail: Tail) -> Option<(u64, u64)> {
    match tail {
        Tail::Torn { have, wanted, .. } if have >= LENGTH_BYTES => {
            Some((wanted - LENGTH_BYTES, have - LENGTH_BYTES))
        }
        Tail::Torn { .. } | Tail::Clean => None,
    }
}

/// A dump in progress.
struct Dump<'a> {
    verbose: bool,
    replayer: Option<Replayer>,
    out: &'a mut dyn Write,
    summary: DumpSummary,
}

impl Dump<'_> {
    fn records(&mut self, journal: &mut impl Read, reader: &mut OpReader) -> Result<(), DumpError> {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = match journal.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(DumpError::Read(error)),
            };
            reader.push(Bytes::copy_from_slice(&buffer[..length]));
            while let Some(record) = reader.next_raw()? {
                self.record(record)?;
            }
        }
    }

    fn record(&mut self, raw: RawRecord) -> Result<(), DumpError> {
        self.summary.records += 1;
        if self.verbose {
            // Print the record before checking it: a faulty record is just what one wants to see.
            self.out.write_all(&line(&raw)).map_err(DumpError::Output)?;
        }
        let (offset, record) = match raw.interpret()? {
            Record::Op { offset, record } => (offset, record),
            Record::Unknown(_) => {
                self.summary.unknown += 1;
                return Ok(());
            }
        };
        let Some(replayer) = &mut self.replayer else {
            return Ok(());
        };
        let notice = match replayer.apply(offset, &record) {
            Ok(Applied::SetLength | Applied::Written | Applied::Removed) => return Ok(()),
            Ok(Applied::NothingToRemove) => {
                self.summary.nothing_to_remove += 1;
                let path = record.op.path().escape_ascii();
                format!("unlink: file {path} does not exist")
            }
            Err(error @ (ReplayError::RefusedPath { .. } | ReplayError::RefusedRange { .. })) => {
                self.summary.refused += 1;
                error.to_string()
            }
            Err(error) => return Err(error.into()),
        };
        writeln!(self.out, "NOTICE: {notice}").map_err(DumpError::Output)
    }
}

/// Formats a record as Python 2 would.
fn line(record: &RawRecord) -> Vec<u8> {
    let ints: Vec<String> = record.ints.iter().map(|int| python_int(*int)).collect();
    let strings: Vec<String> = record
        .strings
        .iter()
        .map(|string| python_repr(string))
        .collect();
    format!(
        "version={} op={} tag={} ints=[{}] strings=[{}]\n",
        record.version,
        record.op,
        record.tag,
        ints.join(", "),
        strings.join(", "),
    )
    .into_bytes()
}

/// Formats an int; from 2^63 on, Python 2 has a long number, with an L.
fn python_int(int: u64) -> String {
    match i64::try_from(int) {
        Ok(int) => int.to_string(),
        Err(_) => format!("{int}L"),
    }
}

#[cfg(test)]
mod tests;
