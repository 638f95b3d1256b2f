//! Opens a worker's directory: decides whether it goes on where the cluster's journal ends.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
};

use super::{
    JournaledDir, JournaledDirOptions, Local, Provenance, RESTORE,
    fold::{Checkpoints, Folder, Folding},
    made::Beginning,
    new_beginning, replay_error,
    went_back::how_to_adopt,
};
use crate::{
    client::{
        AppendOptions, AppendStream, Client, ClientError, Effect,
        append::MakesRoom,
        identity::{self, DirectoryLock, WorkerIdentity},
        local_journal::{LocalJournal, Scan, Segments},
        mirror::{self, JournalMirror},
        read::Floor,
        replay::{PathMap, ReplayError, Replayer},
        tree::is_store,
    },
    codec::ops::OpRecord,
    domain::{
        Epoch, JournalKind, JournalName, JournalRef, Offset, OpenWorker, Rejected, WorkerRef,
        journal::is_fold_copy,
    },
    env::{fs, task},
};

/// How much of the journal's end is compared with the cluster's when the directory is opened. Only this library writes the journal,
/// record after record, so two copies that went on separately differ there.
pub(in crate::client) const COMPARED_BYTES: u64 = 1 << 20;
/// How often the stream is opened while the tail still moves, as it does as long as bytes of a killed process arrive.
const OPENS_MAX: u32 = 8;

/// What a store may append to a full cluster once it is open, so that its program can start, and then read and remove files.
const START_BYTES: u64 = 1 << 20;

/// See [`JournaledDir::open`].
pub(super) async fn open(
    client: &Client,
    worker: &WorkerRef,
    directory: &Path,
    options: JournaledDirOptions,
) -> Result<JournaledDir, ClientError> {
    let journal = journal_name(worker, options.journal.clone())?;
    let opening = Opening {
        client,
        journal: worker.journal(journal),
        directory,
        options,
        lock: Arc::new(prepare(worker, directory).await?),
    };
    if !new_beginning::is_due(directory)?
        && let Some(opened) = opening.resume().await?
    {
        return Ok(opened);
    }
    Box::pin(opening.begin_anew()).await?;
    let again = || opening.refuse("the cluster went back once more".into(), "open it again");
    opening.resume().await?.ok_or_else(again)
}

/// What a full cluster still takes of a journal of this length: a store must be able to start there.
fn room_to_start(name: &JournalName, length: Offset) -> MakesRoom {
    let makes_room = MakesRoom::default();
    if is_store(name) {
        makes_room.extend(Offset(length.0 + START_BYTES));
    }
    makes_room
}

/// A locked directory that is being opened.
pub(super) struct Opening<'a> {
    pub(super) client: &'a Client,
    pub(super) journal: JournalRef,
    pub(super) directory: &'a Path,
    options: JournaledDirOptions,
    lock: Arc<DirectoryLock>,
}

