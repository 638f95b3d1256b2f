//! Reads and writes the records of an `ops` journal: one file operation each, byte for byte as legacy workers write them.
//!
//! ```text
//! record  = u32 n | n bytes                                          every integer is big-endian
//! n bytes = u8 version = 0 | u8 op | u8 #ints | u8 #strings | u64 tag
//!           #ints x i64 | #strings x i64 size | the strings, back to back
//!
//! op 0  set_length   ints [length]   strings [path]
//! op 1  writev       ints [offset]   strings [path, data]
//! op 2  remove       ints []         strings [path]
//! ```
//!
//! Paths are bytes, not text. Records with an unknown version or op are returned as [`Record::Unknown`], because the original
//! ignores them too; it also ignores surplus ints and strings. A malformed record is an [`OpError`] with its offset. A journal
//! may be cut anywhere on its way, not only between records.

#![deny(clippy::indexing_slicing)]

pub(crate) mod block_hash;
mod group;
mod padding;

use bytes::{Buf, BufMut, Bytes, BytesMut};

pub(crate) use group::{GroupMark, OpenGroup};
pub use padding::{padding, padding_heads};

use super::incremental::Slices;
pub use super::incremental::Tail;

/// The longest record in bytes, its length field not counted: 256 MiB.
///
/// A reader holds an unfinished record in memory, so there must be a bound below the 4 GiB that the length field can
/// say. The largest honest record is one write of one buffer by a worker, a few MiB; this leaves ample room and still
/// finds most misread lengths at once instead of waiting for bytes that never come.
pub const OP_RECORD_BYTES_MAX: u32 = 256 << 20;

/// The tag of each record of a scanned directory. Such records make a state of the worker only
/// where a checkpoint ends. Stored: never change it.
pub(crate) const SCANNED_TAG: u64 = u64::from_be_bytes(*b"\0scanned");
/// The bytes of a record up to the end of its tag.
pub(crate) const TAG_END: usize = LENGTH_BYTES + HEADER_BYTES as usize;

/// The only version there is.
const VERSION: u8 = 0;
/// Bytes of the length field.
const LENGTH_BYTES: usize = 4;
/// Bytes between the length field and the ints: version, op, the two counts, tag.
const HEADER_BYTES: u32 = 12;
/// Lengths and offsets are signed in the format, so they must be below this.
pub(crate) const SIGNED_END: u64 = 1 << 63;

/// One change to one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Sets the file's length to `length` bytes (below 2^63), by cutting it or adding zeros. Creates a missing file.
    SetLength {
        /// The file's path, as the worker wrote it.
        path: Bytes,
        /// The new length, in bytes.
        length: u64,
    },
    /// Overwrites the file from `offset` on; a hole before `offset` reads as zeros. Creates a missing file.
    WriteV {
        /// Offset in the file of the first byte of `data` (below 2^63).
        offset: u64,
        /// The file's path, as the worker wrote it.
        path: Bytes,
        /// The bytes to write; may be empty.
        data: Bytes,
    },
    /// Removes the file.
    Remove {
        /// The file's path, as the worker wrote it; unlike those of the other operations it is often relative.
        path: Bytes,
    },
}

impl Op {
    /// The bytes of its file that may differ afterwards.
    pub(crate) fn changed_range(&self) -> std::ops::Range<u64> {
        match self {
            Self::WriteV { offset, data, .. } => *offset..offset.saturating_add(data.len() as u64),
            // With the last byte, which tells the length.
            Self::SetLength { length, .. } => length.saturating_sub(1)..u64::MAX,
            Self::Remove { .. } => 0..u64::MAX,
        }
    }

    /// The path of the file that the operation changes, as the worker wrote it.
    pub fn path(&self) -> &Bytes {
        match self {
            Self::SetLength { path, .. } | Self::WriteV { path, .. } | Self::Remove { path } => {
                path
            }
        }
    }
}

/// An operation with the tag that its writer gave it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpRecord {
    /// Counts from 1 for each open file object, 0 for removes: neither unique nor ordered across files.
    pub tag: u64,
    /// The operation.
    pub op: Op,
}

