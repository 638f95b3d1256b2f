//! Finds the padding of folded journals, which a restore does not fetch.

use std::collections::BTreeMap;

use super::listed::listed;
use crate::{
    client::{Client, ClientError, Floor},
    domain::{JournalKind, JournalName, Offset, OffsetRange, TakenOver, WorkerRef},
};

/// The padding of journals that were folded.
pub(super) type Folds = BTreeMap<JournalName, OffsetRange>;

/// Asks for the padding of folded journals, with the newest base that makes the files at their tails.
pub(super) async fn find(
    client: &Client,
    worker: &WorkerRef,
    taken: &TakenOver,
) -> Result<Folds, ClientError> {
    let floor = Floor::LogIndex(taken.log_index);
    let client = client.with_beginning(foldable(taken).map_or(Offset::ZERO, |(_, tail)| tail));
    let journals = listed(client.list_journals(None, Some(worker), floor).await?);
    let folds = taken.journals.iter().filter_map(|(name, (_, _, tail))| {
        let padding = journals.get(name)?.padding?;
        (padding.to <= *tail).then(|| (name.clone(), padding))
    });
    Ok(folds.collect())
}

/// The one journal of a worker that may be folded, and its tail: the first with operations.
pub(super) fn foldable(taken: &TakenOver) -> Option<(&JournalName, Offset)> {
    let mut journals = taken.journals.iter();
    let found = journals.find(|(_, (_, kind, tail))| *kind == JournalKind::Ops && tail.0 > 0);
    found.map(|(name, (_, _, tail))| (name, *tail))
}
