//! Gathers the facts about a local copy, and carries out the [verdict](super::verdict) on it.

use std::path::Path;

use super::{
    LocalVolume, PARKED_FILE, Replica, consent, damage_in,
    journal::EPOCH_SHIFT,
    repair::{LastTurn, Repairable},
    replica::{is_journal_lost, load_all},
    trust, unsent,
    verdict::{Bytes, Facts, Lineage, Local, Verdict, decide},
};
use crate::{
    client::{
        Client, ClientError, Floor, WorkerIdentity,
        identity::Provenance,
        journaled_dir::{
            new_beginning,
            open::COMPARED_BYTES,
            went_back::{ABANDONED, Doubt, InCluster},
        },
        local_journal::{Beginning, LocalJournal, Scan, open_local_from, settle},
        mirror,
        volume::{
            format::{DATA_DIR, JOURNAL, Tree, journal_name},
            resync::lengths::{self, find_last_missing},
        },
    },
    domain::{Epoch, JournalRef, Offset, OffsetRange, WorkerRef},
    env::{fs, task},
    pb::{self, CopyPosition},
};

/// The extension of a volume that was set aside.
const KEPT: &str = "damaged";

/// The result of an examination.
#[derive(Debug)]
pub(crate) struct Examined {
    pub(crate) volume: LocalVolume,
    /// The id of the cluster that this is true for.
    pub(crate) cluster: String,
    /// Where the copy is, if its cluster has gone back since.
    pub(crate) former: Option<CopyPosition>,
    /// Where the cluster is, if it was restored and the worker has not gone on since.
    pub(crate) backup: Option<CopyPosition>,
    pub(crate) damage: Option<String>,
    /// Set if the copy is stale, but need not be restored as a whole.
    pub(crate) repairable: Option<Repairable>,
}

/// A copy and its cluster.
struct Examination<'a> {
    client: &'a Client,
    journal: JournalRef,
    directory: &'a Path,
    found: InCluster,
    seen: pb::JournalStat,
    /// The same with an earlier beginning, if the copy ends before the newest one.
    earlier: Option<pb::JournalStat>,
    provenance: Provenance,
    /// The local journal, if the copy is sound.
    opened: Option<(LocalJournal, Scan)>,
    last_turn: Option<LastTurn>,
    damage: Option<String>,
    /// Whether the files may be whole despite that damage, so that the operator may have them sent.
    may_be_whole: bool,
}

impl LocalVolume {
    /// Compares a directory with the cluster, which is not changed. Refuses one that can be neither used nor replaced.
    pub(crate) async fn examine(
        client: &Client,
        worker: &WorkerRef,
        directory: &Path,
        last_turn: Option<LastTurn>,
    ) -> Result<Examined, ClientError> {
        let (identity, damage) = match WorkerIdentity::read(directory) {
            Ok(None) if directory.join(JOURNAL).exists() => {
                (None, Some("its identity file is missing".into()))
            }
            Ok(identity) => (identity, None),
            Err(error) => (
                None,
                Some(format!(
                    "its identity file is corrupt: {}",
                    damage_in(error)?
                )),
            ),
        };
        if let Some(identity) = &identity {
            check_owner(identity, worker, directory)?;
        }
        let journal = worker.journal(journal_name());
        let by = new_beginning::signature(directory, &journal.journal)?;
        let found = InCluster::ask(client, worker, by.as_deref().unwrap_or_default()).await?;
        let seen = match found.epoch {
            Some(_) => mirror::stat(client, &journal).await?.stat,
            None => None,
        };
        let mut examination = Examination {
            client,
            journal,
            directory,
            found,
            damage,
            seen: seen.unwrap_or_default(),
            provenance: Provenance::default(),
            earlier: None,
            opened: None,
            may_be_whole: false,
            last_turn,
        };
        let mut facts = examination.of_cluster();
        if let Some(identity) = &identity {
            examination
                .add_copy(&mut facts, identity, by.is_some())
                .await?;
        }
        examination.check_before_sending(&mut facts).await;
        let repairable = examination.repairable(&facts, identity.as_ref(), by.is_some());
        examination.conclude(&facts, identity, repairable).await
    }
}

