//! Asks the cluster what it has of the worker. A file that does not grow would never show that the cluster has gone back to an
//! earlier state, or was replaced by another one.

use std::collections::BTreeMap;

use super::{
    epoch,
    file::RemoteJournal,
    status::{FilePhase, MirrorSnapshot},
};
use crate::{
    client::{Client, ClientError, Floor},
    domain::{Epoch, JournalName, Offset, Rejected, WorkerRef},
};

/// What the cluster has of a worker.
#[derive(Debug)]
pub(super) struct Audit {
    /// The cluster's id.
    pub(super) cluster: String,
    /// The newest epoch under which a journal was opened.
    pub(super) epoch: Option<Epoch>,
    pub(super) journals: BTreeMap<JournalName, RemoteJournal>,
}

impl Audit {
    pub(super) async fn of(client: &Client, worker: &WorkerRef) -> Result<Self, ClientError> {
        let (listed, log_index) = match client
            .list_journals(None, Some(worker), Floor::Linearizable)
            .await
        {
            Ok(listed) => (listed.journals, listed.applied_index),
            Err(error) => match error.rejected() {
                Some(Rejected::UnknownJob { .. } | Rejected::UnknownWorker { .. }) => {
                    (Vec::new(), 0)
                }
                _ => return Err(error),
            },
        };
        let epoch = listed
            .iter()
            .filter_map(|stat| Some(Epoch(stat.token?.epoch)))
            .max();
        let journals = listed.into_iter().filter_map(|stat| {
            let found = RemoteJournal::of(&stat, log_index);
            Some((JournalName::new(&stat.journal?.journal).ok()?, found))
        });
        let journals = journals.collect();
        // Asked last, so that the list of a new cluster never comes with the id of the old one.
        let cluster = epoch::cluster_id(client).await?;
        Ok(Self {
            cluster,
            epoch,
            journals,
        })
    }

    /// The files without a stream whose journals have less than was durable `before` this audit.
    pub(super) fn lacking(&self, before: MirrorSnapshot) -> Vec<JournalName> {
        let files = before.files.into_iter().filter(|(name, file)| {
            let has_no_stream = match &file.phase {
                FilePhase::Durable => true,
                FilePhase::Stopped(fault) => fault.is_lost_journal(),
                FilePhase::Waiting { .. } | FilePhase::Streaming => false,
            };
            has_no_stream
                && self.journals.get(name).map_or(Offset::ZERO, |it| it.tail) < file.durable
        });
        files.map(|(name, _)| name).collect()
    }
}
