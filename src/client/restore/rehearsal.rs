//! Tries whether a worker can be restored: fetches and replays everything as a restore does, into a directory that is removed again.
//! Nobody is fenced, and nothing changes in the cluster.

use std::time::Duration;

use super::{
    options::{Restore, RestoreOptions},
    report::RefusedPath,
    space,
    staging::{Numbered, Staging},
    strategy::{Found, Goal},
};
use crate::{
    client::{Client, ClientError},
    domain::Epoch,
    env::task,
};

/// A worker that could be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rehearsal {
    /// Bytes of its journals.
    pub bytes: u64,
    /// Files that were made from them.
    pub files: u64,
    /// Paths that a restore would refuse, too.
    pub refused: Vec<RefusedPath>,
    /// How long it took, without syncing the files.
    pub elapsed: Duration,
}

/// Creates the directory of a rehearsal.
type Stage = fn(&Numbered, Epoch) -> Result<Staging, ClientError>;

impl Client {
    /// Restores a worker as [`Client::restore`] would, next to the directory `options.to`, which is not touched; verifies it, and removes
    /// it. Nobody is fenced, and nothing changes in the cluster.
    ///
    /// # Errors
    /// As a restore: those of the kind [`Verification`](crate::client::ErrorKind::Verification) say that it would fail, too.
    /// `JournalCut` when a journal was cut during each of several attempts.
    pub async fn rehearse_restore(
        &self,
        options: RestoreOptions,
    ) -> Result<Rehearsal, ClientError> {
        // A legacy worker is staged inside its target, which need not exist.
        let stage: Stage = |place, epoch| Ok(Staging::make(&place.in_nearest(), epoch)?.0);
        while_cut(|| Box::pin(self.rehearse_once(options.clone(), stage))).await
    }

    /// Rehearses a restore that is about to begin. Leaves alone what interrupted ones have left.
    pub(super) async fn try_restore(&self, options: &RestoreOptions) -> Result<(), ClientError> {
        let stage: Stage = |place, _| Staging::trial(place);
        while_cut(|| Box::pin(self.rehearse_once(options.clone(), stage))).await?;
        Ok(())
    }

    async fn rehearse_once(
        &self,
        options: RestoreOptions,
        stage: Stage,
    ) -> Result<Rehearsal, ClientError> {
        let mut restore = Restore::new(self, options, &|_| {}).await?;
        let found = Found::find(self, &restore.options, Goal::Worker).await?;
        let mut taken = restore.without_takeover(&found).await?;
        let (options, needed, mut strategy) = (&restore.options, found.needed(), found.strategy);
        let (place, epoch) = (strategy.staging(), taken.epoch);
        space::check(self, &place.parent, &[strategy.need(options, &needed)]).await?;
        strategy.retain_restorable(options, &mut taken)?;
        let staging = task::blocking(move || stage(&place, epoch)).await?;
        let made = restore.remake(&mut strategy, &staging, &mut taken).await;
        task::blocking(move || staging.remove()).await;
        let replayed = made?;
        Ok(Rehearsal {
            bytes: taken.journals.values().map(|(_, _, tail)| tail.0).sum(),
            files: replayed.files,
            refused: replayed.refused,
            elapsed: restore.began.elapsed(),
        })
    }
}

/// Repeats a restore without a takeover a few times, as long as somebody cuts a journal meanwhile.
pub(crate) async fn while_cut<T, A: Future<Output = Result<T, ClientError>>>(
    attempt: impl Fn() -> A,
) -> Result<T, ClientError> {
    const ATTEMPTS: usize = 5;
    for _ in 1..ATTEMPTS {
        match attempt().await {
            Err(ClientError::JournalCut { .. }) => {}
            tried => return tried,
        }
    }
    attempt().await
}