impl Opening<'_> {
    /// Goes on where the cluster's journal ends. Returns `None`, with no writer fenced, if the cluster lacks the worker, its epoch, or
    /// bytes that the local journal cannot supply.
    async fn resume(&self) -> Result<Option<JournaledDir>, ClientError> {
        let (client, directory, name) = (self.client, self.directory, &self.journal.journal);
        let Some(mut identity) = self.attach().await? else {
            return Ok(None);
        };
        let (begin, local, scan) = open_local(directory, name).await?;
        let there = There::find(client, &self.journal).await?;
        // IMPORTANT: what is before `own_from` must never be sent.
        if there.tail < scan.own_from {
            return Ok(None);
        }
        let copy = LocalCopy {
            client,
            journal: &self.journal,
            file: local.file(),
            directory,
            begin: scan.own_from.max(there.own_from),
        };
        copy.check(scan.whole, scan.length, there.tail).await?;
        let Some(others) = self.other_journals(&identity).await? else {
            return Ok(None);
        };
        let mut provenance = Provenance::read(directory)?;
        // IMPORTANT: a store keeps the id of a cluster that went back until the new one has all its changes.
        if !is_store(name) {
            provenance.confirm(client).await;
        }
        let local = settle(directory, local, scan, there.tail, &identity)?;
        let (length, options) = (local.journal.length(), append_options(&self.options));
        let makes_room = room_to_start(name, length);
        let options = (options, makes_room.clone());
        let stream = copy.open_stream(identity.epoch, there.tail, length, options);
        let stream = stream.await?;
        identity.journals.insert(name.clone(), JournalKind::Ops);
        // Nothing in the directory is synced from here on, so it counts only during this boot of the machine.
        let boot = identity::this_boot().unwrap_or_else(|| "unknown".into());
        let unclean = identity.in_use.replace(boot).is_some();
        identity.write_with(directory, &provenance)?;
        let mirror = JournalMirror::start(stream, local.journal.file(), length, is_store(name));
        let (handle, local) = (mirror.handle(), Arc::new(Mutex::new(local)));
        let (checkpoints, map) = (Checkpoints::new(), PathMap::new(directory.to_owned()));
        let folder = Folder::start(Folding {
            client: client.clone(),
            journal: self.journal.clone(),
            identity: identity.clone(),
            provenance,
            directory: directory.to_owned(),
            map: map.clone(),
            local: local.clone(),
            mirror: handle.clone(),
            checkpoints: checkpoints.clone(),
            folded: (there.base_end, there.own_from),
            begin,
            is_closed: Arc::default(),
        });
        Ok(Some(JournaledDir {
            client: client.clone(),
            handle,
            identity,
            directory: directory.to_owned(),
            journal: name.clone(),
            others,
            map,
            local,
            mirror,
            checkpoints,
            folder,
            #[cfg(feature = "cli")]
            makes_room,
            unclean,
            lock: self.lock.clone(),
        }))
    }

    /// Attaches to the worker under the directory's epoch. Returns `None` if the cluster may have lost that epoch.
    async fn attach(&self) -> Result<Option<WorkerIdentity>, ClientError> {
        let (worker, known) = (&self.journal.owner, WorkerIdentity::read(self.directory)?);
        let held = known.as_ref().map(|identity| identity.epoch);
        match self.client.open_worker(worker, held).await {
            Ok((epoch, _)) => Ok(known.or_else(|| Some(new_identity(worker, epoch)))),
            Err(error) => match error.rejected() {
                Some(Rejected::UnknownWorker { .. }) => Ok(None),
                Some(Rejected::EpochFenced {
                    held,
                    current,
                    succession,
                    ..
                }) if held > current || succession.by == OpenWorker::FIRST_OPEN => Ok(None),
                _ => Err(error),
            },
        }
    }

    /// The tails of the worker's other journals, which a checkpoint must cover too. If the end of an ops journal exists only here,
    /// its changes are in the files already; then the directory must be opened with that journal first. Returns `None` if the cluster
    /// has lost the end of one that it had whole when the worker changed to this one.
    async fn other_journals(
        &self,
        identity: &WorkerIdentity,
    ) -> Result<Option<BTreeMap<JournalName, Offset>>, ClientError> {
        let (client, directory, own) = (self.client, self.directory, &self.journal.journal);
        let mut others = BTreeMap::new();
        for (name, kind) in &identity.journals {
            if name == own || is_fold_copy(name.as_str().as_bytes()) {
                continue;
            }
            let journal = &identity.worker.journal(name.clone());
            let There { tail, own_from, .. } = There::find(client, journal).await?;
            let failed = |e| ClientError::local("open", directory.join(name.as_str()), e);
            if *kind == JournalKind::Ops
                && let Some(length) = Segments::length_of(directory, name).map_err(failed)?
            {
                if length > tail && name < own && identity.journals.contains_key(own) {
                    return Ok(None);
                }
                if length != tail {
                    let why = format!(
                        "its journal {name} is not as long here as in the cluster, which has {tail}"
                    );
                    let next = "open it with that journal first, which brings the cluster up";
                    return Err(self.refuse(why, next));
                }
                let copy = LocalCopy {
                    client,
                    journal,
                    file: Arc::new(Segments::open(directory, name).map_err(failed)?),
                    directory,
                    begin: own_from.max(Beginning::read(directory, name)?.at),
                };
                copy.check(tail, tail, tail).await?;
            }
            if tail > Offset::ZERO {
                others.insert(name.clone(), tail);
            }
        }
        Ok(Some(others))
    }

    pub(super) fn refuse(&self, why: String, next: &str) -> ClientError {
        ClientError::LocalState {
            path: self.directory.to_owned(),
            why,
            next: next.to_owned(),
        }
    }
}