impl Examination<'_> {
    fn of_cluster(&self) -> Facts {
        Facts {
            copy: self.damage.as_ref().map(|_| Local::Unidentified),
            lineage: if self.found.is_restored() {
                Lineage::Restored
            } else {
                Lineage::Same
            },
            cluster: CopyPosition {
                epoch: self.found.epoch.unwrap_or_default().0,
                end: self.seen.tail,
                is_complete: false,
            },
            bytes: Bytes::Unknown,
            continued: self.found.copies.continued,
            offer: self.found.copies.offer,
            begins_anew: false,
        }
    }

    async fn add_copy(
        &mut self,
        facts: &mut Facts,
        identity: &WorkerIdentity,
        is_sending: bool,
    ) -> Result<(), ClientError> {
        let directory = self.directory;
        self.provenance = Provenance::read(directory)?;
        facts.lineage = self.lineage(identity)?;
        let is_intact = trust::is_intact(identity, directory);
        if is_intact {
            // One that is in use has that note, which a failed sync may be withdrawing at this moment.
            if identity.in_use.is_none() {
                trust::note(directory)?;
            }
            facts.begins_anew = is_sending && self.found.is_ours
                || consent::is_given(directory, &self.state())?
                || is_sending && matches!(facts.lineage, Lineage::Restored | Lineage::RolledBack);
        }
        // A new beginning needs no journal, and may have removed it.
        if is_intact && !(is_sending && facts.begins_anew) {
            let end = self.last_turn.as_mut().and_then(LastTurn::take_end);
            match open_local_from(directory, &self.journal.journal, end).await {
                Ok((_, _, scan)) if is_journal_lost(directory, &scan) => {
                    self.damage = Some("its journal is missing".into());
                }
                Ok((_, local, scan)) => {
                    self.damage = find_last_missing(directory, &scan);
                    self.opened = Some((local, scan));
                }
                Err(error) => {
                    self.damage = Some(format!("its journal is corrupt: {}", damage_in(error)?))
                }
            }
        }
        let scan = self.opened.as_ref().map(|(_, scan)| scan);
        let is_complete = self.provenance.written == Some(identity.epoch);
        // A standby may know of an epoch before it has all changes of the previous one.
        let written = scan
            .and_then(|scan| scan.last.as_ref())
            .map(|(_, record)| record.tag >> EPOCH_SHIFT);
        let written = written.filter(|epoch| !is_complete && (1..identity.epoch.0).contains(epoch));
        facts.copy = Some(Local::Known {
            epoch: identity.epoch.0,
            position: CopyPosition {
                epoch: written.unwrap_or(identity.epoch.0),
                end: scan.map_or(u64::MAX, |scan| scan.whole.0),
                is_complete,
            },
            is_sound: is_intact && self.damage.is_none(),
            was_durable: identity.in_use.is_none() && !directory.join(PARKED_FILE).exists(),
        });
        if let Some((local, scan)) = self
            .opened
            .as_ref()
            .filter(|(_, scan)| scan.whole.0 <= self.seen.tail)
        {
            let seen =
                with_records_before(self.client, &self.journal, &self.seen, scan.whole).await?;
            facts.bytes = compare(
                self.client,
                (&self.journal, seen.as_ref().unwrap_or(&self.seen)),
                (
                    local,
                    OffsetRange {
                        from: scan.own_from,
                        to: scan.whole,
                    },
                ),
            )
            .await?;
            self.earlier = seen;
        }
        Ok(())
    }

    fn lineage(&self, identity: &WorkerIdentity) -> Result<Lineage, ClientError> {
        let (found, provenance) = (&self.found, &self.provenance);
        if found.has_abandoned(identity.epoch, provenance) {
            return Ok(Lineage::Abandoned);
        }
        let has_new_id = provenance
            .cluster
            .as_ref()
            .is_some_and(|id| *id != found.cluster);
        let has_epoch = !has_new_id && found.epoch >= Some(identity.epoch);
        if has_epoch && provenance.journal.is_some_and(|id| id != self.seen.id) {
            return Ok(Lineage::Removed);
        }
        let begins_at = Beginning::read_offset(self.directory, &self.journal.journal)
            .or_else(|error| damage_in(error).map(|_| Offset::ZERO))?;
        if has_epoch && begins_at.0 <= self.seen.tail {
            return Ok(Lineage::Same);
        }
        Ok(match found.doubt(identity.epoch, provenance) {
            Some(Doubt::OtherCluster) => Lineage::Other,
            Some(Doubt::Removed) => Lineage::Removed,
            _ if has_new_id && found.is_restored() => Lineage::Restored,
            None if !found.is_ours => Lineage::RolledBack,
            _ => Lineage::WentOn,
        })
    }

    /// Looks for damage in a copy that would be sent: the cluster could not repair it afterwards.
    async fn check_before_sending(&mut self, facts: &mut Facts) {
        if decide(facts) != Verdict::Send {
            return;
        }
        // The file of the last record was checked already, and that record may not have been applied.
        let wrong_length = self.opened.as_ref().map(|(_, scan)| {
            lengths::finder(
                &scan.made,
                scan.last.as_ref().map(|(_, it)| &it.op.path()[..]),
            )
        });
        let journal = self.opened.as_ref().filter(|_| !facts.begins_anew);
        let journal = journal.map(|(local, scan)| {
            (
                local.file(),
                OffsetRange {
                    from: scan.own_from,
                    to: scan.whole,
                },
            )
        });
        // A cluster that went back gets all files, so every record is evidence about them.
        let sent = Offset(if facts.lineage == Lineage::Same {
            self.seen.tail
        } else {
            0
        });

        let directory = self.directory.to_owned();
        let checked = task::blocking(move || {
            wrong_length
                .and_then(|find| find(&directory))
                .map_or(Ok(()), Err)?;
            let tree = load_all(&directory, None).map_err(|it| Tree::damage(&it))?;
            Ok(journal.and_then(|(journal, records)| {
                tree.check_lost_names(&directory)
                    .and_then(|()| unsent::check(&directory, &journal, records, sent))
                    .err()
            }))
        });
        (self.damage, self.may_be_whole) = match checked.await {
            Ok(doubt) => (doubt.map(|it| it.to_string()), true),
            Err(damage) => (Some(damage), false),
        };
        if let Some(Local::Known { is_sound, .. }) = &mut facts.copy {
            *is_sound = self.damage.is_none();
        }
    }

    /// A cluster that went back uses positions again, so its copies are restored as a whole.
    fn repairable(
        &mut self,
        facts: &Facts,
        identity: Option<&WorkerIdentity>,
        is_sending: bool,
    ) -> Option<Repairable> {
        let is_worth_it = facts.lineage == Lineage::Same
            && decide(facts) == Verdict::Replace
            && self.seen.tail > 0
            && self.directory.join(DATA_DIR).is_dir();
        let identity = identity.filter(|it| it.journals.contains_key(&self.journal.journal));
        let identity = identity.filter(|_| is_worth_it)?.clone();
        let is_sound =
            !is_sending && matches!(facts.copy, Some(Local::Known { is_sound: true, .. }));
        let made = self
            .opened
            .take()
            .map(|(_, scan)| scan.made)
            .filter(|_| is_sound);
        Some(Repairable {
            identity,
            cluster: self.found.cluster.clone(),
            journal_id: self.seen.id,
            is_sound,
            last_turn: self.last_turn.take().zip(made).map(Box::new),
            checksums: None,
        })
    }

    async fn conclude(
        mut self,
        facts: &Facts,
        identity: Option<WorkerIdentity>,
        repairable: Option<Repairable>,
    ) -> Result<Examined, ClientError> {
        let (directory, verdict) = (self.directory, decide(facts));
        let cluster = self.found.cluster.clone();
        let backup = self.found.is_restored().then_some(facts.cluster);
        tracing::debug!(?facts, ?verdict, "examined the local copy");
        let volume = match (verdict, identity, self.opened.take()) {
            (Verdict::Follow, Some(identity), Some((local, scan))) => {
                let local = settle(directory, local, scan, Offset(self.seen.tail), &identity)?;
                let seen = self.earlier.take().unwrap_or(self.seen);
                let mut replica = Replica::new(
                    self.client,
                    directory,
                    identity,
                    local,
                    (self.found.cluster, seen),
                );
                replica
                    .mark(Epoch(facts.cluster.epoch), self.provenance.written)
                    .await?;
                LocalVolume::Follows(Box::new(replica))
            }
            (Verdict::Send, ..) => LocalVolume::Ahead,
            (Verdict::Wait, ..) => LocalVolume::Overtaken,
            (Verdict::Refuse, ..) => return Err(self.refusal(facts)?),
            (Verdict::SetAside, ..) => {
                let damage = self
                    .damage
                    .take()
                    .unwrap_or_else(|| "its journal differs from the cluster's".into());
                set_aside(directory, &damage)?;
                self.damage = Some(damage);
                LocalVolume::Stale
            }
            (_, identity, _) => {
                if identity.is_some_and(|it| !trust::is_intact(&it, directory)) {
                    tracing::info!(
                        "the local copy may have lost pages that were not synced, so it is resynced"
                    );
                }
                LocalVolume::Stale
            }
        };
        let is_same = facts.lineage == Lineage::Same;
        let former = match facts.copy {
            Some(Local::Known { position, .. })
                if verdict == Verdict::Send && (is_same || position.end == u64::MAX) =>
            {
                LocalVolume::sent_from(directory)
            }
            Some(Local::Known { position, .. }) if !is_same => Some(position),
            _ => None,
        };
        Ok(Examined {
            volume,
            cluster,
            former,
            backup,
            damage: self.damage,
            repairable,
        })
    }

    fn state(&self) -> String {
        consent::state(&self.found.cluster, &self.seen)
    }

    /// The refusal to replace a copy that may be the only one.
    fn refusal(&self, facts: &Facts) -> Result<ClientError, ClientError> {
        let cause = match facts.lineage {
            Lineage::Other => format!(
                "it was used with cluster {}, but the endpoints lead to cluster {}",
                self.provenance.cluster.as_deref().unwrap_or_default(),
                self.found.cluster
            ),
            Lineage::Removed => {
                "that worker was removed, or the endpoints lead to another cluster".into()
            }
            Lineage::Abandoned => ABANDONED.into(),
            Lineage::Same => "the cluster lacks some of its changes".into(),
            Lineage::WentOn => {
                "the cluster was restored or recovered, and the worker has since run elsewhere"
                    .into()
            }
            Lineage::Restored | Lineage::RolledBack => {
                "the cluster was restored or recovered".into()
            }
        };
        if LocalVolume::is_half_repaired(self.directory) {
            return Ok(ClientError::Refused {
                what: format!("replace {}", self.directory.display()),
                why: format!(
                    "it may have data that the cluster lacks: {cause}. But its resync was \
                     interrupted, so its files are a mix of two states. First start the worker's \
                     other hosts, which may have a complete copy. Then remove this directory to go \
                     on with the cluster's copy"
                ),
            });
        }
        let other_way = match (facts.copy, &self.damage) {
            (Some(Local::Known { is_sound: true, .. }), _) => {
                format!("; or, {}", consent::ask(self.directory, &self.state())?)
            }
            (_, Some(damage)) if self.may_be_whole => format!(
                ". The local copy is not sent to the cluster, because {damage}. If the exported \
                 files are right: {}",
                consent::ask(self.directory, &self.state())?
            ),
            (_, Some(damage)) => {
                format!(". The local copy cannot be sent to the cluster, because {damage}")
            }
            _ => ". The local copy cannot be sent to the cluster, because it may have lost pages \
                that were not synced; start the other hosts first"
                .into(),
        };
        Ok(ClientError::Refused {
            what: format!("replace {}", self.directory.display()),
            why: format!(
                "it may be newer than the cluster's copy of worker {}: {cause}. Save the files \
                 with `dos-cluster export`, and then remove the directory to go on with the \
                 cluster's copy{other_way}",
                self.journal.owner
            ),
        })
    }
}

