//! Restores a worker from the files that its journal makes, which a server extracts. Overwritten
//! data is not fetched, so the download and the disk space do not depend on the history's length.

use std::path::Path;

use bytes::Bytes;

use super::Native;
use crate::{
    client::{
        Client, ClientError, identity,
        local_journal::{Beginning, MadeFiles, replay_error},
        mirror,
        read_files::{Answer, FilesReader},
        replay::{PathMap, ReplayError, Replayer},
        restore::{
            options::Restore, owner::nearest, pipeline::Sources, report::Replayed, space,
            staging::Staging,
        },
    },
    codec::ops::{Op, OpRecord},
    domain::{JournalKind, JournalName, JournalRef, Offset, TakenOver},
    env::{fs, task},
    pb::{self, file_part::Content},
};

/// Asks for all files at a position. Returns the first answer too, or `None` if the servers refuse.
async fn ask<'a>(
    client: &'a Client,
    journal: &JournalRef,
    position: Offset,
) -> Result<Option<(FilesReader<'a>, Answer)>, ClientError> {
    let stat = mirror::stat(client, journal).await?.stat;
    let request = pb::ReadFilesRequest {
        all: true,
        ..pb::ReadFilesRequest::at(&stat.unwrap_or_default(), position)
    };
    let mut reader = FilesReader::new(client, &journal.owner, request);
    Ok(next(&mut reader).await?.map(|first| (reader, first)))
}

/// `None` after an error that a fetch of the whole journal may not meet.
async fn next(reader: &mut FilesReader<'_>) -> Result<Option<Answer>, ClientError> {
    match Box::pin(reader.next()).await {
        Err(error) if !error.kind().is_outage() => {
            tracing::info!("the restore needs the whole journal: {error}");
            Ok(None)
        }
        answer => answer.map(Some),
    }
}

/// Refuses a restore below `directory` if the files of a journal with so many `bytes` cannot fit.
pub(in crate::client::restore) async fn check_space(
    client: &Client,
    (journal, end): (&JournalRef, Offset),
    bytes: u64,
    directory: &Path,
) -> Result<(), ClientError> {
    let there = nearest(directory);
    let free = fs::available_bytes(&there)
        .map_err(|e| ClientError::local("check the free space in", &there, e))?;
    if free >= bytes {
        return Ok(());
    }

    // The server tells how much data follows, before it sends any.
    let mut needed = bytes;
    if let Some((mut reader, first)) = ask(client, journal, end).await? {
        let mut answer = Some(first);
        needed = loop {
            match answer {
                Some(Answer::Parts(parts)) if parts.left_bytes == 0 => {
                    answer = next(&mut reader).await?
                }
                Some(Answer::Parts(parts)) => break parts.left_bytes,
                Some(Answer::End(_)) => break 0,
                None => break bytes,
            }
        };
    }
    match free >= needed {
        true => Ok(()),
        false => Err(space::refusal(directory, free, needed)),
    }
}

impl Native {
    /// Makes the files, and fetches the raw journals. Returns `None` if the journals must be fetched
    /// and replayed instead.
    pub(in crate::client::restore) async fn fetch_current_files(
        &mut self,
        restore: &Restore<'_>,
        sources: &Sources,
        staging: &Staging,
        taken: &TakenOver,
    ) -> Result<Option<Replayed>, ClientError> {
        let mut raw = taken.clone();
        let ops = raw
            .journals
            .extract_if(.., |_, (_, kind, _)| *kind == JournalKind::Ops);
        let Ok([(name, (_, _, tail @ Offset(1..)))]) = <[_; 1]>::try_from(Vec::from_iter(ops))
        else {
            return Ok(None);
        };
        let journal = restore.options.worker.journal(name.clone());
        let end = (&journal, tail);
        #[cfg(not(sim))]
        if !self.only.is_empty() {
            let members = Box::pin(self.fetch_paths(restore, staging, end)).await?;
            return Ok(members.map(|it| Replayed {
                fetched: [(name, it)].into(),
                ..Replayed::default()
            }));
        }

        #[cfg(not(sim))]
        let is_resynced = Box::pin(self.resync(restore, staging, end)).await?;
        #[cfg(sim)]
        let is_resynced = false;
        let made = match is_resynced {
            true => Some(MadeFiles::default()),
            false => Box::pin(fetch_all(restore.client, staging, taken, end)).await?,
        };
        let Some(made) = made else {
            return Ok(None);
        };
        let replayed = Replayed {
            files: made.count(),
            fetched: sources.fetch(restore, staging, &raw).await?,
            refused: std::mem::take(&mut self.reserved),
            ..Replayed::default()
        };
        if let Some(left_out) = &mut self.plain {
            left_out.insert(name.clone());
        }
        self.begin = Some((name, Beginning { at: tail, made }));
        Ok(Some(replayed))
    }
}

