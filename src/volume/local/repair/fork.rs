//! Finds where the journal of a sound copy has left the cluster's history, and what it has changed since.

use std::path::Path;

use crate::{
    client::{
        Client, ClientError,
        local_journal::{LocalJournal, MadeFiles, RecordsError, Scan, open_local, read_records_in},
        mirror,
        volume::resync::ranges::Ranges,
    },
    codec::ops::Record,
    domain::{JournalRef, Offset, OffsetRange},
    env::task,
    volume::local::{examine::compare, verdict::Bytes},
};

#[derive(Debug)]
pub(super) struct Fork {
    /// The copy had the cluster's files at this position.
    pub(super) position: Offset,
    /// What it may have changed since.
    pub(super) changed: Ranges,
    pub(super) made: MadeFiles,
}

impl Fork {
    /// `None` if the cluster has none of the copy's records any more.
    pub(super) async fn find(
        client: &Client,
        journal: &JournalRef,
        directory: &Path,
    ) -> Result<Option<Self>, ClientError> {
        let (_, local, scan) = open_local(directory, &journal.journal).await?;
        let Some((last, _)) = scan.last else {
            return Ok(None);
        };
        for position in candidates(&local, &scan).await? {
            let before = client.with_beginning(Offset(position.0 - 1));
            let seen = mirror::stat(&before, journal)
                .await?
                .stat
                .unwrap_or_default();
            let own = OffsetRange {
                from: scan.own_from,
                to: position,
            };
            if position.0 > seen.tail
                || compare(client, (journal, &seen), (&local, own)).await? != Bytes::Equal
            {
                continue;
            }
            // The last record may be in the journal, but not in its file.
            let rest = OffsetRange {
                from: position.min(Offset(last)),
                to: scan.whole,
            };
            let changed =
                fold_records(
                    &local,
                    rest,
                    Some(Ranges::default()),
                    |changed, record| match (&mut *changed, record) {
                        (Some(ranges), Record::Op { record, .. }) => ranges.add_change(&record.op),
                        _ => *changed = None,
                    },
                );
            return Ok(changed.await?.map(|changed| Self {
                position,
                changed,
                made: scan.made,
            }));
        }
        Ok(None)
    }
}

/// The journal's end, and then the beginnings of records at distances from it that grow fourfold.
async fn candidates(local: &LocalJournal, scan: &Scan) -> Result<Vec<Offset>, ClientError> {
    let own = OffsetRange {
        from: scan.own_from,
        to: scan.whole,
    };
    let found = fold_records(local, own, Vec::new(), move |found, record| {
        let distance = |at: Offset| own.to.since(at).ilog(4);
        if let Record::Op { offset, .. } = record
            && offset > own.from.0
            && found
                .last()
                .is_none_or(|it| distance(*it) != distance(Offset(offset)))
        {
            found.push(Offset(offset));
        }
    });
    let found = found.await?.into_iter().chain([own.to]);
    Ok(found.rev().collect())
}

/// Passes each record in a range of the local journal to `add`.
async fn fold_records<T: Send + 'static>(
    local: &LocalJournal,
    range: OffsetRange,
    mut all: T,
    add: impl Fn(&mut T, Record) + Send + 'static,
) -> Result<T, ClientError> {
    let file = local.file();
    task::blocking(move || {
        let each = |record| {
            add(&mut all, record);
            Ok(())
        };
        let failed = |error| match error {
            RecordsError::Read(error) => ClientError::local("read", file.path(), error),
            RecordsError::Malformed(error) => {
                ClientError::local("read", file.path(), std::io::Error::other(error))
            }
        };
        read_records_in(&file, range, each, failed)?;
        Ok(all)
    })
    .await
}
