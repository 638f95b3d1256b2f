//! Sends a directory's files to a cluster that went back, when the local journal cannot continue the cluster's.
//!
//! ```text
//! 1  note the names of the files in `.dos-worker.sending`: from here on the local journal is not needed
//! 2  take the worker over, so that the two histories never share an epoch
//! 3  cut off what is incomplete at the end of the cluster's journal
//! 4  append one group of records: remove the cluster's files, write these
//! 5  replace the local journal by an empty one that begins after the group, and remove the note
//! ```
//!
//! A restore cuts off a group that has no end. So it yields the old files or the new ones, and the checkpoints that the cluster has
//! stay valid. After a crash the next open finds the note, and repeats the steps from the second on.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt, path::Path};

use bytes::{Bytes, BytesMut};

use super::{
    Mode,
    file_records::{BLOCK_BYTES, FileRecords, encode},
    went_back::{InCluster, There},
};
use crate::{
    client::{
        AppendOptions, AppendStream, Client, ClientError, Floor, TakeoverOptions, WorkerIdentity,
        append::MakesRoom,
        files::sync_dir,
        identity::{self, ADOPT_FILE, Provenance, SENDING_FILE},
        local_journal::{Beginning, MadeFiles, RESTORE, Segments, open_local, settle},
        replay::PathMap,
    },
    codec::ops::{GroupMark, Op, OpReader, OpenGroup, Record},
    domain::{Epoch, JournalKind, JournalName, JournalRef, Offset, RestorePoint},
    env::{fs, rng, task},
};

/// Most takeovers that are made to pass the epoch that the directory holds. A cluster that is further behind has a new id.
const TAKEOVERS_MAX: u64 = 1024;

/// Whether a new beginning was interrupted, or the operator has asked for one.
pub(crate) fn is_due(directory: &Path) -> Result<bool, ClientError> {
    Ok(has(directory, SENDING_FILE)? || has(directory, ADOPT_FILE)?)
}

/// How the new beginning that was interrupted signs its takeovers; `None` if there is none.
pub(crate) fn signature(
    directory: &Path,
    journal: &JournalName,
) -> Result<Option<String>, ClientError> {
    Ok(Beginning::read_from(SENDING_FILE, directory, journal)?.map(|noted| signed(noted.at.0)))
}

fn signed(number: u64) -> String {
    format!("its own directory, for a new beginning ({number:x})")
}

fn has(directory: &Path, name: &str) -> Result<bool, ClientError> {
    let path = directory.join(name);
    fs::exists(&path).map_err(|e| ClientError::local("inspect", path, e))
}

/// A locked directory, and the journal that it is opened with.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) client: &'a Client,
    pub(super) journal: &'a JournalRef,
    pub(super) directory: &'a Path,
}

