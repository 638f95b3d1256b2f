//! The records of a journal's history. Earlier releases would take them for damaged checkpoints, so they have the newer format byte.

use bytes::Bytes;
use prost::Message;

use super::{VERSIONED, open_up_to, seal_as};
use crate::{
    codec::CodecError,
    domain::{
        JournalId,
        history::{History, HistoryRecord},
        wire::required,
    },
    pb::{self, stored_history_record::Record},
};

const WHAT: &str = "history record";

/// A history's own record (`number` 0), or one of its marks; `None` if there is no such mark.
pub(crate) fn encode(journal: JournalId, history: &History, number: u64) -> Option<Vec<u8>> {
    let record = match number {
        0 => Record::History(history.into()),
        _ => Record::Mark((*history.marks.get(number)?).into()),
    };
    let stored = pb::StoredHistoryRecord {
        journal: journal.0,
        record: Some(record),
    };
    let mut body = stored.encode_to_vec();
    if number == 0 && history.timeline != pb::Timeline::default() {
        body.extend(
            pb::StoredTimeline {
                timeline: Some(history.timeline.clone()),
            }
            .encode_to_vec(),
        );
    }
    if number == 0 {
        body.extend(history.dating.encode_to_vec());
    }
    Some(seal_as(VERSIONED, std::iter::once(&body[..])))
}

/// Reads such a record, with its journal and its number.
pub(crate) fn decode(raw: Bytes) -> Result<(JournalId, u64, HistoryRecord), CodecError> {
    let (body, damaged) = (open_up_to(VERSIONED, WHAT, raw)?, |error| {
        CodecError::damaged(WHAT, error)
    });
    let stored = pb::StoredHistoryRecord::decode(body.clone()).map_err(damaged)?;
    let (number, record) = match required(WHAT, stored.record)? {
        Record::History(history) => {
            let dating = pb::Dating::decode(body.clone()).map_err(damaged)?;
            let timeline = pb::StoredTimeline::decode(body)
                .map_err(damaged)?
                .timeline
                .unwrap_or_default();
            (
                0,
                HistoryRecord::History(Box::new(History {
                    timeline,
                    dating,
                    ..history.try_into()?
                })),
            )
        }
        Record::Mark(mark) => (mark.number, HistoryRecord::Mark(mark.try_into()?)),
    };
    Ok((JournalId(stored.journal), number, record))
}