/// Makes the local journal and the files agree. The cluster has the journal up to `tail`. Removes records that were not carried
/// out, and carries out those that may not have been.
pub(super) fn settle(
    directory: &Path,
    mut journal: LocalJournal,
    scan: Scan,
    tail: Offset,
    identity: &WorkerIdentity,
) -> Result<Local, ClientError> {
    if scan.whole < scan.length {
        journal.cut(scan.whole)?;
    }
    let map = PathMap::new(directory.to_owned());
    let mut files = Replayer::new(map.clone());
    let is_reserved =
        |record: &OpRecord| identity::is_reserved(&map, record.op.path(), identity.journals.keys());
    if identity.in_use.is_some()
        && let Some((offset, record)) = &scan.last
        && !is_reserved(record)
    {
        // The record may be in the journal but not in the file.
        match files.apply(*offset, record) {
            Ok(_) => {}
            // The change was refused when it was made, too, and the process ended before it could remove the record.
            Err(ReplayError::RefusedPath { .. } | ReplayError::RefusedRange { .. })
                if tail.0 <= *offset =>
            {
                journal.cut(Offset(*offset))?;
            }
            // A restore skipped it, too.
            Err(ReplayError::RefusedPath { .. } | ReplayError::RefusedRange { .. }) => {}
            Err(error) => return Err(replay_error(directory, error)),
        }
    }
    Ok(Local {
        journal,
        files,
        made: scan.made,
        next_tag: 1,
        broken: None,
    })
}

/// Opens the local journal; also returns where it begins, and what is in it.
pub(super) async fn open_local(
    directory: &Path,
    journal: &JournalName,
) -> Result<(Offset, LocalJournal, Scan), ClientError> {
    let (directory, journal) = (directory.to_owned(), journal.clone());
    let opening = move || {
        let beginning = Beginning::read(&directory, &journal)?;
        let begin = beginning.at;
        LocalJournal::open(&directory, &journal, beginning)
            .map(|(local, scan)| (begin, local, scan))
    };
    task::blocking(opening).await
}

/// An outage of any length is waited out.
fn append_options(options: &JournaledDirOptions) -> AppendOptions {
    AppendOptions {
        give_up_after: None,
        window_bytes: options.window_bytes.unwrap_or(8 << 20),
        over: None,
    }
}

/// The journal's name; it must differ from the identity file's.
fn journal_name(
    worker: &WorkerRef,
    given: Option<JournalName>,
) -> Result<JournalName, ClientError> {
    let bad = |why: String| ClientError::BadRequest {
        what: format!("open the directory of worker {worker}"),
        why,
    };
    let name = match given {
        Some(name) => name,
        None => format!("{}.journal", worker.worker)
            .parse()
            .map_err(|e: crate::domain::NameError| bad(e.to_string()))?,
    };
    if identity::is_own_name(name.as_str().as_bytes()) {
        return Err(bad(format!(
            "a journal cannot be named {name}, which is the identity file"
        )));
    }
    Ok(name)
}

pub(super) fn new_identity(worker: &WorkerRef, epoch: Epoch) -> WorkerIdentity {
    WorkerIdentity {
        worker: worker.clone(),
        epoch,
        in_use: None,
        journals: BTreeMap::new(),
    }
}

/// Creates the directory if it does not exist, locks it, and checks its identity.
async fn prepare(worker: &WorkerRef, directory: &Path) -> Result<DirectoryLock, ClientError> {
    let (worker, directory) = (worker.clone(), directory.to_owned());
    task::blocking(move || {
        let made = fs::create_dir_all_synced(&directory);
        made.map_err(|e| ClientError::local("create", &directory, e))?;
        let lock = DirectoryLock::take(&directory)?;
        let Some(identity) = WorkerIdentity::read(&directory)? else {
            return Ok(lock);
        };
        let refuse = |why: String, next: &str| {
            Err(ClientError::LocalState {
                path: directory.clone(),
                why,
                next: next.to_owned(),
            })
        };
        if identity.worker != worker {
            let owner = &identity.worker;
            return refuse(
                format!("it belongs to worker {owner}, not to {worker}"),
                "give each worker a directory of its own",
            );
        }
        if let (Some(then), Some(now)) = (&identity.in_use, identity::this_boot())
            && *then != now
        {
            return refuse(
                "it was in use when the machine went down, so files may lack bytes that were never synced".into(),
                RESTORE,
            );
        }
        Ok(lock)
    })
    .await
}

