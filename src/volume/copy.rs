//! Keeps a local copy of a [volume](crate::client::volume::format) up to date, and promotes it to the one that is written. A standby, a restart
//! and a start on a new host all take this path.

use std::{io, path::Path, time::Duration};

use crate::{
    client::{
        Client, ClientError,
        beginning::Hold,
        identity::Provenance,
        restore::{OnProgress, RestoreOptions, takeover},
        volume::format::{self, Tree},
    },
    domain::{Epoch, JournalRef, Offset, TakenOver},
    env::{fs, task, time},
    pb::{CopyPosition, StatResponse, report_copy::Report},
    volume::{
        local::{Examined, LastTurn, LocalVolume, VolumeJournal, WriteBack, damage_in},
        restore::{lacks_space, restore_volume},
    },
};

/// How often a copy is offered while it is sent.
const OFFER_EVERY: Duration = Duration::from_secs(5);
/// How often a repair is begun while cuts and rewinds come in between.
const REPAIRS_MAX: usize = 3;
/// The extension of the directory in which a restore is prepared.
const REST: &str = "restoring-0";

/// A copy that is open for writing.
pub(crate) struct Promoted {
    pub(crate) journal: VolumeJournal,
    pub(crate) epoch: Epoch,
    /// What is known of its tables, which must still be refreshed.
    pub(crate) tree: Tree,
}

/// The copy in the directory `options.to`. The caller keeps other processes out of it and of its parent.
#[derive(Debug)]
pub(crate) struct VolumeCopy {
    client: Client,
    options: RestoreOptions,
    /// This process, for people.
    host: String,
    /// `None`: to be examined.
    known: Option<Examined>,
    /// Where the copy was when its cluster was found to have gone back.
    former: Option<CopyPosition>,
    /// What was found wrong with it, until it is restored.
    damage: Option<String>,
    /// The damage for which it was restored, until it has passed a check.
    repaired: Option<String>,
    /// Keeps the records after a restored copy in the cluster, until the copy follows them.
    hold: Option<Hold>,
    /// Whether a repair or restore has written files since [`Self::take_rewritten`].
    is_rewritten: bool,
    /// Spares the first examination and repair their work. Nothing may have changed the copy since that turn.
    pub(crate) last_turn: Option<LastTurn>,
    /// From [`LastTurn::take_checksums`], or from before a rewind. Without them, a server would scan
    /// the journal for this host just while another one is being promoted.
    pub(crate) last_checksums: Option<(Offset, Box<format::TableChecksums>)>,
    /// Learns what is written to the copy, while it follows and after its promotion.
    pub(crate) write_back: WriteBack,
}

impl VolumeCopy {
    pub(crate) fn new(client: Client, options: RestoreOptions, host: String) -> Self {
        Self {
            client,
            options,
            host,
            known: None,
            former: None,
            damage: None,
            repaired: None,
            hold: None,
            is_rewritten: false,
            last_turn: None,
            last_checksums: None,
            write_back: WriteBack::default(),
        }
    }

    /// Sets whether downloads yield to commits while another host runs the program.
    pub(crate) fn download_as_standby(&mut self, is_standby: bool) {
        let standby = crate::codec::wire::metadata::Background::Standby;
        let background = is_standby.then_some(standby);
        self.client = self.client.reading_in(background);
        if let Some(known) = &mut self.known
            && let LocalVolume::Follows(replica) = &mut known.volume
        {
            replica.client = replica.client.reading_in(background);
        }
    }

    /// Compares the copy with the cluster, unless that was done. Refuses one that must not be replaced.
    pub(crate) async fn examine(&mut self) -> Result<&mut Examined, ClientError> {
        let cluster = self.client.cluster_id();
        let known = match self
            .known
            .take()
            .filter(|it| Some(&it.cluster) == cluster.as_ref())
        {
            Some(known) => known,
            None => {
                let mut found = Box::pin(LocalVolume::examine(
                    &self.client,
                    &self.options.worker,
                    &self.options.to,
                    self.last_turn.take(),
                ))
                .await?;
                let last = self.last_checksums.take();
                if let LocalVolume::Follows(replica) = &mut found.volume {
                    let end = replica.end();
                    replica.checksums = last.and_then(|(at, it)| (at == end).then_some(it));
                } else if let Some(repairable) = &mut found.repairable {
                    repairable.checksums = last;
                }
                self.former = found.former.or(self.former);
                self.note_damage(found.damage.take());
                found
            }
        };
        Ok(self.known.insert(known))
    }

