//! Holds the program's answers back until everything that it has written before is durable.
//!
//! This is sound because the mount is write-through: a `write` is in the journal before it returns. So the journal's end, taken after
//! an answer was read from the program and the [writes in progress](super::intake) have arrived, covers all that the answer can depend on.

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use super::{commits::Commits, intake::Intake, usage::Usage};
use crate::{
    client::{ClientError, MirrorHandle, lease::Tenure},
    domain::Offset,
    env::time,
    planted::{self, Bug},
    volume::{Affiliation, VolumeJournal},
};

/// The gate of one turn as the holder. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Gate {
    /// A connection that lingers must not keep the journal from being closed.
    journal: Weak<VolumeJournal>,
    mirror: MirrorHandle,
    affiliation: Arc<Affiliation>,
    intake: Arc<Intake>,
    pub(super) usage: Arc<Usage>,
    tenure: Tenure,
    sync_timeout: Option<Duration>,
    waits: Commits,
}

impl Gate {
    pub(super) fn new(
        journal: &Arc<VolumeJournal>,
        intake: Arc<Intake>,
        tenure: Tenure,
        sync_timeout: Option<Duration>,
        waits: Commits,
    ) -> Self {
        Self {
            journal: Arc::downgrade(journal),
            mirror: journal.mirror().clone(),
            affiliation: journal.affiliation().clone(),
            intake,
            usage: Arc::default(),
            tenure,
            sync_timeout,
            waits,
        }
    }

    /// The end of all changes so far. When the journal is closed, either all were handed to the mirror, or the connections were cut.
    pub(super) fn end(&self) -> Offset {
        self.journal
            .upgrade()
            .map_or_else(|| self.mirror.announced(), |it| it.end())
    }

    pub(super) fn durable(&self) -> Offset {
        self.mirror.durable()
    }

    /// Whether the lease has run out.
    pub(super) fn is_frozen(&self) -> bool {
        self.tenure.lapsed_for().is_some()
    }

    pub(super) async fn frozen(&self) {
        self.tenure.lapsed().await;
    }

    /// Waits while the program is frozen; for ever if it does not go on.
    pub(super) async fn thawed(&self) {
        if self.is_frozen() && !self.tenure.valid_for(Duration::ZERO).await {
            std::future::pending().await
        }
    }

    /// Returns once all changes so far are durable and the lease is valid. Fails if they never will be durable, or at `--sync-timeout`.
    pub(super) async fn pass(&self) -> io::Result<()> {
        let passed = async {
            self.intake.settled().await;
            self.wait_durable().await.map_err(io::Error::other)?;
            self.affiliation.update().await;
            self.thawed().await;
            Ok(())
        };
        match self.sync_timeout {
            Some(timeout) => time::timeout(timeout, passed).await?,
            None => passed.await,
        }
    }

    async fn wait_durable(&self) -> Result<(), ClientError> {
        let end = self.end();
        if self.durable() >= end || planted::has(Bug::GateOpensEarly) {
            return Ok(());
        }
        let began = time::Instant::now();
        // While one append is on its way, the next gathers the changes of all answers. They are sent after 2 ms in any case.
        let sent = self.mirror.announced();
        if sent < end {
            self.mirror.wait_durable(sent).await?;
            if self.mirror.announced() < end
                && let Some(journal) = self.journal.upgrade()
            {
                journal.send();
            }
        }
        self.mirror.wait_durable(end).await?;
        self.waits.observe(began.elapsed());
        Ok(())
    }
}
