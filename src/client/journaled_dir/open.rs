//! Opens a worker's directory: decides whether it goes on where the cluster's journal ends.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use super::{
    JournaledDir, JournaledDirOptions, Mode,
    fold::{Checkpoints, Compactor, Folding},
    names,
    new_beginning::{self, Place},
    scan::Scanner,
    trim::Trimmer,
    went_back::{InCluster, There, how_to_adopt},
};
use crate::{
    client::{
        AppendOptions, AppendStream, Client, ClientError, Effect,
        append::MakesRoom,
        identity::{self, DirectoryLock, Provenance, WorkerIdentity},
        local_journal::{Beginning, RESTORE, Segments, open_local_from, settle},
        mirror::{self, JournalMirror},
        read::Floor,
        replay::PathMap,
        volume::format::JOB_VOLUME,
    },
    domain::{
        Epoch, JournalKind, JournalName, JournalRef, Offset, Rejected, WorkerRef,
        journal::is_fold_copy, takeover::FIRST_OPEN,
    },
    env::{fs, sync::Mutex, task},
};

/// How much of the journal's end is compared with the cluster's when the directory is opened. Only this library writes the journal,
/// record after record, so two copies that went on separately differ there.
pub(crate) const COMPARED_BYTES: u64 = 1 << 20;
/// How often the stream is opened while the tail still moves, as it does as long as bytes of a killed process arrive.
const OPENS_MAX: u32 = 8;

/// What a volume may append to a full cluster once it is open, so that its program can start, and then read and remove files.
const START_BYTES: u64 = 1 << 20;

/// See [`JournaledDir::open`].
pub(crate) async fn open(
    client: &Client,
    worker: &WorkerRef,
    directory: &Path,
    options: JournaledDirOptions,
    mode: Mode,
    known: Option<Beginning>,
) -> Result<JournaledDir, ClientError> {
    let journal = &worker.journal(journal_name(worker, options.journal.clone())?);
    let place = Place {
        client,
        journal,
        directory,
    };
    let opening = Opening {
        place,
        options,
        mode,
        lock: Arc::new(prepare(worker, directory, mode).await?),
    };
    if !new_beginning::is_due(directory)?
        && let Some(opened) = opening.resume(known).await?
    {
        return Ok(opened);
    }
    let again = || {
        place.refuse(
            "another cluster rollback happened while the directory was being opened".into(),
            "open it again",
        )
    };
    if mode == Mode::Job {
        return Err(again());
    }
    Box::pin(place.begin_anew(mode)).await?;
    opening.resume(None).await?.ok_or_else(again)
}

/// What a full cluster still takes of a journal that has this length here, and this tail there. Every
/// worker can open its directory, in order to remove files.
fn room_to_start(mode: Mode, length: Offset, tail: Offset) -> MakesRoom {
    let makes_room = MakesRoom::default();
    makes_room.extend(match mode {
        Mode::Volume => Offset(length.0 + START_BYTES),
        Mode::Plain | Mode::Job => Offset(tail.0 + 1),
    });
    makes_room
}

/// A locked directory that is being opened.
struct Opening<'a> {
    place: Place<'a>,
    mode: Mode,
    options: JournaledDirOptions,
    lock: Arc<DirectoryLock>,
}