    /// Where the copy was when its cluster went back, and whether it has changes to send since.
    pub(crate) fn former(&self) -> Option<(CopyPosition, bool)> {
        let known = self.known.as_ref();
        let is_ahead =
            known.is_some_and(|it| it.former.is_some() && matches!(it.volume, LocalVolume::Ahead));
        self.former.map(|position| (position, is_ahead))
    }

    /// Has a copy that waits for its turn, or for another host, examined anew at its next use.
    pub(crate) fn reconsider(&mut self) {
        self.known
            .take_if(|it| matches!(it.volume, LocalVolume::Ahead | LocalVolume::Overtaken));
    }

    /// Whether the copy was repaired or restored since the last call. Neither syncs its writes.
    pub(crate) fn take_rewritten(&mut self) -> bool {
        std::mem::take(&mut self.is_rewritten)
    }

    /// Has the copy restored at its next use.
    pub(crate) fn give_up(&mut self, damage: String) -> Result<(), ClientError> {
        self.known = None;
        self.note_damage(Some(damage));
        LocalVolume::distrust(&self.options.to)
    }

    fn note_damage(&mut self, found: Option<String>) {
        if let Some(damage) = found.filter(|_| self.damage.is_none()) {
            tracing::warn!(worker = %self.options.worker, "the local copy is corrupt: {damage}");
            self.damage = Some(damage);
        }
    }

    /// Gives a stale copy the cluster's files. Fences nobody.
    pub(crate) async fn refresh(&mut self, on_progress: OnProgress<'_>) -> Result<(), ClientError> {
        self.repair(on_progress).await?;
        if let LocalVolume::Stale = self.examine().await?.volume {
            Box::pin(self.restore(None, on_progress)).await?;
        }
        Ok(())
    }

    /// Repairs a stale copy in place. One that cannot be repaired stays stale.
    async fn repair(&mut self, on_progress: OnProgress<'_>) -> Result<(), ClientError> {
        for _ in 0..REPAIRS_MAX {
            let Some(repairable) = self.examine().await?.repairable.take() else {
                break;
            };
            // What is known holds only if the repair comes to an end.
            let mut known = self.known.take();
            self.is_rewritten = true;
            let volume = &self.options.to;
            let repaired =
                match Box::pin(repairable.repair(&self.client, volume, on_progress)).await {
                    Err(ClientError::JournalCut { .. }) => continue,
                    repaired => repaired?,
                };
            if let Some(((replica, hold), known)) = repaired.zip(known.as_mut()) {
                known.volume = LocalVolume::Follows(replica);
                self.hold = Some(hold);
                self.in_background("remove the leftovers of a restore of", remove_rest)
                    .await?;
                self.note_repaired().await;
            }
            self.known = known;
            break;
        }
        Ok(())
    }

    /// Applies what is new in the cluster; returns the copy's end, or `None` if it does not follow. Cancelling this loses nothing.
    async fn catch_up(
        &mut self,
        heard: Option<&StatResponse>,
    ) -> Result<Option<Offset>, ClientError> {
        // A cut of a torn record or a new cluster id ends the first attempt, but may have left the copy valid.
        for _ in 0..2 {
            let write_back = self.write_back.clone();
            let LocalVolume::Follows(replica) = &mut self.examine().await?.volume else {
                return Ok(None);
            };
            replica.write_back = write_back;
            match (
                Box::pin(replica.catch_up(heard)).await,
                replica.damage.take(),
            ) {
                (_, Some(damage)) => self.give_up(damage)?,
                (Ok(Some(end)), None) => {
                    self.hold = None;
                    return Ok(Some(end));
                }
                (Ok(None) | Err(ClientError::JournalCut { .. }), None) => {
                    self.last_checksums = Some(replica.end()).zip(replica.checksums.take());
                    self.known = None;
                }
                (Err(error), None) => return Err(error),
            }
        }
        let known = self.examine().await?;
        if let LocalVolume::Follows(_) = known.volume {
            known.volume = LocalVolume::Stale;
        }
        Ok(None)
    }

