//! Finds the journals of files that are gone from the directory.
//!
//! A file is gone only if it was here: [`SentSums`] must list that very journal, and show that all of its bytes came from here. Any
//! other journal without a file may be the only copy of what another host had.

use std::{collections::BTreeSet, ffi::OsStr, io};

use super::{
    MirrorOptions, MirrorSettings,
    audit::Audit,
    names::{Named, named},
    sums::SentSums,
};
use crate::{
    client::{Client, ClientError, Floor},
    codec::wire,
    domain::{CheckpointId, JournalName, Offset},
    env::{fs, task},
};

/// A file that is gone from the directory, while the cluster has its journal.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub(crate) struct GoneFile {
    /// The journal.
    pub journal: JournalName,
    /// The checkpoint that needs it: the recovery line, or a newer one. `None`: the journal can go.
    pub needed_by: Option<CheckpointId>,
}

/// Finds the files that are gone, whose journals a deleting mirror would remove or keep for now, and the journals that stay because
/// their files were never seen here. Changes nothing.
pub(crate) async fn preview(
    client: &Client,
    options: &MirrorOptions,
    settings: &MirrorSettings,
) -> Result<(Vec<GoneFile>, Vec<JournalName>), ClientError> {
    let worker = &options.worker;
    let audit = Audit::of(client, worker).await?;
    let sums = SentSums::read(
        &options.directory,
        settings.state_dir(options),
        worker,
        audit.cluster.clone(),
    )
    .await;
    let Missing { gone, unseen } = missing(options, &audit, &sums).await?;
    if gone.is_empty() {
        return Ok((Vec::new(), unseen));
    }
    let line = client.line(&worker.job, Floor::Linearizable).await?.line;
    let line = line.and_then(|id| wire::checkpoint_id_from_pb(Some(id)).ok());
    let listed = client
        .list_checkpoints(&worker.job, Some(worker), Floor::Linearizable)
        .await?;
    let needed_by = |journal: &JournalName| {
        let needing = listed.checkpoints.iter();
        let ids = needing.filter(|stat| stat.needs(journal));
        let mut ids = ids.filter_map(|stat| wire::checkpoint_id_from_pb(stat.id).ok());
        ids.find(|id| Some(*id) >= line)
    };
    let gone = gone.into_iter().map(|(journal, _)| GoneFile {
        needed_by: needed_by(&journal),
        journal,
    });
    Ok((gone.collect(), unseen))
}

/// The worker's journals that match the pattern and have no file.
#[derive(Debug, Default)]
pub(super) struct Missing {
    /// Those that were mirrored from this directory, with their tails.
    pub(super) gone: Vec<(JournalName, Offset)>,
    /// The others.
    pub(super) unseen: Vec<JournalName>,
}

pub(super) async fn missing(
    options: &MirrorOptions,
    audit: &Audit,
    sums: &SentSums,
) -> Result<Missing, ClientError> {
    let directory = options.directory.clone();
    let list = move || {
        Ok::<_, io::Error>((
            fs::list_dir(&directory)?,
            super::sums::directory_id(&directory),
        ))
    };
    let listed = task::blocking(list).await;
    let (names, directory_id) =
        listed.map_err(|error| ClientError::local("list", &options.directory, error))?;
    let names = BTreeSet::from_iter(names);
    let matches = |name: &OsStr| matches!(named(&options.pattern, name), Named::Journal(..));
    // IMPORTANT: a file system that was unmounted or emptied takes no journals along.
    let is_intact = directory_id == sums.directory_id && names.iter().any(|name| matches(name));
    let mut missing = Missing::default();
    for (journal, found) in &audit.journals {
        let name = OsStr::new(journal.as_str());
        if !matches(name) || names.contains(name) {
            continue;
        }
        // IMPORTANT: bytes after the recorded ones are from here only if no other writer has opened the journal since.
        let is_from_here = sums.get(journal, found.history).is_some_and(|line| {
            line.writer == Some(found.writer) || !found.appending && found.tail <= line.sent.end
        });
        if !is_from_here {
            missing.unseen.push(journal.clone());
        } else if is_intact {
            missing.gone.push((journal.clone(), found.tail));
        }
    }
    Ok(missing)
}