impl OpRecord {
    /// Number of bytes that [`encode`] appends, the length field included.
    pub fn encoded_bytes(&self) -> u64 {
        LENGTH_BYTES as u64 + self.body_bytes()
    }

    fn body_bytes(&self) -> u64 {
        let path = self.op.path().len() as u64;
        let fields = match &self.op {
            Op::SetLength { .. } => 16,
            Op::WriteV { data, .. } => 24 + data.len() as u64,
            Op::Remove { .. } => 8,
        };
        u64::from(HEADER_BYTES) + fields + path
    }
}

/// Appends one record to `out`.
///
/// # Errors
/// [`OpFault::TooLong`] above [`OP_RECORD_BYTES_MAX`] and [`OpFault::Negative`] for a length or an offset from 2^63 on;
/// `out` is then unchanged.
pub fn encode(record: &OpRecord, out: &mut BytesMut) -> Result<(), OpFault> {
    let body = record.body_bytes();
    let length = u32::try_from(body)
        .ok()
        .filter(|length| *length <= OP_RECORD_BYTES_MAX)
        .ok_or(OpFault::TooLong { length: body })?;
    let (op, int, path, data) = match &record.op {
        Op::SetLength { path, length } => (0, Some(*length), path, None),
        Op::WriteV { offset, path, data } => (1, Some(*offset), path, Some(data)),
        Op::Remove { path } => (2, None, path, None),
    };
    int.map_or(Ok(0), signed)?;

    out.reserve(LENGTH_BYTES + length as usize);
    out.put_u32(length);
    out.put_slice(&[
        VERSION,
        op,
        u8::from(int.is_some()),
        1 + u8::from(data.is_some()),
    ]);
    out.put_u64(record.tag);
    if let Some(int) = int {
        out.put_u64(int);
    }
    out.put_u64(path.len() as u64);
    if let Some(data) = data {
        out.put_u64(data.len() as u64);
    }
    out.put_slice(path);
    if let Some(data) = data {
        out.put_slice(data);
    }
    Ok(())
}

/// The parts of a block that are not pages of zeros, with their positions: a new file needs no others.
pub(crate) fn nonzero_parts(block: &Bytes) -> impl Iterator<Item = (usize, Bytes)> {
    const ZEROS: [u8; 4096] = [0; 4096];
    let mut pages = (0..).step_by(ZEROS.len()).zip(block.chunks(ZEROS.len()));
    std::iter::from_fn(move || {
        let (from, _) = pages.find(|(_, page)| !ZEROS.starts_with(page))?;
        let zeros = pages.find(|(_, page)| ZEROS.starts_with(page));
        Some((
            from,
            block.slice(from..zeros.map_or(block.len(), |(at, _)| at)),
        ))
    })
}

/// A record whose sizes add up, whatever its version and op: as much as can be shown of any record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawRecord {
    /// Offset of its length field in the journal.
    pub offset: u64,
    /// 0, unless a newer version has written it.
    pub version: u8,
    /// 0 to 2, unless a newer version has written it.
    pub op: u8,
    /// As [`OpRecord::tag`].
    pub tag: u64,
    /// At most 255, read unsigned.
    pub ints: Vec<u64>,
    /// At most 255.
    pub strings: Vec<Bytes>,
}

/// A record of the journal, with the offset of its length field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// An operation to apply.
    Op {
        /// Offset of the record in the journal.
        offset: u64,
        /// The operation and its tag.
        record: OpRecord,
    },
    /// A record whose version or op is unknown: to be reported and skipped.
    Unknown(RawRecord),
}

/// A malformed record. Nothing after it can be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed op record at offset {offset}: {fault}")]
pub struct OpError {
    /// Offset of the record in the journal.
    pub offset: u64,
    /// What is wrong with it.
    #[source]
    pub fault: OpFault,
}