/// Keeps a volume beside the place of its successor. Only one is kept, and none is deleted.
fn set_aside(directory: &Path, damage: &str) -> Result<(), ClientError> {
    let kept = directory.with_extension(KEPT);
    if kept.exists() {
        return Err(ClientError::unusable(
            directory,
            format!(
                "{damage}. This corrupt copy cannot be moved aside, because {} has an earlier \
                 corrupt copy",
                kept.display()
            ),
            "check this host's disk, and then remove both directories",
        ));
    }
    fs::rename(directory, &kept).map_err(|e| ClientError::local("move", directory, e))?;
    tracing::warn!(
        "the local copy is kept as .dos/store.{KEPT} until you remove it, because {damage}"
    );
    Ok(())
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

/// The journal with an earlier beginning than it has `now`, if the cluster still has one whose own records lead up to `end`.
async fn with_records_before(
    client: &Client,
    journal: &JournalRef,
    now: &pb::JournalStat,
    end: Offset,
) -> Result<Option<pb::JournalStat>, ClientError> {
    if end > now.own_from() || now.folded.is_none() {
        return Ok(None);
    }
    for at in [Offset(end.0.saturating_sub(1)), end] {
        let earlier = mirror::stat(&client.with_beginning(at), journal)
            .await?
            .stat;
        if let Some(earlier) = earlier.filter(|it| !it.rewound && it.own_from() <= at) {
            return Ok(Some(earlier));
        }
    }
    Ok(None)
}

/// Compares the end of a range of a local journal with the cluster's journal, which must reach that far.
pub(super) async fn compare(
    client: &Client,
    (journal, seen): (&JournalRef, &pb::JournalStat),
    (local, own): (&LocalJournal, OffsetRange),
) -> Result<Bytes, ClientError> {
    let end = own.to;
    let from = Offset(end.0.saturating_sub(COMPARED_BYTES))
        .max(seen.own_from())
        .max(own.from);
    if from >= end {
        return Ok(if from == end {
            Bytes::NoneToCompare
        } else {
            Bytes::Unknown
        });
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
    Ok(if difference.is_none() {
        Bytes::Equal
    } else {
        Bytes::Differ
    })
}
