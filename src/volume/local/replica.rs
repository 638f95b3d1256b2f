//! A copy whose journal is a prefix of the cluster's: applies what another host writes, and watches itself for damage.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
};

use super::{
    PARKED_FILE, WriteBack, checksums,
    nearby::NearbyServer,
    remove,
    saved::{Saved, Schedule},
    trim::{Marks, trim},
    trust,
    verify::{self, Verification},
};
use crate::{
    client::{
        Client, ClientError, Floor, JournalReader, WorkerIdentity,
        identity::{self, Provenance},
        local_journal::{Beginning, Local, Scan, open_local, replay_error},
        mirror,
        volume::{
            format::{Name, Slot, TableChecksums, Tree, journal_name},
            resync::lengths,
        },
    },
    codec::ops::{OpReader, OpRecord, Record},
    domain::{Epoch, JournalRef, Offset, WorkerRef},
    env::{
        fs,
        sync::Mutex,
        task,
        time::{Duration, Instant},
    },
    pb,
};

/// How often the tables are checked, unless that takes more than a hundredth of the time.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// How long after a verification that did not come to its end the next one begins.
const VERIFY_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// More files would delay a promotion, so then it checks none, and takes the tables from memory. Each is checked at its first use.
const FILES_AT_PROMOTION_MAX: u64 = 10_000;

/// The caller keeps other processes out of its directory.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(in crate::volume) client: Client,
    journal: JournalRef,
    directory: PathBuf,
    identity: WorkerIdentity,
    local: Mutex<Local>,
    marks: Mutex<Marks>,
    /// The part of a record with which the last read ended, and where that was. A copy does not follow across a cut, so it stays valid.
    unfinished: Option<(OpReader, Offset)>,
    /// The cluster and its journal, when they were last known to continue this copy.
    cluster: Option<String>,
    seen: pb::JournalStat,
    /// The id, the cuts and the writer that a watch had last heard of when that was known.
    history: Option<(u64, u64, Option<pb::FencingToken>)>,
    /// Once this is set, the copy does not follow any more.
    pub(crate) damage: Option<String>,
    /// Whether it has had a [check](Self::check).
    pub(in crate::volume) was_checked: bool,
    verification: Option<Verification>,
    /// Kept only with many files.
    pub(super) tree: Option<Tree>,
    /// Set once they are fetched.
    pub(in crate::volume) checksums: Option<Box<TableChecksums>>,
    saving: Schedule,
    pub(in crate::volume) write_back: WriteBack,
    nearby: NearbyServer,
    check_at: Instant,
    verify_not_before: Instant,
}

impl Replica {
    pub(super) fn new(
        client: &Client,
        directory: &Path,
        identity: WorkerIdentity,
        local: Local,
        (cluster, seen): (String, pb::JournalStat),
    ) -> Self {
        Self {
            client: client.clone(),
            journal: identity.worker.journal(journal_name()),
            directory: directory.to_owned(),
            identity,
            local: Mutex::new(local),
            marks: Mutex::default(),
            unfinished: None,
            cluster: Some(cluster),
            seen,
            history: None,
            damage: None,
            was_checked: false,
            verification: None,
            tree: None,
            checksums: None,
            saving: Schedule::default(),
            write_back: WriteBack::default(),
            nearby: NearbyServer::default(),
            check_at: Instant::now(),
            verify_not_before: Instant::now(),
        }
    }

    /// Applies the whole records that the cluster has by now, and returns their end; `None` if the journal may not continue this copy,
    /// or that is damaged. If a watch has `heard` of the journal, only the records up to then are certain to be among them. Blocks on the
    /// disk, so that cancelling loses nothing.
    pub(crate) async fn catch_up(
        &mut self,
        heard: Option<&pb::StatResponse>,
    ) -> Result<Option<Offset>, ClientError> {
        let end = self.end();
        let from = self.unfinished.as_ref().map_or(end, |(_, at)| *at);
        let client = self.client.with_beginning(end);
        let heard = heard.and_then(|it| Some((it.stat.as_ref()?, it.applied_index)));
        let history = heard.map(|(stat, _)| (stat.id, stat.cuts, stat.token));
        // While the journal only grows, no majority need be asked about it.
        if let Some((now, index)) =
            heard.filter(|_| self.history == history && self.damage.is_none())
        {
            if now.tail <= from.0 {
                return Ok(Some(end));
            }
            // It may have been cut since, which the stat below finds out.
            if let Ok(read) = self.nearby.read(&client, &self.journal, from, index).await {
                return self.apply_all(read).await;
            }
        }
        let found = mirror::stat(&client, &self.journal).await?;
        let now = found.stat.unwrap_or_default();
        if !self.is_continued_by(&now).await? {
            return Ok(None);
        }
        self.history = history;
        if now.tail == from.0 {
            return Ok(Some(end));
        }
        let read = client
            .read(
                &self.journal,
                from,
                None,
                Floor::LogIndex(found.applied_index),
            )
            .await?;
        self.apply_all(read).await
    }