/// A journal in the cluster.
pub(super) struct There {
    pub(super) tail: Offset,
    /// The end of what took the place of its beginning, and where its own bytes go on.
    pub(super) base_end: Offset,
    pub(super) own_from: Offset,
}

impl There {
    pub(super) async fn find(client: &Client, journal: &JournalRef) -> Result<Self, ClientError> {
        let stat = mirror::stat(client, journal).await?.stat;
        let stat = stat.unwrap_or_default();
        let folded = stat.folded.unwrap_or_default();
        Ok(Self {
            tail: Offset(stat.tail),
            base_end: Offset(folded.base_end),
            own_from: Offset(folded.own_from),
        })
    }
}

/// Refuses a local journal whose beginning cannot be the cluster's journal, or that cannot be continued because the cluster has
/// half a record. `whole` is the end of its last whole record.
fn check_tail(
    whole: Offset,
    length: Offset,
    tail: Offset,
    directory: &Path,
) -> Result<(), ClientError> {
    let refuse = |why: String, next: String| {
        Err(ClientError::LocalState {
            path: directory.to_owned(),
            why,
            next,
        })
    };
    if tail > length {
        let why = format!("its journal has {length} bytes, but the cluster has {tail}");
        return refuse(why, RESTORE.into());
    }
    if tail > whole {
        let why = format!(
            "the last record of its journal, at {whole}, is torn, and part of it is in the cluster"
        );
        // A restore leaves exactly that part of a record that a checkpoint covers.
        let next = if tail == length {
            format!(
                "{RESTORE}, which cuts it off; if it says that a checkpoint covers the record, write to another journal, whose name sorts behind this one's"
            )
        } else {
            RESTORE.into()
        };
        return refuse(why, next);
    }
    Ok(())
}

/// The local copy of a journal, beside the one in the cluster.
struct LocalCopy<'a> {
    client: &'a Client,
    journal: &'a JournalRef,
    file: Arc<Segments>,
    directory: &'a Path,
    /// Both have the same bytes from here on.
    begin: Offset,
}

impl LocalCopy<'_> {
    /// Refuses a local journal that does not begin with what the cluster has, up to `tail`; or that cannot be continued.
    async fn check(&self, whole: Offset, length: Offset, tail: Offset) -> Result<(), ClientError> {
        check_tail(whole, length, tail, self.directory)?;
        let from = Offset(tail.0.saturating_sub(COMPARED_BYTES)).max(self.begin);
        if from >= tail {
            return Ok(());
        }
        let client = self.client.with_beginning(from);
        let there = client.read(self.journal, from, Some(tail), Floor::Linearizable);
        match mirror::compare(there.await?, &self.file, self.file.path(), |_| {}).await? {
            None => Ok(()),
            Some(difference) => Err(ClientError::LocalState {
                path: self.directory.to_owned(),
                why: format!(
                    "its journal {} differs from the cluster's from byte {} on: another copy of the directory was used",
                    self.journal.journal, difference.at
                ),
                next: format!("{RESTORE}; or, {}", how_to_adopt(self.directory)),
            }),
        }
    }

    /// Opens the stream at a tail that was compared with the local journal. If the tail has moved meanwhile, compares it again, so
    /// that a writer that is ahead of this directory is not fenced.
    async fn open_stream(
        &self,
        epoch: Epoch,
        mut tail: Offset,
        length: Offset,
        options: (AppendOptions, MakesRoom),
    ) -> Result<AppendStream, ClientError> {
        let (client, journal, kind) = (self.client, self.journal, JournalKind::Ops);
        let mut opens = 0;
        loop {
            let options = options.clone();
            let opened =
                AppendStream::open_making_room(client, journal, kind, epoch, Some(tail), options)
                    .await;
            opens += 1;
            match opened
                .as_ref()
                .map_err(|error| (error.rejected(), error.effect()))
            {
                Err((Some(Rejected::WrongOffset { tail: now, .. }), Effect::None))
                    if opens < OPENS_MAX && *now >= self.begin =>
                {
                    tail = *now;
                }
                _ => return opened,
            }
            self.check(length, length, tail).await?;
        }
    }
}
