//! Bookmarks and rewinds for the simulation.

use bytes::BytesMut;

use super::When;
use crate::{
    client::{AppendOptions, AppendStream, Client, ClientError, Floor, volume::format},
    codec::ops::{self, Op, OpReader, OpRecord, Record},
    domain::{JournalKind, Offset, RestorePoint, WorkerRef},
};

impl Client {
    /// Stores some changes, and bookmarks the result.
    pub async fn simulate_bookmark(
        &self,
        worker: &WorkerRef,
        name: &str,
        changes: Vec<Op>,
    ) -> Result<(), ClientError> {
        self.free_lease(worker, 0, "the simulation").await?;
        let epoch = self
            .takeover(worker, None, RestorePoint::Latest, "the simulation")
            .await?
            .epoch;
        let (journal, mut record) = (worker.journal(format::journal_name()), BytesMut::new());
        for op in changes {
            ops::encode(&OpRecord { tag: 1, op }, &mut record).expect("it is short");
        }
        let mut stream = AppendStream::open(
            self,
            &journal,
            JournalKind::Ops,
            epoch,
            None,
            AppendOptions::of(self),
        )
        .await?;
        stream.append(record.freeze()).await?;
        stream.close().await?;
        self.add_bookmark(worker, name, false).await.map(drop)
    }

    /// The changes that make the files at a bookmark.
    pub async fn simulate_copy(
        &self,
        worker: &WorkerRef,
        name: &str,
    ) -> Result<Vec<Op>, ClientError> {
        let located = self
            .locate(worker, &When::Bookmark(name.into()), None)
            .await?;
        self.changes_at(worker, located.offset).await
    }

    /// Rewinds to a bookmark, and returns the changes that make the new files.
    pub async fn simulate_rewind(
        &self,
        worker: &WorkerRef,
        name: &str,
    ) -> Result<Vec<Op>, ClientError> {
        let to = self
            .locate(worker, &When::Bookmark(name.into()), None)
            .await?;
        let id = self
            .begin_rewind(worker, &to, "the simulation".into())
            .await?;
        self.await_rewind(worker, id, drop).await?;
        let found = self.ask_for(worker, u64::MAX).await?;
        match found
            .history
            .and_then(|it| it.rewound)
            .is_some_and(|it| it.id == id)
        {
            true => self.changes_at(worker, Offset(found.offset)).await,
            false => Err(ClientError::JournalCut {
                journal: worker.journal(format::journal_name()),
            }),
        }
    }

    async fn changes_at(&self, worker: &WorkerRef, at: Offset) -> Result<Vec<Op>, ClientError> {
        let journal = worker.journal(format::journal_name());
        let stat = self
            .with_beginning(at)
            .stat(&journal, Floor::Linearizable)
            .await?
            .stat
            .unwrap_or_default();
        let mut records = OpReader::new(0);
        for part in [
            (
                Offset::ZERO,
                Offset(stat.folded.map_or(0, |it| it.base_end)),
            ),
            (stat.own_from(), at),
        ] {
            let mut read = self.read_with_base(&journal, stat.own_from(), part).await?;
            while let Some((_, data)) = read.next().await? {
                records.push(data);
            }
        }
        let mut changes = Vec::new();
        while let Ok(Some(Record::Op { record, .. })) = records.next_record() {
            changes.push(record.op);
        }
        Ok(changes)
    }
}