    async fn apply_all(&mut self, mut read: JournalReader) -> Result<Option<Offset>, ClientError> {
        let from = self.end();
        let now = read
            .header()
            .and_then(|header| header.stat.clone())
            .unwrap_or_default();
        if !self.is_continued_by(&now).await? {
            return Ok(None);
        }
        let malformed = |source| ClientError::MalformedJournal {
            journal: journal_name(),
            source,
        };
        let (mut records, mut read_to) = self
            .unfinished
            .take()
            .unwrap_or_else(|| (OpReader::new(from.0), from));
        while let Some((at, bytes)) = read.next().await? {
            read_to = Offset(at.0 + bytes.len() as u64);
            records.push(bytes);
            let mut present = HashSet::new();
            while let Some(record) = records.next_record().map_err(malformed)? {
                // The mark of a new beginning, which counts only as a whole.
                let Record::Op { offset, record } = record else {
                    return Ok(None);
                };
                // A write would create or lengthen the file, and hide what it lacks.
                let path = record.op.path();
                if present.insert(path.clone())
                    && let Some(damage) =
                        lengths::find_one(&self.directory, &self.local.get_mut().made, path)
                {
                    self.damage = Some(damage);
                    return Ok(None);
                }
                self.apply(offset, &record)?;
            }
            trim(&self.directory, &self.local, &self.marks, at)?;
        }
        self.unfinished = (read_to > self.end()).then_some((records, read_to));
        Ok(Some(self.end()))
    }

    fn apply(&mut self, offset: u64, record: &OpRecord) -> Result<(), ClientError> {
        if let Some(verification) = &self.verification {
            verification.leave_out(&record.op);
        }
        if let Some(tree) = &mut self.tree {
            tree.forget(record.op.path(), &record.op.changed_range());
        }
        let local = self.local.get_mut();
        local.journal.append(record)?;
        local
            .files
            .apply(offset, record)
            .map_err(|e| replay_error(&self.directory, e))?;
        local.made.note(&record.op);
        self.write_back.note(&record.op);
        self.checksums.iter_mut().for_each(|it| it.note(&record.op));
        self.marks.get_mut().note(Offset(offset));
        Ok(())
    }

    /// Whether the journal as it is `now` continues this copy; records its epoch if so.
    async fn is_continued_by(&mut self, now: &pb::JournalStat) -> Result<bool, ClientError> {
        let end = self.end().0;
        let read_to = self.unfinished.as_ref().map_or(end, |(_, at)| at.0);
        let continues = self.damage.is_none()
            && self.cluster == self.client.cluster_id()
            && !now.rewound
            && now.tail >= read_to
            && self.seen.goes_on(now, end);
        let epoch = Epoch(now.token.unwrap_or_default().epoch);
        if continues && epoch > self.identity.epoch {
            self.mark(epoch, None).await?;
        }
        Ok(continues)
    }

    /// Looks whether the files have their lengths; with `tables` it reads those and the journal, too. Cancelling this loses nothing.
    pub(crate) async fn check(&mut self, tables: bool) {
        let made = &self.local().made;
        let mut found = None;
        if tables || made.count() <= FILES_AT_PROMOTION_MAX {
            let find = lengths::finder(made, None);
            let directory = self.directory.clone();
            found = task::blocking(move || find(&directory)).await;
        }
        if tables && found.is_none() {
            found = self.check_tables().await.err();
        }
        if tables && found.is_none() {
            found = self.find_damage_in_journal().await;
        }
        let lost = || {
            (!trust::is_noted(&self.directory))
                .then(|| "it may have lost pages that were not synced".to_owned())
        };
        self.damage = self.damage.take().or(found).or_else(lost);
        self.was_checked = true;
    }

    async fn check_tables(&mut self) -> Result<(), String> {
        if self.checksums.is_none() {
            let (end, local) = (self.end(), self.local().journal.file());
            match Box::pin(checksums::get(
                &self.client,
                (&self.journal, &self.seen),
                (&self.directory, local),
                end,
            ))
            .await
            {
                Ok(Some(fetched)) => {
                    self.checksums = Some(fetched.into());
                    self.tree = None;
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::debug!(%error, "the next check or the promotion fetches the checksums")
                }
            }
        }

        let expected = self.checksums.clone();
        let directory = self.directory.clone();
        let Some(known) = self.tree.take() else {
            let loaded = task::blocking(move || load_all(&directory, expected.as_deref())).await;
            self.tree = Some(loaded.map_err(|it| Tree::damage(&it))?).filter(has_many_files);
            return Ok(());
        };
        let tree = known
            .refresh_verified(&directory, expected.as_deref())
            .map_err(|it| Tree::damage(&it))?;
        task::blocking(self.tree.insert(tree).checker(directory, expected))
            .await
            .map_err(|it| it.to_string())
    }