    /// Catches up with what a watch has `heard`, and does the checks that are due. Returns whether the copy could be promoted as it is. Cancelling this loses nothing.
    pub(crate) async fn follow(
        &mut self,
        heard: Option<&StatResponse>,
        verify_every: Duration,
    ) -> Result<bool, ClientError> {
        if self.catch_up(heard).await?.is_none() {
            return Ok(false);
        }
        if let LocalVolume::Follows(replica) = &mut self.examine().await?.volume {
            replica.watch(verify_every).await;
            match (replica.damage.take(), self.repaired.take()) {
                (Some(damage), Some(repaired)) if damage == repaired => {
                    let next = "check this host's disk and its version of dos-cluster. If neither \
                        is at fault, the cluster's copy is corrupt too: return to an earlier state \
                        with `dos-cluster worker rewind`";
                    return Err(ClientError::unusable(
                        self.options.to.clone(),
                        format!(
                            "{damage}, even after the local copy was restored from the cluster"
                        ),
                        next,
                    ));
                }
                (Some(damage), _) => return self.give_up(damage).map(|()| false),
                (None, _) => {}
            }
        }
        Ok(true)
    }

    /// Takes the worker over, and opens the copy with everything that is durable. Neither syncs nor reads the files.
    /// Fences nobody once the `runner` has lost its lease.
    pub(crate) async fn promote(
        &mut self,
        runner: u64,
        on_progress: OnProgress<'_>,
    ) -> Result<Promoted, ClientError> {
        let (client, options, journal) =
            (self.client.clone(), self.options.clone(), self.journal());
        client.find_leader().await;
        self.known
            .take_if(|it| !matches!(it.volume, LocalVolume::Follows(_)));
        if let LocalVolume::Follows(replica) = &mut self.examine().await?.volume {
            replica.check(false).await;
        }
        // IMPORTANT: before the takeover. What is known may be of a cluster that was restored since.
        self.catch_up(None).await?;
        self.repair(on_progress).await?;
        self.send_if_ahead(runner).await?;
        self.check_if_new(on_progress).await?;
        let mut taken = takeover::take_over(&client, &options, Some(runner), None).await?;
        let (mut known, mut checksums) = (None, None);
        match (
            self.catch_up(None).await?,
            self.known.take().map(|it| it.volume),
        ) {
            (Some(end), Some(LocalVolume::Follows(mut replica))) => {
                if taken
                    .journals
                    .get(&journal.journal)
                    .is_some_and(|(_, _, tail)| end < *tail)
                {
                    takeover::cut(&client, &mut taken, &journal, end, &options.by).await?;
                }
                replica.mark(taken.epoch, Some(taken.epoch)).await?;
                checksums = replica.checksums.take();
                known = replica.into_known();
            }
            _ => Box::pin(self.restore(Some(&mut taken), on_progress)).await?,
        }
        let (end, tree) = known.unzip();
        let open = |end| VolumeJournal::open(&client, &options.worker, &options.to, end);
        let mut opened = match open(end).await {
            Err(error) => {
                self.give_up(format!("its journal is corrupt: {}", damage_in(error)?))?;
                Box::pin(self.restore(Some(&mut taken), on_progress)).await?;
                checksums = None;
                open(None).await?
            }
            Ok(opened) => opened,
        };
        opened.write_back = self.write_back.clone();

        // Tables that were read without the checksums must be read again.
        let tree = tree.filter(|_| checksums.is_some());
        Box::pin(opened.expect_tables(checksums)).await?;

        Provenance::learn_journal(&client, &journal, &options.to).await?;
        Ok(Promoted {
            journal: opened,
            epoch: taken.epoch,
            tree: tree.unwrap_or_default(),
        })
    }

    /// Checks a copy that has only just begun to follow, and repairs what is found. A repair after
    /// a rewind, for example, looks only at the files that the rewind changes.
    async fn check_if_new(&mut self, on_progress: OnProgress<'_>) -> Result<(), ClientError> {
        if let LocalVolume::Follows(replica) = &mut self.examine().await?.volume
            && !replica.was_checked
        {
            replica.check(false).await;
            if let Some(damage) = replica.damage.take() {
                self.give_up(damage)?;
                self.repair(on_progress).await?;
            }
        }
        Ok(())
    }