/// Why a record is malformed. Sizes are in bytes, without the length field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpFault {
    /// The length is too small for the fixed header; usually it is 0.
    #[error("its length, {length} bytes, is less than the {HEADER_BYTES} bytes of a header")]
    TooShort {
        /// The length in the length field.
        length: u32,
    },
    /// The record is longer than [`OP_RECORD_BYTES_MAX`].
    #[error("its length {length} is above the limit of {OP_RECORD_BYTES_MAX} bytes")]
    TooLong {
        /// The length in the length field, or that would have to be there.
        length: u64,
    },
    /// The record ends in the middle of its ints or string sizes.
    #[error(
        "its header announces {ints} integers and {strings} strings, but only {have} bytes \
         follow, which is too few"
    )]
    FieldsCut {
        /// The number of ints in the header.
        ints: u8,
        /// The number of strings in the header.
        strings: u8,
        /// How many bytes there are for them and for the strings.
        have: usize,
    },
    /// The string sizes do not match the rest of the record; a negative size counts as 2^63 or more.
    #[error(
        "the stated sizes of its strings add up to {stated} bytes, but it contains {have} bytes \
         of strings"
    )]
    StringSizes {
        /// The sum of the sizes, `u64::MAX` if it is larger.
        stated: u64,
        /// The rest of the record.
        have: usize,
    },
    /// A known op lacks ints or strings that it needs.
    #[error(
        "it has {ints} integers and {strings} strings, which is too few for operation code {op}"
    )]
    MissingField {
        /// The op.
        op: u8,
        /// How many ints it has.
        ints: usize,
        /// How many strings it has.
        strings: usize,
    },
    /// A length or an offset is negative.
    #[error("it gives {value} as a file length or offset, but the limit is 2^63 - 1")]
    Negative {
        /// The number, read unsigned.
        value: u64,
    },
}

impl RawRecord {
    /// Whether it only fills a gap.
    pub fn is_padding(&self) -> bool {
        (self.version, self.op) == (VERSION, padding::OP)
    }

    /// Splits the `body` that follows a length field into its fields.
    fn parse(offset: u64, mut body: Bytes) -> Result<Self, OpFault> {
        let too_short = OpFault::TooShort {
            length: u32::try_from(body.len()).unwrap_or(u32::MAX),
        };
        let (Ok(version), Ok(op), Ok(int_count), Ok(string_count), Ok(tag)) = (
            body.try_get_u8(),
            body.try_get_u8(),
            body.try_get_u8(),
            body.try_get_u8(),
            body.try_get_u64(),
        ) else {
            return Err(too_short);
        };
        let fields_cut = OpFault::FieldsCut {
            ints: int_count,
            strings: string_count,
            have: body.len(),
        };
        let mut numbers = || body.try_get_u64().map_err(|_| fields_cut);
        let ints = (0..int_count)
            .map(|_| numbers())
            .collect::<Result<Vec<_>, _>>()?;
        let sizes = (0..string_count)
            .map(|_| numbers())
            .collect::<Result<Vec<_>, _>>()?;

        let stated = sizes
            .iter()
            .fold(0u64, |sum, size| sum.saturating_add(*size));
        let have = body.len();
        if stated != have as u64 {
            return Err(OpFault::StringSizes { stated, have });
        }
        let strings = sizes
            .into_iter()
            .map(|size| usize::try_from(size).map(|size| body.split_to(size)))
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| OpFault::StringSizes { stated, have })?;
        Ok(Self {
            offset,
            version,
            op,
            tag,
            ints,
            strings,
        })
    }

    /// Converts the record to the operation that it describes.
    ///
    /// # Errors
    /// When a known op lacks a field, or has a negative length or offset.
    pub fn interpret(self) -> Result<Record, OpError> {
        let offset = self.offset;
        match self.operation() {
            Ok(Some(op)) => Ok(Record::Op {
                offset,
                record: OpRecord { tag: self.tag, op },
            }),
            Ok(None) => Ok(Record::Unknown(self)),
            Err(fault) => Err(OpError { offset, fault }),
        }
    }

    /// The operation, or `None` if this version or op is not known.
    fn operation(&self) -> Result<Option<Op>, OpFault> {
        if self.version != VERSION {
            return Ok(None);
        }
        let missing = OpFault::MissingField {
            op: self.op,
            ints: self.ints.len(),
            strings: self.strings.len(),
        };
        let int = || {
            self.ints
                .first()
                .ok_or(missing)
                .and_then(|int| signed(*int))
        };
        let string = |index: usize| self.strings.get(index).cloned().ok_or(missing);
        Ok(Some(match self.op {
            0 => Op::SetLength {
                length: int()?,
                path: string(0)?,
            },
            1 => Op::WriteV {
                offset: int()?,
                path: string(0)?,
                data: string(1)?,
            },
            2 => Op::Remove { path: string(0)? },
            _ => return Ok(None),
        }))
    }
}

