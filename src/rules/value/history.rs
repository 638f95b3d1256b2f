//! The records of a journal's history. Earlier releases would take them for damaged checkpoints, so they have the newer format byte.

use bytes::Bytes;
use prost::Message;

use super::{VERSIONED, open_up_to, seal_as};
use crate::{
    codec::CodecError,
    domain::{JournalId, wire::required},
    pb::{self, stored_history_record::Record},
    rules::{
        State,
        history::{History, HistoryRecord, Item, Piece, Shared},
    },
};

const WHAT: &str = "history record";

/// The present value of an item; `None` if it has none.
pub(crate) fn encode_item(state: &State, item: Item) -> Option<Vec<u8>> {
    let history = state.history(state.named_journal(item.journal())?.id)?;
    match item {
        Item::History(journal, number) => encode(journal, history, number),
        _ => encode_shared(&history.shared, item),
    }
}

pub(crate) fn encode_shared(shared: &Shared, item: Item) -> Option<Vec<u8>> {
    let body = match item {
        Item::Sharing(journal) if shared.indexes.is_some() || shared.choice.is_some() => {
            pb::StoredSharing {
                journal: journal.0,
                indexes: shared.indexes.map(|it| it.0),
                choice: shared.choice.clone(),
            }
            .encode_to_vec()
        }
        Item::List(base) => pb::StoredList {
            base: base.0,
            ranges: shared.lists.get(&base)?.ranges().map(Into::into).collect(),
        }
        .encode_to_vec(),
        Item::Piece(range) => {
            let piece = shared.pieces.get(&range)?;
            pb::StoredPiece {
                range: Some(range.into()),
                index: Some(piece.index),
                groups: Some(piece.groups),
            }
            .encode_to_vec()
        }
        _ => return None,
    };
    Some(seal_as(VERSIONED, std::iter::once(&body[..])))
}

/// A history's own record (`number` 0), or one of its marks; `None` if there is no such mark.
pub(crate) fn encode(journal: JournalId, history: &History, number: u64) -> Option<Vec<u8>> {
    let stored = match number {
        0 => pb::StoredHistoryRecord {
            journal: journal.0,
            record: Some(Record::History(history.into())),
            timeline: Some(history.timeline.clone()).filter(|it| *it != pb::Timeline::default()),
            restorations: history.dating.restorations.clone(),
            setbacks: history.dating.setbacks.clone(),
            saved: history.saved.iter().map(|it| (*it).into()).collect(),
        },
        _ => pb::StoredHistoryRecord {
            journal: journal.0,
            record: Some(Record::Mark((*history.marks.get(number)?).into())),
            ..Default::default()
        },
    };
    let body = stored.encode_to_vec();
    Some(seal_as(VERSIONED, std::iter::once(&body[..])))
}

fn damaged(error: prost::DecodeError) -> CodecError {
    CodecError::damaged(WHAT, error)
}

/// Reads the value that is stored for an item. Returns it with the item that it names itself.
pub(crate) fn decode(item: Item, raw: Bytes) -> Result<(Item, HistoryRecord), CodecError> {
    let body = open_up_to(VERSIONED, WHAT, raw)?;
    Ok(match item {
        Item::History(..) => decode_history(body)?,
        Item::Sharing(_) => {
            let stored = pb::StoredSharing::decode(body).map_err(damaged)?;
            (
                Item::Sharing(JournalId(stored.journal)),
                HistoryRecord::Sharing(stored),
            )
        }
        Item::List(_) => {
            let stored = pb::StoredList::decode(body).map_err(damaged)?;
            let list = stored.ranges.into_iter().map(Into::into).collect();
            (
                Item::List(JournalId(stored.base)),
                HistoryRecord::List(list),
            )
        }
        Item::Piece(_) | Item::Release(_) => {
            let stored = pb::StoredPiece::decode(body).map_err(damaged)?;
            let range = required(WHAT, stored.range)?.into();
            let piece = Piece {
                index: required(WHAT, stored.index)?,
                groups: required(WHAT, stored.groups)?,
            };
            (Item::Piece(range), HistoryRecord::Piece(range, piece))
        }
    })
}

fn decode_history(body: Bytes) -> Result<(Item, HistoryRecord), CodecError> {
    let stored = pb::StoredHistoryRecord::decode(body).map_err(damaged)?;
    let (number, record) = match required(WHAT, stored.record)? {
        Record::History(history) => {
            let dating = pb::Dating {
                restorations: stored.restorations,
                setbacks: stored.setbacks,
            };
            let saved = stored.saved.into_iter().map(TryInto::try_into);
            (
                0,
                HistoryRecord::History(Box::new(History {
                    timeline: stored.timeline.unwrap_or_default(),
                    dating,
                    saved: saved.collect::<Result<_, _>>()?,
                    ..history.try_into()?
                })),
            )
        }
        Record::Mark(mark) => (mark.number, HistoryRecord::Mark(mark.try_into()?)),
    };
    Ok((Item::History(JournalId(stored.journal), number), record))
}
