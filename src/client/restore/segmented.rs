//! Which journals of a native worker are restored in [segments](crate::client::local_journal::Segments): those that this library has
//! written, and reads again in that form. Any other journal is some program's own file, which a mirror has sent for instance.

use std::collections::BTreeSet;

use crate::{
    client::{Client, ClientError, Floor, local_journal::SEGMENT_BYTES, volume::format::is_volume},
    codec::ops::{Op, OpReader, OpenGroup, Record, SCANNED_TAG},
    domain::{JournalKind, JournalName, JournalRef, Offset, WorkerRef},
};

/// More than the longest record of a `JournaledDir`.
const BEGINNING: Offset = Offset(8 << 20);

pub(super) type Segmented = BTreeSet<JournalName>;

/// Chooses among journals, each with its kind and its end. One that is `folded` is this library's.
pub(super) async fn find(
    client: &Client,
    worker: &WorkerRef,
    journals: Vec<(JournalName, JournalKind, Offset)>,
    folded: Option<&JournalName>,
) -> Result<Segmented, ClientError> {
    let mut found = Segmented::new();
    for (name, kind, end) in journals {
        let is_long = kind == JournalKind::Ops && end.0 > SEGMENT_BYTES;
        if folded == Some(&name)
            || is_long
                && (is_volume(&name)
                    || is_of_journaled_dir(client, &worker.journal(name.clone()), end).await?)
        {
            found.insert(name);
        }
    }
    Ok(found)
}

/// The journals that this library has written, however short.
pub(super) async fn of_library(
    client: &Client,
    worker: &WorkerRef,
    listed: &super::listed::Listed,
) -> Result<Segmented, ClientError> {
    let mut found = Segmented::new();
    for (name, listed) in listed.iter().filter(|(_, it)| it.kind == JournalKind::Ops) {
        let (journal, end) = (worker.journal(name.clone()), Offset(listed.bytes));
        if listed.padding.is_some()
            || is_volume(name)
            || end == Offset::ZERO
            || is_of_journaled_dir(client, &journal, end).await?
        {
            found.insert(name.clone());
        }
    }
    Ok(found)
}

/// The cluster does not record who writes a journal, but its beginning tells: a `JournaledDir` of any release begins with a group, is
/// scanned, or numbers its changes from 1 and names files relative to its directory.
async fn is_of_journaled_dir(
    client: &Client,
    journal: &JournalRef,
    end: Offset,
) -> Result<bool, ClientError> {
    let client = client.with_beginning(Offset::ZERO);
    let read = client.read(
        journal,
        Offset::ZERO,
        Some(end.min(BEGINNING)),
        Floor::Linearizable,
    );
    let (mut read, mut reader) = (Box::pin(read).await?, OpReader::new(0));
    while let Some((_, data)) = Box::pin(read.next()).await? {
        reader.push(data);
        // The restore itself says what is wrong with a record.
        while let Ok(Some(record)) = reader.next_record() {
            match &record {
                Record::Op { record, .. } if record.tag == SCANNED_TAG => return Ok(true),
                Record::Op { record, .. } if matches!(record.op, Op::Remove { .. }) => {} // it has no number
                Record::Op { record, .. } => {
                    return Ok(record.tag == 1 && !record.op.path().starts_with(b"/"));
                }
                Record::Unknown(_) => {
                    let mut group = OpenGroup::default();
                    group.note(&record);
                    return Ok(group.0.is_some());
                }
            }
        }
    }
    Ok(false)
}
