//! Restores a copy of a volume whose journal comes from elsewhere than a cluster.

use std::path::PathBuf;

use tokio::sync::{mpsc, watch};

use super::stream::{Arriving, Piece};
use crate::{
    client::{
        ClientError,
        restore::{
            listed::Listed,
            native::{
                replay,
                target::{Modes, TargetDir},
            },
            options::RestoreOptions,
            owner::Created,
            refusal,
            staging::Staging,
        },
        volume::format,
    },
    domain::{Epoch, JournalId, JournalKind, Offset, OffsetRange, WorkerRef},
    env::task,
};

/// Leaves nothing behind unless it is finished.
pub(crate) struct VolumeReplay {
    staging: Staging,
    target: TargetDir,
    created: Created,
}

impl VolumeReplay {
    /// The directory must be empty or missing.
    pub(crate) async fn begin(worker: WorkerRef, to: PathBuf) -> Result<Self, ClientError> {
        task::blocking(move || {
            let mut target = TargetDir::new(&RestoreOptions::new(worker, to, ""), &Listed::new())?;
            target.takes_force = false;
            let created = target.check()?;
            let (staging, _) = Staging::make(&target.staging(), Epoch(0))?;
            Ok(Self {
                staging,
                target,
                created,
            })
        })
        .await
    }

    /// Replays the pieces that are sent, from the beginning. If they end within a group, returns where that begins: they must then be
    /// replayed again, up to there.
    pub(crate) fn replay(
        &self,
        padding: OffsetRange,
        tail: Offset,
    ) -> (
        mpsc::Sender<Piece>,
        impl Future<Output = Result<Option<Offset>, ClientError>>,
    ) {
        let ((pieces, arriving), name) = (Arriving::channel(), format::journal_name());
        let (map, staging) = (
            self.target.path_map(self.staging.files()),
            self.staging.clone(),
        );
        let replayed = task::blocking(move || {
            staging.clear()?;
            let journals = [(name.clone(), (JournalId(0), JournalKind::Ops, tail))].into();
            let outcome = replay::replay(
                map,
                &journals,
                Some((name, padding)),
                (&staging, Some(arriving)),
                &watch::Sender::new(0),
            )?;
            match &outcome.replayed.refused[..] {
                [] => Ok(outcome.open_groups.first().map(|(_, group)| group.from)),
                all @ [first, ..] => Err(ClientError::Refused {
                    what: "restore the worker's files".into(),
                    why: refusal(all.len(), &first.path, &first.why),
                }),
            }
        });
        (pieces, replayed)
    }

    /// Where the volume is made.
    pub(crate) fn directory(&self) -> PathBuf {
        self.staging.files()
    }

    /// Puts the plain files into place, durably, and returns their number.
    pub(crate) async fn finish(self, only: Vec<PathBuf>) -> Result<u64, ClientError> {
        task::blocking(move || {
            let (count, files) = (super::export(&self.staging, &only)?, self.staging.files());
            self.target.give(&files, Modes::OfVolume)?;
            self.staging.sync()?;
            self.target.put_in_place(&files, Epoch(0), true)?;
            self.created.keep();
            Ok(count)
        })
        .await
    }
}