async fn fetch_all(
    client: &Client,
    staging: &Staging,
    taken: &TakenOver,
    (journal, tail): (&JournalRef, Offset),
) -> Result<Option<MadeFiles>, ClientError> {
    let Some((mut reader, first)) = ask(client, journal, tail).await? else {
        return Ok(None);
    };

    clear(staging).await?;
    let mut files = Files::new(staging, taken);
    let mut answer = Some(first);
    while let Some(Answer::Parts(parts)) = answer {
        let is_applied;
        (files, is_applied) = task::blocking(move || {
            let is_applied = files.apply(parts);
            (files, is_applied)
        })
        .await;
        answer = match is_applied? {
            true => next(&mut reader).await?,
            false => None,
        };
    }

    // A replay reports refused paths, and cuts a torn record off.
    if !matches!(answer, Some(Answer::End(position)) if position == tail) {
        drop(files);
        return clear(staging).await.map(|()| None);
    }
    let Files { replayer, made, .. } = files;
    let finished = task::blocking(move || replayer.finish_unsynced()).await;
    finished.map_err(|error| replay_error(&staging.files(), error))?;
    Ok(Some(made))
}

pub(super) async fn clear(staging: &Staging) -> Result<(), ClientError> {
    let staging = staging.clone();
    task::blocking(move || staging.clear()).await
}

/// The files that are being written.
struct Files {
    map: PathMap,
    journals: Vec<JournalName>,
    replayer: Replayer,
    made: MadeFiles,
    /// Keeps the directory while a cancelled restore still writes into it.
    _staging: Staging,
}

impl Files {
    fn new(staging: &Staging, taken: &TakenOver) -> Self {
        let map = PathMap::new(staging.files());
        let reserved = taken
            .journals
            .iter()
            .filter(|(_, it)| super::claims_its_name(it));
        Self {
            replayer: Replayer::into_new_files(map.clone()),
            map,
            journals: reserved.map(|(name, _)| name.clone()).collect(),
            made: MadeFiles::default(),
            _staging: staging.clone(),
        }
    }

    /// Returns false if a path is refused.
    fn apply(&mut self, parts: pb::FileParts) -> Result<bool, ClientError> {
        for part in parts.parts {
            let (path, offset): (Bytes, _) = (part.path, part.offset);
            let op = match part.content {
                Some(Content::Length(_))
                    if identity::is_reserved(&self.map, &path, self.journals.iter()) =>
                {
                    return Ok(false);
                }
                Some(Content::Length(length)) => Op::SetLength { path, length },
                Some(Content::Data(data)) => Op::WriteV { offset, path, data },
                Some(Content::Zeros(_) | Content::IsMissing(_)) => continue,
                _ => return Ok(false),
            };

            self.made.note(&op);
            match self.replayer.apply(0, &OpRecord { tag: 0, op }) {
                Ok(_) => {}
                Err(ReplayError::RefusedPath { .. } | ReplayError::RefusedRange { .. }) => {
                    return Ok(false);
                }
                Err(error) => return Err(replay_error(&self.map.root, error)),
            }
        }
        Ok(true)
    }
}
