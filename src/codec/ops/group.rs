//! Groups of records that count only together, such as those that replace all files of a worker.
//!
//! A group lies between two marks. They are the shortest padding, with a tag, so readers that know no groups skip them.

use bytes::Bytes;

use super::{Record, padding::head};
use crate::domain::{Offset, limits::PADDING_BYTES_MIN};

/// A mark, by its tag. Stored: never renumber.
#[derive(Debug, Clone, Copy)]
pub(crate) enum GroupMark {
    Begin = 1,
    End = 2,
}

impl GroupMark {
    pub(crate) fn encode(self) -> Bytes {
        head(PADDING_BYTES_MIN, self as u64).collect()
    }
}

/// Where the group begins that has not ended yet, after the records seen so far.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OpenGroup(pub(crate) Option<Offset>);

impl OpenGroup {
    pub(crate) fn note(&mut self, record: &Record) {
        match record {
            Record::Unknown(raw) if raw.is_padding() && raw.tag == GroupMark::Begin as u64 => {
                self.0 = Some(Offset(raw.offset));
            }
            Record::Unknown(raw) if raw.is_padding() && raw.tag == GroupMark::End as u64 => {
                self.0 = None;
            }
            // The records of a group have no tags. So a release that knows no groups has restored the worker, which went on: its
            // changes must not be cut off with the group.
            Record::Op { record, .. } if record.tag != 0 => self.0 = None,
            _ => {}
        }
    }

    /// Notes a record, and encodes it for a reader who wants only some files: if it changes one of them, or begins or ends a group.
    pub(crate) fn excerpt(
        &mut self,
        record: &Record,
        is_wanted: impl Fn(&Bytes) -> bool,
    ) -> Option<Bytes> {
        let before = self.0;
        self.note(record);
        match record {
            Record::Op { record, .. } if self.0 != before || is_wanted(record.op.path()) => {
                let mut encoded = bytes::BytesMut::new();
                super::encode(record, &mut encoded).expect("a record that was read can be written");
                Some(encoded.freeze())
            }
            _ if self.0 == before => None,
            _ if self.0.is_some() => Some(GroupMark::Begin.encode()),
            _ => Some(GroupMark::End.encode()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marks_keep_their_bytes() {
        for (mark, tag) in [(GroupMark::Begin, 1_u64), (GroupMark::End, 2)] {
            let stored = [[0, 0, 0, 20, 0, 255, 0, 1], tag.to_be_bytes(), [0; 8]];
            assert_eq!(mark.encode(), stored.concat());
        }
    }
}