impl Opening<'_> {
    /// Goes on where the cluster's journal ends. Returns `None`, with no writer fenced, if the cluster lacks the worker, its epoch, or
    /// bytes that the local journal cannot supply.
    #[expect(
        clippy::too_many_lines,
        reason = "half of it lists the fields of the result"
    )]
    async fn resume(&self, known: Option<Beginning>) -> Result<Option<JournaledDir>, ClientError> {
        let (client, journal) = (self.place.client, self.place.journal);
        let (directory, name, mode) = (self.place.directory, &journal.journal, self.mode);
        let Some(mut identity) = self.attach().await? else {
            return Ok(None);
        };
        let (begin, local, scan) = open_local_from(directory, name, known).await?;
        let there = There::find(client, journal).await?;
        // IMPORTANT: what is before `own_from` must never be sent.
        if there.tail < scan.own_from {
            return Ok(None);
        }
        let copy = LocalCopy {
            client,
            journal,
            file: local.file(),
            directory,
            begin: scan.own_from.max(there.own_from),
        };
        copy.check(scan.whole, scan.length, there.tail).await?;
        let Some(others) = self.other_journals(&identity).await? else {
            return Ok(None);
        };
        let mut provenance = Provenance::read(directory)?;
        // IMPORTANT: a volume keeps the id of a cluster that went back until the new one has all its changes.
        if mode != Mode::Volume {
            provenance.confirm(client).await;
        }
        let local = settle(directory, local, scan, there.tail, &identity)?;
        let length = local.journal.length();
        let makes_room = room_to_start(mode, length, there.tail);
        let options = (append_options(&self.options), makes_room.clone());
        let stream = copy.open_stream(identity.epoch, there.tail, length, options);
        let stream = match stream.await {
            Err(error)
                if matches!(error.rejected(), Some(Rejected::EpochFenced { .. }))
                    && self.is_abandoned(identity.epoch).await? =>
            {
                return Ok(None);
            }
            opened => opened?,
        };
        identity.journals.insert(name.clone(), JournalKind::Ops);
        // Nothing in the directory is synced from here on, so it counts only during this boot of the machine.
        let boot = identity::this_boot().unwrap_or_else(|| "unknown".into());
        let unclean = identity.in_use.replace(boot).is_some();
        identity.write_with(directory, &provenance)?;
        let mirror =
            JournalMirror::start(stream, local.journal.file(), length, mode == Mode::Volume);
        let (handle, local) = (mirror.handle(), Arc::new(Mutex::new(local)));
        let (checkpoints, map) = (Checkpoints::new(), PathMap::new(directory.to_owned()));
        let folding = Folding {
            client: client.clone(),
            journal: journal.clone(),
            mode,
            epoch: identity.epoch,
            map: map.clone(),
            local: local.clone(),
            mirror: handle.clone(),
            checkpoints: checkpoints.clone(),
            folded: (there.base_end, there.own_from),
        };
        let trimmer = Trimmer {
            client: client.clone(),
            journal: journal.clone(),
            identity: identity.clone(),
            provenance,
            directory: directory.to_owned(),
            local: local.clone(),
            begin,
            is_closed: Arc::default(),
        };
        let folder = Compactor::start(folding, trimmer);
        Ok(Some(JournaledDir {
            client: client.clone(),
            handle,
            raw_journals: Arc::new(Mutex::new(names::raw_journals(&identity))),
            identity,
            directory: directory.to_owned(),
            journal: name.clone(),
            others: Mutex::new(others),
            scanner: Scanner::default(),
            map,
            local,
            mirror,
            checkpoints,
            folder,
            makes_room,
            unclean,
            lock: self.lock.clone(),
        }))
    }

    /// Whether the cluster was restored to an earlier state on purpose, after the directory got this epoch.
    async fn is_abandoned(&self, held: Epoch) -> Result<bool, ClientError> {
        let provenance = Provenance::read(self.place.directory)?;
        let found = InCluster::ask(self.place.client, &self.place.journal.owner, "");
        Ok(Box::pin(found).await?.has_abandoned(held, &provenance))
    }

    /// Attaches to the worker under the directory's epoch, or the one that stops of the job have put in its place. Returns `None`
    /// if the cluster may have lost that epoch.
    async fn attach(&self) -> Result<Option<WorkerIdentity>, ClientError> {
        let (worker, known) = (
            &self.place.journal.owner,
            WorkerIdentity::read(self.place.directory)?,
        );
        let held = known.as_ref().map(|identity| identity.epoch);
        let opened = match held {
            Some(held) if self.mode == Mode::Plain => {
                let options = crate::client::OpenOptions {
                    epoch: Some(held),
                    ..Default::default()
                };
                Box::pin(self.place.client.reopen_worker(worker, options)).await
            }
            _ => self.place.client.open_worker(worker, held).await,
        };

        // In a restored cluster, an open replaces the worker's epoch without taking the worker over.
        if let Err(error) = &opened
            && let Some(Rejected::EpochFenced { held, current, .. }) = error.rejected()
            && held < current
            && let Ok(Some(stat)) = self.place.client.stat_worker(worker).await
            && let Some(lost) = stat.lost_epoch
        {
            let goes_on = lost == held.0 && !self.is_abandoned(*held).await?;
            let mut known = known.filter(|_| goes_on);
            if let Some(identity) = &mut known {
                identity.epoch = Epoch(stat.epoch);
            }
            return Ok(known);
        }

        match opened {
            Ok((epoch, _)) => {
                let mut identity = known.unwrap_or_else(|| WorkerIdentity::new(worker, epoch));
                identity.epoch = epoch;
                Ok(Some(identity))
            }
            Err(error) => match error.rejected() {
                Some(Rejected::UnknownWorker { .. }) => Ok(None),
                Some(Rejected::EpochFenced {
                    held,
                    current,
                    succession,
                    ..
                }) if held > current || succession.by == FIRST_OPEN => Ok(None),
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
        let (client, directory) = (self.place.client, self.place.directory);
        let own = &self.place.journal.journal;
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
                        "its other journal, {name}, has {length} bytes here but {tail} in the \
                         cluster"
                    );
                    let next = "open the directory with that journal first, which sends the \
                        missing part to the cluster";
                    return Err(self.place.refuse(why, next));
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
            "a journal cannot be named {name}: dos-cluster uses that name for an internal file"
        )));
    }
    Ok(name)
}

