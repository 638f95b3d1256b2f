//! Folds the history of a worker: replaces it by the shortest journal that makes the same files.
//!
//! ```text
//! 1  from here on the journal's own records stay
//! 2  every file is copied into a second journal, block by block, while changes go on
//! 3  once a checkpoint is durable that covers all of that, one command makes the copy the journal's beginning
//! 4  the beginning of the local journal is given back to the disk
//! ```
//!
//! Nobody waits for the copy, and it needs no lock. Whatever changes while a file is read is told again by the records since step 1:
//! each byte ends as the last record that touches it says, whatever the copy has there. Before step 3 the copy means nothing. A restore
//! that meets it replays it first, and then the whole journal over it.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::BytesMut;
use tokio::sync::watch;

use super::{
    Local, Provenance,
    file_records::{BLOCK_BYTES, FileRecords, bytes_of},
    made::{Beginning, MadeFiles},
};
use crate::{
    client::{
        AppendOptions, AppendStream, Client, ClientError, ErrorKind, Floor, WorkerIdentity,
        local_journal::Segments,
        mirror::{MirrorHandle, stat},
        replay::PathMap,
        tree::is_store,
    },
    codec::wire::kind_to_pb,
    domain::{
        FoldJournal, JournalKind, JournalName, JournalRef, Offset, journal::fold_copy,
        limits::PADDING_BYTES_MIN,
    },
    env::{
        task::{self, JoinHandle},
        time,
    },
};

/// How often the length of the history is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long after a failure it is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// How often the cluster is asked at first whether it still needs the old beginning, and at last.
const ASK_EVERY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(60));

/// When the history of a [`JournaledDir`](super::JournaledDir) is folded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FoldOptions {
    /// When it is so many times as long as the files; 0: never.
    pub times: u64,
    /// But not before it has so many bytes.
    pub bytes_min: u64,
    /// How long the old beginning stays for readers that follow the journal.
    pub(crate) delay: Duration,
}

impl Default for FoldOptions {
    fn default() -> Self {
        Self {
            times: 2,
            bytes_min: 64 << 20,
            delay: Duration::ZERO,
        }
    }
}

/// Checkpoints on their way, by the end of what they cover. The journal is not folded behind them: the cluster would refuse them.
#[derive(Debug, Clone)]
pub(super) struct Checkpoints(Arc<watch::Sender<BTreeMap<u64, Offset>>>);

/// One of them, until it is dropped.
#[derive(Debug)]
pub(super) struct OnItsWay {
    all: Checkpoints,
    number: u64,
}

impl Checkpoints {
    pub(super) fn new() -> Self {
        Self(Arc::new(watch::channel(BTreeMap::new()).0))
    }

    pub(super) fn enter(&self, end: Offset) -> OnItsWay {
        let mut number = 0;
        self.0.send_modify(|ends| {
            number = ends.last_key_value().map_or(0, |(last, _)| last + 1);
            ends.insert(number, end);
        });
        OnItsWay {
            all: self.clone(),
            number,
        }
    }

    /// Waits until none covers less than `from`.
    async fn all_from(&self, from: Offset) {
        let mut ends = self.0.subscribe();
        // The sender is here, so this ends in no other way.
        let _ = ends
            .wait_for(|ends| ends.values().all(|end| *end >= from))
            .await;
    }
}

impl Drop for OnItsWay {
    fn drop(&mut self) {
        self.all.0.send_modify(|ends| {
            ends.remove(&self.number);
        });
    }
}

/// Folds in the background until it is dropped.
#[derive(Debug)]
pub(super) struct Folder {
    task: JoinHandle<()>,
    options: watch::Sender<FoldOptions>,
    is_closed: Arc<Mutex<bool>>,
}

impl Drop for Folder {
    fn drop(&mut self) {
        self.task.abort();
        // A step that is being carried out ends first: after this the directory may be another process's.
        *lock(&self.is_closed) = true;
    }
}

impl Folder {
    pub(super) fn start(folding: Folding) -> Self {
        let options = watch::channel(FoldOptions::default()).0;
        let is_closed = folding.is_closed.clone();
        let task = task::spawn(folding.run(options.subscribe()));
        Self {
            task,
            options,
            is_closed,
        }
    }

    pub(super) fn set(&self, options: FoldOptions) {
        self.options.send_replace(options);
    }
}

