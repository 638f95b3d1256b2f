//! Repairs a stale copy in place, so that it costs what differs.
//!
//! ```text
//! rewound   the holder has fetched the difference beforehand, and takes back or asks for what the program has changed since
//! sound      its journal shows where it has left the cluster's history; the servers send what differs between there and now
//! doubted   the servers send hashes of all files; the host compares, and asks for the ranges that differ
//! ```
//!
//! The copy loses its trust before the first change, and gets it back after the last. So an interrupted repair leaves a doubted copy.

mod fork;
mod prefetch;
mod undo_log;

#[cfg(test)]
mod tests;

use std::{
    io,
    path::{Path, PathBuf},
};

use super::{Replica, saved, trust, verify};
use crate::{
    client::{
        Client, ClientError, WorkerIdentity,
        beginning::Hold,
        identity::{IDENTITY_FILE, LOCK_FILE, Provenance, this_boot},
        local_journal::{Beginning, MadeFiles, open_local_from, settle},
        mirror,
        read_files::{Answer, FilesReader},
        restore::{OnProgress, RestorePhase, RestoreProgress},
        small_file,
        volume::{
            format::{DATA_DIR, TABLE_FILES, TableChecksums, journal_name},
            resync::{files::Files, ranges::Ranges},
        },
    },
    domain::{ByteSize, Epoch, JournalRef, Offset, limits::RANGES_MAX},
    env::{fs, task},
    pb::{self, file_part::Content},
};
use fork::Fork;
pub(crate) use prefetch::{LastTurn, Prefetched};
pub(super) use undo_log::UndoLog;

/// Exists while the files are a mix of two states.
const REPAIRING_FILE: &str = "repairing";

pub(super) fn is_under_way(directory: &Path) -> bool {
    directory.join(REPAIRING_FILE).exists()
}

/// A stale copy that has nothing which the cluster lacks, and that belongs to this very journal.
#[derive(Debug)]
pub(crate) struct Repairable {
    pub(super) identity: WorkerIdentity,
    pub(super) cluster: String,
    pub(super) journal_id: u64,
    /// Whether its files are what its journal says.
    pub(super) is_sound: bool,
    /// Set with its files, if it is sound and has just been written by this process.
    pub(super) last_turn: Option<Box<(LastTurn, MadeFiles)>>,
    /// The checksums of its tables at the end of its journal, if this process has them.
    pub(in crate::volume) checksums: Option<(Offset, Box<TableChecksums>)>,
}

struct Repair<'a> {
    client: &'a Client,
    directory: PathBuf,
    copy: Repairable,
    journal: JournalRef,
    target: pb::JournalStat,
    /// The copy gets the files of the whole records before this offset, and then follows.
    position: Offset,
    on_progress: OnProgress<'a>,
    files_bytes: u64,
    compared_bytes: u64,
    fetched_bytes: u64,
    has_begun: bool,
}

impl Repairable {
    /// Returns the copy, and what keeps the later records for it; `None` if it must be restored as a whole. Fences nobody.
    ///
    /// # Errors
    /// An outage, or `JournalCut`. The copy must then be examined anew.
    pub(in crate::volume) async fn repair(
        self,
        client: &Client,
        directory: &Path,
        on_progress: OnProgress<'_>,
    ) -> Result<Option<(Box<Replica>, Hold)>, ClientError> {
        let journal = self.identity.worker.journal(journal_name());
        // IMPORTANT: the epoch is read before the copy catches up, so that the copy gets all changes of the earlier epochs.
        let worker = client
            .stat_worker(&journal.owner)
            .await?
            .unwrap_or_default();
        let target = mirror::stat(client, &journal)
            .await?
            .stat
            .unwrap_or_default();
        let hold = client
            .with_beginning(target.own_from())
            .hold(journal.clone());
        let mut repair = Repair {
            client,
            directory: directory.to_owned(),
            copy: self,
            journal,
            position: Offset(target.tail),
            target,
            on_progress,
            files_bytes: worker.history.as_ref().map_or(0, |it| it.files_bytes),
            compared_bytes: 0,
            fetched_bytes: 0,
            has_begun: false,
        };
        let aimed = Box::pin(repair.leave_last_record()).await;
        if repair.unless_futile(aimed).await?.is_none() {
            return Ok(None);
        }
        let attempt = Box::pin(repair.by_prefetch(&worker)).await;
        let mut repaired = repair.unless_futile(attempt).await?.flatten();
        if repair.copy.is_sound && !repair.has_begun {
            let attempt = Box::pin(repair.by_journal()).await;
            repaired = repair.unless_futile(attempt).await?.flatten();
        }
        if repaired.is_none() {
            let attempt = Box::pin(repair.by_hashes()).await;
            repaired = repair.unless_futile(attempt).await?;
        }
        let Some((files, at)) = repaired else {
            return Ok(None);
        };
        let finished = Box::pin(repair.finish(files, at, Epoch(worker.epoch))).await;
        Ok(repair.unless_futile(finished).await?.map(|it| (it, hold)))
    }
}

