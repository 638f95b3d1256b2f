//! Notes in a copy that is being written when its cluster gets a new id, as by `recover`.
//!
//! A copy of an earlier cluster may be newer than the present one, so it is not replaced after a crash. That doubt ends once the present
//! cluster has all that was ever acknowledged.

use std::{convert::Infallible, path::PathBuf, time::Duration};

use crate::{
    client::{Client, ClientError, MirrorHandle, WorkerIdentity, identity::Provenance, mirror},
    domain::{Epoch, JournalRef},
    env::{sync::Mutex, time},
};

const UPDATE_EVERY: Duration = Duration::from_millis(500);

/// The cluster that a copy belongs to.
#[derive(Debug)]
pub(crate) struct Affiliation {
    pub(super) client: Client,
    pub(super) journal: JournalRef,
    pub(super) epoch: Epoch,
    pub(super) mirror: MirrorHandle,
    /// `None` once the journal is closed.
    pub(super) directory: Mutex<Option<PathBuf>>,
    pub(super) cluster: Mutex<Option<String>>,
}

impl Affiliation {
    pub(crate) fn cluster(&self) -> Option<String> {
        self.cluster.lock().clone()
    }

    pub(crate) fn is_up_to_date(&self) -> bool {
        *self.cluster.lock() == self.client.cluster_id()
    }

    /// To be called before the program learns of an acknowledgement. If this fails, the copy is only kept longer than it need be.
    pub(crate) async fn update(&self) {
        if !self.is_up_to_date()
            && let Err(error) = Box::pin(self.note()).await
        {
            tracing::debug!(%error, "the local copy does not know its cluster's new id yet");
        }
    }

    /// The same for a program that waits for no acknowledgement.
    pub(crate) async fn keep_up_to_date(&self) -> Infallible {
        loop {
            time::sleep(UPDATE_EVERY).await;
            self.update().await;
        }
    }

    async fn note(&self) -> Result<(), ClientError> {
        let (cluster, acknowledged) = (self.client.cluster_id(), self.mirror.durable());
        let there = mirror::stat(&self.client, &self.journal)
            .await?
            .stat
            .unwrap_or_default();
        let has_all =
            there.token.is_some_and(|it| it.epoch == self.epoch.0) && there.tail >= acknowledged.0;
        if has_all
            && cluster == self.client.cluster_id()
            && let Some(directory) = &*self.directory.lock()
            && let Some(identity) =
                WorkerIdentity::read(directory)?.filter(|it| it.epoch == self.epoch)
        {
            let provenance = Provenance {
                cluster: cluster.clone(),
                ..Provenance::read(directory)?
            };
            identity.write_with(directory, &provenance)?;
            *self.cluster.lock() = cluster;
        }
        Ok(())
    }
}