/// What there is to fold.
#[derive(Debug)]
pub(super) struct Folding {
    pub(super) client: Client,
    pub(super) journal: JournalRef,
    pub(super) identity: WorkerIdentity,
    pub(super) provenance: Provenance,
    pub(super) directory: PathBuf,
    pub(super) map: PathMap,
    pub(super) local: Arc<Mutex<Local>>,
    pub(super) mirror: MirrorHandle,
    pub(super) checkpoints: Checkpoints,
    /// How much of the journal the cluster has replaced: the end of the new beginning, and where the journal's own records go on.
    pub(super) folded: (Offset, Offset),
    /// Where the local journal begins.
    pub(super) begin: Offset,
    pub(super) is_closed: Arc<Mutex<bool>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Folding {
    async fn run(mut self, mut options: watch::Receiver<FoldOptions>) {
        if let Err(error) = self.release_left().await {
            tracing::info!(journal = %self.journal, %error, "the beginning of the local journal keeps its room");
        }
        // The length of the history when the files were last measured.
        let mut measured = 0;
        loop {
            let wanted = *options.borrow_and_update();
            if let Err(error) = self.fold_if_outgrown(wanted, &mut measured).await {
                if self.mirror.failure().is_some() {
                    return;
                }
                tracing::info!(journal = %self.journal, %error, "cannot fold the journal for now");
                time::sleep(RETRY_AFTER).await;
            }
            // Its sender goes together with this task.
            let _ = time::timeout(LOOK_EVERY, options.changed()).await;
        }
    }

    async fn fold_if_outgrown(
        &mut self,
        options: FoldOptions,
        measured: &mut u64,
    ) -> Result<(), ClientError> {
        let (base_end, own_from) = self.folded;
        if own_from > self.begin {
            self.trim().await?;
        }
        let length = lock(&self.local).journal.length();
        let history = base_end.0 + length.since(own_from);
        let least = options.bytes_min.max(*measured + *measured / 4);
        if options.times == 0 || history < least {
            return Ok(());
        }
        *measured = history;
        let (made, map) = (lock(&self.local).made.paths(), self.map.clone());
        let files = task::blocking(move || bytes_of(&map, &made)).await;
        // Else a history that is no longer than its files would be folded again and again.
        let has_grown = length.since(own_from) >= history / 4;
        if history / options.times < files || (history / 2 < files && !has_grown) {
            return Ok(());
        }
        if self.fold(options.delay).await? {
            *measured = 0;
        }
        Ok(())
    }

    /// Returns false if that would not make the history shorter.
    async fn fold(&mut self, delay: Duration) -> Result<bool, ClientError> {
        let base = self.name_of_copy()?;
        self.check_alone(&base).await?;
        let (own_from, paths) = {
            let local = lock(&self.local);
            if let Some(broken) = &local.broken {
                return Err(broken.clone());
            }
            (local.journal.length(), local.made.paths())
        };
        let mut copy = Copy::begin(self, &base).await?;
        let mut files = FileRecords::new(self.map.clone(), paths);
        while files.read(&mut copy.records).await? {
            if copy.records.len() >= BLOCK_BYTES {
                copy.send().await?;
            }
        }
        let (base_end, cut_min) = copy.finish().await?;
        if own_from.0 < base_end.0.saturating_add(PADDING_BYTES_MIN) {
            return Ok(false);
        }
        if !delay.is_zero() {
            time::sleep(delay).await;
        }
        self.checkpoints.all_from(cut_min).await;
        let fold = FoldJournal {
            journal: self.journal.clone(),
            epoch: self.identity.epoch,
            base,
            base_end,
            own_from,
            cut_min,
        };
        self.replace(fold).await?;
        self.folded = (base_end, own_from);
        self.trim().await?;
        Ok(true)
    }

    fn name_of_copy(&self) -> Result<JournalName, ClientError> {
        fold_copy(&self.journal.journal).ok_or_else(|| {
            self.impossible("its name is too long, or begins with a character before the dot")
        })
    }

    fn impossible(&self, why: impl Into<String>) -> ClientError {
        ClientError::BadRequest {
            what: format!("fold journal {}", self.journal),
            why: why.into(),
        }
    }

    /// Checks that the cluster can fold, and that the files are this journal's alone.
    async fn check_alone(&self, base: &JournalName) -> Result<(), ClientError> {
        let impossible = FoldJournal {
            journal: self.journal.clone(),
            epoch: self.identity.epoch,
            base: base.clone(),
            base_end: Offset(u64::MAX),
            own_from: Offset::ZERO,
            cut_min: Offset::ZERO,
        };
        match self.client.fold_journal(impossible).await {
            Err(error) if error.rejected().is_none() => return Err(error),
            _ => {} // it understands
        }
        let owner = &self.journal.owner;
        let listed = self
            .client
            .list_journals(None, Some(owner), Floor::Linearizable);
        let is_other = |name: &str| ![self.journal.journal.as_str(), base.as_str()].contains(&name);
        for stat in listed.await?.journals {
            let name = stat.journal.unwrap_or_default().journal;
            if stat.kind == i32::from(kind_to_pb(JournalKind::Ops))
                && stat.tail > 0
                && is_other(&name)
            {
                let why = format!("the worker's files also come from journal {name}");
                return Err(self.impossible(why));
            }
        }
        Ok(())
    }

    /// Makes the copy the beginning, as soon as no checkpoint needs the old one.
    async fn replace(&self, fold: FoldJournal) -> Result<(), ClientError> {
        let (mut pause, longest) = ASK_EVERY;
        loop {
            match self.client.fold_journal(fold.clone()).await {
                Ok(None) => return Ok(()),
                Ok(Some(_)) => {}
                Err(error) => match error.kind() {
                    // It may have been done.
                    ErrorKind::CannotConnect | ErrorKind::Unhealthy | ErrorKind::Timeout => {}
                    _ => return Err(error),
                },
            }
            time::sleep(pause).await;
            pause = (pause * 2).min(longest);
        }
    }

    /// Gives back the room of the local journal's beginning, which the cluster needs no more.
    async fn trim(&mut self) -> Result<(), ClientError> {
        let (_, at) = self.folded;
        let made = lock(&self.local).made.clone();
        let beginning = Beginning { at, made };
        if self.releases(&beginning) {
            let (directory, journal) = (self.directory.clone(), self.journal.journal.clone());
            self.provenance.confirm(&self.client).await;
            let (identity, provenance) = (self.identity.clone(), self.provenance.clone());
            self.while_open(move |file| {
                // A cluster that goes back to before this fold must be recognised as older.
                identity.write_with(&directory, &provenance)?;
                // IMPORTANT: what is released must not be needed to know the files.
                beginning.write(&directory, &journal)?;
                beginning.release(file)
            })
            .await?;
        }
        self.begin = at;
        Ok(())
    }

    /// The journal of a store is trimmed by its writer, earlier and further.
    fn releases(&self, beginning: &Beginning) -> bool {
        beginning.is_long() && !is_store(&self.journal.journal)
    }

    /// Does what a crash has left to do, that came before the beginning of the local journal was released.
    async fn release_left(&self) -> Result<(), ClientError> {
        let beginning = Beginning {
            at: self.begin,
            made: MadeFiles::default(),
        };
        if !self.releases(&beginning) {
            return Ok(());
        }
        self.while_open(move |file| beginning.release(file)).await
    }

    /// Changes the local journal's file, unless the directory is closed: then it may be another process's.
    async fn while_open(
        &self,
        change: impl FnOnce(&Segments) -> Result<(), ClientError> + Send + 'static,
    ) -> Result<(), ClientError> {
        let (file, is_closed) = (lock(&self.local).journal.file(), self.is_closed.clone());
        let changing = move || {
            let is_closed = lock(&is_closed);
            match *is_closed {
                true => Ok(()),
                false => change(&file),
            }
        };
        task::blocking(changing).await
    }
}

/// The copy that is being made.
struct Copy<'a> {
    folding: &'a Folding,
    stream: AppendStream,
    /// Records that are not sent yet.
    records: BytesMut,
    /// Where the journal ended after the last file was read that was sent.
    read_at: Offset,
}