    /// Sends what the cluster lacks. If that went back, tells the other hosts which of their copies it has now.
    async fn send_if_ahead(&mut self, runner: u64) -> Result<(), ClientError> {
        let volume = self.options.to.clone();
        let known = self.examine().await?;
        let (former, mut continued) = (known.former, known.backup);
        match known.volume {
            LocalVolume::Ahead => {
                takeover::current_for(&self.client, &self.options.worker, Some(runner)).await?;
                if let Some(position) = former {
                    LocalVolume::note_sent(&volume, position)?;
                }
                let offer = async {
                    while let Some(position) = former {
                        self.report(Report::Offer(position)).await;
                        time::sleep(OFFER_EVERY).await;
                    }
                    std::future::pending().await
                };
                tokio::select! {
                    sent = LocalVolume::send(&self.client, &self.options.worker, &self.options.to) => sent?,
                    () = offer => {}
                }
                (continued, self.known) = (former, None);
            }
            LocalVolume::Overtaken => {
                return Err(ClientError::Refused {
                    what: format!("take worker {} over", self.options.worker),
                    why: "another host is sending a newer copy of the worker's files to the \
                        cluster; wait until that host has finished"
                        .into(),
                });
            }
            LocalVolume::Follows(_) => {
                continued = continued.or_else(|| LocalVolume::sent_from(&volume))
            }
            LocalVolume::Stale => {}
        }
        if let Some(position) = continued
            && self.report(Report::Continued(position)).await
        {
            LocalVolume::forget_sent(&volume)?;
        }
        self.examine().await.map(drop)
    }

    /// Returns whether the cluster has the report. Without it no data is lost, so a failure is only logged.
    async fn report(&self, report: Report) -> bool {
        let reported = self
            .client
            .report_copy(&self.options.worker, &self.host, report)
            .await;
        reported
            .inspect_err(
                |error| tracing::warn!(%error, "the cluster was not told about the local copy"),
            )
            .is_ok()
    }

    fn journal(&self) -> JournalRef {
        self.options.worker.journal(format::journal_name())
    }

    /// Replaces the copy, which holds nothing that the cluster lacks. It stays until the new one is whole, unless its space is needed.
    async fn restore(
        &mut self,
        mut taken: Option<&mut TakenOver>,
        on_progress: OnProgress<'_>,
    ) -> Result<(), ClientError> {
        self.known = None;
        // A new worker has no journal, and so no files.
        self.is_rewritten |= taken.as_ref().is_none_or(|it| !it.journals.is_empty());
        let (client, options) = (&self.client, &self.options);
        let hold = match restore_volume(client, options, taken.as_deref_mut(), on_progress).await {
            Err(error) if lacks_space(&error) && options.to.exists() => {
                tracing::warn!(
                    "the stale local copy is removed, because its space is needed for the restore"
                );
                self.in_background("remove", discard).await?;
                restore_volume(client, options, taken, on_progress).await?
            }
            restored => restored?,
        };
        self.hold = Some(hold);
        self.note_repaired().await;
        Ok(())
    }

    /// Works on the copy's directory on another thread.
    fn in_background(
        &self,
        what: &'static str,
        work: fn(&Path) -> io::Result<()>,
    ) -> impl Future<Output = Result<(), ClientError>> + use<> {
        let volume = self.options.to.clone();
        task::blocking(move || work(&volume).map_err(|e| ClientError::local(what, volume, e)))
    }

    async fn note_repaired(&mut self) {
        if let Some(damage) = self.damage.take() {
            tracing::warn!(worker = %self.options.worker, "the corrupt local copy was resynced from the cluster");
            self.repaired = Some(damage.clone());
            self.report(Report::Repaired(damage)).await;
        }
    }
}

/// Removes a volume. After a crash the next restore takes the rest for its own leftover.
fn discard(volume: &Path) -> io::Result<()> {
    remove_rest(volume)?;
    fs::rename(volume, &volume.with_extension(REST))?;
    remove_rest(volume)
}

/// Removes what an interrupted restore has left beside a volume.
fn remove_rest(volume: &Path) -> io::Result<()> {
    let rest = volume.with_extension(REST);
    match fs::exists(&rest)? {
        true => fs::remove_tree(&rest),
        false => Ok(()),
    }
}
