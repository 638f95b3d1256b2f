//! Keeps a local copy of a [store](crate::client::tree) up to date, and promotes it to the one that is written. A standby, a restart
//! and a start on a new host all take this path.

use std::path::PathBuf;

use super::{
    options::{OnProgress, Restore, RestoreOptions},
    overwritten, room,
    staging::Staging,
    strategy::{Found, Strategy},
    takeover,
};
use crate::{
    client::{
        Client, ClientError,
        beginning::Hold,
        identity::{FOLDED_FILE, IDENTITY_FILE, this_boot},
        journaled_dir::{LocalStore, Provenance, StoreJournal},
        tree,
    },
    domain::{Epoch, JournalRef, Offset, TakenOver},
    env::fs,
};

/// The copy in the directory `options.to`. The caller keeps other processes out of it and of its parent.
#[derive(Debug)]
pub(crate) struct StoreCopy {
    client: Client,
    options: RestoreOptions,
    /// `None`: to be examined.
    known: Option<LocalStore>,
    /// Keeps the records after a restored copy in the cluster, until the copy follows them.
    hold: Option<Hold>,
}

impl StoreCopy {
    pub(crate) fn new(client: Client, options: RestoreOptions) -> Self {
        Self {
            client,
            options,
            known: None,
            hold: None,
        }
    }

    /// Compares the copy with the cluster, unless that was done. Refuses one that must not be replaced.
    pub(crate) async fn examine(&mut self) -> Result<&mut LocalStore, ClientError> {
        let known = match self.known.take() {
            Some(known) => known,
            None => {
                Box::pin(LocalStore::examine(
                    &self.client,
                    &self.options.worker,
                    &self.options.to,
                ))
                .await?
            }
        };
        Ok(self.known.insert(known))
    }

    /// Replaces a stale copy by the cluster's. Fences nobody.
    pub(crate) async fn refresh(&mut self, on_progress: OnProgress<'_>) -> Result<(), ClientError> {
        if let LocalStore::Stale = self.examine().await? {
            Box::pin(self.seed(None, on_progress)).await?;
        }
        Ok(())
    }

    /// Applies what is new in the cluster; returns the copy's end, or `None` if it does not follow. Cancelling this loses nothing.
    pub(crate) async fn catch_up(&mut self) -> Result<Option<Offset>, ClientError> {
        // A cut of a torn record or a new cluster id ends the first attempt, but may have left the copy valid.
        for _ in 0..2 {
            let LocalStore::Follows(replica) = self.examine().await? else {
                self.known = None;
                return Ok(None);
            };
            match Box::pin(replica.catch_up()).await {
                Ok(Some(end)) => {
                    self.hold = None;
                    return Ok(Some(end));
                }
                Ok(None) | Err(ClientError::JournalCut { .. }) => self.known = None,
                Err(error) => return Err(error),
            }
        }
        self.known = Some(LocalStore::Stale);
        Ok(None)
    }

    /// Takes the worker over, and opens the copy with everything that is durable. Neither syncs nor reads the files.
    pub(crate) async fn promote(
        mut self,
        on_progress: OnProgress<'_>,
    ) -> Result<(StoreJournal, Epoch), ClientError> {
        let (client, options, journal) =
            (self.client.clone(), self.options.clone(), self.journal());
        client.find_leader().await;
        // IMPORTANT: before the takeover. What is known may be of a cluster that was restored since.
        if self.catch_up().await?.is_none() {
            self.known = None;
        }
        if let LocalStore::Ahead = self.examine().await? {
            LocalStore::send(&client, &options.worker, &options.to).await?;
            self.known = None;
            self.examine().await?;
        }
        let mut taken = takeover::take_over(&client, &options).await?;
        match (self.catch_up().await?, self.known.take()) {
            (Some(end), Some(LocalStore::Follows(mut replica))) => {
                if taken
                    .journals
                    .get(&journal.journal)
                    .is_some_and(|(_, _, tail)| end < *tail)
                {
                    takeover::cut(&client, &mut taken, &journal, end, &options.by).await?;
                }
                replica.set_epoch(taken.epoch)?;
            }
            _ => Box::pin(self.seed(Some(&mut taken), on_progress)).await?,
        }
        Ok((
            StoreJournal::open(&client, &options.worker, &options.to).await?,
            taken.epoch,
        ))
    }

    fn journal(&self) -> JournalRef {
        self.options.worker.journal(tree::journal_name())
    }

    /// Restores the store, without syncing it. Only after a takeover is an incomplete end cut off in the cluster, too.
    async fn seed(
        &mut self,
        taken: Option<&mut TakenOver>,
        on_progress: OnProgress<'_>,
    ) -> Result<(), ClientError> {
        self.known = None;
        let options = &RestoreOptions {
            endpoint: None,
            native: true,
            ..self.options.clone()
        };
        let client = &self.client;
        let mut restore = Restore::new(client, self.options.clone(), on_progress).await?;
        let found = Found::find(client, options).await?;
        let mut unfenced = None;
        let taken = match taken {
            Some(taken) => taken,
            None => unfenced.insert(restore.without_takeover(&found).await?),
        };
        taken.journals.retain(|name, _| tree::is_store(name));
        let tail = overwritten::foldable(taken).map_or(Offset::ZERO, |(_, tail)| tail);
        self.hold = Some(client.with_beginning(tail).hold(self.journal()));
        let (needed, mut strategy) = (found.needed(), found.strategy);
        let place = strategy.staging();
        let (staging, _) = Staging::make(&place, Epoch(0))?;
        room::check(client, &place.parent, &[strategy.need(options, &needed)]).await?;
        restore.remake(&mut strategy, &staging, taken).await?;
        let Strategy::Native(native) = strategy else {
            unreachable!("the options ask for a native worker");
        };
        // Not on another thread, which would go on after this is cancelled.
        let provenance = Provenance::now(client.choice().cluster());
        native.add_journals(options, &staging, taken, &provenance, this_boot())?;
        replace(&staging, options.to.clone())
    }
}

/// Puts the staged store into place; the old one is removed with the staging directory.
fn replace(staging: &Staging, store: PathBuf) -> Result<(), ClientError> {
    let replace = || {
        // IMPORTANT: after a power loss these two must be whole, to show that the rest is not.
        for name in [IDENTITY_FILE, FOLDED_FILE] {
            let path = staging.files().join(name);
            if fs::exists(&path)? {
                fs::open(&path)?.sync_all()?;
            }
        }
        if fs::exists(&store)? {
            fs::rename(&store, &staging.journals().join("replaced"))?;
        }
        fs::rename(&staging.files(), &store)
    };
    replace().map_err(|e| ClientError::local("replace", &store, e))
}