impl Place<'_> {
    pub(super) fn refuse(&self, why: String, next: &str) -> ClientError {
        ClientError::unusable(self.directory.to_owned(), why, next)
    }

    /// Makes the directory's files the worker's newest state in the cluster; refuses, with nothing changed, unless the cluster went back.
    pub(super) async fn begin_anew(&self, mode: Mode) -> Result<(), ClientError> {
        let (client, directory) = (self.client, self.directory);
        let (worker, name) = (&self.journal.owner, &self.journal.journal);
        let noted = self.read_note()?;
        // The note's number identifies the takeover, whose answer a crash may lose.
        let number = noted.as_ref().map_or(rng::u64() >> 1, |noted| noted.at.0);
        let by = signed(number);
        let found = InCluster::ask(client, worker, &by).await?;
        let mut identity = WorkerIdentity::read(directory)?
            .unwrap_or_else(|| WorkerIdentity::new(worker, found.epoch.unwrap_or_default()));
        let mut provenance = Provenance::read(directory)?;
        if !has(directory, ADOPT_FILE)? {
            found
                .check(client, worker, directory, identity.epoch, &provenance)
                .await?;
        }
        identity.journals.insert(name.clone(), JournalKind::Ops);
        let journals = self.replaced_journals(&identity).await?;
        let mut made = match noted {
            Some(noted) => noted.made,
            None => {
                let made = self.local_files(&identity, &journals, &found).await?;
                let note = Beginning {
                    at: Offset(number),
                    made,
                };
                note.write_as(SENDING_FILE, directory, name)?;
                note.made
            }
        };
        let shown = fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
        tracing::warn!(%worker, directory = %shown.display(), "the cluster lacks the worker's history; sending its files as a new beginning");
        identity.epoch = self
            .take_over(&found, identity.epoch, &provenance, &by)
            .await?;
        provenance
            .rolled_back
            .take_if(|(epoch, _)| *epoch > identity.epoch);
        identity.write_with(directory, &provenance)?;
        let (mut old, mut tail) = (MadeFiles::default(), Offset::ZERO);
        for journal in &journals {
            let end = self
                .cut_incomplete(journal, identity.epoch, &mut old)
                .await?;
            if journal == name {
                tail = end;
            }
        }
        let removed = old.paths();
        made.add_paths(&removed);
        let at = self.send(&identity, tail, removed, made.paths()).await?;
        // A volume takes a missing file for damage.
        if mode == Mode::Volume {
            made.retain(|path| directory.join(OsStr::from_bytes(path)).exists());
        }
        let (directory, name) = (directory.to_owned(), name.clone());
        task::blocking(move || finish(&directory, &name, &journals, &Beginning { at, made })).await
    }

    /// The note of an interrupted new beginning.
    fn read_note(&self) -> Result<Option<Beginning>, ClientError> {
        let noted = Beginning::read_from(SENDING_FILE, self.directory, &self.journal.journal)?;
        if noted.is_none() && has(self.directory, SENDING_FILE)? {
            return Err(self.refuse(
                "it was last opened with a different journal name, and was still uploading its \
                 files to the cluster"
                    .into(),
                "open it with that journal name first, to finish the upload",
            ));
        }
        Ok(noted)
    }

    /// The journals that have made the directory's files. A restore must replay none of them after the new beginning.
    async fn replaced_journals(
        &self,
        identity: &WorkerIdentity,
    ) -> Result<Vec<JournalName>, ClientError> {
        let ops = identity
            .journals
            .iter()
            .filter(|(_, kind)| **kind == JournalKind::Ops);
        let journals: Vec<_> = ops.map(|(name, _)| name.clone()).collect();
        for name in &journals {
            let journal = identity.worker.journal(name.clone());
            if *name > self.journal.journal {
                match There::find(self.client, &journal).await {
                    Ok(there) if there.tail > Offset::ZERO => {
                        let why = format!(
                            "its files must be uploaded to the cluster again, but the worker has \
                             since switched to journal {name}"
                        );
                        return Err(
                            self.refuse(why, "open the directory with that journal instead")
                        );
                    }
                    Err(error) if error.rejected().is_none() => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(journals)
    }

    /// Completes the last change, and lists the files that the local journals have made.
    async fn local_files(
        &self,
        identity: &WorkerIdentity,
        journals: &[JournalName],
        found: &InCluster,
    ) -> Result<MadeFiles, ClientError> {
        let (mut made, mut is_empty) = (MadeFiles::default(), true);
        for name in journals {
            if has(self.directory, name.as_str())? {
                let (_, local, scan) = open_local(self.directory, name).await?;
                is_empty &= scan.length == Offset::ZERO;
                made.extend(match *name == self.journal.journal {
                    true => settle(self.directory, local, scan, Offset::ZERO, identity)?.made,
                    false => scan.made,
                });
            }
        }
        if is_empty && found.bytes > 0 {
            let why =
                "the local journal is empty or missing, but the cluster has data for this worker";
            return Err(self.refuse(why.into(), RESTORE));
        }
        Ok(made)
    }

    /// Fences every other incarnation, also those whose epochs the cluster has lost; returns the new epoch.
    async fn take_over(
        &self,
        found: &InCluster,
        held: Epoch,
        provenance: &Provenance,
        by: &str,
    ) -> Result<Epoch, ClientError> {
        let (client, worker) = (self.client, &self.journal.owner);
        let mut epoch = match found.epoch {
            Some(epoch) => epoch,
            None => client.open_worker(worker, None).await?.0,
        };
        // A rollback that the cluster has lost is repeated, because the files lack the dropped checkpoints.
        let point = match provenance.rolled_back {
            Some((since, id)) if epoch < since && found.checkpoints.contains(&id) => {
                RestorePoint::Checkpoint(id)
            }
            _ => RestorePoint::Latest,
        };
        epoch = found.reopened_as.unwrap_or(epoch);
        loop {
            let takeover = TakeoverOptions::repeated(epoch, point, by);
            epoch = client.takeover_with(worker, takeover).await?.epoch;
            if epoch > held || held.0 - epoch.0 >= TAKEOVERS_MAX {
                return Ok(epoch);
            }
        }
    }

    /// Reads a journal in the cluster, adds the files that it makes to `files`, and cuts off a torn record or a group without an end.
    /// Returns the tail.
    async fn cut_incomplete(
        &self,
        name: &JournalName,
        epoch: Epoch,
        files: &mut MadeFiles,
    ) -> Result<Offset, ClientError> {
        let journal = self.journal.owner.journal(name.clone());
        let there = There::find(self.client, &journal).await?;
        let malformed = |source| ClientError::MalformedJournal {
            journal: name.clone(),
            source,
        };
        let (mut group, mut whole) = (OpenGroup::default(), Offset::ZERO);
        for (from, to) in [(Offset::ZERO, there.base_end), (there.own_from, there.tail)] {
            let mut reader = OpReader::new(from.0);
            if from < to {
                let client = self.client.with_beginning(there.own_from);
                let read = client.read(&journal, from, Some(to), Floor::Linearizable);
                let mut read = read.await?;
                while let Some((_, data)) = read.next().await? {
                    reader.push(data);
                    while let Some(record) = reader.next_record().map_err(malformed)? {
                        group.note(&record);
                        // A removal in a group may yet be cut off.
                        if let Record::Op { record, .. } = record
                            && (group.0.is_none() || !matches!(record.op, Op::Remove { .. }))
                        {
                            files.note(&record.op);
                        }
                    }
                }
            }
            whole = Offset(reader.offset());
        }
        let end = group.0.unwrap_or(whole);
        if end == there.tail {
            return Ok(end);
        }
        match self.client.truncate(&journal, epoch, end).await {
            // A checkpoint covers the torn end of an earlier journal, to which nothing is appended.
            Err(error) if error.rejected().is_some() && journal != *self.journal => Ok(there.tail),
            cut => cut,
        }
    }

    /// Appends the group at `tail`; returns its end once it is durable.
    async fn send(
        &self,
        identity: &WorkerIdentity,
        tail: Offset,
        mut removed: Vec<Bytes>,
        mut paths: Vec<Bytes>,
    ) -> Result<Offset, ClientError> {
        let map = PathMap::new(self.directory.to_owned());
        // A path that a restore has mapped or refused names no file here, so the cluster keeps what it has of it.
        for paths in [&mut removed, &mut paths] {
            paths.retain(|path| {
                map.resolve(path).is_ok()
                    && !identity::is_reserved(&map, path, identity.journals.keys())
            });
        }
        let (kind, options) = (JournalKind::Ops, AppendOptions::of(self.client));
        // These files may be the only copy, so they must not wait at the job's limit.
        let makes_room = MakesRoom::default();
        makes_room.replace_files(Offset(u64::MAX));
        let stream = AppendStream::open_making_room(
            self.client,
            self.journal,
            kind,
            identity.epoch,
            Some(tail),
            (options, makes_room),
        );
        let mut stream = stream.await?;
        let mut records = BytesMut::from(GroupMark::Begin.encode());
        for path in removed {
            encode(Op::Remove { path }, &mut records)?;
        }
        let mut files = FileRecords::new(map, paths);
        while files.read(&mut records).await? {
            if records.len() >= BLOCK_BYTES {
                stream.append(records.split().freeze()).await?;
            }
        }
        records.extend_from_slice(&GroupMark::End.encode());
        stream.append(records.freeze()).await?;
        Ok(stream.close().await?.durable)
    }
}

/// Replaces the local `journals` by an empty one that begins where the cluster's ends.
fn finish(
    directory: &Path,
    name: &JournalName,
    journals: &[JournalName],
    beginning: &Beginning,
) -> Result<(), ClientError> {
    let failed = |e| ClientError::local("replace the journal in", directory, e);
    for journal in journals {
        Segments::remove(directory, journal).map_err(failed)?;
    }
    let created = beginning.create(directory, name);
    created.and_then(|journal| journal.sync()).map_err(failed)?;
    // IMPORTANT: the new journal must be durable before the note goes. This syncs the directory, too.
    beginning.write(directory, name)?;
    for done in [ADOPT_FILE, SENDING_FILE] {
        if has(directory, done)? {
            fs::remove_file(directory.join(done).as_path()).map_err(failed)?;
        }
    }
    sync_dir(directory).map_err(failed)
}
