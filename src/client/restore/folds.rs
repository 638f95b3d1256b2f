//! Chooses the base of a restore, and finds what is not fetched: the padding of folded journals, and
//! the released beginnings of raw ones.

use std::collections::BTreeMap;

use super::listed::listed;
use crate::{
    client::{Client, ClientError, Floor},
    domain::{JournalKind, JournalName, Offset, OffsetRange, RestorePoint, TakenOver, WorkerRef},
};

/// The padding of journals that were folded.
pub(super) type Folds = BTreeMap<JournalName, OffsetRange>;

/// Up to where raw journals are released. Their files have a hole there, so that offsets stay.
pub(super) type Released = BTreeMap<JournalName, Offset>;

/// Folds are far apart, so the second attempt should succeed.
const ATTEMPTS_MAX: u32 = 3;

/// The base that a restore reads.
pub(super) struct Base {
    pub(super) folds: Folds,
    pub(super) released: Released,
    /// A client that names this base in its calls.
    pub(super) client: Client,
    /// A member has this base once it has applied the log up to here. The takeover's index is too
    /// low if a fold has ended since.
    pub(super) log_index: u64,
}

/// Chooses the newest base, and tells the servers that it is being read, so that they keep it.
pub(super) async fn choose_base(
    client: &Client,
    worker: &WorkerRef,
    taken: &TakenOver,
) -> Result<Base, ClientError> {
    let mut attempt = 1;
    loop {
        let (folds, released) = find(client, worker, taken).await?;
        let own_from = folds.values().map(|padding| padding.to).max();
        let own_from = own_from.unwrap_or_default();
        let mut base = Base {
            folds,
            released,
            client: client.with_beginning(own_from),
            log_index: taken.log_index,
        };
        let Some((name, _)) = foldable(taken) else {
            return Ok(base);
        };

        // This call registers the reader. Its index is used, because a server takes the index of a
        // listing before it lists the journals.
        let journal = worker.journal(name.clone());
        let response = base.client.stat(&journal, Floor::Linearizable).await?;
        base.log_index = response.applied_index;

        // A fold may have replaced the base since the listing. After the last attempt, the first
        // read reports that.
        let is_kept = response.stat.is_none_or(|it| it.own_from() == own_from);
        if is_kept || attempt == ATTEMPTS_MAX {
            return Ok(base);
        }
        attempt += 1;
    }
}

/// Asks for the padding of folded journals, with the newest base that makes the files at their tails.
async fn find(
    client: &Client,
    worker: &WorkerRef,
    taken: &TakenOver,
) -> Result<(Folds, Released), ClientError> {
    // A lagging member could name a base that the others have dropped.
    let floor = Floor::Linearizable;
    let client = client.with_beginning(foldable(taken).map_or(Offset::ZERO, |(_, tail)| tail));
    let journals = listed(client.list_journals(None, Some(worker), floor).await?);
    let folds = taken.journals.iter().filter_map(|(name, (_, _, tail))| {
        let padding = journals.get(name)?.padding?;
        (padding.to <= *tail).then(|| (name.clone(), padding))
    });
    let folds = folds.collect();

    let released = journals.into_iter().map(|(name, it)| (name, it.released));
    let mut released: Released = released.filter(|(_, at)| *at > Offset::ZERO).collect();
    // A copy may be of an older checkpoint than the newest, and that may need more.
    if let Some(id) = taken.checkpoint.filter(|_| !released.is_empty()) {
        let point = RestorePoint::Checkpoint(id);
        let checkpoint = client.checkpoint_now(worker, point).await?;
        let named = checkpoint.unwrap_or_default().released.into_iter();
        released = named
            .filter_map(|it| Some((it.journal.parse().ok()?, Offset(it.offset))))
            .collect();
    }
    Ok((folds, released))
}

/// The one journal of a worker that may be folded, and its tail: the first with operations.
pub(crate) fn foldable(taken: &TakenOver) -> Option<(&JournalName, Offset)> {
    let mut journals = taken.journals.iter();
    let found = journals.find(|(_, (_, kind, tail))| *kind == JournalKind::Ops && tail.0 > 0);
    found.map(|(name, (_, _, tail))| (name, *tail))
}