/// Creates the directory if it does not exist, locks it, and checks its identity.
async fn prepare(
    worker: &WorkerRef,
    directory: &Path,
    mode: Mode,
) -> Result<DirectoryLock, ClientError> {
    let (worker, directory) = (worker.clone(), directory.to_owned());
    task::blocking(move || {
        let made = fs::create_dir_all_synced(&directory);
        made.map_err(|e| ClientError::local("create", &directory, e))?;
        let lock = DirectoryLock::take(&directory)?;
        let Some(identity) = WorkerIdentity::read(&directory)? else {
            return Ok(lock);
        };
        let refuse =
            |why: String, next: &str| Err(ClientError::unusable(directory.clone(), why, next));
        if identity.worker != worker {
            let owner = &identity.worker;
            return refuse(
                format!("it belongs to worker {owner}, not to {worker}"),
                "give each worker a directory of its own",
            );
        }
        if mode != Mode::Job && fs::exists(&directory.join(JOB_VOLUME)).unwrap_or(false) {
            return refuse(
                format!("worker {worker} saves its files through a job"),
                "start it with `Job::resume`",
            );
        }
        if let (Some(then), Some(now)) = (&identity.in_use, identity::this_boot())
            && *then != now
        {
            return refuse(
                "it was in use when the machine went down, so its files may have lost unsynced \
                 writes"
                    .into(),
                RESTORE,
            );
        }
        Ok(lock)
    })
    .await
}

/// Refuses a local journal whose beginning cannot be the cluster's journal, or that cannot be continued because the cluster has
/// half a record. `whole` is the end of its last whole record.
fn check_tail(
    whole: Offset,
    length: Offset,
    tail: Offset,
    directory: &Path,
) -> Result<(), ClientError> {
    let refuse = |why: String, next: String| Err(ClientError::unusable(directory, why, next));
    if tail > length {
        let why = format!(
            "it is out of date: its journal has {length} bytes here but {tail} in the cluster"
        );
        return refuse(why, RESTORE.into());
    }
    if tail > whole {
        let why = format!(
            "the last record of its journal, at offset {whole}, is torn, and part of that record \
             is in the cluster"
        );
        // A restore leaves exactly that part of a record that a checkpoint covers.
        let next = if tail == length {
            format!(
                "{RESTORE}. The restore discards the torn record. If it reports that a checkpoint \
                 includes the record, write to another journal, whose name must sort after this one's"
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
            Some(difference) => Err(ClientError::unusable(
                self.directory.to_owned(),
                format!(
                    "its journal {} differs from the cluster's from byte {} on, so the worker has \
                     also run in another copy of this directory",
                    self.journal.journal, difference.at
                ),
                format!("{RESTORE}; or, {}", how_to_adopt(self.directory)),
            )),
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
