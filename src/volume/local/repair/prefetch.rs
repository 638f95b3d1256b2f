//! Fetches what a rewind changes while the program still runs. It waits in a nameless file until the program has ended.

use std::{io, path::Path, sync::Arc};

use prost::Message;

use super::UndoLog;
use crate::{
    client::{
        Client, ClientError,
        local_journal::{Beginning, read_block},
        mirror,
        read_files::{Answer, FilesReader},
        volume::{
            format::{TableChecksums, Tree, journal_name},
            resync::{draft::Draft, files::Files},
        },
    },
    domain::{Offset, OffsetRange, WorkerRef},
    env::{
        fs::{self, File},
        sync::Mutex,
        task,
    },
    pb,
    volume::local::VolumeJournal,
};

/// The file has this name for a moment.
const FILE: &str = "prefetched";
/// Free space that is left to the program.
const RESERVE_BYTES: u64 = 64 << 20;

/// What a holder knows of its copy when its turn ends.
#[derive(Debug)]
pub(crate) struct LastTurn {
    end: Option<Beginning>,
    pub(super) tree: Tree,
    pub(super) checksums: Option<Box<TableChecksums>>,
    pub(super) prefetched: Option<Prefetched>,
}

impl LastTurn {
    pub(crate) fn new(journal: VolumeJournal, tree: Tree, prefetched: Option<Prefetched>) -> Self {
        let checksums = journal.checksums.lock().take();
        let end = journal.leave();
        Self {
            prefetched: prefetched.zip(end.as_ref()).map(|(mut it, end)| {
                it.later.to = end.at;
                it
            }),
            end,
            tree,
            checksums,
        }
    }

    /// The checksums of the tables, and the journal's offset at which they hold.
    pub(crate) fn take_checksums(&mut self) -> Option<(Offset, Box<TableChecksums>)> {
        Some((self.end.as_ref()?.at, self.checksums.take()?))
    }

    /// The end of the journal, if the repair can do without its records.
    pub(in crate::volume::local) fn take_end(&mut self) -> Option<Beginning> {
        self.end.take().filter(|_| self.prefetched.is_some())
    }
}

/// What differs between the files of a rewind, and those that the copy had at some moment.
#[derive(Debug)]
pub(crate) struct Prefetched {
    rewind: u64,
    cluster: Option<String>,
    /// Those of the journal before the rewind.
    end_cuts: u64,
    /// The part of the journal from that moment on. Its end is set when the turn ends.
    later: OffsetRange,
    undo_log: Arc<Mutex<UndoLog>>,
    /// Of that moment, or a later one.
    draft: Option<Draft>,
    file: File,
    /// The length and the CRC-32C of each answer in the file.
    answers: Vec<(usize, u32)>,
    pub(super) bytes: u64,
}

impl Prefetched {
    /// `on_left` is told how many bytes are still to come.
    pub(crate) async fn fetch(
        client: &Client,
        worker: &WorkerRef,
        journal: &VolumeJournal,
        rewind: u64,
        on_left: impl Fn(u64),
    ) -> Result<Self, ClientError> {
        let cluster = client.cluster_id();
        let undo_log = Arc::default();
        let since = journal.track(&undo_log);
        journal.mirror().wait_durable(since).await?;
        let stat = mirror::stat(client, &worker.journal(journal_name()))
            .await?
            .stat;
        let folding = client
            .stat_worker(worker)
            .await?
            .and_then(|it| it.history?.folding);
        let folding = folding.filter(|it| it.rewind.as_ref().is_some_and(|it| it.id == rewind));
        let (stat, folding) = stat.zip(folding).ok_or_else(|| ClientError::Refused {
            what: "prepare the rewind".into(),
            why: "the cluster no longer lists that rewind as in progress".into(),
        })?;
        let request = pb::ReadFilesRequest {
            since: Some(since.0),
            ..pb::ReadFilesRequest::at(&stat, Offset(folding.at))
        };
        let failed = |error| ClientError::local("write to", journal.directory(), error);
        let path = journal.directory().join(FILE);
        let create = move || {
            fs::open_or_create(&path).and_then(|file| fs::remove_unsynced(&path).map(|()| file))
        };
        let draft = task::blocking(journal.drafter()).await;
        let mut fetched = Self {
            rewind,
            cluster,
            end_cuts: stat.end_cuts(),
            later: OffsetRange { from: since, to: since },
            undo_log,
            draft: draft.inspect_err(|error| tracing::debug!(%error, "the list of the files is written in the pause")).ok(),
            file: task::blocking(create).await.map_err(failed)?,
            answers: Vec::new(),
            bytes: 0,
        };
        let mut reader = FilesReader::new(client, worker, request);
        while let Answer::Parts(parts) = reader.next().await? {
            on_left(parts.left_bytes);
            let directory = journal.directory().to_owned();
            fetched = task::blocking(move || fetched.add(&parts, &directory))
                .await
                .map_err(failed)?;
        }
        Ok(fetched)
    }

    fn add(mut self, parts: &pb::FileParts, directory: &Path) -> io::Result<Self> {
        // The same bytes need space again when they are applied.
        if fs::available_bytes(directory)?.saturating_sub(RESERVE_BYTES + self.bytes) / 2
            <= parts.left_bytes
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let encoded = parts.encode_to_vec();
        fs::write_all_at(&self.file, &encoded, self.bytes)?;
        self.answers.push((encoded.len(), crc32c::crc32c(&encoded)));
        self.bytes += encoded.len() as u64;
        Ok(self)
    }

    /// Whether its rewind is the last that has happened to the worker.
    pub(super) fn is_current(
        &self,
        cluster: &str,
        worker: &pb::WorkerStat,
        journal: &pb::JournalStat,
    ) -> bool {
        let rewound = worker.history.as_ref().and_then(|it| it.rewound);
        journal.end_cuts() == self.end_cuts + 1
            && journal.tail == journal.own_from().0
            && self.cluster.as_deref() == Some(cluster)
            && rewound.is_some_and(|it| it.id == self.rewind && it.epoch == worker.epoch)
    }

    /// Leaves in [`Files::differing`] what must still be fetched.
    pub(super) fn apply_to(self, files: &mut Files) -> io::Result<()> {
        files.draft = self.draft.map(|it| (it, Vec::new()));
        let mut undo_log = std::mem::take(&mut *self.undo_log.lock());
        match undo_log.take_undo(self.later) {
            Some(parts) => parts.into_iter().try_for_each(|it| files.apply(it))?,
            None => files.differing = undo_log.changed,
        }
        let mut at = Offset::ZERO;
        for (bytes, checksum) in self.answers {
            let encoded = read_block(&self.file, at, bytes)?;
            if crc32c::crc32c(&encoded) != checksum {
                return Err(io::Error::other(
                    "the data fetched for the rewind was corrupted on this host's disk",
                ));
            }
            files.apply_all(pb::FileParts::decode(encoded)?)?;
            at.0 += bytes as u64;
        }
        Ok(())
    }
}
