//! Checks a volume like a restore, but writes only its tables. So it needs no space for the content of the files. A second pass
//! can add the content of some paths.

use std::{collections::BTreeSet, path::PathBuf};

use bytes::Bytes;

use super::unusable;
use crate::{
    client::{
        Client, ClientError, Floor,
        replay::{PathMap, ReplayError, Replayer},
        restore::rehearsal::while_cut,
        volume::format::{self, Tree},
    },
    codec::ops::{OpReader, OpenGroup, Record},
    domain::{Offset, WorkerRef},
    env::{fs, task},
};

pub(crate) struct DryReplay {
    worker: WorkerRef,
    dir: PathBuf,
    reader: OpReader,
    /// Where the bytes so far end.
    end: Offset,
    group: OpenGroup,
    files: Replayer,
    /// The inodes whose content the second pass writes.
    inodes: Option<BTreeSet<usize>>,
}

impl DryReplay {
    /// Empties `dir`, and writes the tables there. The caller removes it.
    pub(crate) async fn begin(worker: WorkerRef, dir: PathBuf) -> Result<Box<Self>, ClientError> {
        task::blocking(move || {
            let made = fs::unless_missing(fs::remove_dir_all(&dir))
                .and_then(|()| fs::create_private_dir_all(&dir));
            made.map_err(|error| ClientError::local("create", &dir, error))?;
            Ok(Self::new(worker, dir, None))
        })
        .await
    }

    fn new(worker: WorkerRef, dir: PathBuf, inodes: Option<BTreeSet<usize>>) -> Box<Self> {
        Box::new(Self {
            files: Replayer::into_new_files(PathMap::new(dir.clone())),
            inodes,
            worker,
            dir,
            reader: OpReader::new(0),
            end: Offset::ZERO,
            group: OpenGroup::default(),
        })
    }

    pub(crate) fn inodes(&self) -> Option<&BTreeSet<usize>> {
        self.inodes.as_ref()
    }

    fn writes(&self, path: &[u8]) -> bool {
        let inode = str::from_utf8(path).ok().and_then(format::inode_of);
        match &self.inodes {
            None => inode.is_none(),
            Some(inodes) => inode.is_some_and(|it| inodes.contains(&it)),
        }
    }

    /// Takes the next bytes of the journal. The padding may be left out.
    pub(crate) async fn push(
        mut self: Box<Self>,
        at: Offset,
        data: Bytes,
    ) -> Result<Box<Self>, ClientError> {
        task::blocking(move || self.replay(at, data).map(|()| self)).await
    }

    fn replay(&mut self, at: Offset, data: Bytes) -> Result<(), ClientError> {
        if at != self.end {
            if self.reader.offset() != self.end.0 {
                return Err(unusable(
                    &self.worker,
                    &"the compacted part (the base) of its journal ends in the middle of a record",
                ));
            }
            self.reader = OpReader::new(at.0);
        }
        self.end = Offset(at.0 + data.len() as u64);
        self.reader.push(data);
        let malformed = |source| ClientError::MalformedJournal {
            journal: format::journal_name(),
            source,
        };
        while let Some(record) = self.reader.next_record().map_err(malformed)? {
            self.group.note(&record);
            if let Record::Op { offset, record } = record
                && self.writes(record.op.path())
            {
                self.files
                    .apply(offset, &record)
                    .map_err(|error| failure(&self.worker, &self.dir, error))?;
            }
        }
        Ok(())
    }

    /// Checks the tables, and returns the number of files; `None` while a host is replacing all files.
    pub(crate) async fn finish(self: Box<Self>) -> Result<Option<u64>, ClientError> {
        Ok(self.load().await?.map(|it| it.files()))
    }

    /// Ends the first pass like [`Self::finish`], and begins the second.
    pub(crate) async fn go_on_with(
        self: Box<Self>,
        only: Vec<PathBuf>,
    ) -> Result<Option<Box<Self>>, ClientError> {
        let worker = self.worker.clone();
        let dir = self.dir.clone();
        let tree = self.load().await?.map(|it| it.only(&only)).transpose()?;
        Ok(tree.map(|it| Self::new(worker, dir, Some(it.file_inodes()))))
    }

    async fn load(self: Box<Self>) -> Result<Option<Tree>, ClientError> {
        let Self {
            worker,
            dir,
            group,
            files,
            ..
        } = *self;
        task::blocking(move || {
            files
                .finish_unsynced()
                .map_err(|error| failure(&worker, &dir, error))?;
            let tree = group.0.is_none().then(|| Tree::load(&dir)).transpose();
            tree.map_err(|error| unusable(&worker, &error))
        })
        .await
    }
}

fn failure(worker: &WorkerRef, dir: &std::path::Path, error: ReplayError) -> ClientError {
    match error {
        ReplayError::Io { source, .. } | ReplayError::Sync { source, .. } => {
            ClientError::local("write to", dir, source)
        }
        other => unusable(worker, &other),
    }
}

impl Client {
    /// Reads all that a restore of a worker of `run` reads, and replays it [without the content](DryReplay).
    pub(crate) async fn rehearse_dry(
        &self,
        worker: &WorkerRef,
        dir: PathBuf,
    ) -> Result<u64, ClientError> {
        let journal = worker.journal(format::journal_name());
        let attempt = || async {
            let stat = self
                .stat(&journal, Floor::Linearizable)
                .await?
                .stat
                .unwrap_or_default();
            let base = (
                Offset::ZERO,
                Offset(stat.folded.map_or(0, |it| it.base_end)),
            );
            let mut replay = DryReplay::begin(worker.clone(), dir.clone()).await?;
            for part in [base, (stat.own_from(), Offset(stat.tail))] {
                let mut read = self.read_with_base(&journal, stat.own_from(), part).await?;
                while let Some((at, data)) = read.next().await? {
                    replay = replay.push(at, data).await?;
                }
            }
            Ok(replay)
        };
        let files = while_cut(|| Box::pin(attempt())).await?.finish().await?;
        files.ok_or(ClientError::JournalCut { journal })
    }
}
