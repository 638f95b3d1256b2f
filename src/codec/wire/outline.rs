//! The long writes of a journal, as a member tells them to a restore.

use bytes::Bytes;
use prost::Message;

use crate::domain::wire::Wire;
use crate::{
    codec::{CodecError, ops::LongWrite},
    domain::{Offset, OffsetRange},
    pb,
};

/// With a checksum: a restore leaves out what they say was overwritten.
pub fn outline_to_pb(writes: &[LongWrite]) -> pb::OutlineResponse {
    let mut last: Option<&LongWrite> = None;
    let writes = writes.iter().map(|write| {
        let is_same = last.is_some_and(|last| last.path == write.path);
        last = Some(write);
        pb::LongWrite {
            from: write.record.from.0,
            data_at: write.data_at.0,
            to: write.record.to.0,
            offset: write.offset,
            path: (!is_same).then(|| write.path.clone()),
        }
    });
    let writes = pb::LongWrites {
        writes: writes.collect(),
    };
    let writes: Bytes = writes.encode_to_vec().into();
    pb::OutlineResponse {
        crc32c: crc32c::crc32c(&writes),
        own_from: None,
        writes,
    }
}

/// Checks that they are in order, and that no file ends beyond the largest offset.
///
/// # Errors
/// `CodecError` for anything else.
pub fn outline_from_pb(outline: pb::OutlineResponse) -> Wire<Vec<LongWrite>> {
    let wrong = |why| CodecError::field("writes", why);
    if crc32c::crc32c(&outline.writes) != outline.crc32c {
        return Err(wrong("the list does not match its checksum"));
    }
    let writes = pb::LongWrites::decode(outline.writes)
        .map_err(|_| wrong("the list cannot be decoded"))?
        .writes;
    let (mut path, mut end) = (Bytes::new(), 0);
    let writes = writes.into_iter().map(|write| {
        path = write.path.unwrap_or_else(|| path.clone());
        let is_in_order =
            end <= write.from && write.from < write.data_at && write.data_at <= write.to;
        let bytes = write.to.saturating_sub(write.data_at);
        if !is_in_order || write.offset.checked_add(bytes).is_none() {
            return Err(wrong(
                "the list has offsets that are out of order or too large",
            ));
        }
        end = write.to;
        Ok(LongWrite {
            record: OffsetRange {
                from: Offset(write.from),
                to: Offset(write.to),
            },
            data_at: Offset(write.data_at),
            path: path.clone(),
            offset: write.offset,
        })
    });
    writes.collect()
}