impl<'a> Copy<'a> {
    async fn begin(folding: &'a Folding, base: &JournalName) -> Result<Self, ClientError> {
        let (client, epoch) = (&folding.client, folding.identity.epoch);
        let base = folding.journal.owner.journal(base.clone());
        let found = stat(client, &base).await?.stat;
        if found.is_some_and(|left| left.tail > 0) {
            client.truncate(&base, epoch, Offset::ZERO).await?;
        }
        let options = AppendOptions {
            window_bytes: 2 * BLOCK_BYTES,
            give_up_after: None,
            over: None,
        };
        let from = Some(Offset::ZERO);
        let stream = AppendStream::open(client, &base, JournalKind::Ops, epoch, from, options);
        Ok(Self {
            folding,
            stream: stream.await?,
            records: BytesMut::new(),
            read_at: Offset::ZERO,
        })
    }

    async fn send(&mut self) -> Result<(), ClientError> {
        self.read_at = lock(&self.folding.local).journal.length();
        // IMPORTANT: a restore must not find anything here that the journal does not tell yet.
        self.folding.mirror.wait_durable(self.read_at).await?;
        self.stream.append(self.records.split().freeze()).await?;
        Ok(())
    }

    /// Returns the end of the copy, and where the journal ended after the last file was read.
    async fn finish(mut self) -> Result<(Offset, Offset), ClientError> {
        self.send().await?;
        let progress = self.stream.close().await?;
        Ok((progress.durable, self.read_at))
    }
}

#[cfg(test)]
mod tests;
