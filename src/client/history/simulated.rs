//! Bookmarks and rewinds for the simulation, of a volume that has one file with one number.

use bytes::BytesMut;

use super::When;
use crate::{
    client::{AppendOptions, AppendStream, Client, ClientError, Floor, volume::format},
    codec::ops::{self, Op, OpReader, OpRecord, Record},
    domain::{JournalKind, Offset, RestorePoint, WorkerRef},
};

impl Client {
    /// Stores a number, and bookmarks the result.
    pub async fn simulate_bookmark(
        &self,
        worker: &WorkerRef,
        name: &str,
        number: u8,
    ) -> Result<(), ClientError> {
        self.free_lease(worker, 0, "the simulation").await?;
        let epoch = self
            .takeover(worker, None, RestorePoint::Latest, "the simulation")
            .await?
            .epoch;
        let (journal, mut record) = (worker.journal(format::journal_name()), BytesMut::new());
        let op = Op::WriteV {
            offset: 0,
            path: "number".into(),
            data: vec![number].into(),
        };
        ops::encode(&OpRecord { tag: 1, op }, &mut record).expect("it is short");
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

    /// The number at a bookmark.
    pub async fn simulate_copy(
        &self,
        worker: &WorkerRef,
        name: &str,
    ) -> Result<Option<u8>, ClientError> {
        let located = self
            .locate(worker, &When::Bookmark(name.into()), None)
            .await?;
        self.number_at(worker, located.offset).await
    }

    /// Rewinds to a bookmark, and returns the number that the worker has got.
    pub async fn simulate_rewind(
        &self,
        worker: &WorkerRef,
        name: &str,
    ) -> Result<Option<u8>, ClientError> {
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
            true => self.number_at(worker, Offset(found.offset)).await,
            false => Err(ClientError::JournalCut {
                journal: worker.journal(format::journal_name()),
            }),
        }
    }

    async fn number_at(&self, worker: &WorkerRef, at: Offset) -> Result<Option<u8>, ClientError> {
        let journal = worker.journal(format::journal_name());
        let stat = self
            .with_beginning(at)
            .stat(&journal, Floor::Linearizable)
            .await?
            .stat
            .unwrap_or_default();
        let (mut records, mut number) = (OpReader::new(0), None);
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
        while let Ok(Some(record)) = records.next_record() {
            if let Record::Op {
                record:
                    OpRecord {
                        op: Op::WriteV { data, .. },
                        ..
                    },
                ..
            } = record
            {
                number = data.first().copied().or(number);
            }
        }
        Ok(number)
    }
}