fn signed(value: u64) -> Result<u64, OpFault> {
    if value < SIGNED_END {
        Ok(value)
    } else {
        Err(OpFault::Negative { value })
    }
}

/// Reads records from slices of any size.
///
/// Push a slice, take records until there are none, push the next. Used like that, it holds at most one unfinished record in
/// memory. The first malformed record ends the reading: every later call fails in the same way.
#[derive(Debug)]
pub struct OpReader {
    slices: Slices,
    failed: Option<OpError>,
}

impl OpReader {
    /// Starts a reader at `offset` of the journal, where a record must begin.
    pub fn new(offset: u64) -> Self {
        Self {
            slices: Slices::new(offset),
            failed: None,
        }
    }

    /// Adds the next bytes of the journal. Whole records in `chunk` are handed out as views of it, without a copy.
    pub fn push(&mut self, chunk: Bytes) {
        self.slices.push(chunk);
    }

    /// The next record, or `None` until more is pushed.
    ///
    /// # Errors
    /// When the current record is malformed.
    pub fn next_record(&mut self) -> Result<Option<Record>, OpError> {
        let found = self.next_raw()?.map(RawRecord::interpret).transpose();
        found.map_err(|error| self.fail(error))
    }

    /// Returns the next record if its sizes add up, or `None` until more is pushed. Used to show records that have no valid
    /// meaning.
    ///
    /// # Errors
    /// When the sizes of the current record do not add up.
    pub fn next_raw(&mut self) -> Result<Option<RawRecord>, OpError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let offset = self.slices.offset();
        self.take_raw(offset)
            .map_err(|fault| self.fail(OpError { offset, fault }))
    }

    fn take_raw(&mut self, offset: u64) -> Result<Option<RawRecord>, OpFault> {
        let Some(length) = self.slices.peek().map(u32::from_be_bytes) else {
            return Ok(None);
        };
        if length < HEADER_BYTES {
            return Err(OpFault::TooShort { length });
        }
        if length > OP_RECORD_BYTES_MAX {
            return Err(OpFault::TooLong {
                length: u64::from(length),
            });
        }
        let Some(mut body) = self.slices.take(LENGTH_BYTES + length as usize) else {
            return Ok(None);
        };
        body.advance(LENGTH_BYTES);
        RawRecord::parse(offset, body).map(Some)
    }

    fn fail(&mut self, error: OpError) -> OpError {
        self.failed.insert(error).clone()
    }

    /// Where the next record ends, if it is padding; a reader may go on there without the bytes in between.
    pub fn padding_end(&self) -> Option<u64> {
        let [a, b, c, d, version, op] = self.slices.peek()?;
        let length = u64::from(u32::from_be_bytes([a, b, c, d]));
        let is_padding = (version, op) == (VERSION, padding::OP);
        is_padding.then(|| self.offset() + LENGTH_BYTES as u64 + length)
    }

    /// Offset of the next record; everything before it was returned.
    pub fn offset(&self) -> u64 {
        self.slices.offset()
    }

    /// Reports how the journal ended. Take all records first: one that was not taken, or was refused, counts as torn.
    pub fn finish(self) -> Tail {
        let length = self.slices.peek().map_or(0, u32::from_be_bytes);
        self.slices.tail(LENGTH_BYTES as u64 + u64::from(length))
    }
}

#[cfg(test)]
mod tests;