impl Repair<'_> {
    /// Leaves the last whole record to be followed, because a later examination knows a copy by the end of its journal.
    async fn leave_last_record(&mut self) -> Result<(), ClientError> {
        if self.position == self.target.own_from() {
            return Ok(());
        }
        let untouched = Files::new(&self.directory, None);
        let (_, end) = self.read(untouched, self.request()).await?;
        self.position = Offset(end.0.saturating_sub(1)).max(self.target.own_from());
        Ok(())
    }

    async fn by_prefetch(
        &mut self,
        worker: &pb::WorkerStat,
    ) -> Result<Option<(Files, Offset)>, ClientError> {
        let Some((turn, made)) = self.copy.last_turn.take().map(|it| *it) else {
            return Ok(None);
        };
        let Some(prefetched) = turn
            .prefetched
            .filter(|it| it.is_current(&self.copy.cluster, worker, &self.target))
        else {
            return Ok(None);
        };
        tracing::info!(worker = %self.journal.owner, bytes = %ByteSize(prefetched.bytes), "applying what was fetched while the program ran");
        let mut files = Files::new(&self.directory, Some(made));
        files.tree = Some(turn.tree);
        files.checksums = turn.checksums;
        files = self.change(files, |it| prefetched.apply_to(it)).await?;
        let changed = std::mem::take(&mut files.differing);
        self.fetch(files, None, changed).await.map(Some)
    }

    async fn by_journal(&mut self) -> Result<Option<(Files, Offset)>, ClientError> {
        let Some(fork) = Fork::find(self.client, &self.journal, &self.directory).await? else {
            return Ok(None);
        };
        let mut files = Files::new(&self.directory, Some(fork.made));
        // Only the host's disk says what the copy has changed after the fork, so the checksums
        // must be from before that.
        let checksums = self.copy.checksums.take();
        files.checksums = checksums.and_then(|(at, it)| (at == fork.position).then_some(it));
        self.fetch(files, Some(fork.position), fork.changed)
            .await
            .map(Some)
    }

    async fn by_hashes(&mut self) -> Result<(Files, Offset), ClientError> {
        tracing::info!(worker = %self.journal.owner, "the local copy is compared with the cluster's hashes");
        let request = pb::ReadFilesRequest {
            hashes: true,
            ..self.request()
        };
        let (mut files, _) = self
            .read(Files::new(&self.directory, None), request)
            .await?;
        files = self.change(files, Files::remove_others).await?;
        let differing = std::mem::take(&mut files.differing);
        let (files, at) = self.fetch(files, None, differing).await?;
        verify::note_done(&self.directory)?;
        Ok((files, at))
    }

    /// Fetches these ranges, and what has changed `since` a position.
    async fn fetch(
        &mut self,
        mut files: Files,
        mut since: Option<Offset>,
        ranges: Ranges,
    ) -> Result<(Files, Offset), ClientError> {
        let mut ranges = ranges.into_list();
        loop {
            let request = pb::ReadFilesRequest {
                since: since.take().map(|it| it.0),
                ranges: ranges.split_off(ranges.len().saturating_sub(RANGES_MAX)),
                ..self.request()
            };
            let position;
            (files, position) = self.read(files, request).await?;
            if ranges.is_empty() {
                return Ok((files, position));
            }
        }
    }

    fn request(&self) -> pb::ReadFilesRequest {
        pb::ReadFilesRequest {
            id: self.copy.journal_id,
            ..pb::ReadFilesRequest::at(&self.target, self.position)
        }
    }

    /// Applies the answer to one request, and returns its position.
    async fn read(
        &mut self,
        mut files: Files,
        request: pb::ReadFilesRequest,
    ) -> Result<(Files, Offset), ClientError> {
        let gives_hashes = request.hashes;
        let mut reader = FilesReader::new(self.client, &self.journal.owner, request);
        loop {
            let answer = reader.next().await?;
            self.check_cluster()?;
            let parts = match answer {
                Answer::Parts(parts) if parts.parts.is_empty() => continue,
                Answer::Parts(parts) => parts,
                Answer::End(position) => return Ok((files, position)),
            };
            self.count(&parts, gives_hashes);
            files = self.change(files, |it| it.apply_all(parts)).await?;
        }
    }

    fn count(&mut self, parts: &pb::FileParts, are_hashes: bool) {
        for content in parts.parts.iter().flat_map(|it| &it.content) {
            match content {
                Content::Data(data) => self.fetched_bytes += data.len() as u64,
                Content::Hash(hash) => self.compared_bytes += u64::from(hash.length),
                _ => {}
            }
        }
        let unhashed = self.files_bytes.saturating_sub(self.compared_bytes);
        let bytes_done = self.compared_bytes + self.fetched_bytes;
        let left_bytes = parts.left_bytes.max(if are_hashes { unhashed } else { 0 });
        (self.on_progress)(RestoreProgress {
            phase: RestorePhase::Fetching,
            bytes_done,
            bytes_total: bytes_done.saturating_add(left_bytes),
        });
    }

    /// If this is cancelled, the change may go on, but in a copy that is not trusted.
    async fn change(
        &mut self,
        mut files: Files,
        change: impl FnOnce(&mut Files) -> io::Result<()> + Send + 'static,
    ) -> Result<Files, ClientError> {
        self.begin()?;
        let changed = task::blocking(move || change(&mut files).map(|()| files)).await;
        changed.map_err(|error| ClientError::local("resync", &self.directory, error))
    }

    /// Withdraws the trust, durably. Until then a server that refuses the call has cost the copy nothing.
    fn begin(&mut self) -> Result<(), ClientError> {
        if self.has_begun {
            return Ok(());
        }
        let directory = &self.directory;
        trust::withdraw(directory)?;
        if !is_under_way(directory) {
            small_file::write_unsynced(&directory.join(REPAIRING_FILE), &[])?;
        }
        // This syncs the directory too.
        self.copy.identity.in_use = this_boot();
        let provenance = Provenance::read(directory)?;
        self.copy.identity.write_with(directory, &provenance)?;
        self.has_begun = true;
        Ok(())
    }

    /// Gives the copy a journal that begins at its new position, has it catch up, and then trusts it.
    async fn finish(
        &mut self,
        files: Files,
        at: Offset,
        epoch: Epoch,
    ) -> Result<Box<Replica>, ClientError> {
        self.begin()?;
        let directory = &self.directory;
        let name = &self.journal.journal;
        let begin = Beginning {
            at,
            made: files.made,
        };
        let renewed = remove_notes(directory).and_then(|()| begin.create(directory, name));
        let failed = |error| ClientError::local("resync", directory, error);
        renewed.map_err(failed)?;
        match files.draft {
            Some((draft, resized)) => draft.install(directory, at, resized).map_err(failed)?,
            None => begin.write(directory, name)?,
        }
        let (_, local, scan) = open_local_from(directory, name, Some(begin)).await?;
        let identity = self.copy.identity.clone();
        let local = settle(directory, local, scan, at, &identity)?;
        let seen = (self.copy.cluster.clone(), self.target.clone());
        let mut replica = Box::new(Replica::new(self.client, directory, identity, local, seen));
        replica.tree = files.tree;
        replica.checksums = files.checksums;
        if Box::pin(replica.catch_up(None)).await?.is_none() {
            return Err(self.cut());
        }
        let epoch = epoch.max(replica.epoch());
        replica.mark(epoch, None).await?;
        super::remove(directory, REPAIRING_FILE)?;
        trust::note(directory)?;
        tracing::info!(
            worker = %self.journal.owner,
            fetched = %ByteSize(self.fetched_bytes),
            compared = %ByteSize(self.compared_bytes),
            "the local copy was brought up to date in place"
        );
        Ok(replica)
    }

    /// IMPORTANT: the copy may be newer than a cluster that was restored since its examination, and that one uses offsets again.
    fn check_cluster(&self) -> Result<(), ClientError> {
        match self.client.cluster_id().as_ref() == Some(&self.copy.cluster) {
            true => Ok(()),
            false => Err(self.cut()),
        }
    }

    fn cut(&self) -> ClientError {
        ClientError::JournalCut {
            journal: self.journal.clone(),
        }
    }

    /// Turns an error into `None` if a more thorough method may succeed.
    async fn unless_futile<T>(
        &self,
        attempt: Result<T, ClientError>,
    ) -> Result<Option<T>, ClientError> {
        let error = match attempt {
            Err(error) if !error.kind().is_outage() => error,
            other => return other.map(Some),
        };
        let now = mirror::stat(self.client, &self.journal).await?.stat;
        self.check_cluster()?;
        if !now.is_some_and(|it| it.id == self.copy.journal_id && self.target.is_uncut(&it)) {
            return Err(self.cut());
        }
        tracing::info!(worker = %self.journal.owner, %error, "resync failed; trying the next method");
        Ok(None)
    }
}

/// Removes the journal, and every note about the copy's former state.
fn remove_notes(directory: &Path) -> io::Result<()> {
    let own = [
        DATA_DIR,
        IDENTITY_FILE,
        LOCK_FILE,
        REPAIRING_FILE,
        verify::DONE_FILE,
        saved::FILE,
    ];
    for name in fs::list_dir(directory)? {
        if !own.iter().chain(&TABLE_FILES).any(|it| name == *it) {
            let path = directory.join(name);
            match path.is_dir() {
                true => fs::remove_tree(&path)?,
                false => fs::remove_unsynced(&path)?,
            }
        }
    }
    Ok(())
}
