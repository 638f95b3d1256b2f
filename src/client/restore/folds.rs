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
    // A lagging member could name a base that the others have dropped.
    let floor = Floor::Linearizable;
    let client = client.with_beginning(foldable(taken).map_or(Offset::ZERO, |(_, tail)| tail));
    let journals = listed(client.list_journals(None, Some(worker), floor).await?);
    let folds = taken.journals.iter().filter_map(|(name, (_, _, tail))| {
        let padding = journals.get(name)?.padding?;
        (padding.to <= *tail).then(|| (name.clone(), padding))
    });
    Ok(folds.collect())
}

/// Tells the servers that the base which `client` names is being read, so that they keep it. Returns
/// a log index at which every member has that base.
///
/// The takeover's index is too low if a fold has ended since. So is the index in the answer of
/// [`find`], because a server takes that index before it lists the journals.
pub(super) async fn register_reader(
    client: &Client,
    worker: &WorkerRef,
    taken: &TakenOver,
) -> Result<u64, ClientError> {
    let Some((name, _)) = foldable(taken) else {
        return Ok(taken.log_index);
    };
    let journal = worker.journal(name.clone());
    let stat = client.stat(&journal, Floor::Linearizable).await?;
    Ok(stat.applied_index)
}

/// The one journal of a worker that may be folded, and its tail: the first with operations.
pub(super) fn foldable(taken: &TakenOver) -> Option<(&JournalName, Offset)> {
    let mut journals = taken.journals.iter();
    let found = journals.find(|(_, (_, kind, tail))| *kind == JournalKind::Ops && tail.0 > 0);
    found.map(|(name, (_, _, tail))| (name, *tail))
}