    async fn save_checksums(&mut self) {
        let (end, journal) = (self.end(), self.local().journal.file());
        if let Some(checksums) = &self.checksums
            && self.saving.is_due(end)
        {
            let (saved, directory) = (Saved::new(end, checksums), self.directory.clone());
            self.saving.note(&saved);
            task::blocking(move || saved.write(&directory, &journal)).await;
        }
    }

    /// What a promotion need not read from the disk.
    pub(in crate::volume) fn into_known(mut self) -> Option<(Beginning, Tree)> {
        let tree = self.tree.take().filter(has_many_files)?;
        Some((self.local().take_end(), tree))
    }

    async fn find_damage_in_journal(&mut self) -> Option<String> {
        let why = match open_local(&self.directory, &self.journal.journal).await {
            Ok((_, _, scan)) if scan.whole == self.end() => return None,
            Ok((_, _, scan)) => format!("its records end at {}", scan.whole.0),
            Err(ClientError::LocalState { why, .. }) => why,
            Err(error) => error.to_string(),
        };
        Some(format!("its journal is corrupt: {why}"))
    }

    /// Does the checks that are due. Cancelling this loses nothing.
    pub(crate) async fn watch(&mut self, verify_every: Duration) {
        let began = Instant::now();
        if began >= self.check_at {
            self.check(true).await;
            self.check_at = Instant::now() + CHECK_EVERY.max(100 * began.elapsed());
        }
        self.save_checksums().await;
        if let Some(ended) = self.verification.take_if(|it| it.is_finished()) {
            match ended.outcome().await {
                Ok(None) => tracing::info!("the local copy is the same as the cluster's"),
                Ok(damage) => self.damage = damage,
                Err(error) => {
                    tracing::warn!(%error, "the comparison of the local copy with the cluster is postponed")
                }
            }
            self.verify_not_before = Instant::now() + VERIFY_AGAIN_AFTER.min(verify_every);
        } else if self.verification.is_none()
            && began >= self.verify_not_before
            && verify::is_due(&self.directory, verify_every)
        {
            let end = self.end();
            self.verification = Some(Verification::start(
                &self.client,
                &self.journal,
                &self.directory,
                end,
            ));
        }
    }

    /// Marks the copy as in use under an epoch whose changes it has; `written` is the newest that this host has taken itself.
    pub(crate) async fn mark(
        &mut self,
        epoch: Epoch,
        written: Option<Epoch>,
    ) -> Result<(), ClientError> {
        let mut provenance =
            Provenance::of_volume(&self.client, &self.journal.owner, self.seen.id).await?;
        (provenance.cluster, provenance.written) = (self.cluster.clone(), written);
        (self.identity.epoch, self.identity.in_use) = (epoch, identity::this_boot());
        self.identity.write_with(&self.directory, &provenance)?;
        remove(&self.directory, PARKED_FILE)
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.identity.epoch
    }

    pub(in crate::volume) fn end(&mut self) -> Offset {
        self.local().journal.length()
    }

    fn local(&mut self) -> &mut Local {
        self.local.get_mut()
    }
}

/// Reads the tables, and all extended attributes.
pub(super) fn load_all(
    directory: &Path,
    expected: Option<&TableChecksums>,
) -> Result<Tree, ClientError> {
    Tree::default()
        .refresh_verified(directory, expected)?
        .check_sets(directory, expected, usize::MAX)
}

fn has_many_files(tree: &Tree) -> bool {
    tree.names.len() as u64 > FILES_AT_PROMOTION_MAX
}

/// Whether a volume has files, but no record that could have made them.
pub(super) fn is_journal_lost(directory: &Path, scan: &Scan) -> bool {
    scan.length == Offset::ZERO
        && fs::metadata(directory.join(Name::FILE)).is_ok_and(|it| it.len() > 0)
}

impl Provenance {
    /// Of a volume that is current. `journal` is the id of its journal, or 0 if that is not there yet.
    pub(in crate::volume) async fn of_volume(
        client: &Client,
        worker: &WorkerRef,
        journal: u64,
    ) -> Result<Self, ClientError> {
        let takeover = client
            .stat_worker(worker)
            .await?
            .and_then(|stat| stat.succession);
        Ok(Self {
            current_at_unix_ms: takeover.map(|it| it.at_unix_ms),
            journal: Some(journal).filter(|id| *id != 0),
            ..Self::default()
        })
    }

    /// Adds the id of a volume's journal, if that did not exist when the volume was made.
    pub(in crate::volume) async fn learn_journal(
        client: &Client,
        journal: &JournalRef,
        directory: &Path,
    ) -> Result<(), ClientError> {
        let mut provenance = Self::read(directory)?;
        let Some(identity) =
            WorkerIdentity::read(directory)?.filter(|_| provenance.journal.is_none())
        else {
            return Ok(());
        };
        provenance.journal = mirror::stat(client, journal).await?.stat.map(|it| it.id);
        identity.write_with(directory, &provenance)
    }
}
