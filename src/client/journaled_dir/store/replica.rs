//! The local copy of a [store](crate::client::tree) that another host may be writing: what it is worth, and how it follows the cluster.
//!
//! ```text
//! a prefix of the cluster's journal                                    follows
//! longer, and nobody has taken over since                              is ahead: opening it sends the rest
//! different, from an older epoch or boot; dropped, or rewound       is stale: it holds nothing acknowledged that the cluster lacks
//! different, and the cluster went back or is another one               is refused
//! ```

use std::{
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use super::{
    Beginning, COMPARED_BYTES, Local, Provenance, new_beginning,
    open::{open_local, settle},
    replay_error,
    store::{Marks, StoreJournal, trim},
    went_back::{InCluster, how_to_adopt},
};
use crate::{
    client::{
        Client, ClientError, Floor, WorkerIdentity,
        files::sync_tree,
        identity,
        local_journal::{LocalJournal, Scan},
        mirror, small_file,
        tree::journal_name,
    },
    codec::ops::{OpReader, Record},
    domain::{Epoch, JournalRef, Offset, WorkerRef},
    env::fs,
    pb,
};

/// Exists in a store that was synced and closed although the cluster may lack its last changes.
const PARKED_FILE: &str = "parked";

/// What a directory holds.
#[derive(Debug)]
pub(crate) enum LocalStore {
    /// Nothing, or a copy that may be replaced.
    Stale,
    /// Changes that continue the cluster's.
    Ahead,
    Follows(Box<Replica>),
}

/// A copy whose journal is a prefix of the cluster's. The caller keeps other processes out of its directory.
#[derive(Debug)]
pub(crate) struct Replica {
    client: Client,
    journal: JournalRef,
    directory: PathBuf,
    identity: WorkerIdentity,
    local: Mutex<Local>,
    marks: Mutex<Marks>,
    /// The cluster and its journal, when they were last known to continue this copy.
    cluster: Option<String>,
    seen: pb::JournalStat,
}

impl LocalStore {
    /// Whether opening the store replaces the cluster's files by its own.
    pub(crate) fn begins_anew(directory: &Path) -> Result<bool, ClientError> {
        new_beginning::is_due(directory)
    }

    /// Opens a store that is ahead, until the cluster has all of it.
    pub(crate) async fn send(
        client: &Client,
        worker: &WorkerRef,
        directory: &Path,
    ) -> Result<(), ClientError> {
        match StoreJournal::open(client, worker, directory).await {
            Ok(journal) => journal
                .mirror()
                .wait_durable(journal.send())
                .await
                .map(drop),
            Err(ClientError::Rejected { .. }) if Self::begins_anew(directory)? => {
                Err(newer(worker, directory, true))
            }
            Err(error) => Err(error),
        }
    }

    /// Syncs a store that was left in use, so that it still counts after a reboot. Blocks.
    pub(crate) async fn park(directory: &Path) -> Result<(), ClientError> {
        let identity = WorkerIdentity::read(directory)?;
        let Some(mut identity) = identity.filter(|it| it.in_use.is_some() && it.is_intact()) else {
            return Ok(());
        };
        let _lock = identity::DirectoryLock::take(directory)?;
        let (_, local, scan) = open_local(directory, &journal_name()).await?;
        settle(directory, local, scan, Offset::ZERO, &identity)?;
        small_file::write_unsynced(&directory.join(PARKED_FILE), &[])?;
        sync_tree(directory).map_err(|(path, e)| ClientError::local("sync", path, e))?;
        identity.in_use = None;
        identity.write_with(directory, &Provenance::read(directory)?)
    }

    /// Compares a directory with the cluster, which is not changed.
    pub(crate) async fn examine(
        client: &Client,
        worker: &WorkerRef,
        directory: &Path,
    ) -> Result<Self, ClientError> {
        let Some(identity) = WorkerIdentity::read(directory)? else {
            return Ok(Self::Stale);
        };
        check_owner(&identity, worker, directory)?;
        let is_intact = identity.is_intact();
        if is_intact && new_beginning::is_due(directory)? {
            return Ok(Self::Ahead);
        }
        let (journal, provenance) = (worker.journal(journal_name()), Provenance::read(directory)?);
        let found = InCluster::ask(client, worker, "").await?;
        let mut seen = pb::JournalStat::default();
        if found.epoch.is_some() {
            let answer = mirror::stat(client, &journal).await?;
            seen = answer.stat.unwrap_or_default();
        }
        let went_back = provenance
            .cluster
            .as_ref()
            .is_some_and(|id| *id != found.cluster)
            || found.epoch < Some(identity.epoch)
            || Beginning::read(directory, &journal.journal)?.at.0 > seen.tail;
        let stale_unless = |is_needed| match is_needed {
            true => Err(newer(worker, directory, is_intact)),
            false => Ok(Self::Stale),
        };
        if !is_intact {
            return stale_unless(went_back);
        }
        let (_, local, scan) = open_local(directory, &journal.journal).await?;
        let (end, tail) = (scan.whole, Offset(seen.tail));
        let is_current = found.epoch <= Some(identity.epoch);
        if end > tail && (is_current || tail == Offset::ZERO && went_back) {
            if went_back {
                match found
                    .check(client, worker, directory, identity.epoch, &provenance)
                    .await
                {
                    Err(ClientError::LocalState { .. }) => return stale_unless(true),
                    checked => checked?,
                }
            }
            return Ok(Self::Ahead);
        }
        let was_durable = identity.in_use.is_none() && !directory.join(PARKED_FILE).exists();
        let seen = with_records_before(client, &journal, seen, end).await?;
        match is_prefix(client, (&journal, &seen), (&local, &scan), is_current).await? {
            Some(true) => {}
            Some(false) => {
                return stale_unless(went_back || is_current || was_durable);
            }
            None => return stale_unless(went_back),
        }
        let mut replica = Replica {
            client: client.clone(),
            local: Mutex::new(settle(directory, local, scan, tail, &identity)?),
            directory: directory.to_owned(),
            marks: Mutex::default(),
            journal,
            identity,
            cluster: Some(found.cluster),
            seen,
        };
        replica.mark(found.epoch.unwrap_or_default())?;
        Ok(Self::Follows(Box::new(replica)))
    }
}

fn check_owner(
    identity: &WorkerIdentity,
    worker: &WorkerRef,
    directory: &Path,
) -> Result<(), ClientError> {
    if identity.worker != *worker {
        return Err(ClientError::Refused {
            what: format!("use {} for worker {worker}", directory.display()),
            why: format!(
                "it belongs to worker {}; give each worker a directory of its own",
                identity.worker
            ),
        });
    }
    Ok(())
}

/// The journal with a beginning after which its own records lead up to `end`, if the cluster still has one; else as it is `now`.
async fn with_records_before(
    client: &Client,
    journal: &JournalRef,
    now: pb::JournalStat,
    end: Offset,
) -> Result<pb::JournalStat, ClientError> {
    if end > now.own_from() || now.folded.is_none() {
        return Ok(now);
    }
    for at in [Offset(end.0.saturating_sub(1)), end] {
        let earlier = mirror::stat(&client.with_beginning(at), journal)
            .await?
            .stat;
        let leads_there = |it: &pb::JournalStat| !it.rewound && it.own_from() <= at;
        if let Some(earlier) = earlier.filter(leads_there) {
            return Ok(earlier);
        }
    }
    Ok(now)
}

/// Whether the cluster's journal begins with the local one; `None` if a fold has left nothing to compare.
async fn is_prefix(
    client: &Client,
    (journal, seen): (&JournalRef, &pb::JournalStat),
    (local, scan): (&LocalJournal, &Scan),
    is_current: bool,
) -> Result<Option<bool>, ClientError> {
    let (end, own_from) = (scan.whole, seen.folded.unwrap_or_default().own_from);
    if end.0 > seen.tail {
        return Ok(Some(false));
    }
    let from = Offset(end.0.saturating_sub(COMPARED_BYTES).max(own_from)).max(scan.own_from);
    if from >= end {
        return Ok((from == end && (is_current || end == Offset::ZERO)).then_some(true));
    }
    let there = client
        .with_beginning(from)
        .read(journal, from, Some(end), Floor::Linearizable)
        .await?;
    let now = there.header().and_then(|header| header.stat.as_ref());
    if !now.is_some_and(|now| seen.goes_on(now, from.0)) {
        return Err(ClientError::JournalCut {
            journal: journal.clone(),
        });
    }
    let file = local.file();
    let difference = mirror::compare(there, &file, file.path(), |_| {}).await?;
    Ok(Some(difference.is_none()))
}

/// The refusal to replace a copy that may be the only one.
fn newer(worker: &WorkerRef, directory: &Path, is_intact: bool) -> ClientError {
    let adopt = if is_intact {
        format!("; or, {}", how_to_adopt(directory))
    } else {
        String::new()
    };
    ClientError::Refused {
        what: format!("replace {}", directory.display()),
        why: format!(
            "it may be newer than the cluster's copy of worker {worker}: the cluster was restored or recovered, or is another one. \
             Save the files with `dos-cluster export`, and remove the directory to go on with the cluster's{adopt}"
        ),
    }
}

impl Replica {
    /// Applies the whole records that the cluster has by now, and returns their end; `None` if the journal may not continue this copy.
    /// Blocks on the disk, so that cancelling loses nothing.
    pub(crate) async fn catch_up(&mut self) -> Result<Option<Offset>, ClientError> {
        let from = self.local().journal.length();
        let client = self.client.with_beginning(from);
        let now = mirror::stat(&client, &self.journal)
            .await?
            .stat
            .unwrap_or_default();
        if !self.continues(&now, from) {
            return Ok(None);
        }
        self.set_epoch(Epoch(now.token.unwrap_or_default().epoch))?;
        if now.tail == from.0 {
            return Ok(Some(from));
        }
        let mut read = client
            .read(&self.journal, from, None, Floor::Linearizable)
            .await?;
        let now = read
            .header()
            .and_then(|header| header.stat.clone())
            .unwrap_or_default();
        if !self.continues(&now, from) {
            return Ok(None);
        }
        let mut records = OpReader::new(from.0);
        while let Some((at, bytes)) = read.next().await? {
            records.push(bytes);
            while let Some(record) =
                records
                    .next_record()
                    .map_err(|source| ClientError::MalformedJournal {
                        journal: journal_name(),
                        source,
                    })?
            {
                // The mark of a new beginning, which counts only as a whole.
                let Record::Op { offset, record } = record else {
                    return Ok(None);
                };
                let local = self.local.get_mut().unwrap_or_else(PoisonError::into_inner);
                local.journal.append(&record)?;
                local
                    .files
                    .apply(offset, &record)
                    .map_err(|e| replay_error(&self.directory, e))?;
                local.made.note(&record.op);
                self.marks
                    .get_mut()
                    .unwrap_or_else(PoisonError::into_inner)
                    .note(Offset(offset));
            }
            trim(&self.directory, &self.local, &self.marks, at)?;
        }
        Ok(Some(self.local().journal.length()))
    }

    fn continues(&self, now: &pb::JournalStat, end: Offset) -> bool {
        self.cluster == self.client.choice().cluster()
            && !now.rewound
            && now.tail >= end.0
            && self.seen.goes_on(now, end.0)
    }

    /// Records a newer epoch whose changes the copy has.
    pub(crate) fn set_epoch(&mut self, epoch: Epoch) -> Result<(), ClientError> {
        if epoch > self.identity.epoch {
            self.mark(epoch)?;
        }
        Ok(())
    }

    /// Marks the copy as in use: from now on it counts only during this boot.
    fn mark(&mut self, epoch: Epoch) -> Result<(), ClientError> {
        (self.identity.epoch, self.identity.in_use) = (epoch, identity::this_boot());
        self.identity
            .write_with(&self.directory, &Provenance::now(self.cluster.clone()))?;
        fs::remove_file(self.directory.join(PARKED_FILE)).ok();
        Ok(())
    }

    fn local(&mut self) -> &mut Local {
        self.local.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}
